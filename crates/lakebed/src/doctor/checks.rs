//! From facts to findings, without I/O or a clock. A check passes only on evidence from every process that it concerns.

use std::collections::BTreeMap;

use clap::ValueEnum;
use lakebed_controller::http::Follower;
use lakebed_proto::v1::{
    ControllerStatus, Inventory, OperationInfo, PlatformList, Problem, ProcessInfo, Vitals,
};

use super::report::Status::{self, Failed, Skipped, Unknown, Warning};
use super::report::{Check, Findings, Topic};
use super::{hosts, storage, zones};

/// Processes measure every few seconds.
const MAX_VITALS_AGE_MS: u64 = 30_000;

/// All that the checks know.
pub struct Facts {
    /// The controllers' response, or why there is none.
    pub status: Result<ControllerStatus, String>,
    /// The lake problems that stop no job.
    pub lake_advice: Vec<Problem>,
    /// Addresses that the leader keeps refusing, with the reason.
    pub refused_hosts: Vec<(String, String)>,
    pub own_version: String,
    /// This host's time when the response arrived.
    pub own_clock_micros: i64,
    pub probe: Option<StoreProbe>,
    /// `None` if this host does not read the store.
    pub layers: Option<LayerSearch>,
    pub followers: Result<Vec<Follower>, String>,
    /// The names of such tenants.
    pub without_secondaries: Result<Vec<String>, String>,
    pub limits: Result<Vec<lakebed_proto::v1::LimitsOfTenant>, String>,
    pub platforms: Result<PlatformList, String>,
    pub operations: Result<Vec<OperationInfo>, String>,
}

/// The result of the search for lost layers. Each shard of a branch counts once.
#[derive(Default)]
pub struct LayerSearch {
    pub checked: usize,
    pub total: usize,
    pub lost: Vec<LostLayers>,
    /// Why one of them could not be checked.
    pub error: Option<String>,
}

/// The lost layers of one shard of a branch.
pub struct LostLayers {
    pub branch: String,
    /// Their directory in the store.
    pub directory: String,
    pub names: Vec<String>,
    /// The pageserver that may have copies.
    pub owner: u64,
    /// Their directory below its data directory.
    pub cache: String,
}

/// The result of `--store`.
pub struct StoreProbe {
    /// The warnings, or the check that failed.
    pub access: Result<Vec<&'static str>, String>,
    /// Of reading the cluster's newest backup, if that was tried.
    pub backup: Option<Result<(), String>>,
}

/// The outcome of a check that has no findings.
pub type Clean = (Status, String);

pub fn run(facts: &Facts, skip: &[Topic]) -> Vec<Check> {
    let check = |topic: &Topic| {
        let mut findings = Findings::default();
        let clean = match skip.contains(topic) {
            true => (Skipped, "left out by --skip".to_owned()),
            false => judge(*topic, facts, &mut findings),
        };
        Check::new(*topic, findings, clean)
    };
    Topic::value_variants().iter().map(check).collect()
}

fn judge(topic: Topic, facts: &Facts, out: &mut Findings) -> Clean {
    match (topic, &facts.status) {
        (Topic::Cluster, Err(error)) => out.add(
            Failed,
            error,
            "check --connect or --dir and the credentials, and that a controller is running",
        ),
        (Topic::Cluster, Ok(status)) => {
            for problem in &status.problems {
                let action = Some(problem.action.as_str()).filter(|action| !action.is_empty());
                out.add(
                    Failed,
                    &problem.what,
                    action.unwrap_or("see docs/runbook.md and the node's log"),
                );
            }
        }
        _ => {}
    }
    storage::probed(topic, facts.probe.as_ref(), out);
    let (status, inventory) = match &facts.status {
        Ok(
            status @ ControllerStatus {
                inventory: Some(inventory),
                ..
            },
        ) => (status, inventory),
        Err(_) if topic == Topic::Cluster => return (Failed, String::new()),
        other => {
            let (reason, action) = match other {
                Err(_) => ("no controller responded", "see the cluster check"),
                Ok(status) if status.limited => (
                    "the credential is limited to tenants",
                    "use a viewer or admin of the whole cluster",
                ),
                Ok(status) if status.problems.is_empty() => (
                    "the controller reports no measurements",
                    "retry, or upgrade the controllers",
                ),
                Ok(_) => ("no controller manages the cluster", "see the cluster check"),
            };
            out.add(Unknown, format!("not checked: {reason}"), action);
            return (Unknown, reason.to_owned());
        }
    };
    match topic {
        Topic::Cluster => {
            blocked_operations(facts, out);
            for (host, reason) in &facts.refused_hosts {
                // It can quote the refused request.
                let reason = reason.replace(char::is_control, " ");
                out.add(
                    Warning,
                    format!("a node or client at {host} is being refused: {reason}"),
                    "correct its credentials or configuration, or stop it; its log has more",
                );
            }
            cluster(inventory, out)
        }
        Topic::Store => storage::store(inventory, facts.layers.as_ref(), out),
        Topic::Clocks => hosts::clocks(inventory, facts.own_clock_micros, out),
        Topic::Disks => {
            super::limits::check(&facts.limits, out);
            hosts::disks(inventory, out)
        }
        Topic::SharedMemory => hosts::shared_memory(inventory, out),
        Topic::Versions => {
            super::platforms::check(&facts.platforms, out);
            versions(inventory, &facts.own_version, out)
        }
        Topic::Certificates => hosts::certificates(inventory, out),
        Topic::Zones => {
            zones::secondaries(inventory, &facts.without_secondaries, out);
            zones::check(inventory, out)
        }
        Topic::Backups => storage::backups(inventory, out),
        Topic::Followers => followers(facts, out),
        Topic::Lake => lake(status, &facts.lake_advice, out),
    }
}

/// The processes with one of `roles`, or any if it is empty, that have current vitals. Each other one is a finding.
pub fn measured<'a>(
    inventory: &'a Inventory,
    roles: &[&str],
    out: &mut Findings,
) -> Vec<(&'a ProcessInfo, &'a Vitals)> {
    let mut measured = Vec::new();
    for process in &inventory.processes {
        if !roles.is_empty() && !roles.contains(&process.role.as_str()) {
            continue;
        }
        let (reason, action) = match (process.up, &process.vitals) {
            (Some(true), Some(vitals)) if vitals.age_ms <= MAX_VITALS_AGE_MS => {
                measured.push((process, vitals));
                continue;
            }
            (Some(true), Some(_)) => ("its measurements have stopped", "check whether its disk hangs"),
            (Some(true), None) => ("it reports no measurements", "upgrade it to this release"),
            (Some(false), _) => ("it is down", "start it, and run this command again"),
            (None, _) => ("the leader has not heard from it yet", "run this command again"),
        };
        out.add(
            Unknown,
            format!("{} was not checked: {reason}", process.name),
            action,
        );
    }
    measured
}

/// Up to five names, and the number of the rest.
pub fn some_of(names: &[&str]) -> String {
    match names.split_at_checked(5) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// A duration in the largest unit of which it has at least two.
pub fn span(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

fn cluster(inventory: &Inventory, out: &mut Findings) -> Clean {
    if !inventory.complete {
        out.add(
            Unknown,
            "the leader is new, and may not know all nodes yet",
            "run this command again",
        );
    }
    for role in ["safekeeper", "pageserver"] {
        if !inventory.processes.iter().any(|process| process.role == role) {
            out.add(
                Failed,
                format!("no {role} has registered"),
                format!("start a {role} with `controllers` set in table [node]"),
            );
        }
    }
    for (process, vitals) in measured(inventory, &[], out) {
        if !vitals.problem.is_empty() {
            out.add(
                Failed,
                format!("{} is unhealthy: {}", process.name, vitals.problem),
                "see docs/runbook.md and the node's log",
            );
        }
    }
    (
        Status::Ok,
        format!("all {} nodes are up and healthy", inventory.processes.len()),
    )
}

fn blocked_operations(facts: &Facts, out: &mut Findings) {
    if let Err(error) = &facts.operations {
        out.add(
            Unknown,
            format!("operations were not checked: {error}"),
            "run this command again",
        );
    }
    for OperationInfo {
        id, title, obstacle, ..
    } in facts.operations.iter().flatten()
    {
        if !obstacle.is_empty() {
            out.add(
                Failed,
                format!("operation {id} ({title}) is blocked: {obstacle}"),
                format!("remove the cause, and it continues; see `lakebed operation show {id}`"),
            );
        }
    }
}

fn followers(facts: &Facts, out: &mut Findings) -> Clean {
    if let Err(error) = &facts.followers {
        out.add(Unknown, format!("followers were not checked: {error}"), "retry");
    }
    let followers = facts.followers.as_deref().unwrap_or_default();
    for follower in followers {
        for problem in &follower.problems {
            out.add(
                if problem.severity == "error" {
                    Failed
                } else {
                    Warning
                },
                format!(
                    "follower {}/{}: {}",
                    follower.tenant, follower.branch, problem.message
                ),
                problem.fix.as_deref().unwrap_or("see `lakebed follow list`"),
            );
        }
    }
    match followers.len() {
        0 => (Skipped, "there are no followers".to_owned()),
        count => (Status::Ok, format!("{count} followers have no problems")),
    }
}

fn lake(status: &ControllerStatus, advice: &[Problem], out: &mut Findings) -> Clean {
    for problem in &status.lake_problems {
        out.add(
            if advice.contains(problem) { Warning } else { Failed },
            &problem.what,
            &problem.action,
        );
    }
    let workers = status.lake_workers.iter().filter(|worker| worker.alive).count();
    match status.lake_jobs {
        0 => (Skipped, "there are no lake jobs".to_owned()),
        jobs => (
            Status::Ok,
            format!("{jobs} jobs on {workers} workers have no errors"),
        ),
    }
}

fn versions(inventory: &Inventory, own: &str, out: &mut Findings) -> Clean {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for process in &inventory.processes {
        match (process.up, process.version.as_str()) {
            (Some(true), "") => by_version
                .entry("an earlier release")
                .or_default()
                .push(&process.name),
            (Some(true), version) => by_version.entry(version).or_default().push(&process.name),
            _ => out.add(
                Unknown,
                format!("{} was not checked: it is not up", process.name),
                "start it, and run this command again",
            ),
        }
    }
    if by_version.len() > 1 {
        let each = by_version
            .iter()
            .map(|(version, names)| format!("{version} on {}", some_of(names)));
        let what = format!(
            "nodes run different versions: {}",
            each.collect::<Vec<_>>().join("; ")
        );
        out.add(
            Warning,
            what,
            "finish the upgrade, controllers first; see docs/operate/upgrades.md",
        );
    } else if let Some(version) = by_version.keys().find(|version| **version != own) {
        out.add(
            Warning,
            format!("the nodes run {version}, but this command is {own}"),
            "use the same version of lakebed, or restart the nodes after an upgrade",
        );
    }
    (Status::Ok, format!("all nodes run {own}"))
}
