//! `lakebed doctor`: gathers facts about a deployment, has the pure [`checks`] judge them, and prints the report.
//!
//! Nodes measure their own hosts and report in their heartbeats, so the command needs to reach only a controller.

mod checks;
mod hosts;
mod layers;
mod limits;
mod platforms;
mod report;
mod storage;
#[cfg(test)]
mod tests;
mod zones;

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Context;
use lakebed_blobstore::{BlobStore, Limits, file_address};
use lakebed_control_client::controller::connect_any;
use lakebed_control_client::{backups, listing, operations};
use lakebed_controller::http::Follower;
use lakebed_placement::State;
use lakebed_proto::reason::{self, LabelledStatus, Reason};
use lakebed_proto::v1;

use self::checks::{Facts, LayerSearch, StoreProbe};
use self::report::Report;
pub use self::report::Topic;
use crate::cli::DoctorArgs;
use crate::client::{addresses, follow, told};
use crate::exit_code::Reported;
use crate::progress::Progress;

/// Time for a new leader to hear from every node.
const SETTLE: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Enough for the probe's uploads at 1 Mbit/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(240);
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// Runs the checks.
pub async fn run(args: DoctorArgs, as_json: bool) -> anyhow::Result<()> {
    let controllers = addresses(&args.client)?.0;
    let progress = Progress::begin("asking the controllers");
    let status = settled_status(&controllers)
        .await
        .map_err(|error| format!("{error:#}"));
    let advice = [reason::Topic::Reason(Reason::PlainMaskKey)];
    let mut facts = Facts {
        lake_advice: status
            .iter()
            .flat_map(|status| status.lake_problems(&advice))
            .collect(),
        refused_hosts: status
            .iter()
            .flat_map(|status| &status.labels)
            .flat_map(|labels| labels.refused_hosts.clone())
            .collect(),
        status: status.map(|labelled| labelled.status),
        own_version: env!("LAKEBED_VERSION").to_owned(),
        own_clock_micros: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as i64),
        probe: None,
        layers: None,
        operations: Ok(Vec::new()),
        platforms: Ok(Default::default()),
        limits: Ok(Vec::new()),
        followers: Ok(Vec::new()),
        without_secondaries: Ok(Vec::new()),
    };
    if let Ok(status) = &facts.status
        && status.inventory.is_some()
    {
        facts.followers = list_followers(&controllers)
            .await
            .map_err(|error| format!("{error:#}"));
        facts.without_secondaries = list_without_secondaries(&controllers)
            .await
            .map_err(|error| format!("{error:#}"));
        facts.limits = list_limits(&controllers)
            .await
            .map_err(|error| format!("{error:#}"));
        facts.platforms = list_platforms(&controllers)
            .await
            .map_err(|error| format!("{error:#}"));
        facts.operations = list_operations(&controllers, status)
            .await
            .map_err(|error| format!("{error:#}"));
    }
    if let Some(address) = &args.store {
        progress.set("testing the object store");
        let state = facts
            .status
            .as_ref()
            .ok()
            .and_then(|status| status.state.as_ref());
        facts.probe = Some(probe(address, state.map(|state| state.cluster.as_str())).await);
    }
    let is_usable = facts
        .probe
        .as_ref()
        .is_none_or(|probe| matches!(probe.backup, Some(Ok(()))));
    if let Ok(status) = &facts.status
        && is_usable
        && !args.skip.contains(&Topic::Store)
    {
        progress.set("searching for lost layers");
        facts.layers = search_layers(status, args.store.as_deref()).await;
    }
    drop(progress);
    let report = Report::new(checks::run(&facts, &args.skip));
    match as_json {
        true => println!("{}", serde_json::to_string(&report)?),
        false => print!("{report}"),
    }
    match report.exit_code(args.strict) {
        0 => Ok(()),
        code => Err(Reported(code).into()),
    }
}

async fn settled_status(controllers: &[String]) -> anyhow::Result<LabelledStatus> {
    let mut client = connect_any(controllers)
        .await?
        .1
        .max_decoding_message_size(MAX_RESPONSE_BYTES);
    let began = Instant::now();
    loop {
        let request = v1::GetControllerStatusRequest {
            inventory: true,
            ..Default::default()
        };
        let response = tokio::time::timeout(
            REQUEST_TIMEOUT,
            client.get_status(LabelledStatus::request(request)),
        )
        .await;
        let labelled = response
            .context("the controller does not respond")?
            .map(LabelledStatus::decode)
            .map_err(told)?;
        let status = &labelled.status;
        let is_settled = status.inventory.as_ref().is_some_and(|inventory| {
            let has_reported =
                |process: &v1::ProcessInfo| process.up == Some(false) || process.vitals.is_some();
            let knows_backup = inventory.backup_age_ms.is_some() || !inventory.backup_error.is_empty();
            inventory.complete && knows_backup && inventory.processes.iter().all(has_reported)
        });
        if is_settled || status.limited || began.elapsed() >= SETTLE {
            return Ok(labelled);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The first few operations. Blocked ones come first.
async fn list_operations(
    controllers: &[String],
    status: &v1::ControllerStatus,
) -> anyhow::Result<Vec<v1::OperationInfo>> {
    let channel = lakebed_transport::connect_lazy(&connect_any(controllers).await?.0)?;
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, operations::summary(channel, status)).await;
    Ok(listed
        .context("the controller does not respond")?
        .map_err(told)?
        .operations)
}

async fn list_followers(controllers: &[String]) -> anyhow::Result<Vec<Follower>> {
    let channel = lakebed_transport::connect_lazy(&connect_any(controllers).await?.0)?;
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, follow::list(channel, String::new())).await;
    listed.context("the controller does not respond")?
}

async fn list_without_secondaries(controllers: &[String]) -> anyhow::Result<Vec<String>> {
    let mut client = connect_any(controllers).await?.1;
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, listing::tenants(&mut client, false)).await;
    let mut tenants = listed.context("the controller does not respond")?.map_err(told)?;
    tenants.retain(|tenant| tenant.state() == v1::TenantState::Active && !tenant.secondaries);
    Ok(tenants.into_iter().map(|tenant| tenant.name).collect())
}

/// Empty if the controllers are of an earlier release.
async fn list_platforms(controllers: &[String]) -> anyhow::Result<v1::PlatformList> {
    let channel = lakebed_transport::connect_lazy(&connect_any(controllers).await?.0)?;
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, crate::client::platform::list(channel)).await;
    match listed.context("the controller does not respond")? {
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Default::default()),
        listed => listed.map_err(told),
    }
}

/// Empty if the controllers are of an earlier release.
async fn list_limits(controllers: &[String]) -> anyhow::Result<Vec<v1::LimitsOfTenant>> {
    let channel = lakebed_transport::connect_lazy(&connect_any(controllers).await?.0)?;
    let listed = tokio::time::timeout(
        REQUEST_TIMEOUT,
        crate::client::limits::list(channel, String::new()),
    )
    .await;
    match listed.context("the controller does not respond")? {
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Vec::new()),
        listed => listed.map_err(told),
    }
}

async fn probe(address: &str, cluster: Option<&str>) -> StoreProbe {
    let text = |error: anyhow::Error| format!("{error:#}");
    // Only a store that responds is given time for a slow link.
    let responds = match open(address, REQUEST_TIMEOUT) {
        Ok(store) => store.ping().await.is_ok(),
        Err(_) => false,
    };
    match open(address, if responds { UPLOAD_TIMEOUT } else { REQUEST_TIMEOUT }) {
        Err(error) => StoreProbe {
            access: Err(text(error)),
            backup: None,
        },
        Ok(store) => {
            let access = store.probe_fully().await.map_err(|error| error.to_string());
            let backup = match cluster.filter(|_| access.is_ok()) {
                Some(cluster) => Some(read_backup(&store, cluster).await.map(drop).map_err(text)),
                None => None,
            };
            StoreProbe { access, backup }
        }
    }
}

/// Searches `given`, or else the cluster's store if it is a directory that this host can read. A bucket needs credentials,
/// which are used only on request.
async fn search_layers(status: &v1::ControllerStatus, given: Option<&str>) -> Option<LayerSearch> {
    let address = given.or_else(|| file_address::directory(&status.store).map(|_| status.store.as_str()))?;
    match layers::search(
        &open(address, REQUEST_TIMEOUT).ok()?,
        &status.state.as_ref()?.cluster,
    )
    .await
    {
        Ok(search) => Some(search),
        Err(error) => given.map(|_| LayerSearch {
            error: Some(format!("{error:#}")),
            ..LayerSearch::default()
        }),
    }
}

fn open(address: &str, deadline: Duration) -> anyhow::Result<BlobStore> {
    let limits = Limits {
        deadline,
        attempt: deadline,
        attempts: 4,
        ..Limits::default()
    };
    crate::store::open_existing(address, limits)
}

async fn read_backup(store: &BlobStore, cluster: &str) -> anyhow::Result<State> {
    let versions = backups::list(store).await?;
    let newest = versions.iter().rfind(|version| version.cluster == cluster);
    backups::read(store, newest.context("it has no backup of this cluster")?).await
}
