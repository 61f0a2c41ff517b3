//! `lakebed drill`: rehearses a recovery on this machine.
//!
//! It only reads the store that it is given. It downloads what a recovery would keep, recovers a temporary tier from that copy, and
//! reads every branch. The copy's state names no node, store, endpoint or lake job of the real cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lakebed_agent::branch_check::BranchCheck;
use lakebed_agent::daemons::{Daemons, Told, start_daemons};
use lakebed_agent::layout::{Needs, UpDirectory};
use lakebed_blobstore::BlobStore;
use lakebed_control_client::backups;
use lakebed_fs::owner::owner_of;
use lakebed_keys::BucketKeys;
use lakebed_placement::endpoint::Mode;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{Node, NodeRole, State};
use lakebed_types::{Lsn, NodeId, PgVersion, TenantId};
use serde::Serialize;
use serde_json::json;

use super::attempt::{Attempt, Placement};
use super::backup::{self, Backup};
use super::copy::Target;
use super::report::{Branch, Cause, Source};
use super::{Recovery, SURVEY, omissions};
use crate::cli::{ClientArgs, DrillArgs, RecoverArgs};
use crate::client::table;
use crate::progress::{Progress, during};
use crate::roles::shutdown_on_signals;

/// The nodes of the temporary tier.
const SAFEKEEPER: NodeId = NodeId(1);
const PAGESERVER: NodeId = NodeId(101);
/// How long they may take to register.
const START_SECONDS: u64 = 60;

/// The result for one branch, or for a tenant as a whole.
#[derive(Default, Serialize)]
struct Checked {
    tenant: String,
    branch: Option<String>,
    last_lsn: Option<Lsn>,
    /// The layers reach this far beyond the archived WAL.
    discarded_to_lsn: Option<Lsn>,
    tables: Option<u64>,
    rows: Option<u64>,
    error: Option<String>,
}

impl Checked {
    fn failed(tenant: &str, error: String) -> Checked {
        Checked {
            tenant: tenant.to_owned(),
            error: Some(error),
            ..Checked::default()
        }
    }
}

/// Fails unless every branch is recovered and readable.
pub async fn run(args: DrillArgs, as_json: bool) -> anyhow::Result<()> {
    let version = |directory: &PathBuf| {
        anyhow::Ok((
            lakebed_pghost::programs::version_of(directory)?,
            std::path::absolute(directory)?,
        ))
    };
    let programs = args.pg_bin.iter().map(version).collect::<anyhow::Result<_>>()?;
    let source = backup::open(&args.from)?;
    let backup = Backup::find(&source, &args.from, args.cluster.as_deref()).await?;
    let only = backup.tenants("--tenant", &args.tenant)?;
    let needs = Needs {
        controllers: 1,
        safekeepers: 1,
        shards: 1,
        run_as: &args.run_as,
        owner: owner_of(&args.run_as)?,
        ..Needs::default()
    };
    let parent = std::path::absolute(args.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    let name = format!(
        "lakebed-drill-{:08x}",
        lakebed_control_client::random::number()? as u32
    );
    let shutdown = shutdown_on_signals()?;
    let drill = Drill {
        args: &args,
        programs,
        directory: UpDirectory::take(parent.join(name), &needs)?,
        daemons: Daemons::default(),
    };
    let checked = shutdown
        .run_until_cancelled(drill.run(&source, &backup, &only))
        .await;
    let checked = checked.unwrap_or_else(|| Err(anyhow!("the drill was interrupted")));
    drill.daemons.stop().await;
    let has_passed = checked
        .as_ref()
        .is_ok_and(|all| all.iter().all(|one| one.error.is_none()));
    if let Err(error) = clean_up(&drill.directory, has_passed) {
        eprintln!(
            "warning: cannot remove {}: {error}",
            drill.directory.path.display()
        );
    }
    print(&backup.version.cluster, &checked?, has_passed, as_json);
    ensure!(has_passed, "the drill failed");
    eprintln!("the drill passed");
    Ok(())
}

struct Drill<'a> {
    args: &'a DrillArgs,
    programs: Vec<(PgVersion, PathBuf)>,
    directory: UpDirectory,
    daemons: Daemons,
}

impl Drill<'_> {
    async fn run(
        &self,
        source: &BlobStore,
        backup: &Backup,
        only: &BTreeSet<TenantId>,
    ) -> anyhow::Result<Vec<Checked>> {
        let (state, copy) = (&backup.state, BlobStore::open(&self.directory.store())?);
        let is_wanted = |id: &TenantId| only.is_empty() || only.contains(id);
        let skipped = state
            .tenants
            .iter()
            .filter(|(id, tenant)| !is_wanted(id) || tenant.purge_unix_micros.is_some());
        let placement = Placement::offline(state, &skipped.map(|(id, _)| *id).collect());
        let mut attempt = during(
            SURVEY,
            Attempt::plan(source, backup, &placement, &BTreeSet::new()),
        )
        .await?;
        let progress = Progress::reading("downloading", source);
        attempt
            .copy(Target::Store(&copy), &|text| progress.set(text))
            .await;
        drop(progress);
        let report = attempt.report();

        let pending = aftermath::left_out(state).filter(|(id, _)| is_wanted(id));
        let pending =
            pending.map(|(_, name)| Checked::failed(name, "an earlier recovery left it out".to_owned()));
        let failed = report
            .left_out
            .iter()
            .filter(|tenant| tenant.cause != Cause::Requested);
        let failed = failed.map(|tenant| Checked::failed(&tenant.tenant, tenant.reason.clone()));
        let mut checked: Vec<Checked> = pending.chain(failed).collect();
        if !report.warnings.is_empty() {
            // A running cluster may have created a branch since its backup was read.
            let newer = Backup::find(source, &self.args.from, Some(&backup.version.cluster)).await?;
            let omitted = omissions::find(source, &newer, is_wanted).await?.into_keys();
            checked.extend(
                omitted
                    .filter(|what| report.warnings.contains(what))
                    .map(|what| Checked::failed("", what)),
            );
        }
        if report.branches.is_empty() {
            ensure!(!checked.is_empty(), "there is no branch to check");
            return Ok(checked);
        }
        let local = detached(state, &report.left_out.iter().map(|tenant| tenant.id).collect());
        checked.extend(during("verifying checksums", scrub(&copy, &local)).await?);
        self.recover(&copy, &local).await?;
        for branch in report.branches.iter().filter(|branch| !branch.deleted) {
            let (tenant, _) = state
                .find_tenant(&branch.tenant)
                .context("the tenant was surveyed")?;
            let read = during(
                format!("reading {}/{}", branch.tenant, branch.branch),
                self.read(state, tenant, branch),
            )
            .await;
            let (tables, rows) = read.as_ref().ok().copied().unzip();
            checked.push(Checked {
                tenant: branch.tenant.clone(),
                branch: Some(branch.branch.clone()),
                last_lsn: branch.last_lsn,
                discarded_to_lsn: branch.discarded_to_lsn,
                tables,
                rows,
                error: read.err().map(|error| format!("{error:#}")),
            });
        }
        checked.sort_by(|a, b| (&a.tenant, &a.branch).cmp(&(&b.tenant, &b.branch)));
        Ok(checked)
    }

    async fn recover(&self, copy: &BlobStore, state: &State) -> anyhow::Result<()> {
        backups::write(
            copy,
            state.version().context("the backup has no version")?,
            &state.encode()?,
        )
        .await?;
        start_daemons(&self.directory, &self.daemons, &Told::default()).await?;
        let args = RecoverArgs {
            from: self.directory.store(),
            // Lost branches were not downloaded, and are reported from the first survey.
            accept_loss: state.tenants.keys().map(ToString::to_string).collect(),
            hold: u32::MAX.into(),
            wait: START_SECONDS,
            client: ClientArgs {
                dir: Some(self.directory.path.clone()),
                ..ClientArgs::default()
            },
            ..RecoverArgs::default()
        };
        let failures = Recovery::run(&args).await?.report.failures(false);
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// The numbers of a branch's tables and rows.
    async fn read(&self, state: &State, tenant: TenantId, branch: &Branch) -> anyhow::Result<(u64, u64)> {
        // A recovery can work around some missing objects, but the operator must hear of them.
        ensure!(
            branch.wal != Source::Lost && branch.notes.is_empty(),
            "{}",
            branch.notes.join("; ")
        );
        let version = state
            .cluster_of(tenant, branch.timeline)
            .context("the tenant was never imported")?
            .postgres_major;
        let mut endpoints = state.tenants[&tenant].timelines[&branch.timeline]
            .endpoints
            .values();
        let primary = endpoints.find(|endpoint| endpoint.mode == Mode::Primary);
        let mut check = BranchCheck::new(&self.directory, &self.args.run_as, version);
        check.options = primary.map(|endpoint| endpoint.options()).unwrap_or_default();
        check.pg_bin = self
            .programs
            .iter()
            .find(|(of, _)| *of == version)
            .map(|(_, path)| path.as_path());
        check.settings = &self.args.settings;
        check
            .run(
                &branch.tenant,
                &branch.branch,
                Duration::from_secs(self.args.timeout),
            )
            .await
    }
}

/// The state without the tenants in `skipped`, on the nodes of the temporary tier.
fn detached(state: &State, skipped: &BTreeSet<TenantId>) -> State {
    let mut state = state.clone();
    state.tenants.retain(|id, _| !skipped.contains(id));
    state
        .leases
        .retain(|name, _| lakebed_placement::versions::is_origin(name));
    let node = |role| Node {
        role,
        address: String::new(),
        incarnation: 0,
        draining: false,
        lost: false,
        zone: String::new(),
        evacuation: None,
    };
    state.nodes = [
        (SAFEKEEPER, node(NodeRole::Safekeeper)),
        (PAGESERVER, node(NodeRole::Pageserver)),
    ]
    .into();
    if let Some(cluster) = &mut state.cluster {
        (cluster.store, cluster.controllers, cluster.lake) = Default::default();
    }
    for tenant in state.tenants.values_mut() {
        (tenant.split, tenant.former, tenant.secondaries) = Default::default();
        tenant.shards.iter_mut().for_each(|shard| shard.node = PAGESERVER);
        for timeline in tenant.timelines.values_mut() {
            (timeline.safekeepers.current, timeline.safekeepers.next) = ([SAFEKEEPER].into(), None);
            (
                timeline.created_on,
                timeline.leaving,
                timeline.joining,
                timeline.endpoints,
            ) = Default::default();
        }
    }
    state
}

/// Verifies every byte of the copy. Reading the tables does not reach indexes or history.
async fn scrub(copy: &BlobStore, state: &State) -> anyhow::Result<Vec<Checked>> {
    let (keyring, mut failed) = (BucketKeys::of_state(state).keyring(None).await, Vec::new());
    for (id, tenant) in &state.tenants {
        let options = lakebed_scrub::Options {
            tenant: Some(*id),
            deep: true,
            delete_orphans: false,
            grace: Duration::MAX,
        };
        let findings = lakebed_scrub::scrub_with_keyring(copy, &options, &keyring)
            .await?
            .findings;
        // A rewound parent reaches its branch points only once it has replayed its WAL.
        let findings = findings
            .iter()
            .filter(|finding| finding.kind != lakebed_scrub::Kind::NoParent);
        failed.extend(
            findings.map(|found| {
                Checked::failed(tenant.name.as_str(), format!("{}: {}", found.path, found.what))
            }),
        );
    }
    Ok(failed)
}

/// Removes the data. The logs of a drill that failed stay.
fn clean_up(directory: &UpDirectory, has_passed: bool) -> std::io::Result<()> {
    let logs = directory.logs();
    if has_passed || logs.read_dir()?.next().is_none() {
        return std::fs::remove_dir_all(&directory.path);
    }
    let remove = |path: &Path| {
        if path.is_dir() {
            std::fs::remove_dir_all(path)
        } else {
            std::fs::remove_file(path)
        }
    };
    for entry in directory.path.read_dir()? {
        Some(entry?.path())
            .filter(|path| *path != logs)
            .as_deref()
            .map_or(Ok(()), remove)?;
    }
    eprintln!("the logs are in {}", logs.display());
    Ok(())
}

fn print(cluster: &str, checked: &[Checked], has_passed: bool, as_json: bool) {
    if as_json {
        return println!(
            "{}",
            json!({ "cluster": cluster, "passed": has_passed, "checks": checked })
        );
    }
    fn cell(value: Option<impl ToString>) -> String {
        value.map(|value| value.to_string()).unwrap_or_default()
    }
    let mut out = table(&["TENANT", "BRANCH", "LAST LSN", "TABLES", "ROWS", "RESULT"]);
    for one in checked {
        let result = match (&one.error, one.discarded_to_lsn) {
            (Some(error), _) => format!("FAILED: {error}"),
            (None, Some(lsn)) => format!("ok; the WAL up to {lsn} is not archived yet"),
            (None, None) => "ok".to_owned(),
        };
        out.add_row([
            one.tenant.clone(),
            cell(one.branch.as_ref()),
            cell(one.last_lsn),
            cell(one.tables),
            cell(one.rows),
            result,
        ]);
    }
    println!("{out}");
}
