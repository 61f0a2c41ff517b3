//! Keeps walsenders from sending WAL that the next compute could replace.
//!
//! The quorum stores whole records, and the next compute continues after the last one. Postgres's flush LSN, up to which
//! walsenders send, can be further: inside a record, at the end of a page or segment. `fdatasync` cannot wait for the rest
//! of that record, because writing it needs the lock that the caller holds.
//!
//! So the walsender flushes the rest itself before it queues a message. Merely waiting would stall a synchronous standby
//! until some other session flushes. The hook is `PqCommMethods`, Postgres's replaceable table of output functions: it is
//! above TLS, and also sees WAL that Postgres 17 and later take from their buffers without a file call.

use core::ptr;
use std::sync::OnceLock;

use lakebed_shim_abi::region::Region;
use libc::{c_char, c_int, c_void, size_t};

use crate::output::{Methods, QueueMessage};
use crate::real::symbol;
use crate::{start, wal};

type GetFlushRecPtr = unsafe extern "C" fn(*mut u32) -> u64;
type XLogFlush = unsafe extern "C" fn(u64);
type RecoveryInProgress = unsafe extern "C" fn() -> bool;

struct Server {
    hooked: Methods,
    put_message: QueueMessage,
    flush_lsn: GetFlushRecPtr,
    flush: XLogFlush,
    in_recovery: RecoveryInProgress,
}

/// Set in the constructor, before any fork.
static SERVER: OnceLock<Server> = OnceLock::new();

/// Installs the hook; `None` if the program lacks a symbol that Postgres exports to extensions.
pub(crate) fn install() -> Option<()> {
    use core::mem::transmute;
    let table = symbol(c"PqCommMethods")?.cast::<*const Methods>();
    // SAFETY: the types are those of `libpq/libpq.h` and `access/xlog.h`. The table is initialised statically, and the
    // process has one thread.
    unsafe {
        let server = Server {
            hooked: Methods {
                putmessage_noblock: put_message,
                ..**table
            },
            put_message: (**table).putmessage_noblock,
            flush_lsn: transmute::<*mut c_void, GetFlushRecPtr>(symbol(c"GetFlushRecPtr")?),
            flush: transmute::<*mut c_void, XLogFlush>(symbol(c"XLogFlush")?),
            in_recovery: transmute::<*mut c_void, RecoveryInProgress>(symbol(c"RecoveryInProgress")?),
        };
        *table = &raw const SERVER.get_or_init(|| server).hooked;
    }
    Some(())
}

/// Whether Postgres is still starting. For processes that open WAL, which all have Postgres's shared memory.
pub(crate) fn is_starting() -> bool {
    // SAFETY: reads a flag in shared memory, without a lock.
    SERVER
        .get()
        .is_some_and(|server| unsafe { (server.in_recovery)() })
}

/// Postgres reports errors by `longjmp`, so nothing with a destructor may be alive during a call into it.
unsafe extern "C" fn put_message(kind: c_char, body: *const u8, len: size_t) {
    let (Some(server), Some(region)) = (SERVER.get(), start::region()) else {
        unreachable!("the constructor sets both before Postgres runs");
    };
    keep_slot_position();
    // XLogData in CopyData: 'w', the LSN of the data, then the end of WAL, which the data does not exceed.
    if kind == b'd' as c_char && len >= 17 {
        // SAFETY: the message has `len` bytes.
        if let [b'w', _, _, _, _, _, _, _, _, end @ ..] = unsafe { body.cast::<[u8; 17]>().read() } {
            make_durable(server, &region, u64::from_be_bytes(end));
        }
    }
    // SAFETY: the caller's arguments.
    unsafe { (server.put_message)(kind, body, len) }
}

/// Before Postgres 17, a confirmation alone does not mark a slot as changed, so not even a shutdown saves it. After the
/// last confirmation, a walsender either sends the end of the stream or exits.
fn keep_slot_position() {
    use core::mem::transmute;
    type BeforeExit = extern "C" fn(extern "C" fn(c_int, usize), usize);
    static SLOT: OnceLock<Option<(usize, extern "C" fn())>> = OnceLock::new();
    extern "C" fn at_exit(_code: c_int, _argument: usize) {
        keep_slot_position();
    }
    // SAFETY: the types are those of `replication/slot.h` and `storage/ipc.h`. Exit callbacks run in reverse order, so
    // this one precedes the release of the slot.
    unsafe {
        let found = SLOT.get_or_init(|| {
            transmute::<*mut c_void, BeforeExit>(symbol(c"before_shmem_exit")?)(at_exit, 0);
            let mark_dirty = transmute::<*mut c_void, extern "C" fn()>(symbol(c"ReplicationSlotMarkDirty")?);
            Some((symbol(c"MyReplicationSlot")? as usize, mark_dirty))
        });
        if let Some((_, mark_dirty)) = found.filter(|(slot, _)| *(*slot as *const usize) != 0) {
            mark_dirty();
        }
    }
}

/// Returns when all flushed WAL before `end` belongs to records that are on the quorum.
fn make_durable(server: &Server, region: &Region, end: u64) {
    wal::wait_for_boot_record(region);
    while region.wal_durable() < end {
        // SAFETY: the timeline argument may be null.
        let flushed = unsafe { (server.flush_lsn)(ptr::null_mut()) };
        // The durable LSN rises before a flush returns. If it is lower now, `flushed` is inside a record.
        if region.wal_durable() >= flushed.min(end) {
            return;
        }
        // SAFETY: that record has reserved the next byte, and a walsender holds no lock while it queues WAL.
        unsafe { (server.flush)(flushed + 1) };
    }
}
