//! Requests to the sidecar, over a [`connection`].
//!
//! A question returns when it is answered; `Retry` is obeyed here, so the caller sees final answers only. Postgres
//! panics on an error inside a critical section, so a tier that is away means waiting, with a line in the log every
//! ten seconds, unless an [`interrupt`] allows the question to be cancelled. A connection that breaks means the sidecar is
//! gone, hence the end of this process.

use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use lakebed_shim_abi::frame::{HEADER_BYTES, Header, MAX_BODY_BYTES};
use lakebed_shim_abi::mailbox::{AWAITED, Mailbox};
use lakebed_shim_abi::message::{Answer, Outcome, Question};
use lakebed_shim_abi::region::SlotRef;
use libc::{c_int, c_void};

use crate::base::{errno, log};
use crate::files::interrupt::{self, Call};
use crate::files::{caller, connection, death};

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

/// A claimed mailbox and its index, for a `Fill` that bypasses the file.
pub(crate) type Delivery<'a> = Option<(u8, &'a Mailbox)>;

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
pub(crate) fn ask_until_interrupt(
    question: &Question<'_>,
    delivery: Delivery<'_>,
    call: Option<Call>,
) -> Option<Reply> {
    debug_assert!(call.is_none() || question.is_cancellable());
    let _kept = errno::Kept::now();
    loop {
        match connection::with(|fd| ask_once(fd, question, delivery, call))
            .unwrap_or(Ok(Some(Reply::Refused)))
        {
            Ok(reply) => return reply,
            Err(after_ms) => {
                check_sidecar();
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

/// Ends Postgres unless it may go on. A sidecar that was killed could not say so in the shared region.
pub(crate) fn check_sidecar() {
    death::check_region();
    if is_closed() {
        death::end(format_args!("the sidecar is gone"));
    }
}

/// Whether the sidecar has closed the connection (made now if there was none).
fn is_closed() -> bool {
    let mut byte = 0u8;
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: one byte of room.
    connection::with(|fd| unsafe { libc::recv(fd, (&raw mut byte).cast(), 1, flags) }) == Some(0)
}

fn ask_once(
    fd: c_int,
    question: &Question<'_>,
    delivery: Delivery<'_>,
    call: Option<Call>,
) -> Result<Option<Reply>, u32> {
    let number = NUMBER.fetch_add(1, Ordering::Relaxed) + 1;
    if let (Question::Fill(blocks), Some((index, mailbox))) = (question, delivery) {
        send_all(fd, blocks.encode_read(index, number).bytes());
        sleep_on(&mailbox.state, AWAITED);
        if mailbox.stop_waiting() {
            return Ok(Some(Reply::Done));
        }
    } else {
        send_all(fd, question.encode(number).bytes());
    }
    let mut header = [0; HEADER_BYTES];
    receive(fd, &mut header, call);
    let header = match Header::decode(&header) {
        Ok(header) if header.number == number => header,
        _ => death::end(format_args!("the sidecar sent a frame that is not a response")),
    };
    let mut body = [0; MAX_BODY_BYTES];
    let body = &mut body[..header.body_bytes];
    receive(fd, body, None);
    match Answer::decode(header.kind, body) {
        Ok(Answer::Done) => Ok(Some(Reply::Done)),
        Ok(Answer::Opened { outcome, of }) => Ok(Some(Reply::Opened(outcome, of))),
        Ok(Answer::NotInTier { .. }) => Ok(Some(Reply::Opened(Outcome::Missing, SlotRef::default()))),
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

/// Sends `Cancel` once if `call` can be abandoned, and still waits for the response: until then the sidecar may write
/// the blocks that this process holds.
fn receive(fd: c_int, mut room: &mut [u8], mut call: Option<Call>) {
    let begin = now_us();
    let mut complained_ms = 0;
    while !room.is_empty() {
        let mut readable = libc::pollfd {
            fd,
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: that structure, and the slice.
        let got = unsafe {
            // A process that slept in `recv` would also be woken when the sidecar reads its request.
            libc::poll(&raw mut readable, 1, connection::CHECK_MS as c_int);
            libc::recv(
                fd,
                room.as_mut_ptr().cast::<c_void>(),
                room.len(),
                libc::MSG_DONTWAIT,
            )
        };
        match got {
            1.. => room = &mut room[got as usize..],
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
    clock_us(libc::CLOCK_MONOTONIC)
}

pub(crate) fn clock_us(clock: libc::clockid_t) -> u64 {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: a valid structure.
    unsafe { libc::clock_gettime(clock, &raw mut now) };
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1000
}

/// Sleeps while a shared futex has this value, for at most 20 ms. That is longer than a tick, so the kernel programs no timer.
pub(crate) fn sleep_on(futex: &AtomicU32, value: u32) {
    let timeout = libc::timespec {
        tv_sec: 0,
        tv_nsec: 20_000_000,
    };
    // SAFETY: that futex, and a structure on the stack.
    unsafe {
        libc::syscall(
            libc::SYS_futex,
            futex.as_ptr(),
            libc::FUTEX_WAIT,
            value,
            &raw const timeout,
        )
    };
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
