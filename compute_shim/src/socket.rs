//! Requests to the sidecar, over a [`connection`].
//!
//! A question returns when it is answered; `Retry` is obeyed here, so the caller sees final answers only. Postgres
//! panics on an error inside a critical section, so a tier that is away means waiting, with a line in the log every
//! ten seconds, unless an [`interrupt`] allows the question to be cancelled. A connection that breaks means the sidecar is
//! gone, hence the end of this process.

use core::sync::atomic::{AtomicU64, Ordering};
use std::io::IoSliceMut;

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::frame::{HEADER_BYTES, Header, MAX_BODY_BYTES};
use lakebed_shim_abi::message::{Answer, Outcome, Question};
use lakebed_shim_abi::region::SlotRef;
use libc::c_int;

use crate::interrupt::{self, Call};
use crate::{caller, connection, death, errno, log, new_relations};

/// A shorter wait is not cancelled: the response is probably about to arrive.
const STALL_MS: i64 = 100;
/// How often a long wait is logged.
const COMPLAIN_MS: i64 = 10_000;

static NUMBER: AtomicU64 = AtomicU64::new(0);

/// A final answer, without borrowed text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Done,
    Opened(Outcome, SlotRef),
    Removed { existed: bool },
    Refused,
}

/// Asks and waits for the final answer.
pub(crate) fn ask(question: &Question<'_>) -> Reply {
    let reply = ask_until_interrupt(question, None, None);
    reply.unwrap_or_else(|| death::end(format_args!("the sidecar cancelled a request by mistake")))
}

/// As [`ask`], but an interrupt during a stall raises its error: the callers must hold nothing with a destructor.
pub(crate) fn ask_or_raise(question: &Question<'_>, call: Call) -> Reply {
    loop {
        // The jump must not leave a section, as it would from a signal handler.
        match ask_until_interrupt(question, None, caller::may_wait().is_ok().then_some(call)) {
            Some(reply) => return reply,
            None => interrupt::raise(),
        }
    }
}

/// As [`ask`]; `None` if the question was cancelled because `call` can be abandoned.
/// With a `page`, a `Fill` reads into that and not into the file.
pub(crate) fn ask_until_interrupt(
    question: &Question<'_>,
    mut page: Option<&mut [u8; PAGE_SIZE]>,
    call: Option<Call>,
) -> Option<Reply> {
    debug_assert!(call.is_none() || question.is_cancellable());
    let _kept = errno::Kept::now();
    loop {
        let ask = |fd| ask_once(fd, question, page.as_deref_mut(), call);
        match connection::with(ask).unwrap_or(Ok(Some(Reply::Refused))) {
            Ok(reply) => return reply,
            Err(after_ms) => {
                death::check();
                sleep_ms(after_ms.clamp(1, 1000));
            }
        }
    }
}

/// Sends a question that has no answer, unless the sidecar is behind: then it is dropped.
pub(crate) fn tell(question: &Question<'_>) {
    let frame = question.encode(0);
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // A short frame is sent whole or not at all, for the kernel puts it into one buffer.
    // SAFETY: the frame's bytes.
    connection::with(|fd| unsafe {
        libc::send(fd, frame.bytes().as_ptr().cast(), frame.bytes().len(), flags)
    });
}

/// Connects, which tells the sidecar that the shim is loaded.
pub(crate) fn greet() {
    connection::with(drop);
}

/// Whether the sidecar has closed the connection (made now if there was none).
pub(crate) fn is_closed() -> bool {
    let mut byte = 0u8;
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: one byte of room.
    connection::with(|fd| unsafe { libc::recv(fd, (&raw mut byte).cast(), 1, flags) }) == Some(0)
}

fn ask_once(
    fd: c_int,
    question: &Question<'_>,
    page: Option<&mut [u8; PAGE_SIZE]>,
    call: Option<Call>,
) -> Result<Option<Reply>, u32> {
    const _: () = assert!(MAX_BODY_BYTES <= PAGE_SIZE);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed) + 1;
    let (frame, body, page_bytes): (_, &mut [u8], _) = match (question, page) {
        (Question::Fill(blocks), Some(page)) => (blocks.encode_read(number), page, PAGE_SIZE),
        _ => (question.encode(number), &mut [0; MAX_BODY_BYTES], 0),
    };
    send_all(fd, frame.bytes());
    let mut header = [0; HEADER_BYTES];
    let early = receive(fd, &mut header, body, call);
    let header = match Header::decode(&header) {
        Ok(header) if header.number == number => header,
        _ => death::end(format_args!("the sidecar sent a frame that is not a response")),
    };
    let length = match Answer::decode(header.kind, &[]) {
        Ok(Answer::Done) => page_bytes,
        _ => header.body_bytes,
    };
    match body.get_mut(early..length) {
        Some(rest) => receive(fd, rest, &mut [], None),
        None => death::end(format_args!("the sidecar sent more than a response")),
    };
    match Answer::decode(header.kind, &body[..header.body_bytes]) {
        Ok(Answer::Done) => Ok(Some(Reply::Done)),
        Ok(Answer::Opened { outcome, of }) => Ok(Some(Reply::Opened(outcome, of))),
        Ok(Answer::NotInTier { first, last }) => {
            if let Question::Open { path, .. } = question {
                new_relations::remember(path, first, last);
            }
            Ok(Some(Reply::Opened(Outcome::Missing, SlotRef::default())))
        }
        Ok(Answer::Removed { existed }) => Ok(Some(Reply::Removed { existed })),
        Ok(Answer::Cancelled) => Ok(None),
        Ok(Answer::Retry { after_ms }) => Err(after_ms),
        Ok(Answer::Refused { text }) => {
            log::line(format_args!(
                "cause of this process's next file error: {}",
                log::Text(text)
            ));
            Ok(Some(Reply::Refused))
        }
        Err(_) => death::end(format_args!("the sidecar sent a malformed response")),
    }
}

pub(crate) fn send_all(fd: c_int, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        // SAFETY: the slice.
        let sent = unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), libc::MSG_NOSIGNAL) };
        match sent {
            1.. => bytes = &bytes[sent as usize..],
            _ => interrupted_or_end(),
        }
    }
}

/// Fills `room`, and returns how many further bytes have arrived in `more`.
///
/// Sends `Cancel` once if `call` can be abandoned, and still waits for the response: until then the sidecar may write
/// the blocks that this process holds.
fn receive(fd: c_int, mut room: &mut [u8], more: &mut [u8], mut call: Option<Call>) -> usize {
    let begin = now_us();
    let mut complained_ms = 0;
    while !room.is_empty() {
        match receive_some(fd, [room, more]) {
            got if got > room.len() as isize => return got as usize - room.len(),
            got @ 1.. => room = &mut room[got as usize..],
            0 => death::end(format_args!("the sidecar is gone")),
            _ => {
                interrupted_or_end();
                let waited_ms = (now_us() - begin) as i64 / 1000;
                if waited_ms >= STALL_MS && call.take_if(|call| caller::can_abandon(*call)).is_some() {
                    send_all(fd, Question::Cancel.encode(0).bytes());
                }
                if waited_ms >= complained_ms + COMPLAIN_MS {
                    complained_ms = waited_ms;
                    log::line(format_args!("waiting for storage for {waited_ms} ms"));
                }
            }
        }
    }
    0
}

/// As `recvmsg` with a timeout. A process that slept in that call would also be woken when the sidecar reads its request.
fn receive_some(fd: c_int, buffers: [&mut [u8]; 2]) -> isize {
    let mut readable = libc::pollfd {
        fd,
        events: libc::POLLIN,
        revents: 0,
    };
    let mut buffers = buffers.map(IoSliceMut::new);
    // SAFETY: structures on the stack. All zeros is a valid message, and `IoSliceMut` has the layout of `iovec`.
    unsafe {
        libc::poll(&raw mut readable, 1, connection::CHECK_MS as c_int);
        let mut message: libc::msghdr = core::mem::zeroed();
        (message.msg_iov, message.msg_iovlen) = (buffers.as_mut_ptr().cast(), 2);
        libc::recvmsg(fd, &raw mut message, libc::MSG_DONTWAIT)
    }
}

/// After a failed send or receive.
fn interrupted_or_end() {
    match errno::get() {
        libc::EINTR => {}
        libc::EAGAIN => death::check_region(),
        error => death::end(format_args!("lost the sidecar: errno {error}")),
    }
}

/// Microseconds of the monotonic clock.
pub(crate) fn now_us() -> u64 {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: a valid structure.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1000
}

/// Sleeps, or less if a signal comes.
pub(crate) fn sleep_ms(ms: u32) {
    let time = libc::timespec {
        tv_sec: i64::from(ms / 1000),
        tv_nsec: i64::from(ms % 1000) * 1_000_000,
    };
    // SAFETY: a valid structure.
    unsafe { libc::nanosleep(&raw const time, core::ptr::null_mut()) };
}
