//! Follows both directions of a session, in pieces of any size, to know when it is idle.
//!
//! Each Query, FunctionCall and Sync is answered by one ReadyForQuery, except that Postgres ignores Sync during
//! `COPY FROM STDIN`. Where the count is uncertain it errs towards busy.

use bytes::BytesMut;

use crate::claim::Placeholders;
use crate::markers::{MASK, PINNED};
use crate::mentions::Mentions;
use crate::pooled::resembles_assignment;
use crate::raw::RawMessage;

/// An unnamed Parse with a longer body is not recorded.
pub const MAX_UNNAMED_BYTES: usize = 8 << 10;

/// What a session is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// No request is outstanding and no transaction is open.
    Idle,
    /// No request is outstanding, within a transaction block.
    InTransaction,
    /// A request or a message is incomplete.
    Busy,
}

/// A piece of one message.
struct Piece<'a> {
    kind: u8,
    /// Of the whole body.
    length: usize,
    /// Whether this is the message's first piece. That is empty only if the body is.
    is_first: bool,
    bytes: &'a [u8],
}

/// Finds message boundaries in one direction.
#[derive(Debug, Default)]
struct Framing {
    header: [u8; 5],
    header_bytes: usize,
    remaining: usize,
}

impl Framing {
    fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Piece<'a>> {
        if self.header_bytes < 5 {
            let (part, rest) = input.split_at(input.len().min(5 - self.header_bytes));
            self.header[self.header_bytes..][..part.len()].copy_from_slice(part);
            self.header_bytes += part.len();
            *input = rest;
            if self.header_bytes < 5 {
                return None;
            }
            self.remaining = self.length();
        }
        if input.is_empty() && self.remaining > 0 {
            return None;
        }
        let (bytes, rest) = input.split_at(input.len().min(self.remaining));
        let length = self.length();
        let piece = Piece {
            kind: self.header[0],
            length,
            is_first: self.remaining == length,
            bytes,
        };
        *input = rest;
        self.remaining -= bytes.len();
        if self.remaining == 0 {
            self.header_bytes = 0;
        }
        Some(piece)
    }

    /// Postgres ends a session that sends an invalid length, so any reading of one will do.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.header;
        (u32::from_be_bytes(length) as usize).saturating_sub(4)
    }

    fn is_between_messages(&self) -> bool {
        self.header_bytes == 0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CopyIn {
    #[default]
    Off,
    Running,
    /// The client ended a copy that the server has not begun, or has already aborted.
    EndedEarly,
}

/// The state of a session, from its first ReadyForQuery.
#[derive(Debug, Default)]
pub struct Tracker {
    client: Framing,
    server: Framing,
    /// ReadyForQuery messages that are due.
    due: u64,
    /// Extended-query messages were sent since the last Sync.
    unsynced: bool,
    syncs_since_command: u64,
    copy: CopyIn,
    in_transaction: bool,
    ended: bool,
    server_failed: bool,
    /// The body of the Parse that defined the unnamed statement.
    unnamed: Vec<u8>,
    recording: bool,
    awaits_long_bind: bool,
    mentions: Mentions,
    ignores_text: bool,
    is_pinned: bool,
    /// The server will certainly answer the last message with ReadyForQuery or begin a copy.
    ends_request: bool,
    pub(crate) placeholders: Placeholders,
}

impl Tracker {
    /// A tracker that does not search statements for [`Tracker::custom_settings`].
    pub fn ignoring_text() -> Tracker {
        Tracker {
            ignores_text: true,
            ..Tracker::default()
        }
    }

    /// Notes bytes that are sent to the server.
    pub fn client_sent(&mut self, mut bytes: &[u8]) {
        while let Some(piece) = self.client.next(&mut bytes) {
            self.client_piece(&piece);
        }
    }

    /// As [`Tracker::client_sent`], and changes the case of a `SET` that a pooled backend would take for PgBouncer's.
    ///
    /// With `one_request` it stops once [`Tracker::awaits_response`]. Returns the number of bytes to send.
    pub fn client_sent_to_pool(&mut self, bytes: &mut [u8], one_request: bool) -> usize {
        let mut end = 0;
        loop {
            if one_request && self.awaits_response() {
                return end;
            }
            let mut rest = &bytes[end..];
            let Some(piece) = self.client.next(&mut rest) else {
                return bytes.len();
            };
            end = bytes.len() - rest.len();
            self.client_piece(&piece);
            if piece.is_first && piece.kind == b'Q' && resembles_assignment(piece.bytes) {
                let start = end - piece.bytes.len();
                bytes[start] = b's';
            }
        }
    }

    /// Whether a complete request was sent, whose response may return the backend to the pool.
    pub fn awaits_response(&self) -> bool {
        self.ends_request && self.client.is_between_messages()
    }

    /// Whether the server awaits the rest of a `COPY FROM STDIN`.
    pub fn is_in_copy(&self) -> bool {
        self.copy == CopyIn::Running
    }

    fn client_piece(&mut self, piece: &Piece<'_>) {
        if piece.is_first {
            self.client_message(piece);
        }
        if !self.ignores_text && matches!(piece.kind, b'Q' | b'P') {
            self.mentions.scan(piece.bytes);
        }
        if self.recording {
            self.unnamed.extend_from_slice(piece.bytes);
        }
    }

    fn client_message(&mut self, piece: &Piece<'_>) {
        self.recording = false;
        if self.due == 0 && !self.unsynced {
            self.copy = CopyIn::Off;
        }
        self.ends_request = match piece.kind {
            b'Q' | b'F' => !self.unsynced,
            b'S' => self.copy != CopyIn::Running,
            b'c' | b'f' => self.copy == CopyIn::Running && !self.unsynced,
            _ => false,
        };
        match piece.kind {
            b'Q' | b'F' => {
                self.due += 1;
                (self.unsynced, self.syncs_since_command) = (false, 0);
            }
            b'S' if self.copy == CopyIn::Running => {}
            b'S' => {
                self.due += 1;
                self.syncs_since_command += 1;
                self.unsynced = false;
            }
            b'c' | b'f' if self.copy == CopyIn::Running => self.copy = CopyIn::Off,
            b'c' | b'f' => self.copy = CopyIn::EndedEarly,
            b'd' | b'H' => {}
            b'X' => self.ended = true,
            _ => (self.unsynced, self.syncs_since_command) = (true, 0),
        }
        self.awaits_long_bind = match (piece.kind, piece.bytes) {
            (b'P', [0, ..]) => piece.length > MAX_UNNAMED_BYTES,
            (b'B' | b'Q', _) | (b'C', [b'S', 0]) => false,
            _ => self.awaits_long_bind,
        };
        match (piece.kind, piece.bytes) {
            (b'Q', _) | (b'C', [b'S', 0]) => self.unnamed.clear(),
            (b'P', [0, ..]) => {
                self.unnamed.clear();
                self.recording = piece.length <= MAX_UNNAMED_BYTES;
                self.unnamed
                    .reserve_exact(if self.recording { piece.length } else { 0 });
            }
            _ => {}
        }
    }

    /// Notes bytes that are sent to the client.
    pub fn server_sent(&mut self, mut bytes: &[u8]) {
        while let Some(piece) = self.server.next(&mut bytes) {
            if piece.is_first {
                self.server_message(&piece);
            }
        }
    }

    /// As [`Tracker::server_sent`], and removes the marks with which a pooled backend steers PgBouncer.
    pub fn translate(&mut self, bytes: &mut [u8]) {
        let mut end = 0;
        loop {
            let mut rest = &bytes[end..];
            let Some(piece) = self.server.next(&mut rest) else {
                return;
            };
            end = bytes.len() - rest.len();
            if piece.kind == b'S' {
                self.placeholders.read(piece.bytes, piece.length);
            }
            if piece.is_first {
                self.server_message(&piece);
                let (kind, start) = (piece.kind, end - piece.bytes.len());
                unmark(kind, &mut bytes[start..end]);
            }
        }
    }

    /// Notes a response to a script, and appends it to `client` if that is given.
    pub fn script_received(&mut self, message: &RawMessage, client: Option<&mut BytesMut>) {
        match message.kind() {
            b'Z' => self.is_pinned = message.body() == [PINNED],
            b'S' => self.placeholders.read(message.body(), message.body().len()),
            _ => {}
        }
        if let Some(client) = client {
            self.server_failed = message.kind() == b'E';
            client.extend_from_slice(message.bytes());
            let start = client.len() - message.body().len();
            unmark(message.kind(), &mut client[start..]);
        }
    }

    fn server_message(&mut self, piece: &Piece<'_>) {
        self.server_failed = piece.kind == b'E';
        self.ends_request &= !matches!(piece.kind, b'Z' | b'G');
        match piece.kind {
            b'Z' => {
                self.due = self.due.saturating_sub(1);
                self.is_pinned = piece.bytes == [PINNED];
                self.in_transaction = piece.bytes != b"I" && !self.is_pinned;
            }
            b'G' if self.copy == CopyIn::EndedEarly => self.copy = CopyIn::Off,
            b'G' => {
                self.copy = CopyIn::Running;
                let ignored = std::mem::take(&mut self.syncs_since_command);
                self.due = self.due.saturating_sub(ignored);
                self.unsynced |= ignored > 0;
            }
            b'E' => {
                if self.copy == CopyIn::Running {
                    self.copy = CopyIn::Off;
                }
                // The recorded Parse may have failed or been skipped.
                self.unnamed.clear();
                (self.recording, self.awaits_long_bind) = (false, false);
            }
            _ => {}
        }
    }

    /// Whether the last request ended outside a transaction, in a pooled backend that stays with this session.
    pub fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    /// Notes that the session has given up its pinned backend.
    pub fn unpin(&mut self) {
        self.is_pinned = false;
    }

    /// The custom settings and libraries that pooled backends have reported for this session, in the shim's notation.
    pub fn reported_names(&self) -> &str {
        &self.placeholders.list
    }

    /// Notes that the session's backend lacks the unnamed statement.
    pub fn forget_unnamed(&mut self) {
        self.unnamed.clear();
    }

    /// Whether the session is idle, and not between the Parse and the Bind of a statement that is too long to record.
    pub fn is_at_boundary(&self) -> bool {
        self.activity() == Activity::Idle && !self.awaits_long_bind
    }

    /// What the session is doing.
    pub fn activity(&self) -> Activity {
        let is_quiet = self.client.is_between_messages() && self.server.is_between_messages();
        match (is_quiet && self.due == 0 && !self.unsynced, self.in_transaction) {
            (false, _) => Activity::Busy,
            (true, true) => Activity::InTransaction,
            (true, false) => Activity::Idle,
        }
    }

    /// The custom settings that the client's statements have named; `None` if not all are known.
    pub fn custom_settings(&self) -> Option<&[String]> {
        self.mentions.names().filter(|_| !self.ignores_text)
    }

    /// Whether the client has sent Terminate.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Whether an error can be sent to the client now, and would tell it something new.
    pub fn can_report_error(&self) -> bool {
        self.server.is_between_messages() && !self.server_failed && !self.ended
    }

    /// The body of the Parse message of the unnamed statement, if there is one and it is known.
    pub fn unnamed_statement(&self) -> Option<&[u8]> {
        (!self.unnamed.is_empty()).then_some(&self.unnamed[..])
    }
}

fn unmark(kind: u8, body: &mut [u8]) {
    match (kind, body) {
        (b'Z', [status @ PINNED]) => *status = b'I',
        (b'S', [first, ..]) => *first &= !MASK,
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays words such as `>PBES` (from the client) and `<12CZ` (from the server), in pieces of `size` bytes.
    /// `Z` is ReadyForQuery outside a transaction and `z` within one.
    fn play(script: &str, size: usize) -> Tracker {
        let mut tracker = Tracker::default();
        for word in script.split(' ') {
            let mut bytes = Vec::new();
            for kind in word.bytes().skip(1) {
                let (kind, body) = match kind {
                    b'Z' => (b'Z', &b"I"[..]),
                    b'z' => (b'Z', &b"T"[..]),
                    b'P' => (b'P', &b"\0select 1\0\0\0"[..]),
                    b'p' => (b'P', &b"name\0select 2\0\0\0"[..]),
                    b'S' | b'H' | b'c' => (kind, &b""[..]),
                    _ => (kind, &b"Z\0\0\0\x05I"[..]),
                };
                bytes.extend([kind, 0, 0, 0, 4 + u8::try_from(body.len()).unwrap()]);
                bytes.extend(body);
            }
            for piece in bytes.chunks(size) {
                match word.starts_with('>') {
                    true => tracker.client_sent(piece),
                    false => tracker.server_sent(piece),
                }
            }
        }
        tracker
    }

    #[test]
    fn a_session_is_idle_once_every_request_is_answered() {
        use Activity::*;
        for (script, expected) in [
            (">Q <TDC", Busy),
            (">Q <TDCZ", Idle),
            (">Q <Cz", InTransaction),
            (">Q <Cz >Q <CZ <AN", Idle),
            (">PBEH <12C", Busy),
            (">PBESPBES <12CZ", Busy),
            (">PBESPBES <12CZ12CZ", Idle),
            (">Q <G >dd", Busy),
            (">Q <G >dSdc <CZ", Idle),
            (">Q <G >d <EZ >dc", Idle),
            (">PBES <12G >dc <C", Busy),
            (">PBES <12G >dcS <CZ", Idle),
            (">PBES <12G >d <E >S <Z", Idle),
            (">Q <G >d <EZ >c >PBES <12G >dcS <CZ", Idle),
            // The last Sync follows the copy, and is not ignored.
            (">QdcPBES <GCZ", Busy),
            (">QdcPBES <GCZ12CZ", Idle),
        ] {
            for size in [1, 2, 7, 1000] {
                assert_eq!(
                    play(script, size).activity(),
                    expected,
                    "{script} in pieces of {size}"
                );
            }
        }
        let mut tracker = Tracker::default();
        tracker.client_sent(b"Q\0");
        assert_eq!(tracker.activity(), Busy);
    }

    #[test]
    fn the_marks_of_a_pooled_backend_are_removed_and_data_is_not_touched() {
        for size in 1..30 {
            let mut bytes = *b"D\0\0\0\x0aZ\0\0\0\x05PS\0\0\0\x08\xe1\0\xe1\0Z\0\0\0\x05P";
            let mut tracker = Tracker::ignoring_text();
            bytes.chunks_mut(size).for_each(|piece| tracker.translate(piece));
            assert_eq!(&bytes, b"D\0\0\0\x0aZ\0\0\0\x05PS\0\0\0\x08a\0\xe1\0Z\0\0\0\x05I");
            assert!(tracker.is_pinned() && tracker.activity() == Activity::Idle);
        }
    }

    #[test]
    fn a_long_unnamed_statement_defers_the_boundary_until_its_bind() {
        let mut tracker = Tracker::default();
        tracker.client_sent(&[&b"P\0\0\x40\x04"[..], &[0; 0x4000], b"S\0\0\0\x04"].concat());
        tracker.server_sent(b"Z\0\0\0\x05I");
        assert!(tracker.activity() == Activity::Idle && !tracker.is_at_boundary());
        tracker.client_sent(b"B\0\0\0\x04S\0\0\0\x04");
        tracker.server_sent(b"Z\0\0\0\x05I");
        assert!(tracker.is_at_boundary());
    }

    #[test]
    fn the_unnamed_statement_is_recorded_while_it_exists() {
        for (script, exists) in [
            (">PS <1Z >pS <1Z", true),
            (">PS <EZ", false),
            (">PS <1Z >Q <CZ", false),
        ] {
            for size in [1, 7, 1000] {
                let expected = exists.then_some(&b"\0select 1\0\0\0"[..]);
                assert_eq!(play(script, size).unnamed_statement(), expected, "{script}");
            }
        }
    }
}
