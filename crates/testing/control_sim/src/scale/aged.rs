//! A large state that has been in use. Real controllers age a few tenants, which are then copied with their records and rows.

use std::collections::BTreeSet;

use futures::future::join_all;
use lakebed_placement::State;
use lakebed_placement::replicated::{Replicated, TableChange};
use lakebed_proto::v1;
use serde_json::Value;

use super::{cost, lean};
use crate::nodes::{PAGESERVERS, SAFEKEEPERS};
use crate::site::{site, wait};
use crate::timelines;

/// Of the template. The first has a snapshot schedule, and the second has limits.
pub const TENANTS: usize = 5;
/// Of each tenant. Five have been woken, three have a TTL, one has a policy and one has been reset.
pub const BRANCHES: usize = 10;
/// Stands for the number of a copy, which is the last eight digits of its IDs and tenant names.
const MARK: char = '#';

pub fn tenant_name(kind: usize, copy: usize) -> String {
    format!("t{kind}-{copy:08x}")
}

/// Returns the name of the branch's endpoint.
pub async fn create(tenant: &str, name: &str, ttl_seconds: u64) -> String {
    let create = rpc!(
        create_branch,
        CreateBranchRequest {
            tenant: tenant,
            name: name,
            ttl_seconds: ttl_seconds,
            request_id: format!("create-{name}")
        }
    );
    create.await.expect("a new branch").endpoint
}

pub async fn reset(tenant: &str, branch: &str) {
    let reset = rpc!(
        reset_branch,
        ResetBranchRequest {
            tenant: tenant,
            branch: branch
        }
    );
    reset.await.expect("a reset");
}

/// Returns the name of its first endpoint.
async fn create_tenant(name: &str) -> Result<String, tonic::Status> {
    rpc!(create_tenant, CreateTenantRequest { name: name }).await?;
    let cluster = v1::ClusterIdentity {
        system_identifier: 1,
        postgres_major: lean::POSTGRES_MAJOR,
        wal_segment_bytes: 1 << 24,
        data_checksums: false,
    };
    let finish = rpc!(
        finish_import,
        FinishImportRequest {
            tenant: name,
            start_lsn: timelines::lsn(0).0,
            last_record_start: timelines::lsn(0).0 - 8,
            cluster: cluster
        }
    );
    finish.await?;
    Ok(site(|s| {
        let own = s
            .log
            .state
            .endpoints()
            .find(|it| it.tenant.1.name.as_str() == name);
        own.expect("an endpoint").name.to_string()
    }))
}

async fn age(kind: usize) -> Result<(), tonic::Status> {
    let tenant = &tenant_name(kind, 0);
    let mut endpoints = vec![create_tenant(tenant).await?];
    for number in 1..BRANCHES {
        let ttl_seconds = 30 * 86_400 * u64::from((4..7).contains(&number));
        endpoints.push(create(tenant, &format!("b{number}"), ttl_seconds).await);
    }
    join_all(endpoints[..5].iter().map(|it| lean::visit(it))).await;
    reset(tenant, "b1").await;
    let policy = rpc!(
        update_endpoint_with_policy,
        UpdateEndpointWithPolicyRequest {
            name: &endpoints[2],
            policy: message!(EndpointPolicyChange {
                hang_timeout_ms: 600_000_u64
            })
        }
    );
    policy.await?;
    let schedule = rpc!(
        set_snapshot_schedule,
        SetSnapshotScheduleRequest {
            tenant: tenant,
            branch: "main",
            daily: 7_u32
        }
    );
    let limits = rpc!(
        set_limits,
        SetLimitsRequest {
            tenant: tenant,
            branches: v1::NewLimit { value: Some(100) },
            computes: v1::NewLimit { value: Some(5) }
        }
    );
    match kind {
        0 => schedule.await.map(drop),
        1 => limits.await.map(drop),
        _ => Ok(()),
    }
}

/// The stored form of the aged tenants, with a [`MARK`] in every ID and tenant name.
pub fn template() -> Value {
    cost::label("setup");
    // The measured runs have another seed, so that they draw other IDs.
    let aged = lean::simulate(1, async {
        lean::form();
        wait(5).await;
        site(|s| s.append(s.log.tables(TableChange::TrackExposure))).expect("tables");
        for result in join_all((0..TENANTS).map(age)).await {
            result.expect("a calm cluster serves");
        }
        wait(5).await;
        site(|s| s.log.state.0.clone())
    });
    let mut text = String::from_utf8(aged.encode().expect("JSON")).expect("UTF-8");
    assert!(!text.contains(MARK));
    for (id, tenant) in &aged.state().tenants {
        let timelines = tenant.timelines.keys().map(ToString::to_string);
        for name in timelines.chain([id.to_string(), tenant.name.to_string()]) {
            text = text.replace(&name, &format!("{}{MARK}", &name[..name.len() - 8]));
        }
    }
    serde_json::from_str(&text).expect("JSON")
}

/// Writes each entry whose key has a mark once for every copy. Going by the stored form also covers tables that are added later.
fn write(value: &Value, copies: usize, out: &mut String) {
    let numbered = |text: &str, copy: usize| text.replace(MARK, &format!("{copy:08x}"));
    let Value::Object(entries) = value else {
        return out.push_str(&numbered(&value.to_string(), 0));
    };
    out.push('{');
    for (key, value) in entries {
        if key.contains(MARK) {
            let entry = format!("{key:?}:{value},");
            out.extend((0..copies).map(|copy| numbered(&entry, copy)));
        } else {
            out.push_str(&format!("{key:?}:"));
            write(value, copies, out);
            out.push(',');
        }
    }
    out.truncate(out.trim_end_matches(',').len());
    out.push('}');
}

pub fn multiply(template: &Value, copies: usize) -> Replicated {
    cost::label("setup");
    let mut text = format!("[{},", template[0]);
    write(&template[1], copies, &mut text);
    text.push(']');
    let (mut state, tables) = Replicated::decode(text.as_bytes()).expect("a state").into_parts();
    // The template's imbalance would multiply too, and keep the balancer busy.
    for (number, tenant) in state.tenants.values_mut().enumerate() {
        tenant.shards[0].node = PAGESERVERS[number % PAGESERVERS.len()];
        let mut members = BTreeSet::from(SAFEKEEPERS);
        members.remove(&SAFEKEEPERS[number % SAFEKEEPERS.len()]);
        for timeline in tenant.timelines.values_mut() {
            (timeline.safekeepers.current, timeline.created_on) = (members.clone(), members.clone());
        }
    }
    Replicated::new(state, tables)
}

/// An endpoint that has been woken and one that has not, of the tenant that a pass over the state reaches last.
pub fn sleepers(state: &State) -> [String; 2] {
    [true, false].map(|has_agent| {
        let live = state.endpoints().filter(|it| it.timeline.1.deleted.is_none());
        let found = live.filter(|it| it.endpoint.agent.is_some() == has_agent).last();
        found.expect("an endpoint").name.to_string()
    })
}
