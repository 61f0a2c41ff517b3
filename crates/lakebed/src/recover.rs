//! `lakebed recover`: a cluster from its object store.
//!
//! ```text
//!  backup + site ─► survey ─► claim an epoch ─► copy into it ─► record ─► complete on the nodes ─► controllers
//!  └──────────────────── attempt: without effect ─────────────────┘        └──── repeated by the next run ────┘
//! ```
//!
//! `docs/internals/recovery.md` explains why no request of the old site, however late, can reach the new one.

mod archived;
mod attempt;
mod backup;
mod complete;
mod copy;
mod cut;
pub mod drill;
mod layers;
mod omissions;
mod report;
mod rivals;
mod safekeepers;
#[cfg(test)]
mod simulation;
mod site;
mod survey;

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lakebed_blobstore::BlobStore;
use lakebed_control_client::controller::version_to_wire;
use lakebed_placement::StateVersion;
use lakebed_placement::recovery::aftermath;
use lakebed_proto::v1;
use lakebed_storage_format::recovery::Scope;
use lakebed_types::{TenantId, TimelineId};
use serde_json::json;

use crate::cli::RecoverArgs;
use crate::client::{controller, status, told};
use crate::progress::{Progress, during};
use attempt::{Attempt, Hold, Placement};
use backup::Backup;
use report::Report;

/// Timelines or manifests that are handled at a time.
const AT_A_TIME: usize = 16;
const SURVEY: &str = "checking the WAL and layers of each branch";

type Name = (TenantId, TimelineId);

/// Recovers the cluster, or shows what that would do.
pub async fn run(args: RecoverArgs, as_json: bool) -> anyhow::Result<()> {
    if args.end_hold || !args.abandon.is_empty() {
        return settle(&args, as_json).await;
    }
    let mut recovery = Recovery::run(&args).await?;
    let (cluster, failures) = (&recovery.cluster, recovery.report.failures(args.dry_run));
    let (result, summary) = if !recovery.is_needed {
        (
            "not_needed",
            "the controllers already manage this cluster, and their state is current; nothing was changed"
                .to_owned(),
        )
    } else if args.dry_run {
        (
            "dry_run",
            format!("dry run of cluster {cluster}: nothing was changed"),
        )
    } else if !recovery.has_changed {
        ("refused", "nothing was changed".to_owned())
    } else if failures.is_empty() {
        (
            "recovered",
            format!("cluster {cluster} is recovered; check `lakebed status`, then start the computes"),
        )
    } else {
        ("partial", format!("the rest of cluster {cluster} is recovered"))
    };
    recovery.report.print(cluster, result, as_json);
    ensure!(failures.is_empty(), "{}\n{summary}", failures.join("\n"));
    eprintln!("{summary}");
    Ok(())
}

/// One run of the command: the cluster if it needs a recovery, then the tenants that earlier runs left out.
struct Recovery<'a> {
    args: &'a RecoverArgs,
    store: BlobStore,
    cluster: String,
    without: BTreeSet<TenantId>,
    accept_loss: BTreeSet<TenantId>,
    /// A dry run without controllers.
    is_offline: bool,
    is_needed: bool,
    has_changed: bool,
    report: Report,
}

impl<'a> Recovery<'a> {
    async fn run(args: &'a RecoverArgs) -> anyhow::Result<Recovery<'a>> {
        let store = backup::open(&args.from)?;
        let backup = Backup::find(&store, &args.from, args.cluster.as_deref()).await?;
        let mut recovery = Recovery {
            args,
            store,
            cluster: backup.version.cluster.clone(),
            without: backup.tenants("--without", &args.without)?,
            accept_loss: backup.tenants("--accept-loss", &args.accept_loss)?,
            is_offline: false,
            is_needed: false,
            has_changed: false,
            report: Report::default(),
        };
        if args.dry_run
            && let Err(error) = controller(&args.client).await
        {
            eprintln!(
                "no controller is reachable, so this shows what the object store alone holds ({error:#})"
            );
            recovery.is_offline = true;
        }
        let mut handled = &recovery.without | &backup.state.tenants.keys().copied().collect();
        let has_left_out = aftermath::left_out(&backup.state).next().is_some();
        recovery.recover(backup).await?;
        let is_managed = !recovery.is_needed || recovery.has_changed;
        recovery.is_offline |= !is_managed;
        if !has_left_out || !is_managed && !args.dry_run {
            return Ok(recovery);
        }
        while let Some(part) = recovery.find().await?.left_out(&handled)? {
            let tenants: Vec<_> = part
                .state
                .tenants
                .iter()
                .map(|(id, tenant)| (*id, tenant.name.to_string()))
                .collect();
            handled.extend(part.state.tenants.keys());
            recovery.is_needed = true;
            if let Err(error) = recovery.recover(part).await {
                recovery
                    .report
                    .left_out
                    .extend(tenants.into_iter().map(|(id, tenant)| report::LeftOut {
                        tenant,
                        id,
                        cause: report::Cause::Unusable,
                        reason: format!("{error:#}"),
                        archived_lsns: Default::default(),
                    }));
            }
        }
        Ok(recovery)
    }

    async fn find(&self) -> anyhow::Result<Backup> {
        Backup::find(&self.store, &self.args.from, Some(&self.cluster)).await
    }

    async fn recover(&mut self, mut backup: Backup) -> anyhow::Result<()> {
        let (args, store) = (self.args, &self.store);
        // The safekeepers may not have the timelines of an interrupted recovery yet.
        if self.is_offline || args.dry_run && backup.interrupted.is_some() {
            let placement = Placement::offline(&backup.state, &self.without);
            let mut attempt = during(
                SURVEY,
                Attempt::plan(store, &backup, &placement, &self.accept_loss),
            )
            .await?;
            attempt.assess_risks(&self.accept_loss).await?;
            self.report.extend(attempt.report());
            self.is_needed = true;
            return Ok(());
        }
        let Some(mut site) = site::meet(args, &backup, &self.without).await? else {
            return Ok(());
        };
        self.is_needed = true;
        let mut earlier = Report::default();
        if let Some(record) = backup.interrupted.take() {
            eprintln!("completing an interrupted recovery first");
            complete::run(store, &record, &site.running).await?;
            earlier = serde_json::from_value(record.report)?;
            backup.listing.note_backup(&backup.version);
        }
        rivals::check_safekeepers(&args.from, &backup.state, &site.placement).await?;
        if backup.scope == Scope::Cluster {
            rivals::check_controllers(store, &self.cluster).await?;
        }
        let mut attempt = during(
            SURVEY,
            Attempt::plan(store, &backup, &site.placement, &self.accept_loss),
        )
        .await?;
        attempt.assess_risks(&self.accept_loss).await?;
        let progress = Progress::begin("starting a new epoch");
        let record = match args.dry_run {
            true => None,
            false => {
                attempt
                    .execute(|| hold(args.hold), &|text| progress.set(text))
                    .await?
            }
        };
        let Some(record) = record else {
            self.report.extend(attempt.report());
            return Ok(());
        };
        self.has_changed = true;
        progress.set("restoring the branches on the safekeepers");
        complete::run(store, &record, &site.running).await?;
        let version = StateVersion {
            cluster: self.cluster.clone(),
            epoch: record.epoch.get(),
            revision: 0,
        };
        let request = v1::RecoverRequest {
            store: args.from.clone(),
            state: Some(version_to_wire(&version)),
        };
        site.leader.recover(request).await.map_err(told)?;
        self.report.extend(serde_json::from_value(record.report)?);
        self.report.continue_from(earlier);
        Ok(())
    }
}

fn hold(seconds: u64) -> Hold {
    let micros = |micros: u128| i64::try_from(micros).unwrap_or(i64::MAX);
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros();
    micros(now)..micros(now + u128::from(seconds) * 1_000_000)
}

/// Ends the hold, or gives up tenants that were left out.
async fn settle(args: &RecoverArgs, as_json: bool) -> anyhow::Result<()> {
    let backup = Backup::find(&backup::open(&args.from)?, &args.from, args.cluster.as_deref()).await?;
    let (_, mut client) = controller(&args.client).await?;
    ensure!(
        status::get(&mut client)
            .await?
            .state
            .is_some_and(|own| own.cluster == backup.version.cluster),
        "these controllers do not manage that cluster; check --connect and --from"
    );
    let mut leases = Vec::new();
    for wanted in &args.abandon {
        let found = aftermath::left_out(&backup.state).find(|(id, _)| Some(*id) == backup.tenant(wanted));
        let (id, name) =
            found.with_context(|| format!("--abandon: no recovery has left out a tenant '{wanted}'"))?;
        let done = format!(
            "tenant {name} is abandoned; its objects stay in the directories named tenants/{id} until you run \
             `lakebed scrub STORE --delete-unknown --tenant {id}`"
        );
        leases.push((aftermath::left_out_lease(id).to_string(), name, done));
    }
    if args.end_hold {
        let done =
            "the hold has ended: purges and expiry resume, and the objects that were set aside are deleted";
        leases.push((aftermath::HOLD.to_owned(), aftermath::HOLD, done.to_owned()));
    }
    for (name, holder, done) in leases {
        let holder = holder.to_owned();
        client
            .release_lease(v1::ReleaseLeaseRequest { name, holder })
            .await
            .map_err(told)?;
        eprintln!("{done}");
    }
    if as_json {
        println!(
            "{}",
            json!({ "cluster": backup.version.cluster, "hold_ended": args.end_hold, "abandoned": args.abandon })
        );
    }
    Ok(())
}
