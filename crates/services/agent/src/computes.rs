//! The computes of this machine, each a child process.

mod access;
mod exit;
mod files;
pub(crate) mod kept;
mod key;
mod leftovers;
pub(crate) mod lost_writes;
mod process;
mod users;
mod warmer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context;
use lakebed_control_client::controllers::responsive_first;
use lakebed_control_client::endpoint::{FIRST_XID, PASSWORDS_FROM};
use lakebed_fs::owner::{Owner, owner_of};
use lakebed_pghost::ADMIN_ROLE_VARIABLE;
use lakebed_pghost::own_user::CLIENT_SOCKETS;
use lakebed_pghost::supervision::{ROLLBACK_VARIABLE, Revert};
use lakebed_placement::takeovers::Assignment;
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::is_minimum;
use lakebed_proto::v1::{self, ComputeState, EndpointMode};
use lakebed_scratch::kept::{LIMIT_VARIABLE, SAME_MOUNT_VARIABLE, STANDBY_VARIABLE, limit_from_environment};
use lakebed_survey::{ADOPT_VARIABLE, Mode};
use lakebed_types::Lsn;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::cgroup::{self, Cgroup, Limits};
use crate::child::Recipe;
use crate::config::IsolationConfig;
use crate::endpoints::credentials;
use crate::exit_report;
use crate::lock;
use crate::ports::{self, Reservation, usual_port};
use crate::server_logs::ServerLogs;
use crate::size::Size;
use crate::target::{Target, compute_directory};
pub(crate) use access::{Access, AdminClient, Stream, as_user};
use kept::KeptFiles;
pub(crate) use key::Key;
pub(crate) use process::Process;
use users::{Lease, Users};

/// In the environment of a compute with credentials: it is to run as the user of Postgres.
pub const GIVE_UP_ROOT: &str = "LAKEBED_GIVE_UP_ROOT";
/// In the environment of a primary that must confirm its [`Assignment`] before it serves.
pub const ASSIGNMENT_VARIABLE: &str = "LAKEBED_ASSIGNMENT";
/// What makes a compute read-only. Who wants to write may still do so and changes nothing but the compute's own branch.
const READ_ONLY: [&str; 2] = ["default_transaction_read_only=on", "autovacuum=off"];
/// The logs of a compute that has not run for this long are removed.
const KEEP_FILES: Duration = Duration::from_secs(30 * 86_400);

/// What all computes have in common.
#[derive(Clone, Debug)]
pub struct Common {
    /// Addresses of the controllers, separated by commas.
    pub controller: String,
    /// Parent of their directories.
    pub directory: PathBuf,
    /// Directory of their logs.
    pub logs: PathBuf,
    /// The Postgres binaries for branches of their version. The computes of other branches find their own.
    pub pg_bin: Option<PathBuf>,
    /// User that Postgres runs as.
    pub run_as: String,
    /// A library to preload instead of the program's own.
    pub shim: Option<PathBuf>,
    /// Most bytes of pages in local files.
    pub local_cache_bytes: Option<u64>,
    /// Whether scratch files are encrypted.
    pub encrypt_scratch: bool,
    /// More settings of Postgres.
    pub settings: Vec<String>,
}

/// How a compute is to run.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Port of Postgres; 0: the one that it had, or any free one.
    pub port: u16,
    /// Programs of Postgres; without them those that it had, or those of all.
    pub pg_bin: Option<PathBuf>,
    /// See [`READ_ONLY`].
    pub read_only: bool,
}

/// What a handover dictates for one start.
#[derive(Default)]
pub(crate) struct Attempt {
    pub revert: Option<Revert>,
    /// The only size to try.
    pub size: Option<Size>,
}

#[derive(Debug, Default)]
struct Entry {
    /// One start or stop at a time, so that two starts of a branch do not fence each other.
    changing: Arc<tokio::sync::Mutex<()>>,
    last: Option<Arc<Process>>,
    /// No other compute takes this port, even while this one is stopped.
    claimed_port: Option<u16>,
    /// The port of a compute that has not run yet, in place of its usual one.
    expected_port: Option<u16>,
    warmer: Option<warmer::Warmer>,
}

fn path_option(option: &str, path: &Option<PathBuf>) -> Option<String> {
    Some(format!("--{option}={}", path.as_ref()?.display()))
}

/// To whom an isolated compute's user ID is assigned.
fn holder_of(endpoint: &v1::EndpointInfo) -> String {
    format!("endpoint {} {}", endpoint.id, endpoint.name)
}

/// All computes.
#[derive(Debug)]
pub(crate) struct Computes {
    pub common: Common,
    /// The user of computes that are not isolated.
    pub shared_owner: Owner,
    pub server_logs: Arc<ServerLogs>,
    pub first_starts: Arc<crate::endpoints::feeds::promotion::FirstStarts>,
    pub policies: Arc<crate::endpoints::policies::Claimed>,
    pub kept: Arc<KeptFiles>,
    /// The disk's first failure.
    pub(crate) lost_write: OnceLock<String>,
    /// When each endpoint last reported that kept pages differ from the tier's.
    pub(crate) differing: Mutex<BTreeMap<String, std::time::Instant>>,
    users: Option<Arc<Users>>,
    entries: Mutex<BTreeMap<Key, Entry>>,
}

impl Computes {
    /// None runs.
    pub fn new(
        common: Common,
        max_computes: u32,
        isolation: Option<&IsolationConfig>,
    ) -> anyhow::Result<Computes> {
        // The programs of an isolated upgrade preload a library from there by its absolute path.
        anyhow::ensure!(
            isolation.is_none() || !common.directory.to_string_lossy().contains(' '),
            "[agent.isolation] needs a `data_dir` without spaces"
        );
        let users = isolation.map(|config| Users::open(config, max_computes, &common));
        let users = users.transpose().context("cannot apply [agent.isolation]")?;
        if users.is_none()
            && let Err(error) = users::remove_homes(&common)
        {
            eprintln!("warning: cannot remove the directories of isolated computes: {error:#}");
        }
        if let Err(error) = files::remove_leftovers(&common.directory) {
            eprintln!("warning: cannot remove the files of earlier computes: {error}");
        }
        let kept = KeptFiles::open(&common.directory, limit_from_environment()?);
        if common.encrypt_scratch {
            kept.turn_off("scratch files are encrypted");
        }
        Ok(Computes {
            kept: Arc::new(kept),
            lost_write: OnceLock::new(),
            differing: Mutex::default(),
            policies: Arc::default(),
            first_starts: Arc::default(),
            shared_owner: owner_of(&common.run_as)?,
            server_logs: ServerLogs::open(&common.directory, &common.logs)
                .with_context(|| format!("cannot read {}", common.logs.display()))?,
            users,
            common,
            entries: Mutex::default(),
        })
    }

    /// A user ID that owns `home`, if computes are isolated. A home of another holder is emptied.
    pub async fn lease(&self, home: &Path, holder: &str) -> Result<Option<Lease>, Status> {
        let Some(users) = self.users.clone() else {
            return Ok(None);
        };
        let (home, holder) = (home.to_owned(), holder.to_owned());
        let lease = async { tokio::task::spawn_blocking(move || users.lease(home, holder)).await? };
        lease
            .await
            .map(Some)
            .context("cannot give the compute a user ID")
            .map_err(|error| exit_report::status(Code::Unavailable, error))
    }

    pub fn directory(&self, key: &Key) -> PathBuf {
        let parent = &self.common.directory;
        if self.users.is_none() {
            return compute_directory(parent, key.file_name());
        }
        // The name must leave room for a further directory in the paths of sockets.
        let longer = compute_directory(&parent.join(CLIENT_SOCKETS), key.file_name());
        parent.join(longer.file_name().expect("a name was appended"))
    }

    fn last(&self, key: &Key) -> Option<Arc<Process>> {
        lock(&self.entries).get(key)?.last.clone()
    }

    /// The binaries that the last compute was given.
    pub fn last_binaries(&self, key: &Key) -> Option<PathBuf> {
        self.last(key)?.pg_bin.clone()
    }

    /// Returns false if another compute has the same usual port.
    fn claim_port(&self, key: &Key, port: u16) -> bool {
        let mut entries = lock(&self.entries);
        let is_free = entries.values().all(|entry| entry.claimed_port != Some(port));
        entries.entry(key.clone()).or_default().claimed_port = is_free.then_some(port);
        is_free
    }

    /// Sets the port of a compute's first start. The caller keeps it reserved.
    pub fn expect_port(&self, key: Key, port: u16) {
        lock(&self.entries).entry(key).or_default().expected_port = Some(port);
    }

    /// Sets the port that a compute prefers after the agent restarts.
    pub fn remember_port(&self, key: &Key, endpoint: Option<&v1::EndpointInfo>, port: u16) {
        ports::remember(&self.log(key), endpoint, port);
    }

    /// Takes a stopped compute off the list.
    pub fn forget(&self, key: &Key) {
        if let Some(entry) = lock(&self.entries).get_mut(key)
            && entry.last.take_if(|last| last.ended.is_cancelled()).is_some()
        {
            entry.claimed_port = None;
        }
    }

    /// Whether the compute is starting or running.
    pub fn has(&self, key: &Key) -> bool {
        self.last(key)
            .is_some_and(|process| !process.ended.is_cancelled())
    }

    /// Whether the last compute was told to stop, also after it had failed.
    pub fn was_stopped(&self, key: &Key) -> bool {
        self.last(key).is_some_and(|process| process.stop.is_cancelled())
    }

    /// Makes a start that is under way fail.
    pub fn cancel_start(&self, key: &Key) {
        if let Some(process) = self
            .last(key)
            .filter(|last| last.info().state() == ComputeState::Starting)
        {
            process.stop.cancel();
        }
    }

    /// Starts a compute, or finds the one that runs. One that is wanted `by_hand` is pinned. Must be polled to its end.
    pub async fn start(
        &self,
        target: &Target,
        endpoint: Option<&v1::EndpointInfo>,
        by_hand: Option<Wanted>,
    ) -> Result<Arc<Process>, Status> {
        self.start_in(Mode::Refuse, target, endpoint, by_hand, Attempt::default())
            .await
    }

    /// As [`start`](Self::start), with a choice of what to do if the branch was written on another platform.
    pub async fn start_in(
        &self,
        mode: Mode,
        target: &Target,
        endpoint: Option<&v1::EndpointInfo>,
        by_hand: Option<Wanted>,
        attempt: Attempt,
    ) -> Result<Arc<Process>, Status> {
        let key = endpoint.map_or_else(|| Key::Branch(target.clone()), Key::of);
        let start = |size| {
            let locales = (lakebed_locales::CACHE_VARIABLE, lakebed_locales::cache());
            let variable = (ADOPT_VARIABLE, mode.as_str().to_owned());
            let adjust = |recipe: &mut Recipe| recipe.environment.extend([variable, locales]);
            let attempt = Attempt {
                revert: attempt.revert.clone(),
                size: Some(size),
            };
            Box::pin(self.start_as(key.clone(), target, endpoint, by_hand.clone(), attempt, adjust))
        };
        if let Some(size) = attempt.size {
            return start(size).await;
        }
        let size = endpoint
            .map(|endpoint| self.size_of(endpoint))
            .unwrap_or_default();
        let (process, notice) = crate::size::start_or_omit(size, start).await?;
        lock(&process.info).notices.extend(notice);
        Ok(process)
    }

    /// The size of an endpoint that was just claimed.
    pub fn size_of(&self, endpoint: &v1::EndpointInfo) -> Size {
        Size::of(
            self.policies.of(endpoint),
            &endpoint.options.clone().unwrap_or_default(),
        )
    }

    /// As [`start`](Self::start), under any key and with further arguments or variables.
    pub async fn start_as(
        &self,
        key: Key,
        target: &Target,
        endpoint: Option<&v1::EndpointInfo>,
        by_hand: Option<Wanted>,
        Attempt { revert, size }: Attempt,
        adjust: impl FnOnce(&mut Recipe),
    ) -> Result<Arc<Process>, Status> {
        let changing = lock(&self.entries)
            .entry(key.clone())
            .or_default()
            .changing
            .clone();
        let _one = changing.lock().await;
        let (last, timeline) = (
            self.last(&key),
            endpoint.and_then(|endpoint| endpoint.timeline.clone()),
        );
        // That of a deleted branch takes a moment to notice, and must not serve a new branch of the same name.
        let is_of_namesake =
            |last: &&Arc<Process>| last.timeline.is_some() && timeline.is_some() && last.timeline != timeline;
        if let Some(old) = last.as_ref().filter(is_of_namesake) {
            old.stop.cancel();
            old.ended.cancelled().await;
        }
        if let Some(running) = last.as_ref().filter(|last| !last.ended.is_cancelled()) {
            if let Some(wanted) = &by_hand {
                running.check(wanted)?;
                running.pin();
            }
            return Ok(running.clone());
        }
        let (pinned, wanted) = (by_hand.is_some(), by_hand.unwrap_or_default());
        let usual = endpoint.map(|endpoint| usual_port(&endpoint.name, endpoint.id));
        let preferred = last
            .as_ref()
            .map(|last| last.port)
            .or_else(|| lock(&self.entries).get(&key)?.expected_port)
            .or_else(|| ports::recall(&self.log(&key), endpoint))
            .or_else(|| usual.filter(|port| self.claim_port(&key, *port)));
        let reserved = tokio::task::block_in_place(|| match wanted.port {
            0 => Reservation::preferring(preferred.unwrap_or(0)),
            port => Reservation::exactly(port, "--port"),
        });
        let reserved = reserved.map_err(|error| exit_report::status(Code::FailedPrecondition, error))?;
        let directory = self.directory(&key);
        if let Some(endpoint) = endpoint {
            // Before the lease, which may empty the directory.
            tokio::task::block_in_place(|| self.server_logs.assign(&directory, endpoint))
                .context("cannot prepare the log of Postgres")
                .map_err(|error| exit_report::status(Code::Unavailable, error))?;
        }
        let holder = endpoint.map(holder_of).unwrap_or_default();
        let (is_warmed, mut lease) = self.take_over(&key, &holder).await;
        if lease.is_none() {
            lease = self.lease(&directory, &holder).await?;
        }
        let access = Access {
            directory,
            // A neighbour that listens on the usual port must not attract the compute's connections to itself.
            port: usual.filter(|_| lease.is_some()).unwrap_or(reserved.port),
            owner: lease.as_ref().map_or(self.shared_owner, Lease::owner),
            is_isolated: lease.is_some(),
        };
        // The branch's previous binaries may have been moved or removed since.
        let had = last
            .and_then(|last| last.pg_bin.clone())
            .filter(|directory| directory.exists());
        let mut options = endpoint
            .and_then(|endpoint| endpoint.options.clone())
            .unwrap_or_default();
        options.settings.remove(PASSWORDS_FROM);
        let cgroup = Cgroup::create(&key.file_name(), Limits::of(&options));
        options.settings.retain(|name, _| !is_minimum(name));
        let info = v1::ComputeInfo {
            branch: target.to_string(),
            state: ComputeState::Starting.into(),
            port: access.port.into(),
            connection: format!("postgresql://postgres@127.0.0.1:{}/postgres", access.port),
            read_only: wanted.read_only,
            ..Default::default()
        };
        let process = Arc::new(Process {
            port: access.port,
            directory: access.directory.clone(),
            access,
            key: key.clone(),
            cgroup,
            size: size.unwrap_or_default(),
            exit: Default::default(),
            options,
            ended: CancellationToken::new(),
            timeline,
            is_pg_bin_wanted: wanted.pg_bin.is_some(),
            pg_bin: wanted.pg_bin.or(had).or_else(|| self.common.pg_bin.clone()),
            info: Mutex::new(info),
            reason: Mutex::default(),
            pinned: pinned.into(),
            stop: CancellationToken::new(),
        });
        lock(&self.entries).entry(key).or_default().last = Some(process.clone());
        tokio::spawn(
            self.server_logs
                .clone()
                .follow(process.directory.clone(), process.ended.clone()),
        );
        if let Some(timeline) = process.kept_timeline() {
            tokio::task::block_in_place(|| {
                self.kept
                    .hand_over(timeline, &process.directory, process.access.owner)
            });
        }
        let mut recipe = self.recipe(target, &process, endpoint);
        adjust(&mut recipe);
        recipe
            .environment
            .extend(is_warmed.then(|| (STANDBY_VARIABLE, "1".to_owned())));
        recipe
            .environment
            .push((lakebed_pghost::DETACHES_VARIABLE, "1".to_owned()));
        recipe
            .environment
            .extend(endpoint.and_then(|it| self.first_starts.variable(it)));
        recipe
            .environment
            .extend(endpoint.and_then(|it| self.policies.screen_variable(it)));
        recipe.environment.extend(process.size.variable());
        recipe.environment.extend(lease.as_ref().map(Lease::variable));
        // A compute that was started by hand outlasts its assignment.
        if let Some(endpoint) = endpoint.filter(|_| !pinned) {
            let assignment = Assignment::new(endpoint.id, endpoint.generation, &endpoint.agent);
            recipe
                .environment
                .push((ASSIGNMENT_VARIABLE, assignment.to_string()));
        }
        let input = revert.and_then(|revert| serde_json::to_vec(&revert).ok());
        let running = match recipe.start_unless(&process.stop, input).await {
            Ok(running) => running,
            Err(error) => {
                if let Some(lease) = lease {
                    lease.release_unless_in_use().await;
                }
                let status = exit_report::status(Code::Unavailable, error);
                process.finish(Some(Reason::of(&status).error(status.message())));
                files::discard_after_exit(&process.directory).await;
                return Err(status);
            }
        };
        {
            let mut info = lock(&process.info);
            info.set_state(ComputeState::Running);
            info.admin.clone_from(&running.ready.admin);
            info.notices.clone_from(&running.ready.notices);
        }
        process.cgroup.started(running.id());
        let (watched, changing) = (process.clone(), changing.clone());
        tokio::spawn(async move {
            let failure = watched.exit.wait(running, &watched.stop).await;
            if let Some(failure) = &failure {
                eprintln!("{} exited: {failure}", watched.key.describe());
            }
            if let Some(lease) = lease {
                lease.release().await;
            }
            let has_failed = failure.is_some();
            watched.finish(failure);
            if has_failed {
                let _one = changing.lock().await;
                files::discard_after_exit(&watched.directory).await;
            }
        });
        Ok(process)
    }

    /// The arguments that computes and warmers share. `holder` names the credentials.
    fn arguments(&self, target: &Target, directory: &Path, holder: Option<&str>) -> Vec<String> {
        let common = &self.common;
        let mut arguments = vec![
            "compute".to_owned(),
            format!(
                "--connect=lakebed://{}/{}",
                responsive_first(common.controller.split(',').map(str::to_owned).collect()).join(","),
                target.path()
            ),
            format!("--dir={}", directory.display()),
            format!("--run-as={}", common.run_as),
        ];
        let credentials = holder.and_then(|holder| credentials::directory(common, holder));
        arguments.extend(path_option("credentials", &credentials));
        arguments.extend(path_option("shim", &common.shim));
        arguments
    }

    fn recipe(&self, target: &Target, process: &Process, endpoint: Option<&v1::EndpointInfo>) -> Recipe {
        let common = &self.common;
        let mut arguments = self.arguments(target, &process.directory, endpoint.map(|it| it.name.as_str()));
        arguments.push(format!("--pg-port={}", process.port));
        // The agent deletes them in the background, so that a large cache does not delay the next start.
        arguments.push("--keep-scratch".to_owned());
        arguments.extend(common.encrypt_scratch.then(|| "--encrypt-scratch".to_owned()));
        arguments.extend(endpoint.and_then(|endpoint| match endpoint.mode() {
            EndpointMode::Replica => Some("--replica".to_owned()),
            EndpointMode::Fixed => Some(format!("--at-lsn={}", Lsn(endpoint.lsn))),
            _ => None,
        }));
        arguments.extend(path_option("pg-bin", &process.pg_bin));
        arguments.extend(
            common
                .local_cache_bytes
                .map(|bytes| format!("--local-cache={bytes}")),
        );
        // The last value of a setting wins.
        let own = process
            .options
            .settings
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let read_only = READ_ONLY
            .into_iter()
            .filter(|_| process.info().read_only)
            .map(str::to_owned);
        // Postgres does not start with a logical slot and a lower level, and a slot may outlast its export.
        let logical = endpoint
            .and_then(|endpoint| endpoint.lake_slots.as_ref())
            .map(|_| "wal_level=logical".to_owned());
        let first_xid = endpoint
            .and_then(|endpoint| endpoint.options.as_ref()?.settings.get(PASSWORDS_FROM))
            .map(|_| format!("{FIRST_XID}=on"));
        let settings = common
            .settings
            .iter()
            .cloned()
            .chain(logical)
            .chain(first_xid)
            .chain(own)
            .chain(read_only);
        arguments.extend(settings.map(|setting| format!("--set={setting}")));
        Recipe {
            log: self.log(&process.key),
            environment: vec![
                (cgroup::VARIABLE, process.cgroup.variable()),
                crate::binaries::variable(common, process.is_pg_bin_wanted),
                (
                    LIMIT_VARIABLE,
                    process
                        .kept_timeline()
                        .map_or(0, |_| self.kept.limit())
                        .to_string(),
                ),
                (SAME_MOUNT_VARIABLE, "1".to_owned()),
                (GIVE_UP_ROOT, "1".to_owned()),
                (ROLLBACK_VARIABLE, "1".to_owned()),
                (exit_report::VARIABLE, "1".to_owned()),
                (ADMIN_ROLE_VARIABLE, process.options.admin_role.clone()),
            ],
            name: process.key.describe(),
            arguments,
        }
    }

    fn log(&self, key: &Key) -> PathBuf {
        self.common.logs.join(format!("compute-{}.log", key.file_name()))
    }

    /// Stops a compute in order, and removes the files that it has not kept; none if it is not known.
    /// Its port and its programs are those of the next compute of the branch. With `only`, a later compute is left alone.
    pub async fn stop(&self, key: &Key, only: Option<&Arc<Process>>) -> Option<v1::ComputeInfo> {
        let changing = lock(&self.entries).get(key)?.changing.clone();
        let _one = changing.lock().await;
        let process = self
            .last(key)
            .filter(|last| only.is_none_or(|only| Arc::ptr_eq(last, only)))?;
        process.stop.cancel();
        process.ended.cancelled().await;
        process.cgroup.remove();
        // It had exited, and a standby has its directory by now.
        if lock(&self.entries)[key]
            .warmer
            .as_ref()
            .is_some_and(|warmer| !warmer.stop.is_cancelled())
        {
            return Some(process.info());
        }
        if let Some(timeline) = process.kept_timeline() {
            tokio::task::block_in_place(|| self.kept.store(timeline, &process.directory));
        }
        if let Err(error) = files::clear(&process.directory).await {
            eprintln!(
                "warning: cannot remove the files in {}: {error:#}",
                process.directory.display()
            );
        }
        Some(process.info())
    }

    /// Stops all, and waits until their files are deleted.
    pub async fn stop_all(&self) {
        let keys: Vec<Key> = lock(&self.entries).keys().cloned().collect();
        futures::future::join_all(keys.iter().map(|key| self.stop(key, None))).await;
        files::finish_deleting(self.common.directory.clone()).await;
    }

    /// The computes that have not exited.
    fn running(&self) -> Vec<Arc<Process>> {
        let entries = lock(&self.entries);
        let all = entries.values().filter_map(|entry| entry.last.clone());
        all.filter(|process| !process.ended.is_cancelled()).collect()
    }

    /// The computes of branches, without replicas.
    pub fn list(&self) -> Vec<v1::ComputeInfo> {
        let entries = lock(&self.entries);
        let branches = entries.iter().filter(|(key, _)| matches!(key, Key::Branch(_)));
        let mut all: Vec<_> = branches
            .filter_map(|(_, entry)| Some(entry.last.as_ref()?.info()))
            .collect();
        all.sort_by(|a, b| a.branch.cmp(&b.branch));
        all
    }

    /// Forgets computes that have not run for a long time, since their branches may be gone.
    pub fn sweep(&self) -> std::io::Result<()> {
        let logs = self.server_logs.clone();
        // It may take long, and the caller sends the heartbeats.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = logs.sweep() {
                tracing::warn!(%error, "cannot remove old logs of Postgres");
            }
        });
        self.users.iter().try_for_each(Users::sweep)?;
        let mut entries = lock(&self.entries);
        let is_busy = |entry: &Entry| {
            Arc::strong_count(&entry.changing) > 1
                || entry.last.as_ref().is_some_and(|last| !last.ended.is_cancelled())
        };
        let busy: Vec<&Key> = entries
            .iter()
            .filter(|(_, entry)| is_busy(entry))
            .map(|(key, _)| key)
            .collect();
        let is_unused = |path: &Path| busy.iter().all(|key| self.directory(key) != path);
        // A compute of the previous agent may still have been stopping when this one started.
        for home in files::homes(&self.common.directory)?
            .iter()
            .filter(|home| is_unused(home))
        {
            files::discard_abandoned(home);
        }
        files::remove_old(&self.common.directory, KEEP_FILES, is_unused)?;
        files::remove_old(&self.common.logs, KEEP_FILES, |path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("compute-"))
                && busy.iter().all(|key| self.log(key) != path)
                && !ports::is_remembered(path)
        })?;
        entries
            .retain(|key, entry| is_busy(entry) || entry.expected_port.is_some() || self.log(key).exists());
        Ok(())
    }
}
