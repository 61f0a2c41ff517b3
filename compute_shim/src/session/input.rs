//! Gives Postgres its client's messages one at a time, so that [`statements`] can act between any two.
//!
//! Postgres reads only when it has used up its buffer, so a read at a boundary means that it has handled all earlier
//! messages. A connection that begins by negotiating encryption is left alone: no gateway does that.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::collections::VecDeque;
use std::io::Read;
use std::sync::Mutex;

use libc::c_int;

use super::protocol::{self, KIND, MAX_BYTES, PREFIX_BYTES};
use super::statements::{self, Action};
use crate::postgres::output;

/// The size of Postgres's own buffer.
const READ_BYTES: usize = 8192;

/// A failed read's result, or 0 at the end.
type Stop = isize;

struct Input {
    /// `None` until the first bytes arrive.
    is_framed: Option<bool>,
    /// The startup packet, until it is complete.
    startup: Option<Vec<u8>>,
    /// `buffer[start..end]` was received and not yet passed on.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Of the client's current message.
    remaining: usize,
    /// Postgres does not get that message.
    is_dropping: bool,
    inserted: VecDeque<u8>,
}

/// Postgres got a message that asks for ReadyForQuery, and has neither sent that nor begun a copy.
static OWES_READY: AtomicBool = AtomicBool::new(false);

/// Notes a message to the client.
pub(super) fn outgoing(kind: u8) {
    if matches!(kind, b'Z' | b'G') {
        OWES_READY.store(false, Relaxed);
    }
}

/// `recv` on the client's socket.
pub(crate) fn receive(socket: c_int, out: &mut [u8]) -> isize {
    static INPUT: Mutex<Input> = Mutex::new(Input {
        is_framed: None,
        startup: Some(Vec::new()),
        buffer: Vec::new(),
        start: 0,
        end: 0,
        remaining: 0,
        is_dropping: false,
        inserted: VecDeque::new(),
    });
    let mut input = super::locked(&INPUT);
    input
        .read(socket, out)
        .map_or_else(|stop| stop, |count| count as isize)
}

fn read_socket(socket: c_int, out: &mut [u8], flags: c_int) -> Result<usize, Stop> {
    // SAFETY: the buffer has that size.
    match unsafe { crate::base::real::recv()(socket, out.as_mut_ptr().cast(), out.len(), flags) } {
        count @ 1.. => Ok(count as usize),
        stop => Err(stop),
    }
}

impl Input {
    fn read(&mut self, socket: c_int, out: &mut [u8]) -> Result<usize, Stop> {
        if self.is_framed.is_none() {
            let mut first = [0; 12];
            read_socket(socket, &mut first, libc::MSG_PEEK)?;
            if let Some(&[a, b, c, d]) = first.strip_prefix(super::pool_protocol::ABANDON) {
                super::signals::abandon(u32::from_be_bytes([a, b, c, d]));
                return Err(0);
            }
            self.is_framed = Some(matches!(first, [0, 0, _, _, 0, 3, ..]));
            self.remaining = u16::from_be_bytes([first[2], first[3]]).into();
        }
        if self.is_framed == Some(false) {
            return read_socket(socket, out, 0);
        }
        loop {
            if self.remaining > 0 {
                let count = self.pass(socket, out)?;
                self.remaining -= count;
                if let Some(packet) = &mut self.startup {
                    packet.extend_from_slice(&out[..count]);
                }
                if let Some(packet) = self.startup.take_if(|_| self.remaining == 0) {
                    super::access::note_startup(socket, &packet);
                }
                if !self.is_dropping {
                    return Ok(count);
                }
            } else if let Ok(count @ 1..) = self.inserted.read(out) {
                return Ok(count);
            } else {
                self.begin_message(socket)?;
            }
        }
    }

    /// Takes a piece of the current message.
    fn pass(&mut self, socket: c_int, out: &mut [u8]) -> Result<usize, Stop> {
        if self.start == self.end && self.remaining >= out.len() {
            return read_socket(socket, out, 0);
        }
        self.fill(socket, 1)?;
        let count = out.len().min(self.remaining).min(self.end - self.start);
        out[..count].copy_from_slice(&self.buffer[self.start..self.start + count]);
        self.start += count;
        Ok(count)
    }

    fn begin_message(&mut self, socket: c_int) -> Result<(), Stop> {
        if OWES_READY.swap(false, Relaxed) && super::pool::is_member() {
            super::send(KIND, &[protocol::IGNORED]);
            output::flush();
        }
        if let Some(message) = statements::follow_up() {
            self.inserted = message.into();
            return Ok(());
        }
        let (kind, length) = protocol::header(self.fill(socket, 5)?).expect("five bytes");
        // A loan's preamble has only these.
        if !matches!(kind, KIND | b'C' | b'H') {
            super::pool::begin_request();
        }
        let wanted = match kind {
            _ if !super::has_begun() => None,
            b'P' | KIND if length <= MAX_BYTES + 1 => Some(length),
            _ if protocol::can_mention(kind) => Some(length.min(PREFIX_BYTES)),
            _ => None,
        };
        let action = match wanted {
            Some(wanted) => {
                statements::incoming(kind, &self.fill(socket, 5 + wanted)?[5..], wanted == length)
            }
            None => Action::Pass,
        };
        match action {
            Action::Pass => {
                OWES_READY.store(protocol::asks_for_ready(kind), Relaxed);
                (self.remaining, self.is_dropping) = (5 + length, false);
            }
            Action::Precede(message) => self.inserted = message.into(),
            Action::Replace(message) => {
                (self.remaining, self.is_dropping, self.inserted) = (5 + length, true, message.into())
            }
        }
        Ok(())
    }

    /// The next `count` bytes, which stay in the buffer.
    fn fill(&mut self, socket: c_int, count: usize) -> Result<&[u8], Stop> {
        while self.end - self.start < count {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
            if self.buffer.len() != count.max(READ_BYTES) {
                self.buffer.resize(count.max(READ_BYTES), 0);
                self.buffer.shrink_to_fit();
            }
            self.end += read_socket(socket, &mut self.buffer[self.end..], 0)?;
        }
        Ok(&self.buffer[self.start..self.start + count])
    }
}
