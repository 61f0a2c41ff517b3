//! The users of one tenant, who request, repeat and cancel operations, and use and delete the branches meanwhile.

pub mod operators;
pub mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_control_client::endpoint::control;
use lakebed_placement::Name;
use lakebed_placement::operation::{Kind, Operation, OperationId, Phase};
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1::{self, EndpointAction};
use lakebed_types::{TenantId, TimelineId};
use rand::Rng;
use rand::seq::IteratorRandom;
use tokio::task::AbortHandle;
use tonic::{Request, Status};

use crate::agents::starts;
use crate::grpc::{self, Pending};
use crate::site::{Site, site};
use crate::timelines::{self, Data, Writer};
use crate::{Mutant, mutants, oracle, pageserver};

pub const TENANT: &str = "default";
/// Few, so that they are reused.
const NAMES: [&str; 4] = ["main", "dev", "x", "y"];

/// A kind of operation, and one of its phases.
pub type Aim = (&'static str, Phase);

#[derive(Default)]
pub struct Users {
    /// Where leaders and clients are ended most often. None are without it.
    pub aim: Option<Aim>,
    /// Computes that no agent manages, with the times at which they were started and began to serve.
    pub by_hand: BTreeMap<TimelineId, (Writer, Duration, Duration)>,
    /// When a stored operation last made its change.
    pub last_change: i64,
    /// By request ID, with the client that waits for it.
    requests: Vec<(requests::Attempt, AbortHandle)>,
    entered: BTreeSet<(OperationId, Phase)>,
}

/// Creates a tenant, as `lakebed tenant create` does.
pub async fn create_tenant(request: v1::CreateTenantRequest) -> Result<TenantId, Status> {
    let first = rpc!(create_tenant, Request::new(request))
        .await?
        .branch
        .expect("a first branch");
    let imported = pageserver::import(&first, timelines::lsn(0), 15).await?;
    rpc!(
        finish_import,
        FinishImportRequest {
            tenant: first.tenant_name,
            start_lsn: imported.start_lsn,
            last_record_start: imported.last_record_start,
            cluster: imported.cluster
        }
    )
    .await?;
    Ok(site(|s| s.timelines[grpc::named(&first.timeline)].tenant))
}

pub fn set(endpoint: &str, name: &str, value: &str) -> Pending<v1::EndpointInfo> {
    let change = message!(EndpointChange {
        set: [(name.to_owned(), value.to_owned())]
    });
    rpc!(
        update_endpoint,
        UpdateEndpointRequest {
            name: endpoint,
            change: change
        }
    )
}

/// Creates the tenant with two running branches, each with a replica, a password and a setting that it must never lose.
pub async fn populate() -> Result<(), Status> {
    let tenant = create_tenant(message!(CreateTenantRequest { name: TENANT })).await?;
    site(|s| s.oracle.tenant = Some(tenant));
    branch_off("main", "dev").await?;
    for branch in ["main", "dev"] {
        let (setting, is_active) = (format!("of.{branch}"), branch == "main" || site(|s| s.one_in(2)));
        let timeline = grpc::named(&set(branch, &setting, "on").await?.timeline);
        site(|s| {
            s.timelines[timeline].configuration.activated_as = is_active.then(|| branch.to_owned());
            let expected = s.oracle.expected(timeline);
            (expected.settings, expected.is_active) = ([setting].into(), is_active);
        });
        let name = format!("{branch}-replica");
        rpc!(
            create_endpoint,
            CreateEndpointRequest {
                tenant: TENANT,
                branch: branch,
                name: name,
                mode: v1::EndpointMode::Replica
            }
        )
        .await?;
        connect(branch.to_owned()).await?;
    }
    Ok(())
}

fn branch_off(from: &str, name: &str) -> Pending<v1::BranchInfo> {
    let ttl: u64 = site(|s| {
        if s.one_in(2) {
            s.random.random_range(5..40)
        } else {
            0
        }
    });
    rpc!(
        create_branch,
        CreateBranchRequest {
            tenant: TENANT,
            from: from,
            name: name,
            ttl_seconds: ttl
        }
    )
}

/// Wakes an endpoint, and sets a new password on a primary that this has started.
async fn connect(name: String) -> Result<(), Status> {
    let agent = starts::connect(name.clone()).await?;
    site(|s| {
        let (is_pinned, password) = (s.one_in(8), s.random.random());
        let compute = s
            .agents
            .slot(agent, &name)
            .compute
            .as_mut()
            .filter(|it| it.since == s.log.now && it.writer.is_some())?;
        compute.is_pinned |= is_pinned;
        // One that is set on a previous state or an import may or may not reach the branch.
        let timeline = NAMES
            .contains(&compute.endpoint.branch.as_str())
            .then_some(compute.timeline)?;
        s.timelines[timeline].password = password;
        s.oracle.expected(timeline).password.replace(password)
    });
    Ok(())
}

/// Starts a compute that no agent manages. It may fence another, and may freeze.
pub async fn start_by_hand(branch: BranchRef) -> Result<(), Status> {
    if site(|s| {
        !s.timelines.all.contains_key(&branch.timeline)
            || s.timelines[branch.timeline].can_commit() && s.one_in(2)
    }) {
        return Ok(());
    }
    let (began, read_only) = site(|s| {
        (
            s.log.now,
            s.is(Mutant::WriterIgnoresSeal) || s.is(Mutant::WriterIgnoresReservation),
        )
    });
    let resolve = || {
        rpc!(
            resolve_branch,
            ResolveBranchRequest {
                tenant: branch.tenant.to_string(),
                branch: branch.name.as_str(),
                read_only: read_only
            }
        )
    };
    let writer = starts::boot(branch.timeline, &resolve, || site(Site::delay)).await?;
    site(|s| {
        s.timelines[branch.timeline].is_frozen = !s.one_in(3);
        s.trace(format_args!("a compute by hand serves {branch:?}"));
        s.users
            .by_hand
            .insert(branch.timeline, (writer, began, s.log.now));
    });
    Ok(())
}

/// The name of an operation's result, unless that is deleted.
pub fn result<'a>(s: &'a Site, operation: &Operation) -> Option<&'a Name> {
    let tenant = s
        .log
        .state
        .tenants
        .get(&operation.branch.tenant)
        .filter(|it| it.purge_unix_micros.is_none())?;
    tenant.name_of(operation.target.unwrap_or(operation.branch.timeline))
}

/// A branch whose previous state was deleted before its passwords were copied does not start. Its error advises another restore.
pub fn restore_orphan(s: &Site) -> Option<()> {
    let is_gone = |it: &Operation| {
        s.timeline(it.branch.timeline)
            .is_none_or(|previous| previous.deleted.is_some())
    };
    let stuck = s.running(|it| {
        it.phase == Phase::CopyingPasswords && it.is_stuck() && is_gone(it) && result(s, it).is_some()
    })?;
    let at = v1::restore_branch_request::At::AtLsn(s.timelines[stuck.target?].head().0);
    tokio::spawn(rpc!(
        restore_branch,
        RestoreBranchRequest {
            tenant: TENANT,
            branch: result(s, &stuck)?.as_str(),
            at: at
        }
    ));
    Some(())
}

pub async fn cancel(tenant: TenantId) -> Result<(), Status> {
    let Some(operation) = site(|s| s.running(|it| it.branch.tenant == tenant)) else {
        return Ok(());
    };
    // A cancelled handover reverts no options, so its start may fail.
    if matches!(operation.kind, Kind::Handover(_)) || operation.kind.upgrade().is_some() {
        site(|s| s.oracle.excuse_start(operation.id));
    }
    rpc!(
        cancel_operation,
        OperationRef {
            tenant: tenant.to_string(),
            id: operation.id.to_string()
        }
    )
    .await
    .map(drop)
}

/// Uses, deletes or undeletes a branch, preferably one that `focus` changes.
pub async fn act(focus: Option<Operation>) -> Option<()> {
    let (choice, tenant, is_deleted, timeline, name, found) = site(|s| {
        let (id, random) = (s.oracle.tenant?, &mut s.random);
        let tenant = s.log.state.tenants.get(&id)?;
        let candidates = tenant
            .timelines
            .iter()
            .filter(|(id, _)| focus.as_ref().is_none_or(|it| it.concerns(**id)));
        let (&timeline, found) = candidates.choose(random)?;
        Some((
            random.random_range(0..300),
            id,
            tenant.purge_unix_micros.is_some(),
            timeline,
            tenant.name_of(timeline).cloned(),
            found.clone(),
        ))
    })?;
    let endpoint = site(|s| {
        found
            .endpoints
            .keys()
            .choose(&mut s.random)
            .map(ToString::to_string)
    });
    match (choice, found.deleted) {
        (..150, _) if is_deleted => {
            drop(rpc!(undelete_tenant, UndeleteTenantRequest { tenant: TENANT }).await)
        }
        (..90, Some(_)) => drop(
            rpc!(
                undelete_branch,
                UndeleteBranchRequest {
                    tenant: TENANT,
                    branch: timeline.to_string()
                }
            )
            .await,
        ),
        (..180, _) => drop(connect(endpoint?).await),
        (..195, _) => drop(
            rpc!(
                control_endpoint,
                Request::new(control(&endpoint?, EndpointAction::ForceSuspend))
            )
            .await,
        ),
        (..225, _) => {
            _ = site(|s| {
                s.timelines.all.get(&timeline).is_some_and(Data::can_commit) && s.commit(timeline, 0)
            })
        }
        (..255, _) => drop(
            start_by_hand(BranchRef {
                tenant,
                name: name?,
                timeline,
            })
            .await,
        ),
        (..290, _) => site(|s| drop(s.users.by_hand.remove(&timeline))),
        (..299, _) => drop(
            rpc!(
                delete_branch_keeping_children,
                DeleteBranchRequest {
                    tenant: TENANT,
                    name: name?.as_str()
                }
            )
            .await,
        ),
        _ => drop(rpc!(delete_tenant, DeleteTenantRequest { tenant: TENANT }).await),
    }
    Some(())
}

/// When an operation has entered a phase, its leader or its client may end, and users may get in its way.
pub fn interrupt(s: &mut Site) {
    let Some(aim) = s.users.aim else { return };
    let Some(operation) = s.running(|it| !s.users.entered.contains(&(it.id, it.phase))) else {
        return;
    };
    s.users.entered.insert((operation.id, operation.phase));
    oracle::observe(s);
    mutants::tick(s);
    let at = (operation.kind.name(), operation.phase);
    let client = operation
        .request
        .as_ref()
        .and_then(|tag| tag.id.parse::<usize>().ok());
    if s.one_in(if at == aim { 2 } else { 40 }) {
        let is_unstored = s.operations(|view| view.is_unstored(operation.id));
        s.note(&interruption(if is_unstored { "unstored" } else { "stored" }, at));
        let unaware_for = s.up_to(20_000).saturating_sub(Duration::from_secs(10));
        s.elect(unaware_for);
    } else if let Some(number) = client.filter(|_| at == aim || s.one_in(20)) {
        s.note(&interruption("client", at));
        s.users.requests[number].1.abort();
    }
    if s.one_in(if aim.1 == Phase::Undoing { 6 } else { 60 }) {
        tokio::spawn(cancel(operation.branch.tenant));
    }
    if s.one_in(20) {
        tokio::spawn(requests::send(Some(operation.branch.name.clone())));
    }
    if s.one_in(2) {
        tokio::spawn(act(Some(operation)));
    }
}

/// The event of a client's end, or of a leader's with a stored or unstored record.
pub fn interruption(of: &str, (kind, phase): Aim) -> String {
    format!("{of}:{kind}:{phase}")
}
