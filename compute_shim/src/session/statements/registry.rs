//! The named statements of this backend's session, and those that earlier sessions of a pool have left.
//!
//! Nothing here raises an error of Postgres.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;

use crate::postgres::statements;
use crate::session::protocol::{self, CLEARED, DEFINED, Definition, MAX_BYTES, MAX_SESSION_BYTES, REMOVED};

/// Beyond either limit, a loan begins by dropping the statements that were used least recently.
const MAX_SHARED: usize = 1024;
const MAX_SHARED_BYTES: usize = MAX_SESSION_BYTES;

/// What Postgres has under a statement's name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Absent,
    /// An empty statement, for commands that only need the name.
    Stub,
    Parsed,
    /// Postgres may have analyzed it again, so another session cannot rely on its definition.
    Changed,
}

pub(super) struct Entry {
    /// Empty if it is too long.
    pub definition: Vec<u8>,
    pub presence: Presence,
    /// In the server's encoding. Valid unless it is absent.
    pub name: CString,
    /// The last loan whose session had it.
    loan: u64,
}

impl Entry {
    pub fn unload(&mut self) {
        if core::mem::replace(&mut self.presence, Presence::Absent) != Presence::Absent {
            statements::drop_prepared(&self.name);
        }
    }
}

pub(super) struct Registry {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// Zero outside a pool.
    loan: u64,
    /// Includes the definitions that the gateway has not sent.
    session_bytes: usize,
    /// At least the size of all definitions here.
    stored_bytes: usize,
    /// The session's statements that exceed a limit, and are not reported.
    oversized: BTreeSet<Vec<u8>>,
    /// The gateway may not know yet that all statements were removed in this loan.
    is_cleared: bool,
    /// Bodies of messages for the gateway.
    pub reports: Vec<Vec<u8>>,
}

impl Registry {
    pub const fn new() -> Registry {
        Registry {
            entries: BTreeMap::new(),
            loan: 0,
            session_bytes: 0,
            stored_bytes: 0,
            oversized: BTreeSet::new(),
            is_cleared: false,
            reports: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn is_pooled(&self) -> bool {
        self.loan > 0
    }

    pub fn has_oversized(&self) -> bool {
        !self.oversized.is_empty()
    }

    pub fn attach(&mut self, session_bytes: usize) {
        self.loan += 1;
        (self.session_bytes, self.oversized, self.is_cleared) =
            (session_bytes.min(MAX_SESSION_BYTES), BTreeSet::new(), false);
        if self.entries.len() > MAX_SHARED || self.stored_bytes > MAX_SHARED_BYTES {
            let mut all = Vec::from_iter(core::mem::take(&mut self.entries));
            all.sort_by_key(|(_, entry)| core::cmp::Reverse(entry.loan));
            self.stored_bytes = 0;
            for (key, mut entry) in all {
                if self.entries.len() < MAX_SHARED / 2 && self.stored_bytes < MAX_SHARED_BYTES / 2 {
                    self.stored_bytes += entry.definition.len();
                    self.entries.insert(key, entry);
                } else {
                    entry.unload();
                }
            }
        }
    }

    /// The session's statement with this name. That of another session is dropped.
    pub fn own(&mut self, key: &[u8]) -> Option<&mut Entry> {
        if self.entries.get(key)?.loan != self.loan {
            self.entries.remove(key)?.unload();
        }
        self.entries.get_mut(key)
    }

    pub fn keys(&self) -> Vec<Vec<u8>> {
        self.entries.keys().cloned().collect()
    }

    /// Takes a definition from the gateway. An equal statement of another session is reused, with its plan.
    pub fn adopt(&mut self, definition: &[u8]) {
        let Some(decoded) = Definition::decode(definition).filter(|_| !self.is_cleared) else {
            return;
        };
        let key = protocol::key(decoded.parse);
        match self.entries.get_mut(key) {
            Some(entry)
                if entry.loan == self.loan
                    || entry.presence == Presence::Parsed && entry.definition == definition =>
            {
                entry.loan = self.loan;
                return;
            }
            Some(entry) => entry.unload(),
            None => {}
        }
        if !self.is_pooled() {
            self.session_bytes += definition.len();
        }
        self.insert(key, definition.to_vec(), Presence::Absent, CString::default());
    }

    /// Notes what Postgres has just parsed or analyzed again.
    pub fn define(&mut self, key: &[u8], name: CString, mut definition: Vec<u8>) {
        if let Some(entry) = self
            .entries
            .get_mut(key)
            .filter(|entry| entry.definition == definition)
        {
            (entry.presence, entry.name) = (Presence::Parsed, name);
            return;
        }
        self.forget(key);
        if definition.len() > MAX_BYTES {
            definition = Vec::new();
        }
        self.insert(key, definition, Presence::Parsed, name);
        self.oversized.insert(key.to_vec());
        self.report_what_fits();
    }

    /// It stops at the first that does not fit, which keeps the session here anyway.
    fn report_what_fits(&mut self) {
        while let Some(Entry { definition, .. }) =
            self.oversized.first().and_then(|key| self.entries.get(key))
            && !definition.is_empty()
            && self.session_bytes + definition.len() <= MAX_SESSION_BYTES
        {
            self.session_bytes += definition.len();
            self.oversized.pop_first();
            if self.is_pooled() {
                self.reports.push([&[DEFINED], &definition[..]].concat());
            }
        }
    }

    fn insert(&mut self, key: &[u8], definition: Vec<u8>, presence: Presence, name: CString) {
        self.stored_bytes += definition.len();
        self.entries.insert(
            key.to_vec(),
            Entry {
                definition,
                presence,
                name,
                loan: self.loan,
            },
        );
    }

    /// Notes that Postgres has dropped the statement, if it had it.
    pub fn forget(&mut self, key: &[u8]) {
        if let Some(entry) = self.entries.remove(key).filter(|entry| entry.loan == self.loan) {
            if !self.oversized.remove(key) {
                self.session_bytes = self.session_bytes.saturating_sub(entry.definition.len());
            }
            self.report(REMOVED, key);
            self.report_what_fits();
        }
    }

    /// After `DEALLOCATE`.
    pub fn forget_dropped(&mut self) {
        let is_dropped =
            |entry: &Entry| entry.presence != Presence::Absent && !statements::is_prepared(&entry.name);
        let dropped = self.entries.iter().filter(|(_, entry)| is_dropped(entry));
        for key in Vec::from_iter(dropped.map(|(key, _)| key.clone())) {
            self.forget(&key);
        }
    }

    pub fn clear(&mut self) {
        self.entries.values_mut().for_each(Entry::unload);
        *self = Registry {
            loan: self.loan,
            is_cleared: self.is_pooled(),
            ..Registry::new()
        };
        self.report(CLEARED, &[]);
    }

    /// Before Postgres looks up names that the shim does not know.
    pub fn drop_foreign(&mut self) {
        self.entries.retain(|_, entry| {
            if entry.loan != self.loan {
                entry.unload();
            }
            entry.loan == self.loan
        });
    }

    /// Before Postgres runs a statement whose name the shim does not know.
    pub fn expect_any_use(&mut self) {
        self.drop_foreign();
        for entry in self.entries.values_mut() {
            match entry.presence {
                Presence::Stub | Presence::Absent => entry.unload(),
                Presence::Parsed | Presence::Changed => entry.presence = Presence::Changed,
            }
        }
    }

    pub fn export(&mut self) {
        let defined = self
            .entries
            .iter()
            .filter(|(key, _)| !self.oversized.contains(*key));
        self.reports = vec![vec![CLEARED]];
        self.reports
            .extend(defined.map(|(_, entry)| [&[DEFINED], &entry.definition[..]].concat()));
    }

    fn report(&mut self, what: u8, bytes: &[u8]) {
        if self.is_pooled() {
            self.reports.push([&[what], bytes].concat());
        }
    }
}
