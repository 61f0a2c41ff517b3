//! The lake workers, their reports, and which of them should run each job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_lake_spec::{Spec, Status as JobStatus};
use lakebed_placement::lake::{Claim, Job, LakeChange};
use lakebed_placement::liveness::{Heartbeat, Timeouts};
use lakebed_placement::{Name, State};
use lakebed_proto::v1;
use tonic::Status;

use crate::peers::{MEMORY, Peers};

const MAX_WORKERS: usize = 1000;
/// A moved job starts again, so a short silence is not worth it.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How many earlier processes of a worker are recognised.
const MAX_REPLACED: usize = 8;
/// An idle sync keeps only its table's metadata.
const SYNCS_PER_SLOT: u64 = 16;

pub(crate) struct Worker {
    info: v1::LakeWorkerInfo,
    process: u64,
    replaced: Vec<u64>,
    has_stopped: bool,
    shares_slots: bool,
}

impl Worker {
    fn capacity(&self) -> u64 {
        u64::from(self.info.max_jobs) * SYNCS_PER_SLOT
    }

    /// Other jobs take whole slots, so one sync already keeps a slot free for refreshes.
    fn cost(&self, is_sync: bool) -> u64 {
        if is_sync && self.shares_slots {
            1
        } else {
            SYNCS_PER_SLOT
        }
    }
}

/// The last status of a job.
pub(crate) struct Report {
    pub generation: u64,
    pub at: Duration,
    pub status: JobStatus,
}

/// The workers by name.
pub struct Workers {
    pub(crate) peers: Peers<Name, Worker>,
    /// By job ID.
    pub(crate) reports: BTreeMap<u64, Report>,
    /// By job ID: the generation of a copy, and what its source may lack.
    sources: BTreeMap<u64, (u64, Option<String>)>,
}

fn runnable(state: &State) -> impl Iterator<Item = &Job> {
    let jobs = state.jobs().map(|(_, job)| job);
    jobs.filter(|job| state.halt(job).is_none())
}

impl Workers {
    pub(crate) fn new(mut timeouts: Timeouts) -> Workers {
        timeouts.down = timeouts.down.max(MIN_TIMEOUT);
        Workers {
            peers: Peers::new(timeouts),
            reports: BTreeMap::new(),
            sources: BTreeMap::new(),
        }
    }

    /// Records a heartbeat. A new process takes its name over at once, and the one that it replaced is refused.
    pub fn heartbeat(&mut self, name: &Name, request: &v1::RegisterLakeWorkerRequest) -> Result<(), Status> {
        self.heartbeat_with(name, request, false)
    }

    /// As [`heartbeat`](Self::heartbeat), for a worker whose syncs may share slots.
    pub fn heartbeat_with(
        &mut self,
        name: &Name,
        request: &v1::RegisterLakeWorkerRequest,
        shares_slots: bool,
    ) -> Result<(), Status> {
        self.peers.check_room(name, MAX_WORKERS, "lake workers")?;
        let mut replaced = Vec::new();
        match self.peers.get(name) {
            None => {}
            Some(known) if known.process == request.process => replaced.clone_from(&known.replaced),
            Some(known) if known.replaced.contains(&request.process) && self.is_alive(name) => {
                return Err(Status::already_exists(format!(
                    "another lake worker named {name} has started; give each worker its own `name`"
                )));
            }
            Some(known) => {
                replaced.push(known.process);
                replaced.extend(known.replaced.iter().take(MAX_REPLACED - 1));
            }
        }
        let worker = Worker {
            info: request.worker.clone().unwrap_or_default(),
            process: request.process,
            replaced,
            has_stopped: request.stopping,
            shares_slots,
        };
        self.peers.record(name.clone(), worker, Heartbeat::default());
        Ok(())
    }

    /// Takes a report from the worker that has the job, and returns the change that follows from it.
    pub fn report(&mut self, job: &Job, status: Option<JobStatus>, removed: bool) -> Option<LakeChange> {
        let served = status
            .as_ref()
            .map_or(0, |status| status.refreshed.min(job.refreshes));
        if let Some(status) = status {
            let report = Report {
                generation: job.generation,
                at: self.peers.now(),
                status: status.bounded(),
            };
            self.reports.insert(job.id, report);
        }
        match removed && job.deleting {
            true => Some(LakeChange::Removed(job.claim())),
            false => (served > job.refreshed).then(|| LakeChange::Refreshed(job.claim(), served)),
        }
    }

    /// Records whether the source of a copy is current. A warning becomes part of the copy's summary.
    pub fn record_source(&mut self, claim: Claim, warning: Option<String>) {
        self.sources.insert(claim.job, (claim.generation, warning));
    }

    /// Records a warning unless this leader checked the source when the run began. A later check says nothing about the copied data.
    pub fn warn_if_source_unchecked(&mut self, claim: Claim) {
        if self.source_warning(claim).is_none() {
            let warning = "the copy may lack changes: the controllers' leader changed during it, so it is unknown whether the follower was current";
            self.record_source(claim, Some(warning.to_owned()));
        }
    }

    /// What this leader has [recorded](Self::record_source) for this run of a copy.
    pub fn source_warning(&self, claim: Claim) -> Option<&Option<String>> {
        let (generation, warning) = self.sources.get(&claim.job)?;
        (*generation == claim.generation).then_some(warning)
    }

    /// Whether a worker has neither stopped nor timed out.
    pub fn is_alive(&self, name: &Name) -> bool {
        self.peers.alive(name).is_some_and(|worker| !worker.has_stopped)
    }

    /// Whether any worker is alive.
    pub fn any_alive(&self) -> bool {
        self.peers.iter().any(|(name, _)| self.is_alive(name))
    }

    /// All but those that have stopped cleanly.
    pub fn list(&self, state: &State) -> Vec<v1::LakeWorkerInfo> {
        let assigned: Vec<&Name> = runnable(state).filter_map(|job| job.worker.as_ref()).collect();
        let describe = |(name, worker): (&Name, &Worker)| v1::LakeWorkerInfo {
            alive: self.is_alive(name),
            jobs: assigned.iter().filter(|other| **other == name).count() as u32,
            ..worker.info.clone()
        };
        let listed = self.peers.iter().filter(|(_, worker)| !worker.has_stopped);
        listed.map(describe).collect()
    }

    /// Forgets what has expired, and returns the assignments to propose.
    pub fn plan(&mut self, state: &State) -> Vec<(Claim, Option<Name>)> {
        let ids: BTreeSet<u64> = state.jobs().map(|(_, job)| job.id).collect();
        self.reports.retain(|id, _| ids.contains(id));
        self.sources.retain(|id, _| ids.contains(id));
        self.peers.forget_silent(MEMORY);
        self.moves(
            runnable(state)
                .map(|job| {
                    (
                        job.claim(),
                        job.worker.as_ref(),
                        matches!(job.spec, Spec::Sync(_)),
                    )
                })
                .collect(),
        )
    }

    /// The moves that give each of `jobs` to a live worker with room, oldest job first. A job stays with a silent worker
    /// while no other can take it, since that one may only be cut off from the controllers.
    fn moves(&self, mut jobs: Vec<(Claim, Option<&Name>, bool)>) -> Vec<(Claim, Option<Name>)> {
        jobs.sort();
        let alive = self.peers.iter().filter(|(name, _)| self.is_alive(name));
        let mut loads: BTreeMap<&Name, (u64, &Worker)> =
            alive.map(|(name, worker)| (name, (0, worker))).collect();
        let mut homeless = Vec::new();
        for (claim, owner, is_sync) in jobs {
            match owner.and_then(|name| loads.get_mut(name)) {
                Some((load, worker)) if *load + worker.cost(is_sync) <= worker.capacity() => {
                    *load += worker.cost(is_sync)
                }
                Some(_) => homeless.push((claim, is_sync, true)),
                None if owner.is_some_and(|name| self.peers.is_awaited(name)) => {}
                None => homeless.push((claim, is_sync, false)),
            }
        }
        let mut moves = Vec::new();
        for (claim, is_sync, is_surplus) in homeless {
            let usable = loads.iter_mut().filter(|(name, (load, worker))| {
                *load + worker.cost(is_sync) <= worker.capacity() && self.peers.is_fresh(name)
            });
            match usable.min_by_key(|(_, (load, worker))| *load * 1_000_000 / worker.capacity()) {
                Some((name, (load, worker))) => {
                    *load += worker.cost(is_sync);
                    moves.push((claim, Some((*name).clone())));
                }
                None if is_surplus => moves.push((claim, None)),
                None => {}
            }
        }
        moves
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::testing::*;

    fn beat(workers: &mut Workers, name: &str, process: u64, second: u64) -> Result<(), Status> {
        let request = v1::RegisterLakeWorkerRequest {
            worker: Some(v1::LakeWorkerInfo {
                max_jobs: 2,
                ..Default::default()
            }),
            process,
            ..Default::default()
        };
        wait(&mut workers.peers, second);
        workers.heartbeat_with(&name.parse().unwrap(), &request, name != "o")
    }

    /// `owners` has a letter for each job, `-` for none, `+` for a sync without one. So has the result, with `.` for a job that stays.
    fn plan(workers: &mut Workers, owners: &str, second: u64) -> String {
        wait(&mut workers.peers, second);
        let names: Vec<Option<Name>> = owners.chars().map(|name| name.to_string().parse().ok()).collect();
        let claims = (0..).map(|job| Claim { job, generation: 0 });
        let jobs = claims
            .zip(&names)
            .zip(owners.chars())
            .map(|((claim, name), letter)| (claim, name.as_ref(), letter == '+'))
            .collect();
        let mut result = vec![".".to_owned(); names.len()];
        for (claim, worker) in workers.moves(jobs) {
            result[claim.job as usize] = worker.map_or("-".to_owned(), String::from);
        }
        result.concat()
    }

    #[test]
    fn jobs_go_to_the_least_loaded_live_worker() {
        let mut workers = Workers::new(TIMEOUTS);
        beat(&mut workers, "a", 1, 1).unwrap();
        assert_eq!(plan(&mut workers, "-x", 1), "a.", "a new leader waits for x");
        assert_eq!(plan(&mut workers, "aaa-", 1), "..-.");
        beat(&mut workers, "b", 2, 1).unwrap();
        assert_eq!(plan(&mut workers, "a----", 1), ".bab.");
        beat(&mut workers, "b", 2, 7).unwrap();
        assert_eq!(plan(&mut workers, "axa", 7), "bb.");
        assert_eq!(plan(&mut workers, "ab-", 20), "...");
        // The leader itself was stalled.
        beat(&mut workers, "a", 1, 20).unwrap();
        workers.peers.advance(Duration::from_secs(40));
        beat(&mut workers, "b", 2, 40).unwrap();
        assert_eq!(plan(&mut workers, "a", 40), ".");
    }

    #[test]
    fn syncs_share_a_slot_unless_the_worker_is_of_an_earlier_release() {
        for (name, expected) in [
            ("a", "a".repeat(16) + "."),
            ("o", "o".to_owned() + &".".repeat(16)),
        ] {
            let mut workers = Workers::new(TIMEOUTS);
            beat(&mut workers, name, 1, 1).unwrap();
            assert_eq!(
                plan(&mut workers, &format!("-{}", "+".repeat(17)), 1),
                format!("{name}{expected}")
            );
            assert_eq!(plan(&mut workers, "+--", 1), format!("{name}{name}."));
        }
    }

    #[test]
    fn a_copy_that_began_under_another_leader_gets_a_warning() {
        let mut workers = Workers::new(TIMEOUTS);
        workers.record_source(
            Claim {
                job: 1,
                generation: 1,
            },
            None,
        );
        let warned = [(1, 1), (1, 2), (2, 1)].map(|(job, generation)| {
            let claim = Claim { job, generation };
            workers.warn_if_source_unchecked(claim);
            workers.source_warning(claim).unwrap().is_some()
        });
        assert_eq!(warned, [false, true, true]);
    }

    #[test]
    fn of_two_processes_with_one_name_the_newer_stays() {
        let mut workers = Workers::new(TIMEOUTS);
        let accepted = [(1, 0), (2, 1), (1, 1), (2, 2), (1, 3), (1, 9)]
            .map(|(process, second)| beat(&mut workers, "a", process, second).is_ok());
        assert_eq!(accepted, [true, true, false, true, false, true]);
    }
}
