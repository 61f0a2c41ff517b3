//! What Prometheus gets from a controller beyond its counters: the state of the cluster, and the list of scrape targets.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use lakebed_admin::ApiError;
use lakebed_admin::error::ErrorCode;
use lakebed_admin::metrics::{OTHER_TENANTS, Samples, largest_tenants};
use lakebed_control_client::controller::Client;
use lakebed_controller_core::progress::progress;
use lakebed_controller_core::roster;
use lakebed_lake_spec::{Spec, State as JobState, SyncMode};
use lakebed_proto::v1;
use serde_json::{Value, json};

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::handlers::inventory::inventory;
use crate::work::status::cluster_status;

/// The metrics of the whole cluster. Only the leader has them, so that no series is reported twice.
pub fn sample(controller: &Arc<Controller>, samples: &mut Samples) {
    let (status, _) = cluster_status(controller, false);
    let Some(inventory) = inventory(controller, &status) else {
        return;
    };
    for process in &inventory.processes {
        let Some(up) = process.up else { continue };
        let labels = [
            ("node", process.name.as_str()),
            ("node_role", &process.role),
            ("node_zone", &process.zone),
        ];
        samples.add("lakebed_node_up", &labels, u8::from(up).into());
        if let Some(offset) = process.clock_offset_micros.filter(|_| up) {
            samples.add(
                "lakebed_node_clock_offset_seconds",
                &labels[..1],
                offset as f64 / 1e6,
            );
        }
    }
    for finding in controller.core().health.findings() {
        let node = roster::name(finding.process.role(), finding.process.id());
        let labels = [
            ("node", &*node),
            ("resource", finding.resource()),
            ("action", finding.action()),
        ];
        samples.add("lakebed_node_unhealthy", &labels, 1.0);
    }
    samples.add("lakebed_cluster_problems", &[], status.problems.len() as f64);
    if let Some(age_ms) = inventory.backup_age_ms {
        let at = inventory.clock_unix_micros as f64 / 1e6 - age_ms as f64 / 1e3;
        samples.add("lakebed_cluster_backup_timestamp_seconds", &[], at.round());
    }
    for (endpoint, standby) in controller.core().standbys.all() {
        let is_warm = standby.state() == v1::StandbyState::Warm;
        samples.add(
            "lakebed_standby_warm",
            &[("endpoint", endpoint)],
            u8::from(is_warm).into(),
        );
    }
    sample_followers(controller, samples);
    sample_limits(controller, samples);
    crate::work::accounting::metrics::sample(controller, samples);
    let state = controller.raft.state();
    sample_lake(controller, &state, samples);
    let conditions = controller.conditions(&state);
    let tenants = || state.live_tenants();
    let branches =
        tenants().flat_map(|(_, tenant)| tenant.branches.values().map(move |id| &tenant.timelines[id]));
    let stalled = branches.filter(|branch| {
        !branch
            .safekeepers
            .is_quorum(|node| !conditions.of(node).is_down())
    });
    samples.add(
        "lakebed_cluster_branches_without_quorum",
        &[],
        stalled.count() as f64,
    );
    let counts = tenants().map(|(id, tenant)| ((tenant.name.as_str(), *id), tenant.branches.len() as u64));
    let (largest, others) = largest_tenants(counts);
    let largest = largest
        .into_iter()
        .map(|((name, id), count)| (name, id.to_string(), count));
    for (name, id, count) in
        largest.chain(others.map(|count| (OTHER_TENANTS, OTHER_TENANTS.to_owned(), count)))
    {
        samples.add(
            "lakebed_tenant_branches",
            &[("tenant", name), ("tenant_id", &id)],
            count as f64,
        );
    }
}

fn sample_limits(controller: &Controller, samples: &mut Samples) {
    use lakebed_controller_core::limits::{describe, limited, ratio};
    const MAX_SERIES: usize = 1000;
    let tenants: Vec<_> = crate::work::followers::decide(controller, |core, state, tables| {
        let ids = limited(core, state, tables).into_iter();
        ids.map(|id| describe(core, state, tables, id)).collect()
    });
    let uses = tenants
        .iter()
        .flat_map(|of| of.uses.iter().map(|it| (of.tenant.as_str(), it)));
    let mut uses: Vec<_> = uses.collect();
    uses.sort_by(|a, b| ratio(b.1).total_cmp(&ratio(a.1)));
    for (tenant, it) in uses.into_iter().take(MAX_SERIES) {
        let limit = crate::adapters::http::limit_name(it.kind());
        let labels = [("tenant", tenant), ("limit", &limit), ("endpoint", &it.endpoint)];
        samples.add("lakebed_limit_usage_ratio", &labels, ratio(it));
    }
}

fn sample_followers(controller: &Controller, samples: &mut Samples) {
    for it in crate::work::followers::list(controller)
        .into_iter()
        .map(crate::adapters::http::Follower::from)
    {
        let labels = [
            ("tenant", it.tenant.as_str()),
            ("branch", &it.branch),
            ("phase", &it.phase),
        ];
        samples.add("lakebed_follower_phase", &labels, 1.0);
        for (metric, value) in [
            ("lakebed_follower_problems", Some(it.problems.len() as u64)),
            ("lakebed_follower_lag_bytes", it.lag_bytes),
            ("lakebed_follower_retained_bytes", Some(it.retained_bytes)),
            (
                "lakebed_follower_source_wrote_again",
                Some(it.source_wrote_again.into()),
            ),
        ] {
            if let Some(value) = value {
                samples.add(metric, &labels[..2], value as f64);
            }
        }
    }
}

fn sample_lake(controller: &Controller, state: &lakebed_placement::State, samples: &mut Samples) {
    let workers = controller.core().workers.list(state);
    let alive = workers.iter().filter(|worker| worker.alive).count();
    samples.add("lakebed_lake_workers", &[], alive as f64);
    let mut without_worker = 0_u32;
    for (name, job) in state.jobs() {
        let progress = progress(&controller.core().workers, state, job, unix_micros());
        without_worker += u32::from(progress.lacks_worker);
        let (status, tenant) = (progress.status, crate::base::wire::lake::branch_of(state, job).0);
        // Prometheus has a label `job` of its own.
        let labels = [
            ("lake_job", name.as_str()),
            ("tenant", &tenant),
            ("kind", job.spec.kind()),
            ("state", status.state.as_str()),
        ];
        samples.add("lakebed_lake_job_state", &labels, 1.0);
        let has_failed = status.state == JobState::Failed
            || progress.report_age.is_some() && status.failed_tables().next().is_some();
        let interval_ms = match &job.spec {
            Spec::Export(export) => Some(export.commit_interval_ms),
            Spec::Sync(sync) if sync.mode == SyncMode::Continuous => Some(sync.poll_interval_ms),
            _ => None,
        };
        for (metric, value) in [
            ("lakebed_lake_job_failed", Some(u8::from(has_failed).into())),
            (
                "lakebed_lake_job_lag_bytes",
                status.lag_bytes.map(|bytes| bytes as f64),
            ),
            (
                "lakebed_lake_job_lag_seconds",
                status.lag_ms.map(|ms| ms as f64 / 1e3),
            ),
            (
                "lakebed_lake_job_interval_seconds",
                interval_ms.map(|ms| ms as f64 / 1e3),
            ),
        ] {
            if let Some(value) = value {
                samples.add(metric, &labels[..2], value);
            }
        }
    }
    samples.add("lakebed_lake_jobs_without_worker", &[], without_worker.into());
}

/// `GET /metrics/targets`, in the format of Prometheus's HTTP service discovery.
pub fn routes(controller: Arc<Controller>) -> Router {
    Router::new()
        .route("/metrics/targets", get(list_targets))
        .with_state(controller)
}

/// After an error Prometheus keeps its targets, which is better than a partial list.
async fn list_targets(State(controller): State<Arc<Controller>>) -> Result<Json<Vec<Value>>, ApiError> {
    let unavailable = |reason: &str| ApiError::new(ErrorCode::Unavailable, reason);
    let own = controller
        .peers
        .connections
        .channel(&controller.own_address().to_string())
        .await;
    let mut client = Client::new(own.map_err(|error| unavailable(&error.to_string()))?)
        .max_decoding_message_size(usize::MAX);
    let request = v1::GetControllerStatusRequest {
        inventory: true,
        ..Default::default()
    };
    let status = client
        .get_status(request)
        .await
        .map_err(|status| unavailable(status.message()))?;
    let inventory = status
        .into_inner()
        .inventory
        .filter(|inventory| inventory.complete);
    let inventory = inventory.ok_or_else(|| unavailable("no leader knows all nodes at the moment; retry"))?;
    Ok(Json(inventory.processes.iter().flat_map(targets).collect()))
}

/// A process and its computes. One that is down stays a target.
fn targets(process: &v1::ProcessInfo) -> Vec<Value> {
    let Some(vitals) = &process.vitals else {
        return Vec::new();
    };
    let admin = admin_address(&process.address, vitals);
    let target = |address: &str, instance: &str, role: &str| {
        let scheme = if vitals.admin_tls && admin.is_some() {
            "https"
        } else {
            "http"
        };
        json!({
            "targets": [address],
            "labels": { "__scheme__": scheme, "instance": instance, "role": role, "zone": process.zone },
        })
    };
    let mut all: Vec<Value> = admin
        .iter()
        .map(|admin| target(admin, &process.name, &process.role))
        .collect();
    for compute in &process.computes {
        // The agent of `lakebed up` has no admin service to pass scrapes on.
        let address = admin.as_ref().unwrap_or(&compute.admin);
        let mut target = target(address, &format!("compute-{}", compute.endpoint), "compute");
        let labels = &mut target["labels"];
        if admin.is_some() {
            labels["__metrics_path__"] = json!(format!("/metrics/computes/{}", compute.endpoint));
        }
        labels["tenant"] = json!(compute.tenant);
        labels["branch"] = json!(compute.branch);
        labels["endpoint"] = json!(compute.endpoint);
        all.push(target);
    }
    all
}

/// Where other hosts reach an admin service. The advertised host is preferred, since it is in the node's certificate.
fn admin_address(advertised: &str, vitals: &v1::Vitals) -> Option<String> {
    let admin: SocketAddr = vitals.admin.parse().ok()?;
    // A lake worker has no other port.
    let advertised = if advertised.is_empty() {
        "0.0.0.0:0"
    } else {
        advertised
    };
    let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    // A remote node's loopback address would lead Prometheus to another process on its own host.
    let is_usable = match admin.ip() {
        own if own.is_loopback() => ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified()),
        own => !own.is_unspecified() && ip.is_some(),
    };
    Some(match ip {
        _ if is_usable => admin.to_string(),
        Some(ip) if ip.is_unspecified() => format!("{}:{}", vitals.host, admin.port()),
        _ => format!("{host}:{}", admin.port()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_an_address_that_other_hosts_can_use() {
        for (advertised, admin, expected) in [
            ("node.example:7001", "0.0.0.0:7101", Some("node.example:7101")),
            ("[2001:db8::1]:7001", "[::]:7101", Some("[2001:db8::1]:7101")),
            ("192.0.2.1:7001", "198.51.100.1:7101", Some("198.51.100.1:7101")),
            ("192.0.2.1:7001", "127.0.0.1:7101", Some("192.0.2.1:7101")),
            ("127.0.0.1:7001", "127.0.0.1:7101", Some("127.0.0.1:7101")),
            ("0.0.0.0:6432", "0.0.0.0:7104", Some("own:7104")),
            ("", "0.0.0.0:7106", Some("own:7106")),
            ("127.0.0.1:7005", "", None),
        ] {
            let vitals = v1::Vitals {
                host: "own".to_owned(),
                admin: admin.to_owned(),
                ..Default::default()
            };
            assert_eq!(admin_address(advertised, &vitals).as_deref(), expected);
        }
    }
}
