//! The worker process. It reads a [`Job`] as one line of JSON, and writes [`Report`]s in the same way.
//!
//! When its standard input is closed, even by the death of its agent, it ends its programs and deletes its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lakebed_catalog::PENDING_FILE;
use lakebed_control_client::bootstrap::CONTROL_FILE;
use lakebed_control_client::bootstrap::{Selection, select};
use lakebed_control_client::branch::Branch;
use lakebed_pgconf::syntax;
use lakebed_pghost::extension_files::{Origin, origin};
use lakebed_pghost::platform::{Host, Record};
use lakebed_pghost::programs::version_of;
use lakebed_proto::v1;
use lakebed_scratch::Scratch;
use lakebed_transport::Security;
use lakebed_transport::security::CA_FILE;
use lakebed_types::{ForkNumber, Lsn, PgVersion, RelTag};
use lakebed_wal::control::{ControlFile, standby_defaults};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::configuration::BranchConfiguration;
use crate::findings::Findings;
use crate::globals::Globals;
use crate::programs::Programs;
use crate::rebuild::Rebuild;
use crate::review::Review;
use crate::rules::Rules;
use crate::skeleton::Skeleton;
use crate::{Workspace, column_versions};

/// Under this name, the program `lakebed` runs [`main`].
pub const PROGRAM_NAME: &str = "lakebed-upgrade-worker";

/// Postgres settings by name.
pub type Settings = BTreeMap<String, String>;

/// What a worker is to do.
#[derive(Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// An empty directory that belongs to the worker's user.
    pub home: PathBuf,
    /// The binaries of the branch's version.
    pub old_bin: PathBuf,
    /// Those of the new version.
    pub new_bin: PathBuf,
    /// Whether its files are encrypted.
    pub encrypt_scratch: bool,
    /// A name for the worker's user, if that has none. `initdb` and `pg_upgrade` need one.
    pub user_name: Option<String>,
    /// What the agent sets for every compute.
    pub agent_settings: Settings,
    /// The indexes that the new version would misread are only named.
    #[serde(default)]
    pub no_reindex: bool,
    pub(crate) endpoint_settings: BTreeMap<String, Settings>,
    pub(crate) primary: String,
    /// An encoded [`v1::UpgradeJob`].
    request: Vec<u8>,
    ca_bundle: Option<Vec<u8>>,
}

impl Job {
    /// The controllers' part of a job.
    pub fn new(request: &v1::UpgradeJob) -> Job {
        let settings = |endpoint: &v1::EndpointInfo| {
            let options = endpoint.options.clone().unwrap_or_default();
            (endpoint.name.clone(), options.settings.into_iter().collect())
        };
        // An endpoint at a fixed time stays on the old version.
        let moving = request
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.mode() != v1::EndpointMode::Fixed);
        Job {
            endpoint_settings: moving.map(settings).collect(),
            primary: request.source.clone().unwrap_or_default().endpoint,
            request: request.encode_to_vec(),
            ca_bundle: Security::for_connecting().map(|security| security.ca_bundle()),
            ..Job::default()
        }
    }
}

/// A line of a worker's output.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// It begins this step.
    Step(String),
    /// Something does not carry over.
    Notice(String),
    /// It has given up, for this reason.
    Failed(String),
    /// [`Workspace::new_data`] can be imported.
    Ready {
        /// All forks of the parent.
        parent_forks: BTreeSet<RelTag>,
        /// The forks whose pages stay the parent's.
        inherited: BTreeSet<RelTag>,
        /// The size of the others.
        new_bytes: u64,
    },
}

fn report(report: Report) {
    // Without a reader, the input is closed too.
    let _ = writeln!(std::io::stdout(), "{}", serde_json::json!(report));
}

fn notify(notices: impl IntoIterator<Item = String>) {
    notices.into_iter().map(Report::Notice).for_each(report);
}

/// Runs a job until the input is closed. `shim` returns the library that provides [`Job::user_name`].
///
/// # Errors
/// The input is no job.
pub fn main(shim: fn() -> anyhow::Result<PathBuf>) -> anyhow::Result<()> {
    // The tenant's code has the same user, and must not read the token.
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let job: Job = serde_json::from_str(&std::io::stdin().lines().next().context("no job")??)?;
    let workspace = Workspace::new(job.home.clone());
    if job.user_name.is_some() {
        fs::write(workspace.shim(), fs::read(shim()?)?)?;
    }
    tokio::runtime::Runtime::new()?.block_on(async {
        let work = async {
            report(
                upgrade(&workspace, &job)
                    .await
                    .unwrap_or_else(|error| Report::Failed(format!("{error:#}"))),
            );
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = work => {}
            _ = tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())) => {}
        }
    });
    workspace.clear();
    Ok(())
}

async fn upgrade(workspace: &Workspace, job: &Job) -> anyhow::Result<Report> {
    let request = v1::UpgradeJob::decode(&job.request[..])?;
    let branch = Branch::from_wire(&request.source.unwrap_or_default())?;
    let version = version_of(&job.new_bin)?;
    if let Some(bundle) = &job.ca_bundle {
        fs::write(job.home.join(CA_FILE), bundle)?;
        Security::client(&job.home, Some(request.token).filter(|token| !token.is_empty()))?.install();
    }
    if job.encrypt_scratch {
        Scratch::lock(&job.home)?
            .context("the directory is in use")?
            .create_encrypted(None)?;
    }

    report(Report::Step(format!(
        "reading the catalogs at {}",
        Lsn(request.lsn)
    )));
    let skeleton = Skeleton::write(
        workspace,
        &branch,
        Lsn(request.lsn),
        Lsn(request.last_record_start),
    )
    .await;
    let skeleton = skeleton.context("cannot copy the branch's catalogs")?;
    if request.stops_later
        && skeleton
            .forks
            .iter()
            .any(|rel| *rel == rel.with_fork(ForkNumber::Init))
    {
        report(Report::Notice(
            "unlogged tables keep their rows only if the branch's compute stops cleanly".to_owned(),
        ));
    } else if skeleton.has_reset_unlogged {
        report(Report::Notice(
            "unlogged tables will be empty, because the branch's compute is running or did not stop cleanly"
                .to_owned(),
        ));
    }
    // Only the import of a switch expires.
    let is_final_run = request.ttl_seconds != 0 && !request.stops_later;
    convert(
        &Programs { workspace, job },
        (branch.version, version),
        is_final_run,
    )
    .await?;
    let (old, new) = (workspace.old_data(), workspace.new_data());
    let (inherited, new_bytes) = skeleton.placeholders.inherited(&old, &new, version)?;
    Ok(Report::Ready {
        parent_forks: skeleton.forks,
        inherited,
        new_bytes,
    })
}

/// Makes the new data directory from the skeleton.
async fn convert(
    programs: &Programs<'_>,
    (from, to): (PgVersion, PgVersion),
    is_final_run: bool,
) -> anyhow::Result<()> {
    let Programs { workspace, job } = programs;
    let (old, new) = (workspace.old_data(), workspace.new_data());
    ensure!(
        !old.join(PENDING_FILE).try_exists()?,
        "the branch has yet to rebuild its indexes after an earlier upgrade; start it first"
    );
    let platform_of = |bin| Host::probe(bin).map(|host| Record::of(&host));
    let written = Record::take(&old)?.map_or_else(|| platform_of(&job.old_bin), Ok)?;
    let platform = platform_of(&job.new_bin)?;
    let rules = Rules::new((from, &written), (to, &platform));
    let control = ControlFile::decode(&fs::read(old.join(CONTROL_FILE))?)?;
    let mut configuration = BranchConfiguration::read(&old, job)?;
    configuration.check(job)?;
    configuration.write_temporary(&old, from)?;
    remove_slots(&old)?;
    report_extension_files(&old)?;
    let review = Review::begin(programs).await?;
    let globals = &review.globals;
    report_losses(globals, &configuration, (from, to));
    if from < PgVersion::V18 && to >= PgVersion::V18 {
        notify(configuration.keep_origin_limit(globals.subscriptions.len() + globals.origins.len()));
    }

    report(Report::Step(format!("running pg_upgrade from {from} to {to}")));
    let survey = async {
        notify(column_versions::remove_if_unsupported(programs, globals, to).await?);
        review.survey().await
    };
    let ((), databases) = tokio::try_join!(programs.initdb(globals, &control, to), survey)?;
    configuration.write_temporary(&new, to)?;
    let (mut findings, mut rebuild) = (Findings::default(), Rebuild::new(platform, job.no_reindex));
    programs.pg_upgrade(globals, &mut findings).await?;
    review
        .finish(&databases, &rules, &mut rebuild, &mut findings)
        .await?;
    notify(findings.publish(&new)?);
    // The branch is stopped during the final run, and the rehearsal has done this.
    if !is_final_run {
        notify(rebuild.estimate());
        configuration.write_trial(&new, workspace.home())?;
        programs.try_start().await?;
    }
    configuration.write(&new)?;
    rebuild.write(&new)?;
    forget_temporary_server(&new, &control)
}

/// The skeleton lacks their WAL, and a new branch would drop them.
fn remove_slots(data: &Path) -> anyhow::Result<()> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(data.join("pg_replslot"))? {
        let entry = entry?;
        names.insert(entry.file_name());
        fs::remove_dir_all(entry.path())?;
    }
    if !names.is_empty() {
        report(Report::Notice(format!(
            "replication slots do not carry over, so create them again and resynchronize their consumers: {names:?}"
        )));
    }
    Ok(())
}

/// Those outside Postgres's own directories are copied with the configuration.
fn report_extension_files(data: &Path) -> anyhow::Result<()> {
    let mut lost = Vec::from_iter(crate::workspace::files_below(data)?);
    lost.retain(|path| origin(path) == Origin::Extension && select(path) != Selection::Auxiliary);
    if !lost.is_empty() {
        report(Report::Notice(format!(
            "pg_upgrade does not copy the files of extensions in Postgres's own directories ({} in all): {:?}",
            lost.len(),
            &lost[..lost.len().min(10)]
        )));
    }
    Ok(())
}

fn report_losses(globals: &Globals, configuration: &BranchConfiguration, (old, new): (PgVersion, PgVersion)) {
    let reaches_19 = old <= PgVersion::V18 && new > PgVersion::V18;
    let subscriptions = format!(
        "before version 17, pg_upgrade disables subscriptions and forgets their progress, so enable and \
         resynchronize them: {:?}",
        globals.subscriptions
    );
    for (applies, text) in [
        (
            old < PgVersion::V17 && !globals.subscriptions.is_empty(),
            subscriptions.as_str(),
        ),
        (
            syntax::boolean(configuration.get("track_commit_timestamp")) == Some(true),
            "the commit timestamps of earlier transactions do not carry over",
        ),
        (
            configuration.get("shared_preload_libraries").contains("pg_cron"),
            "pg_cron jobs that name another host are deactivated, as on any new branch",
        ),
        (
            !configuration.get("synchronous_standby_names").is_empty(),
            "synchronous_standby_names stays set, so commits on an active branch wait until its outside standbys are rebuilt",
        ),
        (
            reaches_19 && !configuration.get("max_locks_per_transaction").is_empty(),
            "from version 19 on, max_locks_per_transaction must be twice as high for the same number of locks",
        ),
    ] {
        if applies {
            report(Report::Notice(text.to_owned()));
        }
    }
}

/// The options and limits that the last server ran with are not the branch's.
fn forget_temporary_server(data: &Path, old: &ControlFile) -> anyhow::Result<()> {
    fs::remove_file(data.join("postmaster.opts"))?;
    let mut control = ControlFile::decode(&fs::read(data.join(CONTROL_FILE))?)?;
    // `wal_level = replica` and `wal_log_hints = off` come first.
    let defaults = [1, 0]
        .into_iter()
        .chain(standby_defaults(control.version()).map(|(_, default)| default));
    let defaults: Vec<u8> = defaults.flat_map(u32::to_le_bytes).collect();
    control.set_parameters(defaults[..].try_into()?);
    // The pages of unlogged GiST indexes have LSNs from this counter.
    control.set_unlogged_lsn(control.unlogged_lsn().max(old.unlogged_lsn()));
    Ok(fs::write(data.join(CONTROL_FILE), control.encode())?)
}
