//! Reads and sets a session's `currval()` and `lastval()` without changing any sequence. Most of it needs a transaction.
//!
//! The table and its entries are private to Postgres. What is read from them or written to them is compared with the results
//! of those two functions.

use core::ffi::{CStr, c_int};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::checks::{self, check};
use super::hash_tables::HashTable;
use super::hooks::{F_CURRVAL, F_LASTVAL};
use super::table::declare;
use super::{Opaque, errors, program};

declare! {
    headers {
        "access/xact.h" "catalog/pg_authid.h" "catalog/pg_class.h" "commands/sequence.h" "fmgr.h" "miscadmin.h" "utils/acl.h"
        "catalog/dependency.h" "storage/lmgr.h" "utils/fmgroids.h" "utils/lsyscache.h" "utils/resowner.h"
    }
    symbols {
        getExtensionOfObject: unsafe extern "C" fn(u32, u32) -> u32;
        get_rel_relkind: unsafe extern "C" fn(u32) -> u8;
        narrow_aclcheck = pg_class_aclcheck: unsafe extern "C" fn(u32, u32, u32) -> c_int, in ..16;
        pg_class_aclcheck: unsafe extern "C" fn(u32, u32, u64) -> c_int, in 16..;
        GetAuthenticatedUserId: unsafe extern "C" fn() -> u32;
        GetUserIdAndSecContext: unsafe extern "C" fn(*mut u32, *mut c_int);
        SetUserIdAndSecContext: unsafe extern "C" fn(u32, c_int);
        fmgr_info: unsafe extern "C" fn(u32, Opaque);
        nextval_internal: unsafe extern "C" fn(u32, bool) -> i64;
        ResetSequenceCaches: unsafe extern "C" fn();
        ConditionalLockRelationOid: unsafe extern "C" fn(u32, c_int) -> bool;
        UnlockRelationOid: unsafe extern "C" fn(u32, c_int);
        CurrentResourceOwner: *mut Opaque;
        TopTransactionResourceOwner: *const Opaque;
        XactReadOnly: *mut bool;
    }
    constants {
        ACL_SELECT: u32 = 1 << 1;
        ACL_UPDATE: u32 = 1 << 2;
        ACL_USAGE: u32 = 1 << 8;
        ACLCHECK_OK: c_int = 0;
        BOOTSTRAP_SUPERUSERID: u32 = 10;
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE: c_int = 325;
        F_PG_SEQUENCE_LAST_VALUE: u32 = 4032;
        RELKIND_SEQUENCE: u8 = b'S';
    }
    versioned {
        RELATIONS: u32 = "RelationRelationId" [1259; 5];
        LOCK_MODE: c_int = "RowExclusiveLock" [3; 5];
    }
    fields {
        FUNCTION: unsafe extern "C" fn(Opaque) -> usize = FmgrInfo.fn_addr [0; 5];
        ARGUMENT_COUNT: i16 = FunctionCallInfoBaseData.nargs [30; 5];
    }
    facts { "sizeof(FmgrInfo) <= 64" "SizeForFunctionCallInfo(1) <= 64" }
}

const TABLE_NAME: &CStr = c"Sequence values";
const SUBJECT: &str = "sequence values";

/// `SeqTableData` of `commands/sequence.c`. Only `DISCARD` frees one.
#[repr(C)]
struct Entry {
    sequence: u32,
    file: u32,
    /// The transaction that last locked the sequence.
    locked_in: u32,
    is_valid: u8,
    last: i64,
    cached: i64,
    /// Uninitialised until `nextval()` is called.
    increment: i64,
}

/// Under another name, the table would seem not to exist yet.
pub(super) fn check_table_name() {
    check(
        program::after_constant(TABLE_NAME.to_bytes_with_nul()).is_some(),
        SUBJECT,
    );
}

fn table() -> Option<HashTable> {
    let found = HashTable::named(TABLE_NAME, [size_of::<u32>(), size_of::<Entry>()]);
    check(found.is_ok(), SUBJECT);
    found.ok()?
}

/// What a backend remembers of one sequence.
#[derive(Clone, Copy)]
pub(crate) struct Cache {
    pub sequence: u32,
    pub file: u32,
    /// It must be set unless the cache is empty.
    pub has_currval: bool,
    pub last: i64,
    /// The last value that the backend has reserved.
    pub end: i64,
    /// A function has used the sequence since this was cleared.
    pub is_used: bool,
}

impl Cache {
    pub fn is_empty(&self) -> bool {
        self.last == self.end
    }
}

/// Lets `edit` change `has_currval` and `end` of each cache or clear `is_used`, and returns their number. It sees none if a check
/// has failed. Needs no transaction.
pub(crate) fn edit_caches(mut edit: impl FnMut(&mut Cache)) -> usize {
    let entries = table().map_or(&[][..], HashTable::entries);
    // SAFETY: the entries are live, and have the expected size.
    unsafe {
        let all = entries.iter().map(|entry| entry.cast::<Entry>());
        let is_plausible = |entry: *mut Entry| {
            (*entry).is_valid == 1 || (*entry).is_valid == 0 && (*entry).last == (*entry).cached
        };
        if !check(all.clone().all(is_plausible), SUBJECT) {
            discard_caches();
            return 0;
        }
        for entry in all {
            let mut cache = Cache {
                sequence: (*entry).sequence,
                file: (*entry).file,
                has_currval: (*entry).is_valid == 1,
                last: (*entry).last,
                end: (*entry).cached,
                is_used: (*entry).locked_in != 0,
            };
            edit(&mut cache);
            if !cache.is_used {
                (*entry).locked_in = 0;
            }
            ((*entry).is_valid, (*entry).cached) = (cache.has_currval.into(), cache.end);
        }
    }
    entries.len()
}

/// `DISCARD SEQUENCES`. Needs no transaction.
pub(crate) fn discard_caches() {
    // SAFETY: Postgres keeps no entry between two calls of its functions.
    unsafe { ResetSequenceCaches() }
}

/// The sequences that the session has opened. It must not be kept after the hook returns.
pub(crate) struct Sequences(&'static [Opaque]);

impl Sequences {
    /// `None` if a check has failed.
    pub fn of_session() -> Option<Sequences> {
        let all = Sequences(table().map_or(&[], HashTable::entries));
        (checks::failed().is_none() && check(all.agree_with_postgres(), SUBJECT)).then_some(all)
    }

    fn agree_with_postgres(&self) -> bool {
        // A comparison locks a sequence, and one settles the matter for this process.
        static IS_COMPARED: AtomicBool = AtomicBool::new(false);
        if IS_COMPARED.load(Relaxed) {
            return true;
        }
        // SAFETY: the entries are live, and have the expected size.
        if self
            .valid_entries()
            .any(|entry| unsafe { (*entry).is_valid } != 1)
        {
            return false;
        }
        let last = errors::CAN_CATCH.then(|| call(F_LASTVAL, None)).flatten();
        let Some(value) = last.or_else(|| call(F_CURRVAL, Some(self.values().next()?.0))) else {
            return true;
        };
        IS_COMPARED.store(true, Relaxed);
        // SAFETY: as above. The call has locked its sequence.
        self.valid_entries()
            .any(|entry| unsafe { (*entry).last == value && (*entry).locked_in != 0 })
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    fn valid_entries(&self) -> impl Iterator<Item = *mut Entry> {
        let entries = self.0.iter().map(|entry| entry.cast::<Entry>());
        // SAFETY: the entries are live.
        entries.filter(|&entry| unsafe { (*entry).is_valid != 0 })
    }

    /// The OID and `currval()` of each sequence that has one and still exists.
    pub fn values(&self) -> impl Iterator<Item = (u32, i64)> {
        // SAFETY: the entries are live.
        let values = self
            .valid_entries()
            .map(|entry| unsafe { ((*entry).sequence, (*entry).last) });
        values.filter(|&(sequence, _)| exists(sequence))
    }

    /// The sequence that `lastval()` reads, which it reveals by locking it again.
    pub fn last_used(&self) -> Option<u32> {
        self.valid_entries().next()?;
        // SAFETY: the entries are live. After an error, a sequence is merely locked once more.
        unsafe {
            self.valid_entries().for_each(|entry| (*entry).locked_in = 0);
            let value = call(F_LASTVAL, None)?;
            let mut locked = self.valid_entries().filter(|&entry| (*entry).locked_in != 0);
            match (locked.next(), locked.next()) {
                (Some(entry), None) if (*entry).last == value => Some((*entry).sequence),
                _ => raise_mismatch(),
            }
        }
    }
}

fn raise_mismatch() -> ! {
    check(false, SUBJECT);
    errors::raise(c"cannot carry currval() and lastval() to another backend in this build of Postgres")
}

pub(crate) fn exists(sequence: u32) -> bool {
    // SAFETY: it accepts any OID.
    unsafe { get_rel_relkind(sequence) == RELKIND_SEQUENCE }
}

pub(crate) fn is_of_extension(sequence: u32) -> bool {
    // SAFETY: it accepts any OIDs.
    unsafe { getExtensionOfObject(RELATIONS.get(), sequence) != 0 }
}

/// Whether the login role may call `nextval()`.
pub(crate) fn may_advance(sequence: u32) -> bool {
    has_any(login_role(), sequence, ACL_UPDATE | ACL_USAGE)
}

/// Whether the client may call `nextval()`, also through `SET ROLE`.
pub(crate) fn client_may_advance(sequence: u32) -> bool {
    may_advance(sequence) || has_any(super::transactions::roles()[1], sequence, ACL_UPDATE | ACL_USAGE)
}

/// Takes the lock of [`restore`] if that needs no wait.
pub(crate) fn try_lock(sequence: u32) -> bool {
    // SAFETY: it accepts any OID.
    unsafe { ConditionalLockRelationOid(sequence, LOCK_MODE.get()) }
}

/// Whether the login role or the current role may call `currval()`.
pub(crate) fn may_select(sequence: u32) -> bool {
    [login_role(), super::process::current_role()]
        .into_iter()
        .any(|role| has_any(role, sequence, ACL_SELECT | ACL_USAGE))
}

fn login_role() -> u32 {
    // SAFETY: it reads a static variable.
    unsafe { GetAuthenticatedUserId() }
}

fn has_any(role: u32, sequence: u32, privileges: u32) -> bool {
    // SAFETY: it accepts any OIDs.
    let result = unsafe {
        match narrow_aclcheck.find() {
            Some(check) => check(sequence, role, privileges),
            None => pg_class_aclcheck(sequence, role, privileges.into()),
        }
    };
    result == ACLCHECK_OK
}

/// Calls a built-in function, whatever the current role is. `None` if `lastval()` is undefined or its sequence was dropped.
fn call(oid: u32, sequence: Option<u32>) -> Option<i64> {
    let (mut role, mut flags, mut buffers) = (0, 0, [[0usize; 8]; 2]);
    let [info, call]: [Opaque; 2] = buffers.each_mut().map(|buffer| buffer.as_mut_ptr().cast());
    // SAFETY: the buffers are large enough. After an error, the abort restores the role.
    unsafe {
        *ARGUMENT_COUNT.of(call) = sequence.is_some().into();
        *super::builtins::first_argument(call) = sequence.unwrap_or(0) as usize;
        fmgr_info(oid, info);
        GetUserIdAndSecContext(&raw mut role, &raw mut flags);
        SetUserIdAndSecContext(BOOTSTRAP_SUPERUSERID, flags);
        let function = *FUNCTION.of(info);
        let result = match oid {
            F_LASTVAL => errors::catching(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, function, call),
            _ => Some(function(call)),
        };
        SetUserIdAndSecContext(role, flags);
        result.map(|datum| datum as i64)
    }
}

/// Sets `currval()` if that needs no wait, and keeps no lock. The cache must not be marked as used.
pub(crate) fn try_restore(sequence: u32, value: i64) {
    if !try_lock(sequence) {
        return;
    }
    // SAFETY: each lock is released under its owner, which for Postgres's own is the top transaction.
    unsafe {
        if exists(sequence) {
            restore(sequence, value, false);
            edit_caches(|cache| cache.is_used &= cache.sequence != sequence);
            let owner = CurrentResourceOwner.replace(TopTransactionResourceOwner.read());
            UnlockRelationOid(sequence, LOCK_MODE.get());
            CurrentResourceOwner.write(owner);
        }
        UnlockRelationOid(sequence, LOCK_MODE.get());
    }
}

/// Sets `currval()` of a sequence that exists, and optionally `lastval()`.
pub(crate) fn restore(sequence: u32, value: i64, is_last_used: bool) {
    // This creates the entry and takes the lock, so nothing below waits.
    call(F_PG_SEQUENCE_LAST_VALUE, Some(sequence));
    let Some(entry) = table().and_then(|table| table.get(sequence)) else {
        raise_mismatch();
    };
    let entry = entry.cast::<Entry>();
    // SAFETY: the entry is live, and the flag is a static variable.
    unsafe {
        if (*entry).locked_in == 0 || (*entry).is_valid > 1 {
            raise_mismatch();
        }
        // With `cached` equal to `last`, the next `nextval()` reads the sequence and its increment.
        ((*entry).is_valid, (*entry).last, (*entry).cached) = (1, value, value);
        if is_last_used {
            // Only `nextval()` selects the sequence of `lastval()`. With a cached value, it writes nothing.
            ((*entry).cached, (*entry).increment) = (!value, 0);
            let was_read_only = XactReadOnly.replace(false);
            let next = nextval_internal(sequence, false);
            XactReadOnly.write(was_read_only);
            (*entry).cached = value;
            if next != value {
                raise_mismatch();
            }
        }
    }
    if call(F_CURRVAL, Some(sequence)) != Some(value) {
        raise_mismatch();
    }
}
