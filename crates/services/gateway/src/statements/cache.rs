//! The definitions of a session's named statements, which outlive its backends.
//!
//! A pooled backend reports each change. It gets a definition just before the first message of a loan that mentions the
//! statement, so the cost of a transaction does not depend on the size of the driver's cache.

use std::collections::BTreeMap;
use std::io;

use lakebed_pgwire::tracker::Tracker;

use super::outstanding::Outstanding;
use super::protocol::{
    self, ATTACH, CLEARED, DEFINED, Definition, KIND, MAX_BYTES, MAX_SESSION_BYTES, Mention, PREFIX_BYTES,
    REMOVED,
};
use crate::pool::Reported;

struct Entry {
    definition: Box<[u8]>,
    /// The last loan whose backend had it.
    known_in: u64,
}

/// A position in one direction of the connection.
#[derive(Default)]
struct Position {
    /// The beginning of an incomplete message.
    held: Vec<u8>,
    /// Bytes of the current message that pass unread.
    remaining: usize,
}

#[derive(Default)]
pub struct Cache {
    /// The reports that are not about statements.
    pub reported: Reported,
    entries: BTreeMap<Box<[u8]>, Entry>,
    bytes: usize,
    loan: u64,
    requests: Position,
    responses: Position,
    /// The type of the current response.
    response: u8,
    outstanding: Outstanding,
}

impl Cache {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn definitions(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.values().map(|entry| &*entry.definition)
    }

    /// The message that begins a loan.
    pub fn attach(&mut self) -> Vec<u8> {
        self.loan += 1;
        self.outstanding = Outstanding::default();
        let mut out = Vec::with_capacity(16);
        protocol::put(&mut out, KIND, &[&[ATTACH], &(self.bytes as u64).to_be_bytes()]);
        out
    }

    /// How much of the next piece for [`Cache::complete`] belongs to a single message.
    pub fn message_bytes(&self, piece: &[u8]) -> usize {
        let Position { held, remaining } = &self.requests;
        if *remaining > 0 {
            return piece.len().min(*remaining);
        }
        let mut header = [0; 5];
        header
            .iter_mut()
            .zip(held.iter().chain(piece))
            .for_each(|(to, from)| *to = *from);
        let (_, length) = protocol::header(&header).expect("five bytes");
        piece.len().min(5 + length - held.len())
    }

    /// Adds the definitions that a piece of the client's requests needs. It holds back up to [`PREFIX_BYTES`] of an
    /// incomplete message.
    pub fn complete(&mut self, piece: &[u8], mut send: impl FnMut(&[u8])) {
        let mut joined = std::mem::take(&mut self.requests.held);
        let bytes = if joined.is_empty() {
            piece
        } else {
            joined.extend_from_slice(piece);
            &joined
        };
        let (mut sent, mut next) = (0, self.requests.remaining);
        while let Some((kind, length)) = bytes.get(next..).and_then(protocol::header) {
            if protocol::can_mention(kind) && !self.is_empty() {
                let Some(prefix) = bytes[next + 5..].get(..length.min(PREFIX_BYTES)) else {
                    break;
                };
                let definitions = self.mentioned(kind, prefix);
                if !definitions.is_empty() {
                    send(&bytes[sent..next]);
                    send(&definitions);
                    sent = next;
                }
            } else if kind == KIND {
                // Only the gateway may send this type. Postgres ends the session over any other unknown one.
                send(&bytes[sent..next]);
                send(b"?");
                sent = next + 1;
            }
            if protocol::asks_for_ready(kind) {
                self.outstanding.note_request();
            }
            next += 5 + length;
        }
        let end = next.min(bytes.len());
        send(&bytes[sent..end]);
        self.requests = Position {
            held: bytes[end..].to_vec(),
            remaining: next - end,
        };
    }

    fn mentioned(&mut self, kind: u8, prefix: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut add = |entry: &mut Entry| {
            if std::mem::replace(&mut entry.known_in, self.loan) != self.loan {
                protocol::put(&mut out, KIND, &[&[DEFINED], &entry.definition]);
            }
        };
        protocol::mentions(kind, prefix, |mention| match mention {
            Mention::Use(name) | Mention::Name(name) => {
                self.entries.get_mut(name).into_iter().for_each(&mut add)
            }
            Mention::AllNames => self.entries.values_mut().for_each(&mut add),
        });
        out
    }

    /// Reads the reports in a piece of the backend's responses. Moves the rest to its start, and returns that length.
    pub fn extract(&mut self, piece: &mut [u8]) -> io::Result<usize> {
        let (mut read, mut kept) = (0, 0);
        while read < piece.len() {
            let (Position { held, remaining }, rest) = (&mut self.responses, &piece[read..]);
            let is_report = *remaining == 0 && *held.first().unwrap_or(&rest[0]) == KIND;
            if *remaining == 0 && held.is_empty() && !is_report {
                self.response = rest[0];
                *remaining = protocol::header(rest).map_or(0, |(_, length)| 5 + length);
            }
            let count;
            if *remaining > 0 {
                count = rest.len().min(*remaining);
                *remaining -= count;
                if *remaining == 0 && self.response == b'Z' {
                    self.outstanding.note_ready(rest[count - 1]);
                }
            } else {
                count = rest
                    .len()
                    .min(5 + protocol::header(held).map_or(0, |(_, length)| length) - held.len());
                held.extend_from_slice(&rest[..count]);
                match protocol::header(held) {
                    Some((KIND, length)) if length > MAX_BYTES + 1 => return Err(invalid_report()),
                    Some((KIND, length)) if held.len() == 5 + length => {
                        let report = std::mem::take(held);
                        self.read(&report[5..])?;
                    }
                    Some((KIND, _)) | None => {}
                    Some((_, length)) => (*held, *remaining) = (Vec::new(), length),
                }
            }
            if !is_report {
                if kept < read {
                    piece.copy_within(read..read + count, kept);
                }
                kept += count;
            }
            read += count;
        }
        Ok(kept)
    }

    /// Corrects the count of responses in a tracker that has seen the same pieces.
    pub fn correct(&mut self, tracker: &mut Tracker) {
        let is_between =
            self.responses.remaining == 0 && self.responses.held.first().is_none_or(|&kind| kind == KIND);
        if is_between && self.requests.held.is_empty() {
            self.outstanding.correct(tracker);
        }
    }

    /// Applies the body of a report. The compute is not trusted to keep the limits.
    pub fn read(&mut self, report: &[u8]) -> io::Result<()> {
        let old = match report {
            [CLEARED] => {
                (self.entries, self.bytes) = (BTreeMap::new(), 0);
                None
            }
            [protocol::HAS_RUN] => None,
            [protocol::IGNORED] => {
                self.outstanding.note_ignored();
                None
            }
            [REMOVED, name @ ..] => self.entries.remove(name),
            [DEFINED, definition @ ..] => {
                let name = protocol::key(Definition::decode(definition).ok_or_else(invalid_report)?.parse);
                self.bytes += definition.len();
                self.entries.insert(
                    name.into(),
                    Entry {
                        definition: definition.into(),
                        known_in: self.loan,
                    },
                )
            }
            _ => return self.reported.read(report).ok_or_else(invalid_report),
        };
        self.bytes -= old.map_or(0, |old| old.definition.len());
        (self.bytes <= MAX_SESSION_BYTES)
            .then_some(())
            .ok_or_else(invalid_report)
    }
}

fn invalid_report() -> io::Error {
    io::Error::other("the compute sent an invalid report of prepared statements")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        protocol::put(&mut out, kind, &[body]);
        out
    }

    fn defined(name: &str, text: &str) -> Vec<u8> {
        let parse = format!("{name}\0{text}\0\0\0");
        let definition = Definition {
            parse: parse.as_bytes(),
            ..Definition::default()
        };
        message(KIND, &[&[DEFINED][..], &definition.encode()].concat())
    }

    #[test]
    fn a_loan_gets_each_definition_that_it_mentions_once() {
        let row = message(b'D', &defined("data", ""));
        for size in [1, 2, 3, 7, 64, 100_000] {
            let (mut cache, mut passed) = (Cache::default(), Vec::new());
            let mut responses =
                Vec::from_iter((0..100).flat_map(|n| [defined(&format!("s{n}"), ""), row.clone()].concat()));
            responses.extend(message(KIND, b"rs9"));
            for piece in responses.chunks_mut(size) {
                let kept = cache.extract(piece).unwrap();
                passed.extend_from_slice(&piece[..kept]);
            }
            assert_eq!(passed, row.repeat(100));
            let (mut requests, mut expected) = (Vec::new(), Vec::new());
            for (kind, body, needed) in [
                (b'B', &format!("s0\0s1\0{}", "x".repeat(2000))[..], Some("s1")),
                (b'D', "Ss1\0", None),
                (b'D', "Ps2\0", None),
                (b'C', "Ss2\0", Some("s2")),
                (b'P', "s3\0select\0\0\0", Some("s3")),
                (b'P', "\0DEALLOCATE PREPARE S4\0\0\0", Some("s4")),
                (b'Q', "explain execute \"s5\"(1); execute \"S6\"\0", Some("s5")),
                (b'd', "execute s7", None),
                (b'B', "\0s9\0", None),
                (b'S', "", None),
            ] {
                requests.extend(message(kind, body.as_bytes()));
                expected.extend(needed.into_iter().flat_map(|name| defined(name, "")));
                expected.extend(message(kind, body.as_bytes()));
            }
            requests.extend(message(KIND, b"a"));
            expected.extend(message(b'?', b"a"));
            for by_message in [false, true] {
                let mut sent = Vec::new();
                cache.attach();
                for mut piece in requests.chunks(size) {
                    while by_message && !piece.is_empty() {
                        let part = piece.split_off(..cache.message_bytes(piece)).unwrap();
                        cache.complete(part, |bytes| sent.extend_from_slice(bytes));
                        assert!(
                            piece.is_empty() || cache.requests.held.len() + cache.requests.remaining == 0
                        );
                    }
                    cache.complete(piece, |bytes| sent.extend_from_slice(bytes));
                }
                assert_eq!(sent, expected, "in pieces of {size}");
            }
        }
    }

    #[test]
    fn a_compute_cannot_exceed_the_limits() {
        for mut report in [
            message(KIND, b""),
            message(KIND, b"dshort"),
            b"l\x7f\0\0\0".to_vec(),
        ] {
            assert!(Cache::default().extract(&mut report).is_err());
        }
        let (mut cache, text) = (Cache::default(), "x".repeat(MAX_BYTES - 100));
        let accepted =
            (0..100).take_while(|n| cache.extract(&mut defined(&format!("s{}", n / 2), &text)).is_ok());
        assert_eq!(accepted.count(), 2 * MAX_SESSION_BYTES / MAX_BYTES);
    }
}
