//! What the shim inside Postgres and the sidecar beside it must agree on.
//!
//! The shim (`compute_shim`) is loaded into every process of an unmodified Postgres; the sidecar owns the connection
//! to the storage tier. They share
//!
//! * [`region`]: one mapped file with the state of both, the ring of WAL writes ([`ring`]) and one state word
//!   ([`word`]) for each block of each relation file that is open anywhere;
//! * [`stored`]: the part of the region that says which relation files are only in the tier;
//! * [`slots`]: the part that says which local file has which block states;
//! * [`message`]: requests over a Unix stream socket, one at a time on each connection;
//! * [`path`]: which file names mean what.
//!
//! Both sides come from one build, so a version that differs is refused, never translated. Nothing here allocates
//! in a decode that the shim does, and nothing calls the operating system: futexes, sockets and mappings belong to
//! the callers.
//!
//! **Environment.** The sidecar starts Postgres with [`ENV_SHM`], [`ENV_SOCKET`] and [`ENV_DATA`] (all absolute
//! paths); the shim copies them and removes them before Postgres or a child can see them.
//! Without [`ENV_SHM`] the shim does not use the tier.

pub mod admission;
pub mod backpressure;
mod compat;
pub mod demand;
mod file_name;
pub mod frame;
pub mod hints;
pub mod holes;
mod index;
pub mod mailbox;
pub mod map_page;
pub mod message;
pub mod path;
pub mod quota;
pub mod read_ahead;
pub mod read_lease;
pub mod region;
pub mod ring;
pub mod slots;
pub mod stop_reason;
pub mod stored;
pub mod word;
pub mod working_set;

pub use compat::{file_table, inodes};
pub use file_name::{FileId, FileName};
pub use index::GetMemory;

/// First eight bytes of the shared region and of each connection.
pub const MAGIC: u64 = u64::from_le_bytes(*b"lakebed\x01");
/// Raised with every change of layout or message.
pub const VERSION: u32 = 14;

/// Path of the shared region's file.
pub const ENV_SHM: &str = "LAKEBED_SHM";
/// Path of the sidecar's unix socket.
pub const ENV_SOCKET: &str = "LAKEBED_SOCKET";
/// The data directory as Postgres gets it in `-D`: absolute paths below it are made relative.
pub const ENV_DATA: &str = "LAKEBED_DATA";
/// Optional: path of the Unix socket of Postgres that the shim presents as its port on 127.0.0.1.
pub const ENV_LOOPBACK: &str = "LAKEBED_LOOPBACK";
/// Optional: the name that the shim reports for the process's user, even without [`ENV_SHM`].
pub const ENV_USER_NAME: &str = "LAKEBED_USER_NAME";
/// With [`ENV_USER_NAME`]: that user's home directory.
pub const ENV_USER_HOME: &str = "LAKEBED_USER_HOME";
/// Optional: the only libraries whose background workers run, separated by commas. It means that the branch is isolated.
pub const ENV_WORKERS_ONLY: &str = "LAKEBED_WORKERS_ONLY";
/// Optional: libraries whose background workers never run, separated by commas.
pub const ENV_WORKERS_EXCEPT: &str = "LAKEBED_WORKERS_EXCEPT";
/// Exit status of a process whose shim cannot start, for example because only [`ENV_SHM`] is set.
pub const EXIT_REFUSED: i32 = 3;

/// Bytes of a page.
pub const PAGE_SIZE: usize = 8192;
/// Blocks of a relation segment file (1 GiB), hence words of a slot.
pub const SEGMENT_BLOCKS: u32 = 131_072;
