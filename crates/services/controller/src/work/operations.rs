//! Runs [operations](lakebed_controller_core::operations). A request stores a record and waits; the leader's [`driver`] does the rest.

pub(crate) mod adoption;
pub(crate) mod computes;
pub(crate) mod driver;
pub(crate) mod follow;
mod handover;
pub(crate) mod isolation;
mod journal;
mod passwords;
pub(crate) mod upgrade;

use std::time::Duration;

use lakebed_control_client::operations::RequestId;
use lakebed_controller_core::operations::{self as core, Context, View};
use lakebed_placement::operation::{Kind, Operation, OperationId, Phase};
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Name, RequestTag};
use lakebed_types::TimelineId;
use tonic::{Code, Status};

use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::controller::creations::Creations;
use crate::base::environment::unix_micros;
use crate::work::Log;
use crate::work::deletion::purge_time;
use crate::work::start_checks::check_operation;
use crate::{random, rfc3339};
use journal::Journal;

/// How long a request waits for an earlier operation on its branch.
const TURN_TIMEOUT: Duration = Duration::from_secs(40);

/// How long it waits for the nodes to create a timeline, unless `wait_ms` is shorter.
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How a request relates to earlier ones.
#[derive(Clone)]
pub(crate) struct Tag {
    pub stored: RequestTag,
    /// It may only find an operation, not begin one.
    pub is_replay: bool,
}

/// Runs the core on the applied state, which the caller must not have locked.
pub(crate) fn decide<T>(controller: &Controller, decide: impl FnOnce(Context<'_>) -> T) -> T {
    let (term, state) = (controller.raft_status().term, controller.raft.state());
    let (tables, core) = (controller.raft.tables(), controller.core());
    let view = View::new(tables.operations(), &core.operations);
    let mut context = Context::new(&state, view, &core.agents, term, unix_micros());
    (context.followers, context.leftovers) = (tables.followers(), &core.leftovers);
    context.purge_unix_micros = purge_time(&controller.config, &state, false);
    decide(context)
}

/// Running and recent operations.
pub(crate) fn all(controller: &Controller) -> Vec<Operation> {
    controller.operations(|view| view.all().cloned().collect())
}

pub(crate) fn get(controller: &Controller, id: OperationId) -> Result<Operation> {
    let found = controller.operations(|view| view.get(id).cloned());
    found.ok_or_else(|| Status::not_found(format!("the controllers do not know operation {id}")))
}

/// A record for [`begin`] or [`run`].
pub(crate) fn new(branch: BranchRef, kind: Kind, request: Option<Tag>) -> Result<Operation> {
    let id = random::number().map_err(|error| Status::internal(error.to_string()))?;
    let mut operation = Operation::new(OperationId(id), branch, kind, 0);
    operation.request = request.map(|tag| tag.stored);
    Ok(operation)
}

/// Begins the operation that `plan` returns, unless an earlier request with this tag has begun one.
pub(crate) async fn begin(
    controller: &Controller,
    tenant: &str,
    tag: Option<&Tag>,
    plan: impl Future<Output = Result<Operation>>,
) -> Result<OperationId> {
    let tenant = Log::of(controller).tenant_id(tenant).await?;
    let journal = Journal::of(controller);
    let repeated = || match tag {
        Some(tag) => {
            controller.operations(|view| Ok(core::repeated(view, tenant, &tag.stored)?.map(|found| found.id)))
        }
        None => Ok::<_, Status>(None),
    };
    journal.adopt();
    if let Some(id) = repeated()? {
        return Ok(id);
    }
    if tag.is_some_and(|tag| tag.is_replay) {
        return Err(Status::not_found(
            "the controllers no longer remember the result of this request; it was not repeated",
        ));
    }
    let begun = async {
        let mut operation = plan.await?;
        // A token's password would open the new state before the parent's credentials are removed from it.
        if controller
            .raft
            .tables()
            .owners()
            .of(tenant, operation.branch.timeline)
            .is_some()
            && std::mem::take(&mut operation.keeps_passwords)
        {
            operation.notice("this is a token's branch, so its earlier passwords no longer work");
        }
        check_operation(controller, &operation).await?;
        journal.begin(operation, None).await
    };
    // A concurrent repetition may have come first.
    begun.await.or_else(|status| repeated()?.ok_or(status))
}

/// As [`begin`], and [waits](finish).
pub(crate) async fn run(
    controller: &Controller,
    tenant: &str,
    tag: Option<&Tag>,
    plan: impl Future<Output = Result<Operation>>,
) -> Result<Operation> {
    finish(controller, begin(controller, tenant, tag, plan).await?).await
}

/// Waits for the result of an operation. If it is stuck after its change, that is a notice: an error would invite the client to
/// change the branch again.
pub(crate) async fn finish(controller: &Controller, id: OperationId) -> Result<Operation> {
    let mut operation = await_attempt(controller, id, true).await?;
    if let Some(failure) = &operation.failure {
        return Err(core::status_of(failure));
    }
    if let Some(obstacle) = operation.obstacle.clone() {
        let rest = match (operation.phase, &operation.activate_as) {
            (Phase::Creating, _) => return Err(core::status_of(&obstacle)),
            (Phase::Activating, Some(name)) => {
                format!("branch '{name}' will be activated before its endpoint starts")
            }
            _ => "the endpoint's settings and passwords will be carried over before it next admits clients"
                .to_owned(),
        };
        operation.notice(&format!("{rest}: {}", obstacle.message));
    }
    controller.backed_up().await;
    Ok(operation)
}

/// Waits until an operation has ended, or has made its change and failed another attempt at the rest.
async fn await_attempt(controller: &Controller, id: OperationId, sees_notices: bool) -> Result<Operation> {
    let _waiting = controller.waiters.add(id, sees_notices);
    let settled = |awaits_nodes: bool| {
        Journal::of(controller).wait_for(move || match get(controller, id) {
            Ok(found) => {
                // Slow nodes are shown as an obstacle long before the request gives up.
                let is_slow = found.phase == Phase::Creating
                    && found
                        .obstacle
                        .as_ref()
                        .is_some_and(|it| it.code == Code::DeadlineExceeded as i32);
                let is_stuck = found.is_stuck()
                    && found.target.is_some()
                    && !(is_slow && awaits_nodes)
                    && !controller.waiters.want_attempt(id);
                (is_stuck || !found.is_running()).then_some(Ok(found))
            }
            unknown => Some(unknown),
        })
    };
    let limit = CREATION_TIMEOUT.min(Duration::from_millis(controller.config.wait_ms));
    // The earlier phases have their own limits.
    let _ = Journal::of(controller)
        .wait_for(|| {
            get(controller, id)
                .map_or(true, |it| it.is_changed || !it.is_running())
                .then_some(())
        })
        .await;
    let mut queue = get(controller, id).map(|it| Creations::of(controller, it.branch.tenant));
    let found = loop {
        match tokio::time::timeout(limit, settled(true)).await {
            Ok(found) => break found,
            Err(_) if queue.as_mut().is_ok_and(Creations::are_moving) => {}
            Err(_) => break settled(false).await,
        }
    };
    found.unwrap_or_else(|| {
        Err(Status::unavailable(format!(
            "the controllers' leader has changed, and the next one finishes or undoes the request; see `lakebed operation show {id}`"
        )))
    })
}

/// Gives the operations on a timeline some time to finish, but not an upgrade, which takes too long.
pub(crate) async fn await_turn(controller: &Controller, timeline: TimelineId) {
    await_others(controller, |other| other.concerns(timeline)).await;
}

/// Cancels the handovers that still wait for their sessions, which a restore or reset would end anyway.
pub(crate) async fn preempt_handovers(controller: &Controller, timeline: TimelineId) {
    let waiting: Vec<_> = controller.operations(|view| {
        let own = view
            .running()
            .filter(|other| other.concerns(timeline) && other.phase == Phase::Replacing);
        own.map(|other| other.id).collect()
    });
    // One that can no longer be cancelled is about to end.
    futures::future::join_all(waiting.iter().map(|id| cancel(controller, *id))).await;
    await_others(controller, |other| waiting.contains(&other.id)).await;
}

/// As [`await_turn`], for the operations that `selects` accepts.
pub(crate) async fn await_others(controller: &Controller, selects: impl Fn(&Operation) -> bool) {
    Journal::of(controller).adopt();
    let earlier: Vec<_> = controller.operations(|view| {
        let own = view
            .running()
            .filter(|other| selects(other) && other.kind.is_exclusive() && other.kind.upgrade().is_none());
        own.map(|other| other.id).collect()
    });
    let attempts = earlier.into_iter().map(|id| await_attempt(controller, id, false));
    let _ = tokio::time::timeout(TURN_TIMEOUT, futures::future::join_all(attempts)).await;
}

/// Gives an operation that activates the timeline some time to do so.
pub(crate) async fn await_activation(controller: &Controller, timeline: TimelineId) {
    let journal = Journal::of(controller);
    journal.adopt();
    let done = journal.wait_for(|| controller.operations(|view| view.isolation_changes(timeline)));
    let _ = tokio::time::timeout(TURN_TIMEOUT, done).await;
}

/// Gives an operation up, unless it has changed its branch.
pub(crate) async fn cancel(controller: &Controller, id: OperationId) -> Result<Operation> {
    controller.read_barrier().await?;
    Journal::of(controller)
        .revise(id, |_, operation| core::cancel(operation))
        .await?;
    get(controller, id)
}

/// The default name of a branch's previous state.
pub(crate) fn backup_name(name: &Name, unix_micros: i64) -> Result<Name> {
    let time = rfc3339::format(unix_micros).replace(|c: char| !c.is_ascii_alphanumeric(), "");
    name.with_suffix(&format!("-before-{time}"))
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// The tag of a request with an ID. Requests of two kinds can have the same bytes.
pub(crate) fn tag(kind: &str, id: Option<RequestId>, arguments: &impl prost::Message) -> Option<Tag> {
    let arguments = crc32c::crc32c_append(crc32c::crc32c(kind.as_bytes()), &arguments.encode_to_vec());
    id.map(|id| Tag {
        is_replay: id.is_replay,
        stored: RequestTag {
            id: id.text,
            arguments,
            replaced: None,
        },
    })
}
