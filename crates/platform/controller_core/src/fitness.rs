//! Whether a controller is fit to serve, judged by its own Raft thread and by probes of the other voters.
//!
//! Raft replaces a leader that stalls or is cut off, but that member may not notice and would keep its clients. These decisions
//! only steer clients and the leadership. A wrong one costs a retry, never safety.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// How long a symptom must last. It is longer than [`MAX_STEP`], so one observation is never enough.
const GRACE: Duration = Duration::from_secs(2);
/// The same for a stalled member that no election has passed by, which may just have a slow disk.
const STALL_GRACE: Duration = Duration::from_secs(5);
/// A longer gap between observations is a pause of the whole process.
const MAX_STEP: Duration = Duration::from_millis(1500);
const MAX_SKEW_MICROS: u64 = 60_000_000;
/// Raft takes no proposals during a transfer of the leadership, so a failed one is repeated rarely.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(10);

/// Another voter's response to a probe.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Peer {
    /// The leader to which it sends requests; 0 for none.
    pub leader: u64,
    /// Its clock minus this member's.
    pub clock_offset_micros: i64,
    /// What its health check reports.
    pub problem: String,
}

/// One round of probes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Observation {
    /// The time since the previous round.
    pub elapsed: Duration,
    /// How often the Raft thread has run its loop.
    pub turns: u64,
    /// The leader according to that thread; 0 for none.
    pub leader: u64,
    /// A message of that leader has arrived since the previous round. Otherwise the fault may be the leader's.
    pub hears_leader: bool,
    /// Every other voter, or why its probe failed.
    pub peers: BTreeMap<u64, Result<Peer, String>>,
}

/// What is wrong with this member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Its Raft thread does not run.
    Stalled,
    /// It hears this leader, but its own calls fail with this error.
    CannotReach(u64, String),
    /// It reaches this leader, but hears nothing from it.
    CannotHear(u64),
    /// Its clock differs from that of the majority.
    WrongClock,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Stalled => write!(f, "its Raft log is stalled; check the disk of its `data_dir`"),
            Fault::CannotReach(leader, error) => write!(
                f,
                "it cannot reach the leader, controller {leader} ({error}); check its network and name resolution"
            ),
            Fault::CannotHear(leader) => write!(
                f,
                "it receives nothing from the leader, controller {leader}; check its address and firewall"
            ),
            Fault::WrongClock => write!(
                f,
                "its clock differs from the other controllers' by over a minute; synchronise it with NTP"
            ),
        }
    }
}

/// What follows from the observations so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verdict {
    /// This member's fault.
    pub fault: Option<Fault>,
    /// It must refuse requests, because it has a fault and this other member leads.
    pub yields_to: Option<u64>,
    /// It leads, and must transfer the leadership to this voter.
    pub transfer_to: Option<u64>,
    /// If it leads: the voters that respond but serve no requests, and their reasons.
    pub unfit_peers: BTreeMap<u64, String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    Stalled,
    CannotReach(u64),
    CannotHear(u64),
    UnfitPeer(u64),
}

/// One member's memory of its observations.
pub struct Fitness {
    id: u64,
    election_timeout: Duration,
    turns: u64,
    /// How long each has lasted without a break.
    symptoms: BTreeMap<Symptom, Duration>,
    until_transfer: Duration,
}

impl Fitness {
    /// For the member `id`.
    pub fn new(id: u64, election_timeout: Duration) -> Fitness {
        Fitness {
            id,
            election_timeout,
            turns: 0,
            symptoms: BTreeMap::new(),
            until_transfer: Duration::ZERO,
        }
    }

    /// Call it about twice a second.
    pub fn observe(&mut self, seen: &Observation) -> Verdict {
        let (step, before) = (seen.elapsed.min(MAX_STEP), std::mem::take(&mut self.symptoms));
        let is_stalled = std::mem::replace(&mut self.turns, seen.turns) == seen.turns;
        // Notes a symptom, and returns whether it has outlasted its grace period.
        let mut persists = |symptom, grace: Duration| {
            let duration = before.get(&symptom).copied().unwrap_or_default() + step;
            self.symptoms.insert(symptom, duration);
            duration >= grace.max(self.election_timeout)
        };
        let responses = || {
            seen.peers
                .iter()
                .filter_map(|(id, peer)| Some((*id, peer.as_ref().ok()?)))
        };
        let mut other_leader = responses().find_map(|(id, peer)| (peer.leader == id).then_some(id));
        let (mut verdict, leads) = (Verdict::default(), seen.leader == self.id);

        let is_superseded = other_leader.is_some_and(|leader| leader != seen.leader);
        let median = median_clock(seen);
        if is_stalled && persists(Symptom::Stalled, if is_superseded { GRACE } else { STALL_GRACE }) {
            verdict.fault = Some(Fault::Stalled);
        } else if let Some(Err(error)) = seen.peers.get(&seen.leader)
            && seen.hears_leader
            && persists(Symptom::CannotReach(seen.leader), GRACE)
        {
            verdict.fault = Some(Fault::CannotReach(seen.leader, error.clone()));
            other_leader = other_leader.or(Some(seen.leader));
        } else if let (0, Some(leader)) = (seen.leader, other_leader)
            // A stalled leader still names itself.
            && 2 * responses().filter(|(_, peer)| peer.leader == leader).count() > seen.peers.len() + 1
            && persists(Symptom::CannotHear(leader), GRACE)
        {
            verdict.fault = Some(Fault::CannotHear(leader));
        } else if median.unsigned_abs() > MAX_SKEW_MICROS {
            verdict.fault = Some(Fault::WrongClock);
            let mut successors = responses().filter(|(_, peer)| {
                peer.leader == self.id && peer.clock_offset_micros.abs_diff(median) <= MAX_SKEW_MICROS
            });
            if leads && self.until_transfer.is_zero() {
                verdict.transfer_to = successors.next().map(|(id, _)| id);
            }
        }
        verdict.yields_to = other_leader.filter(|_| verdict.fault.is_some());
        self.until_transfer = match verdict.transfer_to {
            Some(_) => TRANSFER_INTERVAL,
            None => self.until_transfer.saturating_sub(step),
        };
        for (id, peer) in responses() {
            if leads && peer.leader == 0 && persists(Symptom::UnfitPeer(id), GRACE) {
                verdict.unfit_peers.insert(id, peer.problem.clone());
            }
        }
        verdict
    }
}

/// The offset that a majority of the voters reach or exceed. A silent voter counts as agreeing with this member.
fn median_clock(seen: &Observation) -> i64 {
    let peers = seen
        .peers
        .values()
        .map(|peer| peer.as_ref().map_or(0, |peer| peer.clock_offset_micros));
    let mut offsets: Vec<i64> = peers.chain([0]).collect();
    offsets.sort_unstable();
    0.clamp(offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Member 1 follows `leader`. The peers, from 2, respond with a leader and a clock offset in seconds.
    fn seen(leader: u64, peers: &[Option<(u64, i64)>]) -> Observation {
        let peer = |(leader, seconds): (u64, i64)| Peer {
            leader,
            clock_offset_micros: seconds * 1_000_000,
            problem: "why".to_owned(),
        };
        let peers = peers.iter().map(|found| found.map(peer).ok_or_else(String::new));
        Observation {
            elapsed: SECOND,
            hears_leader: leader > 1,
            turns: 0,
            leader,
            peers: (2..).zip(peers).collect(),
        }
    }

    /// The verdict after each of twenty seconds.
    fn verdicts(mut seen: Observation, is_stalled: bool) -> Vec<Verdict> {
        let mut fitness = Fitness::new(1, SECOND);
        let round = |_| {
            seen.turns += u64::from(!is_stalled);
            fitness.observe(&seen)
        };
        (0..20).map(round).collect()
    }

    #[test]
    fn a_faulty_member_yields_only_to_another_leader() {
        use Fault::*;
        let [of_1, of_2] = [Some((1, 0)), Some((2, 0))];
        let leader_died = Observation {
            hears_leader: false,
            ..seen(2, &[None, of_2])
        };
        for (seen, is_stalled, expected) in [
            (leader_died, false, None),
            (seen(1, &[of_1, None]), false, None),
            (seen(2, &[of_2, None]), false, None),
            (seen(0, &[None, None]), false, None),
            (seen(0, &[of_2, None]), false, None),
            (seen(1, &[of_2, of_2]), true, Some((2, Stalled, Some(2)))),
            (seen(2, &[of_2, of_2]), true, Some((5, Stalled, Some(2)))),
            (seen(1, &[of_1, of_1]), true, Some((5, Stalled, None))),
            (seen(1, &[]), true, Some((5, Stalled, None))),
            (
                seen(2, &[None, None]),
                false,
                Some((2, CannotReach(2, String::new()), Some(2))),
            ),
            (seen(0, &[of_2, of_2]), false, Some((2, CannotHear(2), Some(2)))),
            (
                seen(2, &[Some((2, -99)); 2]),
                false,
                Some((1, WrongClock, Some(2))),
            ),
            (seen(2, &[Some((2, 99)), None]), false, None),
            (seen(2, &[Some((2, 99)), Some((2, -99))]), false, None),
            (seen(2, &[Some((2, 99))]), false, None),
        ] {
            let first = (1..)
                .zip(verdicts(seen.clone(), is_stalled))
                .find_map(|(second, verdict)| Some((second, verdict.fault?, verdict.yields_to)));
            assert_eq!(first, expected, "{seen:?}");
        }
    }

    #[test]
    fn a_pause_of_the_process_is_no_fault_and_a_fault_ends_with_its_symptom() {
        let (mut fitness, mut seen) = (Fitness::new(1, SECOND), seen(1, &[Some((2, 0)); 2]));
        seen.elapsed = 600 * SECOND;
        for _ in 0..2 {
            assert_eq!(fitness.observe(&seen), Verdict::default());
            assert_eq!(fitness.observe(&seen).yields_to, Some(2));
            seen.turns += 1;
            assert_eq!(fitness.observe(&seen), Verdict::default());
        }
    }

    #[test]
    fn a_leader_with_a_wrong_clock_picks_a_fit_successor_and_retries_rarely() {
        let peers = [(1, 0), (0, 99), (1, 99), (1, 99)].map(Some);
        let verdicts = verdicts(seen(1, &peers), false);
        let transfers: Vec<u64> = verdicts
            .iter()
            .filter_map(|verdict| verdict.transfer_to)
            .collect();
        assert_eq!(transfers, [4, 4]);
        assert!(verdicts.iter().all(|verdict| verdict.yields_to.is_none()));
        assert!(verdicts[0].unfit_peers.is_empty());
        assert_eq!(verdicts[1].unfit_peers, [(3, "why".to_owned())].into());
    }
}
