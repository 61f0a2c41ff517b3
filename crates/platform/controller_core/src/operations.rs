//! The steps of an [`Operation`].
//!
//! [`admit`] decides whether one begins. A driver then repeats [`next`]: it proposes what that returns, or carries out an
//! [`Action`] and stores what [`after`] makes of the result. Every proposal is bound to the driver's Raft term, and every action
//! can be repeated, so any leader can continue from the record.

mod admission;
pub mod adoption;
pub mod compat;
pub mod follow;
pub mod handover;
mod results;
mod steps;
mod view;

use std::time::Duration;

use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::followers::Followers;
use lakebed_placement::operation::{Effect, Failure, Operation, OperationChange, Phase, Primary};
use lakebed_placement::{Name, State, Tenant, Timeline, TimelineState};
use lakebed_types::{Lsn, TimelineId};
use tonic::{Code, Status};

use crate::agents::Agents;
use crate::leftovers::Leftovers;
pub use admission::{admit, busy, cancel, check_upgrade, repeated};
pub use results::{after, rejected};
pub use steps::{interruption, next};
pub use view::View;

/// What the steps depend on.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Context<'a> {
    /// The applied state.
    pub state: &'a State,
    /// All operations.
    pub view: View<'a>,
    /// The table of followers.
    pub followers: &'a Followers,
    /// What the leader knows of the agents.
    pub agents: &'a Agents,
    /// The leader's Raft term.
    pub term: u64,
    /// The leader's clock.
    pub unix_micros: i64,
    /// The end of the grace period of a branch that is deleted now, if it gets one.
    pub purge_unix_micros: Option<i64>,
    /// The resets whose previous state gets a shorter one.
    pub leftovers: &'a Leftovers,
    /// A client waits for the operation, and will see its notices.
    pub is_attended: bool,
}

impl<'a> Context<'a> {
    /// Without followers, a grace period or a waiting client.
    pub fn new(state: &'a State, view: View<'a>, agents: &'a Agents, term: u64, unix_micros: i64) -> Self {
        Context {
            state,
            view,
            agents,
            term,
            unix_micros,
            followers: Followers::NONE,
            purge_unix_micros: None,
            leftovers: Leftovers::NONE,
            is_attended: false,
        }
    }

    fn tenant(&self, operation: &Operation) -> Option<&'a Tenant> {
        self.state.tenants.get(&operation.branch.tenant)
    }

    /// A timeline of the operation's tenant that is not purged.
    fn timeline(&self, operation: &Operation, id: TimelineId) -> Option<&'a Timeline> {
        self.tenant(operation)?
            .timelines
            .get(&id)
            .filter(|found| found.state != TimelineState::Deleting)
    }

    /// Whether neither the timeline nor its tenant is deleted.
    fn is_live(&self, operation: &Operation, id: TimelineId) -> bool {
        self.timeline(operation, id)
            .is_some_and(|found| found.deleted.is_none())
            && self
                .tenant(operation)
                .is_some_and(|tenant| tenant.purge_unix_micros.is_none())
    }
}

/// What a driver does next.
#[derive(Debug)]
#[non_exhaustive]
pub enum Step {
    /// Stores the next revision. For an [unstored](View::is_unstored) operation, it proposes the effect alone, and then puts
    /// the record in the leader's table.
    Store(Box<OperationChange>),
    /// Proposes an effect, and stays in the phase.
    Propose(Box<Effect>),
    /// Calls other processes.
    Act(Action),
    /// Asks again later.
    Wait,
}

impl Step {
    fn store(operation: Operation) -> Step {
        Step::Store(Box::new(OperationChange::new(operation, None)))
    }

    fn store_with(operation: Operation, effect: Effect) -> Step {
        Step::Store(Box::new(OperationChange::new(operation, Some(effect))))
    }
}

/// Work outside the controllers. It reports [`Report::Done`] unless another report is named.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Finds out how the primary runs, and stops one that was started by hand: [`Report::Primary`].
    Pause,
    /// Stops the computes of the branch, and fails if one runs that no agent manages.
    Stop,
    /// Wins a term of the branch's safekeepers.
    Fence,
    /// Runs `pg_upgrade` on the branch's head: [`Report::Upgraded`].
    Upgrade {
        /// The name of the result; none in a rehearsal.
        import_as: Option<Name>,
        /// It fails after this long.
        timeout: Duration,
    },
    /// Gives the primary a live agent, which will copy its passwords.
    Place(EndpointName),
    /// Keeps an isolated branch isolated under this name: [`Report::Isolation`].
    KeepIsolation(Name),
    /// Stops the computes of this target, gives an upgrade the branch's activation, and reads the head: [`Report::Head`].
    PrepareSwitch(TimelineId),
    /// Waits until this target is active.
    AwaitTimeline(TimelineId),
    /// Activates this target under a name.
    Activate(TimelineId, Name),
    /// Has this primary's agent copy the passwords of the previous state: [`Report::Notices`].
    CopyPasswords(EndpointName),
    /// Starts an endpoint, and waits this long for it.
    Start(EndpointName, Duration),
    /// Collects missing planner statistics, for at most this long.
    Analyze(EndpointName, Duration),
    /// A step of a handover.
    Handover(handover::Call),
    /// A step of an operation on a follower.
    Follow(follow::Call),
    /// Orders an adoption or asks about it: [`Report::Ordered`] or [`Report::Running`] until it has succeeded.
    Adopt(lakebed_placement::operation::Adoption),
}

/// The result of an [`Action`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Report {
    /// There is nothing to tell.
    Done,
    /// Warnings for the user.
    Notices(Vec<String>),
    /// How the primary ran.
    Primary(Primary),
    /// An agent has stopped the compute of a handover.
    Replaced(handover::Replaced),
    /// `pg_upgrade` has succeeded.
    Upgraded {
        /// The size of the files that are not shared with the parent.
        new_bytes: u64,
        /// Why the result must not be started while it is isolated.
        stays_stopped: Option<String>,
    },
    /// The configuration of a branch that is being renamed.
    Isolation {
        /// It is not isolated.
        is_active: bool,
        /// It preloads pg_cron.
        loads_cron: bool,
    },
    /// The final end of a branch's WAL.
    Fenced(Lsn),
    /// A writer has stopped.
    End {
        /// Its last LSN.
        lsn: Lsn,
        /// The epoch of the feed that says so.
        epoch: u64,
        /// Warnings for the user.
        notices: Vec<String>,
    },
    /// A sealed branch.
    Head {
        /// The end of its WAL.
        lsn: Lsn,
        /// It is not isolated.
        is_active: bool,
        /// The default name of its previous state.
        keep_as: Name,
    },
    /// An agent has accepted the work.
    Ordered,
    /// The work continues.
    Running,
}

/// Whether the request may succeed later, or may even have succeeded.
fn is_transient(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
}

/// A stored failure as its client gets it.
pub fn status_of(failure: &Failure) -> Status {
    match Code::from_i32(failure.code) {
        Code::Cancelled => Status::aborted(failure.message.clone()),
        code => Status::new(code, failure.message.clone()),
    }
}

/// In a record, `Cancelled` means that a user has cancelled the operation.
fn failure_of(status: &Status) -> Failure {
    let code = if status.code() == Code::Cancelled {
        Code::Unavailable
    } else {
        status.code()
    };
    match status.message() {
        "" => Failure::new(code as i32, &status.to_string()),
        message => Failure::new(code as i32, message),
    }
}

/// How long a driver waits before it tries a phase again, unless a request asks for that.
pub fn retry_pause(operation: &Operation) -> Duration {
    let is_lasting = operation
        .obstacle
        .as_ref()
        .is_some_and(|last| !is_transient(Code::from_i32(last.code)));
    // Each attempt at the passwords starts computes.
    Duration::from_secs(if is_lasting && operation.phase == Phase::CopyingPasswords {
        60
    } else {
        1
    })
}

fn entered(mut operation: Operation, phase: Phase) -> Operation {
    (operation.phase, operation.obstacle) = (phase, None);
    operation
}

/// The record in its next phase that has work.
fn advanced(operation: Operation) -> Operation {
    let has_work = |phase: &Phase| match phase {
        Phase::Activating => operation.activate_as.is_some(),
        Phase::CopyingPasswords => operation.keeps_passwords,
        Phase::Discarding => operation.kind.replacement().is_some_and(|new| new.discard),
        Phase::Analyzing => operation.failure.is_none(),
        _ => true,
    };
    let mut later = operation
        .kind
        .phases()
        .iter()
        .copied()
        .filter(|phase| *phase > operation.phase);
    let phase = later.find(has_work).unwrap_or(Phase::Ended);
    entered(operation, phase)
}

/// The record of an operation that gives up. Before its change, it first undoes its work.
fn failed(mut operation: Operation, status: &Status) -> Operation {
    operation.failure.get_or_insert(failure_of(status));
    let phase = if operation.phase <= Phase::Changing || operation.is_cancellable() {
        Phase::Undoing
    } else {
        Phase::Ended
    };
    entered(operation, phase)
}

/// Goes on without the passwords of the previous state.
fn give_up_passwords(operation: &mut Operation, failure: &Status) {
    let cause = match failure.code() {
        Code::Unimplemented => "the endpoint's agent needs an upgrade",
        _ => failure.message(),
    };
    operation.keeps_passwords = false;
    operation.notice(&format!(
        "could not keep passwords from `lakebed endpoint password`, so earlier ones or the parent's may be \
         valid; if you had set any, set them again: {cause}"
    ));
}

/// The branch that an upgrade imports. That of a switch has this name until the change.
fn import_name(operation: &Operation) -> Option<Name> {
    let upgrade = operation.kind.upgrade().filter(|upgrade| !upgrade.check)?;
    upgrade
        .name
        .clone()
        .or_else(|| format!("upgrade-{}", operation.id).parse().ok())
}

/// That branch, if it exists.
fn import<'a>(context: Context<'a>, operation: &Operation) -> Option<(Name, TimelineId, &'a Timeline)> {
    let name = import_name(operation)?;
    let id = *context.tenant(operation)?.branches.get(&name)?;
    let found = context.timeline(operation, id)?;
    (found.parent == Some(operation.branch.timeline)).then_some((name, id, found))
}
