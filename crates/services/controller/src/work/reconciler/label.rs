//! What a step is about. That decides who may see it, and with which operation it is shown.

use lakebed_placement::plan::Action;
use lakebed_placement::{Command, Intent};
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::StatusLabel;

pub(super) fn of(intent: &Intent) -> StatusLabel {
    let call = match intent {
        Intent::Call(call) => call,
        Intent::Propose(command) => return of_command(command),
    };
    let reason = match call.action {
        Action::AttachShard { .. } => Reason::AttachingShard,
        _ => Reason::Unspecified,
    };
    let timeline = match &call.action {
        Action::CreateOnShard { timeline, .. } => Some(timeline.timeline),
        Action::DeleteOnShard { timeline, .. }
        | Action::DetachOnShard { timeline, .. }
        | Action::CreateOnSafekeeper { timeline, .. }
        | Action::TellSafekeeper { timeline, .. }
        | Action::DeleteOnSafekeeper { timeline }
        | Action::LeaveSafekeeper { timeline } => Some(*timeline),
        _ => None,
    };
    StatusLabel::new(reason, Some(call.node)).with_tenant(call.tenant, timeline)
}

fn of_command(command: &Command) -> StatusLabel {
    let label = StatusLabel::default();
    match command {
        Command::TimelineReady { tenant, timeline, .. }
        | Command::JoinTimedOut { tenant, timeline, .. }
        | Command::CreatedOnSafekeeper { tenant, timeline, .. }
        | Command::AbortSafekeeperChange { tenant, timeline, .. }
        | Command::LeftSafekeeper { tenant, timeline, .. }
        | Command::BranchDetached { tenant, timeline }
        | Command::TimelineDeleted { tenant, timeline } => label.with_tenant(*tenant, Some(*timeline)),
        Command::SplitFinished { tenant, .. }
        | Command::ShardDropped { tenant, .. }
        | Command::TenantDeleted { tenant } => label.with_tenant(*tenant, None),
        _ => label,
    }
}
