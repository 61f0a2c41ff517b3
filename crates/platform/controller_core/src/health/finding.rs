//! What operators are told about an unhealthy process.

use lakebed_proto::v1;

use super::diagnosis::Fault;
use super::evidence::Process;

/// What the leader does about a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The affected work goes to healthy processes.
    Failover,
    /// A safekeeper is replaced in this many seconds.
    Waiting(u64),
    NoSpare,
    /// Most processes of the role have a fault.
    Shared,
    /// `auto_repair` is off.
    Disabled,
    /// No move would help.
    None,
}

/// An unhealthy process.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Which one.
    pub process: Process,
    pub(super) fault: Fault,
    pub(super) action: Action,
}

impl Finding {
    /// `disk`, `store`, `incoming` or `outgoing`.
    pub fn resource(&self) -> &'static str {
        self.fault.resource
    }

    /// What fails, with its error.
    pub fn detail(&self) -> &str {
        &self.fault.detail
    }

    /// The action, as a label of a metric.
    pub fn action(&self) -> &'static str {
        match self.action {
            Action::Failover => "failover",
            Action::Waiting(_) => "waiting",
            Action::NoSpare => "no_spare",
            Action::Shared => "shared_fault",
            Action::Disabled => "disabled",
            Action::None => "none",
        }
    }

    /// The entry in `lakebed status`.
    pub fn problem(&self) -> v1::Problem {
        let (role, id) = (self.process.role(), self.process.id());
        let taken = match (self.action, &self.process) {
            (Action::Failover, Process::Safekeeper(_)) => {
                "it is replaced on each branch that has a quorum".to_owned()
            }
            (Action::Failover, Process::Pageserver(_)) => {
                "healthy pageservers take over its shards".to_owned()
            }
            (Action::Failover, Process::Agent(_)) => {
                "healthy agents with room take over the affected endpoints".to_owned()
            }
            (Action::Failover, Process::Controller(_)) => {
                "it passes the leadership to another controller, unless it has tried that recently".to_owned()
            }
            (Action::Failover, _) if self.fault.is_total => {
                "new connection strings name another gateway".to_owned()
            }
            (Action::Failover, _) => {
                "it reports itself as not ready and leaves those clients to other gateways".to_owned()
            }
            (Action::Waiting(seconds), _) => {
                format!("it is replaced in {seconds} s, or at once by `lakebed node drain {id}`")
            }
            (Action::NoSpare, _) => {
                format!("its work stays until a spare {role} has been healthy for long enough")
            }
            (Action::Shared, _) => format!("nothing moves, because most {role}s are unhealthy"),
            (Action::Disabled, _) => "nothing moves, because `auto_repair` is off".to_owned(),
            (Action::None, _) => {
                "nothing moves, because running computes do not depend on this link".to_owned()
            }
        };
        let remedy = match self.fault.resource {
            "disk" => "free space or inodes on that disk, repair it, or raise the limit that the error names",
            "store" => "check the store, and that host's network and credentials",
            _ => "check the firewalls, routes, name resolution and certificates between them",
        };
        v1::Problem {
            what: format!("{} is unhealthy: {}", self.process, self.fault.detail),
            action: format!("{taken}; {remedy}"),
        }
    }
}
