//! Postgres's side of [`lakebed_shim_abi::quota`].
//!
//! Only a running statement is refused, and only where it makes a file grow. The call fails as on a full disk, so Postgres cleans
//! up as usual, and an error context callback then names the limit. Recovery and checkpoints run in no transaction.

use core::cell::Cell;
use core::fmt::Write;
use core::sync::atomic::Ordering::SeqCst;

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::path::{PathKind, classify};
use lakebed_shim_abi::quota::Quotas;
use libc::{c_int, c_void, off_t};

use crate::base::errno;
use crate::base::text::Text;
use crate::files::place::{Name, inode_of};
use crate::files::status::Status;
use crate::files::{attachment, backpressure, caller, interrupt};
use crate::postgres::errors;
use crate::postgres::growth::{self, Growth};
use crate::postgres::interrupts::Holds;

/// Beyond a limit, for the temporary files of reads, and for a drop or truncation in a background worker, which has no hooks.
const MARGIN: u64 = 16 << 20;
/// The size of the largest empty index, a hash index with ten pages.
const EMPTY_INDEX: u64 = 10 * PAGE_SIZE as u64;
/// `FirstNormalObjectId`. Catalogs have lower relfilenodes until they are rewritten.
const FIRST_NORMAL_OID: u32 = 16384;

#[derive(Clone, Copy)]
enum Limit {
    DatabaseSize,
    /// The part of the local disk for unlogged and temporary files.
    LocalOnly,
    LocalDisk,
}

thread_local! {
    /// Why a write has failed, until Postgres reports it.
    static REACHED: Cell<Option<Limit>> = const { Cell::new(None) };
}

/// What a write counts towards.
struct Demand {
    bytes: u64,
    is_in_database: bool,
    is_local_only: bool,
    /// By how much it may exceed a limit. `None` if it is never refused.
    margin: Option<u64>,
}

/// Before a write to a regular file. An offset of `None` is the file's end.
pub(crate) fn admit(fd: c_int, offset: Option<off_t>, bytes: impl FnOnce() -> usize) -> Result<(), c_int> {
    let Some(region) = attachment::region() else {
        return Ok(());
    };
    let quotas = &region.control().quotas;
    if !quotas.are_set() && !region.control().backpressure.awaits_pageservers() {
        return Ok(());
    }
    let _kept = errno::Kept::now();
    let growth = Growth::current().filter(|_| is_statement());
    let Some(demand) = growth.and_then(|growth| Demand::of(growth, fd, offset, bytes() as u64)) else {
        return Ok(());
    };
    if !demand.is_local_only {
        backpressure::wait_for_pageservers(&region);
    }
    if let Some(limit) = demand.obstacle(quotas) {
        REACHED.set(Some(limit));
        errors::watch_messages(name_limit);
        return Err(libc::ENOSPC);
    }
    if demand.is_local_only {
        quotas.local_only.add(demand.bytes);
    }
    if demand.is_in_database {
        quotas.database.add(demand.bytes);
    } else if quotas.disk.limit() > 0 {
        // The cache must make room.
        backpressure::pages(&region, demand.bytes as usize);
    }
    Ok(())
}

/// Whether an error would only abort the caller's transaction.
fn is_statement() -> bool {
    caller::is_postgres() && interrupt::in_transaction() && Holds::current().critical_sections == 0
}

impl Demand {
    /// `None` if the file does not grow.
    fn of(growth: Growth, fd: c_int, offset: Option<off_t>, bytes: u64) -> Option<Demand> {
        let size = Status::of(fd).ok()?.size;
        let end = u64::try_from(offset.unwrap_or(size)).ok()?.saturating_add(bytes);
        let verb = growth::command().split(|byte| *byte == b' ').next()?;
        let frees_space = matches!(
            verb,
            b"DELETE" | b"DROP" | b"TRUNCATE" | b"VACUUM" | b"CLUSTER" | b"REPACK" | b"ANALYZE"
        );
        let mut demand = Demand {
            bytes: end.checked_sub(size as u64).filter(|bytes| *bytes > 0)?,
            is_in_database: false,
            is_local_only: true,
            margin: (!frees_space).then_some(MARGIN),
        };
        if growth == Growth::TemporaryFile {
            return Some(demand);
        }
        let name = Name::of_descriptor(fd)?;
        let path = core::str::from_utf8(&name).ok()?;
        let (directory, file) = path.rsplit_once('/')?;
        let fork = file.split('.').next()?;
        demand.is_in_database = classify(&name) == PathKind::Managed;
        if demand.is_in_database {
            let mut init = Text::<160>::new();
            write!(init, "{directory}/{}_init", fork.split('_').next()?).ok()?;
            demand.is_local_only = inode_of(&init).is_some();
        }
        let is_catalog = fork.parse().is_ok_and(|number: u32| number < FIRST_NORMAL_OID);
        let adds_data = matches!(verb, b"INSERT" | b"COPY" | b"CREATE");
        // Roles are in `global`, and a password can always be changed.
        if fork.ends_with("_fsm") || fork.ends_with("_vm") || directory == "global" {
            demand.margin = None;
        } else if adds_data || !is_catalog && end > EMPTY_INDEX {
            demand.margin = demand.margin.and(Some(0));
        }
        Some(demand)
    }

    /// The limit that it exceeds, by the last measurement. The outer `None` means that there was none yet.
    fn exceeds(&self, quotas: &Quotas, margin: u64) -> Option<Option<Limit>> {
        Some(match () {
            () if self.is_in_database && !quotas.database.has_room(self.bytes, margin)? => {
                Some(Limit::DatabaseSize)
            }
            () if self.is_local_only && !quotas.local_only.has_room(self.bytes, margin)? => {
                Some(Limit::LocalOnly)
            }
            () if margin == 0 && quotas.is_disk_exhausted.load(SeqCst) => Some(Limit::LocalDisk),
            () => None,
        })
    }

    /// The limit that it exceeds even by a new measurement. An interrupt ends the wait for that, and then the statement.
    fn obstacle(&self, quotas: &Quotas) -> Option<Limit> {
        let (margin, mut request) = (self.margin?, None);
        loop {
            let is_fresh = request.is_some_and(|request| quotas.is_answered(request));
            match self.exceeds(quotas, margin) {
                Some(limit) if is_fresh || limit.is_none() => return limit,
                _ => request.get_or_insert_with(|| quotas.request()),
            };
            if !backpressure::pause_unless_interrupted() {
                return None;
            }
        }
    }
}

/// Called while Postgres assembles any message.
unsafe extern "C" fn name_limit(_argument: *mut c_void) {
    let (Some(limit), Some(region)) = (REACHED.get(), attachment::region()) else {
        return;
    };
    let (quotas, mut message) = (&region.control().quotas, Text::<200>::new());
    let disk = quotas.disk_setting.load(SeqCst) >> 20;
    let (_, hint) = match limit {
        Limit::DatabaseSize => (
            write!(message, "the branch has reached its tenant's database size limit of {} MiB", quotas.database.limit() >> 20),
            c"Drop or truncate tables, or delete rows and run VACUUM FULL. `lakebed tenant limits TENANT --database-size SIZE` raises the limit.",
        ),
        Limit::LocalOnly => (
            write!(
                message,
                "the endpoint has reached its local disk limit of {disk} MiB, of which unlogged and temporary files may take {} MiB",
                quotas.local_only.limit() >> 20
            ),
            c"Drop unlogged or temporary tables, or sort less data. `lakebed endpoint update ENDPOINT --local-disk SIZE` raises the limit.",
        ),
        Limit::LocalDisk => (
            write!(message, "the endpoint has reached its local disk limit of {disk} MiB"),
            c"Look for unlogged tables, index builds and lagging replication slots. `lakebed endpoint update ENDPOINT --local-disk SIZE` raises the limit.",
        ),
    };
    // SAFETY: a message is being assembled.
    if unsafe { errors::reword_disk_full(message.as_c_str(), hint) } {
        REACHED.set(None);
    }
}
