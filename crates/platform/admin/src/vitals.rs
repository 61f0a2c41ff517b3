//! What a process measures about itself and its host, for its metrics and, through heartbeats, for `lakebed doctor`.
//!
//! A heartbeat carries the last measurement and never makes one, because a disk that hangs must not silence the node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use lakebed_auth::certificate::Validity;
use lakebed_proto::v1;
use lakebed_transport::Security;
use lakebed_transport::security::{CA_FILE, CERTIFICATE_FILE, first_expiry};

/// [`v1::Filesystem::purpose`] of the data directory.
pub const DATA: &str = "data";
/// [`v1::Filesystem::purpose`] of `/dev/shm`.
pub const SHARED_MEMORY: &str = "shared_memory";
/// The longest text in a measurement.
pub const MAX_TEXT_BYTES: usize = 2048;

/// Measuring visits every timeline. Within these limits, the pause keeps it to a thousandth of the time.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Like its credentials, these facts belong to the process.
static LATEST: Mutex<Option<(Instant, v1::Vitals)>> = Mutex::new(None);

type Details = dyn Fn(&mut v1::Vitals) + Send + Sync;

/// What there is to measure in a process.
#[derive(Clone, Default)]
pub struct Process {
    /// Version of the program.
    pub version: String,
    /// Its data directory.
    pub data_dir: Option<PathBuf>,
    /// Whether it runs Postgres, which needs `/dev/shm`.
    pub runs_postgres: bool,
    /// A gateway's certificate for Postgres clients.
    pub postgres_certificate: Option<PathBuf>,
    /// Whether it sends heartbeats, so that [`current`] must be kept up to date.
    pub has_heartbeats: bool,
    /// Adds what only the role knows.
    pub details: Option<Arc<Details>>,
}

impl Process {
    /// Blocks on the file system.
    pub(crate) fn measure(&self, admin: Option<SocketAddr>, problem: Option<String>) -> v1::Vitals {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let mut vitals = v1::Vitals {
            version: self.version.clone(),
            host: host.trim().to_owned(),
            admin: admin.map(|address| address.to_string()).unwrap_or_default(),
            problem: problem.unwrap_or_default(),
            ..Default::default()
        };
        vitals
            .filesystems
            .extend(self.data_dir.as_deref().map(|path| filesystem(DATA, path)));
        if self.runs_postgres {
            vitals
                .filesystems
                .push(filesystem(SHARED_MEMORY, Path::new("/dev/shm")));
        }
        if let Some(security) = Security::installed() {
            vitals.admin_tls = security.is_node();
            let (own, directory) = (security.own_validity(), security.directory());
            vitals
                .certificates
                .extend(own.map(|own| certificate("node", &directory.join(CERTIFICATE_FILE), Ok(own))));
            vitals.certificates.push(certificate(
                "ca",
                &directory.join(CA_FILE),
                first_expiry(&security.ca_bundle()),
            ));
        }
        if let Some(path) = &self.postgres_certificate {
            let pem = std::fs::read(path).map_err(|error| error.to_string());
            vitals.certificates.push(certificate(
                "postgres",
                path,
                pem.and_then(|pem| first_expiry(&pem)),
            ));
        }
        if let Some(details) = &self.details {
            details(&mut vitals);
        }
        let store_problem = vitals.store.as_mut().map(|store| &mut store.problem);
        for text in store_problem.into_iter().chain([&mut vitals.problem]) {
            text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        }
        vitals
    }

    /// Keeps [`current`] up to date until it is dropped. `problem` is what `/healthz` reports.
    pub async fn watch(
        self,
        admin: Option<SocketAddr>,
        problem: impl Fn() -> Option<String> + Clone + Send + 'static,
    ) {
        loop {
            let (process, problem) = (self.clone(), problem.clone());
            let measured = tokio::task::spawn_blocking(move || {
                let began = Instant::now();
                let vitals = process.measure(admin, problem());
                *LATEST.lock().unwrap_or_else(PoisonError::into_inner) = Some((began, vitals));
                began.elapsed()
            });
            let took = measured.await.unwrap_or_default();
            tokio::time::sleep((took * 1000).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
        }
    }
}

/// The last measurement of this process, with the present time.
pub fn current() -> Option<v1::Vitals> {
    let (measured, vitals) = LATEST.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
    Some(v1::Vitals {
        age_ms: measured.elapsed().as_millis() as u64,
        clock_unix_micros: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as i64),
        ..vitals
    })
}

fn filesystem(purpose: &str, path: &Path) -> v1::Filesystem {
    let mut found = v1::Filesystem {
        purpose: purpose.to_owned(),
        path: path.display().to_string(),
        ..Default::default()
    };
    match rustix::fs::statvfs(path) {
        Ok(system) => {
            found.size_bytes = system.f_blocks.saturating_mul(system.f_frsize);
            found.available_bytes = system.f_bavail.saturating_mul(system.f_frsize);
            found.read_only = system.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
        }
        Err(error) => found.error = error.to_string(),
    }
    found
}

fn certificate(purpose: &str, path: &Path, validity: Result<Validity, String>) -> v1::Certificate {
    let (start_unix_s, end_unix_s) = validity.clone().unwrap_or_default();
    v1::Certificate {
        purpose: purpose.to_owned(),
        path: path.display().to_string(),
        start_unix_s,
        end_unix_s,
        error: validity.err().unwrap_or_default(),
    }
}
