//! The logs of Postgres, by endpoint.
//!
//! A compute's directory is named after its branch, passes to later branches of that name, and is under a superuser's
//! control. So the agent copies new lines from there into a [`journal`] of the endpoint, in a private directory:
//!
//! ```text
//! endpoints/TENANT-ID-NAME/   a journal
//! positions/COMPUTE.json      the endpoint that last ran in a compute's directory, and how far its files are copied
//! ```
//!
//! Positions are stored after the lines, so a crash of the agent can repeat lines but loses none.

mod journal;
mod tail;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_fs::beneath::Beneath;
use lakebed_pghost::server_log::{COLLECTED, STANDARD_ERROR, collected};
use lakebed_proto::v1;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::lock;
use journal::Writer;
use tail::{Positions, Tail};

/// Between two copies of a running compute's lines. A read copies them too.
const INTERVAL: Duration = Duration::from_secs(2);
/// Of all journals, after a sweep.
const MAX_TOTAL_BYTES: u64 = 4 << 30;
const ORIGINALS: [&str; 2] = [STANDARD_ERROR, "postgres.log.1"];
const VERSION: u32 = 1;

/// The state of one compute's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Source {
    version: u32,
    journal: String,
    positions: Positions,
}

/// See the module header. The methods that are not `async` block.
#[derive(Debug)]
pub(crate) struct ServerLogs {
    computes: PathBuf,
    journals: PathBuf,
    positions: PathBuf,
    /// The journal of each compute's directory.
    holders: Mutex<BTreeMap<PathBuf, String>>,
    /// The time of each journal's last block. Its lock also guards the [`Source`]s that name the journal.
    writers: Mutex<BTreeMap<String, Arc<Mutex<Option<i64>>>>>,
}

/// The ID alone is not unique: the backup that a restore leaves gets an endpoint with the original's.
fn journal_of(endpoint: &v1::EndpointInfo) -> String {
    let tenant = endpoint.timeline.as_ref().map(|timeline| &timeline.tenant[..]);
    journal_name(tenant.unwrap_or_default(), endpoint.id, &endpoint.name)
}

fn journal_name(tenant: &[u8], id: u64, name: &str) -> String {
    let tenant = tenant.iter().fold(0_u128, |id, byte| id << 8 | u128::from(*byte));
    format!("{tenant:032x}-{id:016x}-{}", name.replace('/', "_"))
}

/// The names of standard error in `home`, and where they go in `logs` when `home` passes to another user.
pub(crate) fn moved_logs(home: &Path, logs: &Path) -> [(&'static str, PathBuf); 2] {
    let compute = home.file_name().unwrap_or_default().display();
    // Not `*.log`: it may be a link, which the rotation of logs would follow.
    ORIGINALS.map(|name| (name, logs.join(format!("compute-{compute}.{name}.old"))))
}

/// Deletes what Postgres has logged in a compute's directory.
fn remove_originals(home: &Path) -> io::Result<()> {
    if !home.exists() {
        return Ok(());
    }
    let home = Beneath::open(home)?;
    for (name, _) in collected(&home)? {
        home.directory(COLLECTED)?.remove(&name)?;
    }
    let mut files = ORIGINALS
        .iter()
        .filter(|name| home.status(name).is_ok_and(|it| it.is_file()));
    files.try_for_each(|name| home.remove(name.as_ref()))
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// The largest size to which the journals can be cut so that they fit in `total`.
fn fair_share(mut sizes: Vec<u64>, mut total: u64) -> Option<u64> {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = total / (sizes.len() - index) as u64;
        if *size > share {
            return Some(share);
        }
        total -= size;
    }
    None
}

impl ServerLogs {
    /// `computes` is the parent of the computes' directories.
    pub fn open(computes: &Path, logs: &Path) -> io::Result<Arc<ServerLogs>> {
        let logs = ServerLogs {
            computes: computes.to_owned(),
            journals: logs.join("endpoints"),
            positions: logs.join("positions"),
            holders: Mutex::default(),
            writers: Mutex::default(),
        };
        for record in entries(&logs.positions)? {
            let home = logs.computes.join(record.file_stem().unwrap_or_default());
            if let Some(source) = logs.load(&home)? {
                lock(&logs.holders).insert(home, source.journal);
            }
        }
        Ok(Arc::new(logs))
    }

    fn record(&self, home: &Path) -> PathBuf {
        self.positions
            .join(home.file_name().unwrap_or_default())
            .with_added_extension("json")
    }

    fn load(&self, home: &Path) -> io::Result<Option<Source>> {
        let source = match fs::read(self.record(home)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => serde_json::from_slice::<Source>(&bytes?)
                .ok()
                .filter(|source| source.version == VERSION),
        };
        if source.is_none() {
            tracing::warn!(path = %self.record(home).display(), "ignoring a file that is corrupt or of a newer release");
        }
        Ok(source)
    }

    fn store(&self, home: &Path, source: &Source) -> io::Result<()> {
        create_private(&self.positions)?;
        lakebed_fs::atomic::replace(&self.record(home), &serde_json::to_vec(source)?).map(drop)
    }

    fn locked<T>(&self, journal: &str, work: impl FnOnce(&mut Option<i64>) -> T) -> T {
        let writer = lock(&self.writers).entry(journal.to_owned()).or_default().clone();
        work(&mut lock(&writer))
    }

    /// Before a compute starts in `home`: lines that are there already stay their endpoint's, and later ones are this one's.
    pub fn assign(&self, home: &Path, endpoint: &v1::EndpointInfo) -> io::Result<()> {
        let copied = self.try_copy(home, true);
        let (journal, previous) = (journal_of(endpoint), lock(&self.holders).get(home).cloned());
        self.locked(&journal, |_| {
            journal::note_generation(&self.journals.join(&journal), endpoint.generation)
        })?;
        // The sweep takes the same lock before it forgets a directory.
        self.locked(previous.as_ref().unwrap_or(&journal), |_| {
            if self.load(home)?.is_some_and(|source| source.journal == journal) {
                lock(&self.holders).insert(home.to_owned(), journal.clone());
                return fs::File::open(self.record(home))?.set_modified(std::time::SystemTime::now());
            }
            // The same endpoint would continue the copy, but another skips or deletes what is left.
            copied?;
            if previous.as_ref().is_some_and(|previous| *previous != journal) {
                // `pg_ls_logdir()` would show them, and a purge would miss them.
                remove_originals(home)?;
            }
            let mut source = Source {
                version: VERSION,
                journal: journal.clone(),
                positions: Positions::new(),
            };
            tail::skip(home, &mut source.positions)?;
            self.store(home, &source)?;
            lock(&self.holders).insert(home.to_owned(), source.journal);
            Ok(())
        })
    }

    /// When the agent stops, its endpoints get a generation without an agent, which is no gap in their logs.
    pub fn release(&self, endpoints: &[v1::EndpointInfo]) -> io::Result<()> {
        for endpoint in endpoints {
            let journal = journal_of(endpoint);
            for generation in [endpoint.generation, endpoint.generation.saturating_add(1)] {
                self.locked(&journal, |_| {
                    journal::note_generation(&self.journals.join(&journal), generation)
                })?;
            }
        }
        Ok(())
    }

    pub(crate) fn try_copy(&self, home: &Path, has_stopped: bool) -> io::Result<()> {
        let Some(journal) = lock(&self.holders).get(home).cloned() else {
            return Ok(());
        };
        self.locked(&journal, |last| {
            let Some(before) = self.load(home)?.filter(|source| source.journal == journal) else {
                return Ok(());
            };
            let (directory, mut source) = (self.journals.join(&journal), before.clone());
            let mut writer = Writer::new(&directory, last);
            let copied =
                Tail::new(has_stopped, |block| writer.append(block)).read(home, &mut source.positions);
            if source != before {
                writer.sync()?;
                self.store(home, &source)?;
            }
            copied
        })
    }

    /// A failure is logged, and the next call continues at the same place.
    fn copy(&self, home: &Path) {
        if let Err(error) = self.try_copy(home, false) {
            tracing::warn!(directory = %home.display(), %error, "cannot copy the log of Postgres");
        }
    }

    /// Copies a compute's lines until it has `ended`, and then once more.
    pub async fn follow(self: Arc<Self>, home: PathBuf, ended: CancellationToken) {
        let mut is_running = true;
        while is_running {
            is_running = ended
                .run_until_cancelled(tokio::time::sleep(INTERVAL))
                .await
                .is_some();
            let (logs, home) = (self.clone(), home.clone());
            // The collector, or the next compute, may still be in the middle of a line.
            let _ = tokio::task::spawn_blocking(move || logs.copy(&home)).await;
        }
    }

    /// A page of an endpoint's log, as the response of the agent with this name.
    pub fn read(
        &self,
        agent: &str,
        endpoint: &v1::EndpointInfo,
        from: i64,
        backward: bool,
    ) -> io::Result<v1::ComputeLog> {
        let journal = journal_of(endpoint);
        let homes = self.homes_of(&journal);
        let (mut log, directory) = (v1::ComputeLog::default(), self.journals.join(&journal));
        (log.generations, log.expired_before) = journal::generations(&directory)?;
        let page = log.page.get_or_insert_default();
        // A full disk must not hide the older lines.
        if let Err(error) = homes.iter().try_for_each(|home| self.try_copy(home, false)) {
            page.warnings
                .push(format!("the latest lines on agent {agent} are missing: {error}"));
        }
        let (blocks, more) = journal::read(&directory, from, backward)?;
        page.more = more;
        for stored in blocks {
            let mut block = v1::LogBlock::default();
            (block.agent, block.unix_micros) = (agent.to_owned(), stored.unix_micros);
            (block.file, block.text) = (stored.file, stored.text);
            page.blocks.push(block);
        }
        Ok(log)
    }

    /// The endpoints that have a journal.
    pub fn list(&self) -> io::Result<Vec<v1::KeptLog>> {
        let parse = |path: &PathBuf| {
            let (mut parts, mut log) = (path.file_name()?.to_str()?.splitn(3, '-'), v1::KeptLog::default());
            log.tenant = u128::from_str_radix(parts.next()?, 16)
                .ok()?
                .to_be_bytes()
                .to_vec()
                .into();
            log.endpoint_id = u64::from_str_radix(parts.next()?, 16).ok()?;
            // A compute that was started by hand may have no endpoint.
            log.endpoint = parts.next().filter(|name| !name.is_empty())?.to_owned();
            Some(log)
        };
        Ok(entries(&self.journals)?.iter().filter_map(parse).collect())
    }

    /// Deletes every line of an endpoint, unless a compute still writes there. The journal goes last, so a failure is retried.
    pub fn purge(&self, log: &v1::KeptLog) -> io::Result<()> {
        let journal = journal_name(&log.tenant, log.endpoint_id, &log.endpoint);
        self.locked(&journal, |_| {
            let homes = self.homes_of(&journal);
            if homes.iter().any(|home| {
                home.join("data/postmaster.pid").exists()
                    && !home.join(lakebed_scratch::FAILED_START).exists()
            }) {
                return Ok(());
            }
            for home in homes {
                remove_originals(&home)?;
                let moved = moved_logs(&home, self.journals.parent().unwrap_or(&self.journals));
                moved
                    .into_iter()
                    .for_each(|(_, path)| drop(fs::remove_file(path)));
                fs::remove_file(self.record(&home))?;
                lock(&self.holders).remove(&home);
            }
            fs::remove_dir_all(self.journals.join(&journal))
        })
    }

    fn homes_of(&self, journal: &str) -> Vec<PathBuf> {
        let is_own = |(home, holder): (&PathBuf, &String)| (holder == journal).then(|| home.clone());
        lock(&self.holders).iter().filter_map(is_own).collect()
    }

    /// Copies what the computes of an earlier agent left, and applies the limits on age and total size.
    pub fn sweep(&self) -> io::Result<()> {
        let holders = lock(&self.holders).clone();
        for (home, journal) in holders {
            self.copy(&home);
            self.locked(&journal, |_| {
                if !home.exists() && journal::is_expired(&self.record(&home)) {
                    lock(&self.holders).remove(&home);
                    fs::remove_file(self.record(&home))?;
                }
                io::Result::Ok(())
            })?;
        }
        if let Some(share) = fair_share(self.trim(journal::MAX_BYTES)?, MAX_TOTAL_BYTES) {
            self.trim(share)?;
        }
        lock(&self.writers).retain(|_, writer| Arc::strong_count(writer) > 1);
        Ok(())
    }

    /// Returns the sizes that are left.
    fn trim(&self, limit: u64) -> io::Result<Vec<u64>> {
        let trim = |directory: PathBuf| {
            self.locked(
                &directory.file_name().unwrap_or_default().to_string_lossy(),
                |_| {
                    let size = journal::trim(&directory, limit);
                    // Fails unless it is empty.
                    let _ = fs::remove_dir(&directory);
                    size
                },
            )
        };
        entries(&self.journals)?.into_iter().map(trim).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_journals_are_cut() {
        assert_eq!(fair_share(vec![90, 10], 100), None);
        assert_eq!(fair_share(vec![90, 10, 50], 100), Some(45));
    }

    #[test]
    fn lines_stay_with_their_endpoint_when_the_agent_restarts_or_the_directory_is_reused() {
        let root = tempfile::tempdir().unwrap();
        let (root, home) = (root.path(), root.path().join("v1.2"));
        fs::create_dir(&home).unwrap();
        let write = |text| fs::write(home.join("postgres.log"), text).unwrap();
        let [first, second] = [1, 2].map(|id| v1::EndpointInfo {
            id,
            ..Default::default()
        });
        write("unknown\n");
        ServerLogs::open(root, root)
            .unwrap()
            .assign(&home, &first)
            .unwrap();
        write("unknown\nfirst\n");
        let logs = ServerLogs::open(root, root).unwrap();
        let unwritable = logs.journals.join(journal_of(&first)).join("1.1.jsonl");
        fs::create_dir(&unwritable).unwrap();
        logs.assign(&home, &first).unwrap();
        logs.assign(&home, &second).unwrap_err();
        fs::remove_dir(unwritable).unwrap();
        logs.assign(&home, &second).unwrap();
        assert!(!home.join("postgres.log").exists());
        write("second\n");
        logs.sweep().unwrap();
        for (endpoint, expected) in [(first, "first\n"), (second, "second\n")] {
            let blocks = logs.read("a", &endpoint, 0, false).unwrap().page.unwrap().blocks;
            assert_eq!(
                String::from_iter(blocks.into_iter().map(|block| block.text)),
                expected
            );
        }
        let golden = r#"{"version":1,"journal":"j","positions":{"f":{"offset":1,"fingerprint":2,"modified_micros":3}}}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<Source>(golden).unwrap()).unwrap(),
            golden
        );
    }
}
