//! The constructor: maps the shared region, copies what the environment says and cleans it.
//!
//! Postgres overwrites its environment to show process titles, so nothing may point into it afterwards. The [`programs`]
//! that it executes must not inherit the shared region.

use core::ffi::CStr;
use core::ptr;

use lakebed_shim_abi::region::Region;
use lakebed_shim_abi::{ENV_DATA, ENV_SHM, ENV_SOCKET, EXIT_REFUSED};
use libc::{c_char, c_int};

use crate::base::environment::variable;
use crate::base::{log, real};
use crate::files::{attachment, death, programs};

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = start;

/// The sidecar always executes a file of this name. Stress tests preload the shim into programs without walsenders.
fn started_as_postgres() -> bool {
    // SAFETY: the kernel gives every process the path that was executed, as a C string that lives as long as it does.
    let path = unsafe { CStr::from_ptr(libc::getauxval(libc::AT_EXECFN) as *const c_char) };
    path.to_bytes().rsplit(|byte| *byte == b'/').next() == Some(b"postgres")
}

/// `None` if the path is too long or not accessible.
fn set_data_directory(data: &CStr) -> Option<()> {
    // SAFETY: only the constructor calls this.
    unsafe { attachment::set_data_directory(data.to_bytes()) }?;
    crate::files::place::install()
}

extern "C" fn start() {
    if let (None, Some(data)) = (variable(ENV_SHM), variable(programs::ENV_GUARDED)) {
        // Otherwise this program cannot reach the files either.
        if set_data_directory(data).is_some() {
            programs::guard();
        }
        return;
    }
    crate::user::install();
    crate::locales::install();
    if crate::loopback::install().is_none() {
        refuse("LAKEBED_LOOPBACK is not the path of a Postgres socket");
    }
    let server = crate::postgres::bind();
    if server.is_ok() {
        crate::workers::install().unwrap_or_else(|| refuse("cannot map the list of workers"));
        crate::session::install()
            .unwrap_or_else(|| refuse("cannot prepare pg_cancel_backend() for pooled clients"));
    }
    let Some(shm) = variable(ENV_SHM) else {
        return;
    };
    match server {
        Ok(()) => crate::files::walsender::install(),
        Err(crate::postgres::Unsupported::NoServer) if !started_as_postgres() => {}
        Err(why) => refuse(&format!("{why}; check --pg-bin")),
    }
    let (Some(socket_path), Some(data)) = (variable(ENV_SOCKET), variable(ENV_DATA)) else {
        refuse("LAKEBED_SHM is set, LAKEBED_SOCKET or LAKEBED_DATA is not");
    };
    if set_data_directory(data).is_none() || !crate::files::connection::set_path(socket_path) {
        refuse("a path in the environment is too long, or the data directory is not accessible");
    }
    let region = map(shm);
    for name in [c"LAKEBED_SHM", c"LAKEBED_SOCKET", c"LAKEBED_DATA"] {
        // SAFETY: a C string; no other thread looks at the environment.
        unsafe { libc::unsetenv(name.as_ptr()) };
    }
    programs::pass_on(attachment::data_directory())
        .unwrap_or_else(|| refuse("cannot change the environment"));
    real::find_all();
    if crate::postgres::is_server() && crate::postgres::backup::refuse_file_copies().is_none() {
        refuse("cannot disable pg_backup_start() in this build of Postgres");
    }
    death::tie_to_sidecar(&region);
    // SAFETY: the handler only makes system calls; this is the constructor.
    unsafe {
        libc::pthread_atfork(None, None, Some(crate::files::connection::forget));
        attachment::activate(region);
    }
}

fn map(path: &CStr) -> Region {
    // SAFETY: a C string.
    let fd = unsafe { real::open()(path.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC) };
    if fd < 0 {
        refuse("cannot open the shared region");
    }
    let first = map_bytes(fd, 4096);
    // SAFETY: a page of the file is mapped there.
    let Ok(layout) = (unsafe { Region::probe(first) }) else {
        refuse("the shared region is of another build");
    };
    if !crate::files::status::Status::of(fd).is_ok_and(|status| status.size as usize >= layout.total_bytes())
    {
        refuse("the shared region is shorter than it says");
    }
    let base = map_bytes(fd, layout.total_bytes());
    // SAFETY: the first mapping is used no more; the descriptor is ours.
    unsafe {
        libc::munmap(first.cast(), 4096);
        libc::close(fd);
    }
    // SAFETY: mapped with this size, and never unmapped.
    match unsafe { Region::attach(base, layout.total_bytes(), layout) } {
        Ok(region) => region,
        Err(_) => refuse("the shared region is too short"),
    }
}

fn map_bytes(fd: c_int, bytes: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_SHARED | libc::MAP_NORESERVE;
    // SAFETY: a new mapping, at an address of the kernel's choice.
    let base = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, fd, 0) };
    if base == libc::MAP_FAILED {
        refuse("cannot map the shared region");
    }
    base.cast()
}

/// A Postgres that was to run on the tier must not run on its local disk instead.
fn refuse(why: &str) -> ! {
    log::line(format_args!("{why}; refusing to start"));
    // SAFETY: never returns.
    unsafe { libc::_exit(EXIT_REFUSED) }
}
