//! Who is to blame for a failed check. A failed probe names two processes, and the other witnesses decide between them.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::{State, Timeline};

use super::evidence::{Check, Evidence, Process};

/// How many unreachable peers a message names.
const MAX_NAMED: usize = 3;

/// A confirmed fault of one process.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    /// `disk`, `store`, `incoming` or `outgoing`.
    pub resource: &'static str,
    pub detail: String,
    /// The process cannot do its work. Otherwise, only the work that needs `cut` is affected.
    pub is_total: bool,
    /// The healthy peers that it cannot reach.
    pub cut: BTreeSet<Process>,
}

impl Fault {
    fn total(resource: &'static str, detail: String) -> Fault {
        Fault {
            resource,
            detail,
            is_total: true,
            cut: BTreeSet::new(),
        }
    }
}

/// What the witnesses of one role say about one peer.
#[derive(Default)]
struct Votes<'a> {
    reached: usize,
    failed: usize,
    confirmed: Option<(&'a Process, &'a str)>,
}

pub(super) struct Diagnosis {
    pub faults: BTreeMap<Process, Fault>,
    /// The processes that most witnesses of some role have begun to miss.
    pub accused: BTreeSet<Process>,
}

/// `running` has the processes that send heartbeats, by role.
pub(super) fn diagnose(
    evidence: &BTreeMap<Process, Evidence>,
    running: &BTreeMap<&str, Vec<Process>>,
    state: &State,
    was_unfit: impl Fn(&Process) -> bool,
) -> Diagnosis {
    let (mut faults, mut accused) = (BTreeMap::new(), BTreeSet::new());
    // Those of an earlier release make no reports, and may be using the peer.
    let silent: BTreeMap<&str, usize> = running
        .iter()
        .map(|(role, all)| {
            (
                *role,
                all.iter().filter(|one| !evidence.contains_key(one)).count(),
            )
        })
        .collect();
    for ((peer, role), mut votes) in votes(evidence, running) {
        votes.reached += silent.get(role).unwrap_or(&0);
        // The only node of a role is not to blame while anybody reaches it.
        let is_alone = running[peer.role()].len() == 1;
        if votes.failed > votes.reached && !(is_alone && votes.reached > 0) {
            accused.insert(peer.clone());
            if let Some((witness, error)) = votes.confirmed {
                let detail = format!("{witness} cannot reach it ({error})");
                faults.insert(peer.clone(), Fault::total("incoming", detail));
            }
        }
    }
    for (process, own) in evidence {
        for (check, resource, text) in [
            (Check::Store, "store", "it cannot reach object storage"),
            (Check::Disk, "disk", "it cannot write to its disk"),
        ] {
            if let Some(error) = own.confirmed(&check) {
                faults.insert(
                    process.clone(),
                    Fault::total(resource, format!("{text} ({error})")),
                );
            }
        }
    }
    let unusable: BTreeSet<Process> = faults.keys().cloned().collect();
    for (process, own) in evidence.iter().filter(|(process, _)| !unusable.contains(process)) {
        let cut: BTreeMap<_, _> = own
            .unreached()
            .filter(|(peer, _)| peer.role() != "gateway")
            .filter(|(peer, failure)| {
                failure.is_confirmed() && !unusable.contains(peer) && !accused.contains(peer)
            })
            .collect();
        let Some(first) = cut.values().next() else {
            continue;
        };
        let mut names: Vec<String> = cut.keys().take(MAX_NAMED).map(ToString::to_string).collect();
        names.extend((cut.len() > MAX_NAMED).then(|| format!("and {} more", cut.len() - MAX_NAMED)));
        // One safekeeper is enough for a pageserver.
        let lacks_wal = |timeline: &Timeline| {
            let members = || {
                timeline
                    .safekeepers
                    .current
                    .iter()
                    .map(|id| Process::Safekeeper(*id))
            };
            let is_down = |member: &Process| running[member.role()].binary_search(member).is_err();
            members().any(|member| cut.contains_key(&member))
                && members()
                    .all(|member| cut.contains_key(&member) || unusable.contains(&member) || is_down(&member))
        };
        // Losing its shards is no cure, and one that reaches no safekeeper can serve no tenant.
        let is_isolated = was_unfit(process) || own.reached.is_empty();
        let mut timelines = state
            .tenants
            .values()
            .filter(|tenant| {
                is_isolated
                    || tenant
                        .shards
                        .iter()
                        .any(|shard| Some(shard.node) == process.node())
            })
            .flat_map(|tenant| tenant.timelines.values());
        let fault = Fault {
            resource: "outgoing",
            detail: format!("it cannot reach {} ({})", names.join(", "), first.error),
            is_total: matches!(process, Process::Pageserver(_)) && timelines.any(lacks_wal),
            cut: cut.into_keys().cloned().collect(),
        };
        faults.insert(process.clone(), fault);
    }
    Diagnosis { faults, accused }
}

fn votes<'a>(
    evidence: &'a BTreeMap<Process, Evidence>,
    running: &BTreeMap<&str, Vec<Process>>,
) -> BTreeMap<(&'a Process, &'static str), Votes<'a>> {
    let mut all: BTreeMap<_, Votes<'_>> = BTreeMap::new();
    for (witness, own) in evidence {
        for (peer, failure) in own.unreached() {
            // A witness that misses most nodes of a role is the likelier fault.
            let missed = own.unreached().filter(|(other, _)| other.role() == peer.role());
            let is_credible = 2 * missed.count() <= running[peer.role()].len().max(2);
            // Gateways have few witnesses, so those must miss nothing else.
            let is_credible = is_credible && (peer.role() != "gateway" || own.unreached().count() == 1);
            // Running computes do not need the controllers, and moving one ends its sessions.
            if is_credible && !matches!((witness, peer), (Process::Controller(_), Process::Agent(_))) {
                let votes = all.entry((peer, witness.role())).or_default();
                votes.failed += 1;
                if failure.is_confirmed() {
                    votes.confirmed = Some((witness, &failure.error));
                }
            }
        }
    }
    for (witness, own) in evidence {
        for peer in &own.reached {
            all.entry((peer, witness.role()))
                .and_modify(|votes| votes.reached += 1);
        }
    }
    all
}
