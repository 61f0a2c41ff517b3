//! Everything that the shim assumes about the Postgres program: its symbols, constants and layouts, by major version.
//!
//! Each submodule lists what it uses in one [`declare!`](table::declare), is named in [`TABLES`], and offers narrow functions.
//! `tests/headers.rs` compiles this module alone and compares the tables with Postgres's headers, so it must not use the
//! rest of the crate. What no header declares has [`checks`] at run time.
//!
//! Unless a function says otherwise, it is for the main thread of a [server](is_server). Postgres raises errors by `longjmp`,
//! so nothing with a destructor may be alive during a call into it.

pub(crate) mod authentication;
pub(crate) mod backup;
mod builtins;
pub(crate) mod catalogs;
pub(crate) mod checks;
#[cfg(test)]
pub(crate) mod claims;
pub(crate) mod commits;
pub(crate) mod compiled;
pub(crate) mod errors;
pub(crate) mod functions;
pub(crate) mod growth;
mod hash_tables;
pub(crate) mod hooks;
pub(crate) mod interrupts;
pub(crate) mod libraries;
pub(crate) mod maps;
pub(crate) mod memory;
pub(crate) mod output;
pub(crate) mod plan_settings;
pub(crate) mod process;
mod program;
pub(crate) mod sequences;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod statements;
pub(crate) mod table;
pub(crate) mod transactions;
pub(crate) mod workers;
pub(crate) mod xlog;

use core::ffi::{CStr, c_char, c_void};
use core::fmt;
use core::sync::atomic::{AtomicU32, Ordering::Relaxed};

use self::table::Table;

pub(crate) const TABLES: &[&Table] = &[
    &commits::TABLE,
    &authentication::TABLE,
    &backup::TABLE,
    &builtins::TABLE,
    &catalogs::TABLE,
    &compiled::TABLE,
    &errors::TABLE,
    &functions::TABLE,
    &growth::TABLE,
    &hash_tables::TABLE,
    &hooks::TABLE,
    &interrupts::TABLE,
    &libraries::TABLE,
    &maps::TABLE,
    &memory::TABLE,
    &output::TABLE,
    &plan_settings::TABLE,
    &process::TABLE,
    &sequences::TABLE,
    &settings::TABLE,
    &signals::TABLE,
    &statements::TABLE,
    &transactions::TABLE,
    &workers::TABLE,
    &xlog::TABLE,
];

/// The supported major versions. Values that differ between them are listed in this order.
pub(crate) const MAJORS: [u32; 5] = [15, 16, 17, 18, 19];

/// A pointer that only Postgres follows.
pub(crate) type Opaque = *mut c_void;
pub(crate) type Text = *const c_char;

/// Zero until [`bind`] has succeeded.
static MAJOR: AtomicU32 = AtomicU32::new(0);

/// Why the shim cannot call into this program.
pub(crate) enum Unsupported {
    NoServer,
    Major(u32),
    Symbol(&'static str),
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [oldest, .., newest] = MAJORS;
        match self {
            Unsupported::NoServer => {
                write!(f, "this program does not export the symbols of a Postgres server")
            }
            Unsupported::Major(major) => write!(
                f,
                "this is Postgres {major}, but the shim supports {oldest} to {newest}"
            ),
            Unsupported::Symbol(name) => write!(f, "this build of Postgres does not export {name}"),
        }
    }
}

/// Identifies the program and looks up every symbol. The constructor calls it, so no later use needs the dynamic linker.
pub(crate) fn bind() -> Result<(), Unsupported> {
    let major = program::major_version().ok_or(Unsupported::NoServer)?;
    if !MAJORS.contains(&major) {
        return Err(Unsupported::Major(major));
    }
    for table in TABLES {
        (table.bind)(major).map_err(Unsupported::Symbol)?;
    }
    process::check_undeclared().map_err(Unsupported::Symbol)?;
    sequences::check_table_name();
    compiled::check_table_name(major);
    MAJOR.store(major, Relaxed);
    Ok(())
}

/// Whether this program is a supported server. The shim is also loaded into `pg_upgrade` and into tests.
pub(crate) fn is_server() -> bool {
    major() != 0
}

fn major() -> u32 {
    MAJOR.load(Relaxed)
}

/// # Safety
/// `text` is null, which gives no bytes, or a C string that outlives the result.
unsafe fn bytes<'a>(text: Text) -> &'a [u8] {
    if text.is_null() {
        return &[];
    }
    // SAFETY: the caller's promise.
    unsafe { CStr::from_ptr(text) }.to_bytes()
}
