//! The state that a pooled session's backends have reported, besides its statements.

use bytes::BytesMut;
use lakebed_pgwire::probe::Script;
use lakebed_pgwire::raw::RawMessage;

use super::protocol::{MAX_SETTINGS_BYTES, OUTDATED, SEQUENCES, SETTINGS, UNUSED, pairs};
use crate::statements::protocol::{put, split};

#[derive(Default)]
pub struct Reported {
    pub settings: Vec<u8>,
    pub(super) sequences: Vec<u8>,
    /// Of the borrowed backend.
    pub(super) is_outdated: bool,
}

impl Reported {
    /// `None` if the report is invalid.
    pub fn read(&mut self, report: &[u8]) -> Option<()> {
        match report
            .split_first()
            .filter(|(_, rest)| rest.len() <= MAX_SETTINGS_BYTES)?
        {
            (&SETTINGS, list) => list.clone_into(&mut self.settings),
            (&SEQUENCES, list) => list.clone_into(&mut self.sequences),
            (&OUTDATED, _) => self.is_outdated = true,
            // The session has borrowed the backend again before its response arrived.
            _ if report == UNUSED => {}
            _ => return None,
        }
        Some(())
    }

    /// Removes the parameters that the session has set from the greeting of a repeated login.
    pub fn hide_overridden(&self, greeting: &mut BytesMut) {
        let mut all = std::mem::take(greeting);
        while let Ok(Some(message)) = RawMessage::split(&mut all, usize::MAX) {
            if message.kind() != b'S'
                || pairs(&self.settings).all(|[name, _]| name != split(message.body()).0)
            {
                greeting.extend_from_slice(message.bytes());
            }
        }
    }

    /// Applies the settings in a compute of release 0.3.0 or earlier, to which a handover has led.
    pub fn script(&self) -> Script {
        let calls = pairs(&self.settings).map(|pair| {
            let [name, value] =
                pair.map(|text| String::from_iter(text.iter().map(|byte| format!("\\x{byte:02x}"))));
            format!("pg_catalog.set_config(E'{name}', E'{value}', false) IS NULL")
        });
        let mut request = Vec::new();
        put(
            &mut request,
            b'P',
            &[b"\0SELECT ", Vec::from_iter(calls).join(", ").as_bytes(), &[0; 3]],
        );
        put(&mut request, b'B', &[&[0; 8]]);
        put(&mut request, b'E', &[&[0; 5]]);
        put(&mut request, b'C', &[b"S\0"]);
        Script::of_messages(&request)
    }
}
