//! `lakebed scrub`: whether object storage has all that it should, and what it has that nobody needs. What is looked at, and the
//! proof on which something is deleted, say `lakebed_scrub`.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_control_client::controller::version_from_wire;
use lakebed_keys::BucketKeys;
use lakebed_placement::StateVersion;
use lakebed_proto::v1;
use lakebed_proto::v1::unknown_timelines_client::UnknownTimelinesClient;
use lakebed_scrub::{Kind, Options, Report, State, delete_unknown, scrub_with_progress};
use lakebed_types::{Epoch, TenantId, TimelineId};

use crate::cli::{ClientArgs, ScrubArgs};
use crate::client::{controller, status, told};
use crate::names::Stored;
use crate::progress::Progress;

/// Runs the command; an error also when something is found.
pub async fn run(args: ScrubArgs, as_json: bool) -> anyhow::Result<()> {
    let store = crate::store::open_existing(&args.store, Default::default())?;
    let tenant = match &args.tenant {
        Some(name) => Some(Stored::new(&store).tenant(name).await?),
        None => None,
    };
    let options = Options {
        tenant,
        deep: args.deep,
        delete_orphans: args.delete_orphans || args.delete_unknown,
        grace: Duration::from_secs(args.grace_s),
    };
    if args.delete_unknown {
        // Fails before the scrub, which can take hours.
        current_version(&args.client).await?;
    }
    let keyring = match BucketKeys::load(&store).await {
        Ok(keys) => keys.keyring(tenant).await,
        // The report names what could not be checked without them.
        Err(error) => {
            eprintln!("warning: {error:#}");
            Default::default()
        }
    };
    let progress = Progress::reading("listing objects", &store);
    let on_progress = |done, total| progress.set(format!("checked {done} of {total} timeline directories"));
    let mut report = scrub_with_progress(&store, &options, &keyring, &on_progress).await?;
    if args.delete_unknown {
        progress.set("deleting unknown directories");
        delete_unknown(
            &store,
            &options,
            &current_version(&args.client).await?,
            &mut report,
            async |epoch, name| {
                discard_wal(&args.client, epoch, name)
                    .await
                    .map_err(|error| format!("{error:#}"))
            },
        )
        .await?;
    }
    drop(progress);
    if report.objects == 0 {
        eprintln!("warning: found no objects to check; is the store's address correct?");
    }
    match as_json {
        true => println!("{}", serde_json::to_string(&report)?),
        false => print(&report, args.deep),
    }
    let (wrong, orphans) = (report.findings.len(), report.leftovers_of(State::Orphan).count());
    match (wrong, orphans) {
        (0, 0) => Ok(()),
        (0, _) => bail!("found {orphans} orphaned objects; --delete-orphans deletes them"),
        _ if report.findings.iter().all(|finding| finding.kind == Kind::NoKey) => {
            bail!("encrypted objects could not be checked: give this command access to their tenant's key")
        }
        _ => bail!("found {wrong} problems in object storage; see the report"),
    }
}

async fn discard_wal(
    args: &ClientArgs,
    epoch: Epoch,
    (tenant, timeline): (TenantId, TimelineId),
) -> anyhow::Result<()> {
    let mut request = v1::DiscardWalRequest::default();
    (request.tenant_id, request.timeline_id, request.epoch) =
        (tenant.to_string(), timeline.to_string(), epoch.get());
    let channel = lakebed_transport::connect(&controller(args).await?.0).await?;
    UnknownTimelinesClient::new(channel)
        .discard_wal(request)
        .await
        .map_err(told)?;
    Ok(())
}

/// A version that includes every change before this call. It waits a few seconds for that version's backup.
async fn current_version(args: &ClientArgs) -> anyhow::Result<StateVersion> {
    let (_, mut client) = controller(args).await?;
    let before = status::get(&mut client).await?;
    status::read_barrier(&mut client).await?;
    let after = status::get(&mut client).await?;
    ensure!(
        !after.limited,
        "permission denied: --delete-unknown needs a credential for the whole cluster"
    );
    ensure!(
        after.node_id == after.leader_id && after.term == before.term,
        "the controllers' leader has changed; try again"
    );
    let version = after
        .state
        .context("these controllers store no backups yet; finish their upgrade")?;
    for _ in 0..25 {
        if status::get(&mut client).await?.stored_revision >= version.revision {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(version_from_wire(&version))
}

fn print(report: &Report, deep: bool) {
    println!(
        "{} objects, {} bytes: {} timelines with {} manifests and {} layers, {} objects of WAL",
        report.objects, report.bytes, report.timelines, report.manifests, report.layers, report.wal_objects
    );
    if deep {
        println!("{} bytes were read and checked", report.checked_bytes);
    }
    for finding in &report.findings {
        let kind = serde_json::to_value(finding.kind).unwrap_or_default();
        let kind = kind.as_str().unwrap_or_default();
        println!("{kind}: {}: {}", finding.path, finding.what);
    }
    for leftover in &report.leftovers {
        let state = serde_json::to_value(leftover.state).unwrap_or_default();
        println!(
            "{}: {}, {} bytes, {} s old: {}",
            state.as_str().unwrap_or_default(),
            leftover.path,
            leftover.bytes,
            leftover.age_s,
            leftover.why
        );
    }
    if report.is_clean() {
        println!("no problems found");
    }
}
