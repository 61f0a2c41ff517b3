//! Claims a pooled backend that has a session's defaults, before the session's request is sent to it.

use crate::markers::{DIRECT, GRANTED, LIST_PARAMETER, MAX_LIST_BYTES, STALE_BACKEND, STALE_SESSION};
use crate::pooled::CARRIED;
use crate::probe::Script;
use crate::raw::RawMessage;
use crate::tracker::Tracker;

/// The shim reports its list in shorter messages.
const MAX_REPORT_BYTES: usize = 64;

/// The custom settings that a pooled session has defined. Backends report the list in pieces, and claims return it.
#[derive(Debug, Default)]
pub(crate) struct Placeholders {
    pub(crate) list: String,
    report: Vec<u8>,
}

impl Placeholders {
    /// Reads the next part of a ParameterStatus whose body has `length` bytes.
    pub(crate) fn read(&mut self, part: &[u8], length: usize) {
        if length > MAX_REPORT_BYTES {
            return;
        }
        self.report.extend_from_slice(part);
        if self.report.len() >= length
            && let Some([0, piece @ ..]) = std::mem::take(&mut self.report).strip_prefix(LIST_PARAMETER)
            && self.list.len() < MAX_LIST_BYTES
        {
            let text = piece
                .iter()
                .filter(|&&byte| byte.is_ascii_hexdigit() || byte == b',');
            self.list.extend(text.copied().map(char::from));
        }
    }
}

/// What a direct login gave a pooled session.
#[derive(Clone, Debug, Default)]
pub struct Defaults {
    /// Startup settings, with their values as the contents of escape strings.
    settings: Vec<(&'static str, String)>,
    /// Identifies all other defaults.
    stamp: String,
    was_granted: bool,
}

/// A backend's response to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// It is pinned until the end of the next request.
    Granted,
    /// It has older defaults, and ends.
    StaleBackend,
    /// It has newer defaults.
    StaleSession,
    /// The pool does not pin.
    Unsupported,
}

impl Verdict {
    /// Reads the result of [`Defaults::claim`].
    pub fn of(claim: &Script) -> Verdict {
        match claim.value() {
            value if value == GRANTED.to_bytes() => Verdict::Granted,
            value if value == STALE_BACKEND.to_bytes() => Verdict::StaleBackend,
            value if value == STALE_SESSION.to_bytes() => Verdict::StaleSession,
            _ => Verdict::Unsupported,
        }
    }
}

impl Defaults {
    /// To be run after the direct login.
    pub const QUERY: &str = "SELECT pg_catalog.current_setting('lakebed.session_defaults', true)";

    /// Reads a message of the direct login, or a response to [`Defaults::QUERY`].
    pub fn read(&mut self, message: &RawMessage) {
        match (message.kind(), message.body()) {
            (b'S', body) => {
                let mut parts = body.split(|&byte| byte == 0);
                let (name, value) = (parts.next(), parts.next().unwrap_or_default());
                let name = CARRIED.into_iter().find(|own| Some(own.as_bytes()) == name);
                self.settings.extend(name.map(|name| (name, escape(value))));
            }
            (b'D', [0, 1, _, _, _, _, stamp @ ..]) => self.stamp = escape(stamp),
            _ => {}
        }
    }

    /// Whether the login has run a trigger, which must not run again in another backend.
    pub fn has_login_trigger(&self) -> bool {
        self.stamp.as_bytes() == DIRECT.to_bytes()
    }

    /// The assignments have PgBouncer's form, so the backend makes them its defaults.
    pub fn claim(&self, tracker: &Tracker) -> Script {
        let settings = self
            .settings
            .iter()
            .filter(|(name, _)| !self.was_granted || *name == "IntervalStyle")
            .map(|(name, value)| format!("SET {name}=E'{value}';"));
        Script::simple(&format!(
            "{}SET lakebed.pool=E'claim {}{}';SHOW lakebed.pool",
            settings.collect::<Vec<_>>().concat(),
            self.stamp,
            tracker.placeholders.list
        ))
    }

    /// After the first claim PgBouncer applies the settings, except for one that it tracks only since 1.20.
    pub fn note_granted(&mut self) {
        self.was_granted = true;
    }

    /// Whether two logins differ only in what the server's configuration gave them.
    pub fn are_like(&self, other: &Defaults) -> bool {
        self.unconfigured() == other.unconfigured()
    }

    /// The stamp's hash, and the startup settings that it does not flag as configured.
    fn unconfigured(&self) -> Vec<Option<&str>> {
        let word = |index| self.stamp.split(' ').nth(index);
        let (hash, flags, float_digits) = (word(0), word(3).unwrap_or_default(), word(4));
        let value = |name| Some(self.settings.iter().find(|(own, _)| *own == name)?.1.as_str());
        let values = CARRIED.into_iter().map(value).chain([float_digits]);
        let own = values
            .zip(flags.chars())
            .map(|(value, flag)| value.filter(|_| flag == '0'));
        own.chain([hash]).collect()
    }
}

/// `backslash_quote` can forbid `\'`.
fn escape(value: &[u8]) -> String {
    value.escape_ascii().to_string().replace("\\'", "''")
}
