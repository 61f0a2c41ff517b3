//! One leader: it asks the core for steps, and carries them to the log and the hosts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lakebed_controller_core::operations::{self as core, Context, Report, Step, View, compat};
use lakebed_controller_core::{Leader, endpoints, expiry};
use lakebed_placement::entry::LogEntry;
use lakebed_placement::operation::{Effect, Operation, OperationChange, OperationId, Operations, Phase};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Command, Outcome, Rejection};
use lakebed_types::TimelineId;
use rand::Rng;
use tonic::Status;

use super::hosts::Hosts;
use super::{GRACE_MICROS, Site, TENANT, oracle};
use crate::Mutant;
use crate::agents::{self, AGENTS};
use crate::leader::TIMEOUTS;
use crate::log::Log;
use crate::rules::{Checked, Rule};

/// An entry on its way to the log.
struct Proposal {
    id: OperationId,
    record: Option<Operation>,
    effect: Option<Effect>,
    /// The phase that gets the answer, unless a request has proposed it.
    from: Option<Phase>,
}

/// What an operation's driver is doing in a phase.
enum Activity {
    Calling,
    Answered(Result<Report, Status>),
    Rejected(Rejection),
    PausedUntil(Duration),
}

/// An expiry whose branch is being checked for computes.
struct Expiry {
    timeline: TimelineId,
    settled: Option<Vec<OperationId>>,
    /// Once the branch was found unused: whether an operation was running on it.
    was_busy: Option<bool>,
}

pub struct Driver {
    pub term: u64,
    pub core: Leader,
    /// The operations for which a client waits.
    pub attended: BTreeSet<OperationId>,
    has_heard_agents: bool,
    activities: BTreeMap<OperationId, (Phase, Activity)>,
    proposals: VecDeque<Proposal>,
    expiry: Option<Expiry>,
}

impl Driver {
    pub fn new(term: u64) -> Driver {
        Driver {
            term,
            core: Leader::new(TIMEOUTS),
            attended: BTreeSet::new(),
            has_heard_agents: false,
            activities: BTreeMap::new(),
            proposals: VecDeque::new(),
            expiry: None,
        }
    }

    pub fn view<'a>(&'a self, log: &'a Log) -> View<'a> {
        View::new(log.state.0.tables().operations(), &self.core.operations)
    }

    fn context<'a>(&'a self, log: &'a Log, id: OperationId) -> Context<'a> {
        let mut context = Context::new(
            &log.state,
            self.view(log),
            &self.core.agents,
            self.term,
            log.unix_micros(),
        );
        // Some controllers are configured without a grace period.
        context.purge_unix_micros = (self.term % 3 != 2).then(|| log.unix_micros() + GRACE_MICROS);
        context.is_attended = self.attended.contains(&id);
        context
    }

    pub fn is_idle(&self, site: &Site) -> bool {
        self.has_heard_agents && self.proposals.is_empty() && self.view(&site.log).running().next().is_none()
    }

    pub fn hear_agents(&mut self, site: &Site) {
        for agent in AGENTS {
            let request = agents::heartbeat(0, std::iter::empty());
            endpoints::heartbeat(&mut self.core, &site.log.state, &agents::name(agent), request)
                .expect("a valid heartbeat");
        }
        self.has_heard_agents = true;
    }

    /// Elects another leader, which commits some of this one's last proposals.
    pub fn replace(&mut self, site: &mut Site, hosts: &mut Hosts) -> Checked {
        self.proposals
            .truncate(site.random.random_range(0..=self.proposals.len()));
        self.commit(site, hosts)?;
        *self = Driver::new(self.term + 1);
        hosts.delay_calls(site);
        if site.one_in(10) {
            site.log.now += Duration::from_secs(130);
        }
        site.trace(format_args!("election {}", self.term));
        Ok(())
    }

    fn adopt(&mut self, Site { log, .. }: &Site) {
        compat::adopt(
            &mut self.core,
            &log.state,
            log.state.0.tables().operations(),
            self.term,
            log.unix_micros(),
        );
    }

    /// Takes a request. Returns whether it begins an operation.
    pub fn request(&mut self, site: &mut Site, hosts: &mut Hosts, mut new: Operation) -> Checked<bool> {
        // Requests take turns, unless the earlier one has timed out.
        if self.proposals.iter().any(|earlier| earlier.from.is_none()) && !site.has_trouble() {
            self.commit(site, hosts)?;
        }
        self.adopt(site);
        let (id, tag) = (new.id, new.request.clone().expect("a tag"));
        new.request.take_if(|_| site.is(Mutant::RequestLosesItsId));
        if let Some(known) = core::repeated(self.view(&site.log), TENANT, &tag)
            .expect("the same arguments")
            .map(|known| known.id)
        {
            self.attended.insert(known);
            return Ok(false);
        }
        let (mut context, none) = (self.context(&site.log, id), Operations::default());
        if site.is(Mutant::AdmissionSeesNoOperations) {
            context.view = View::new(&none, &none);
        }
        // A restore is also answered from its timeline.
        let (Ok(new), None) = (core::admit(context, new), site.tenant().requested(&tag.id)) else {
            return Ok(false);
        };
        let is_stored = site.log.state.0.tables().is_enabled();
        site.oracle.admitted(&new, tag.id, is_stored);
        self.attended.insert(id);
        match is_stored {
            true => self.store(site, OperationChange::new(new, None), None)?,
            false => self.remember(site, new)?,
        }
        Ok(true)
    }

    pub fn cancel(&mut self, site: &mut Site, operation: &Operation) -> Checked {
        let Ok(Some(next)) = core::cancel(operation) else {
            return Ok(());
        };
        site.log.record(&format_args!("Cancel"), &next.id);
        // A cancelled handover reverts no options, so its start may fail.
        if next.is_changed || operation.phase == Phase::Replacing {
            site.oracle.excuse_start(next.id);
        }
        self.store(site, OperationChange::new(next, None), None)
    }

    fn store(&mut self, site: &mut Site, change: OperationChange, from: Option<Phase>) -> Checked {
        let (id, mut effect) = (change.operation.id, change.effect);
        effect.take_if(|_| match from {
            Some(Phase::Inheriting) => site.is(Mutant::InheritanceIsDropped),
            Some(Phase::Reverting) => site.is(Mutant::RollbackIsDropped),
            Some(Phase::Undoing) => site.is(Mutant::UndoIsDropped),
            _ => false,
        });
        if effect.is_none() && self.view(&site.log).is_unstored(id) {
            return self.remember(site, change.operation);
        }
        self.proposals.push_back(Proposal {
            id,
            record: Some(change.operation),
            effect,
            from,
        });
        Ok(())
    }

    fn remember(&mut self, site: &mut Site, record: Operation) -> Checked {
        if !self.core.operations.accepts(&record) {
            return Ok(());
        }
        site.trace(format_args!("unstored {record:?}"));
        self.core.operations.put(record.clone(), site.log.unix_micros());
        self.stored(site, &record)
    }

    fn stored(&mut self, site: &mut Site, record: &Operation) -> Checked {
        self.pause(site, record);
        oracle::check_exclusion(self.view(&site.log), record)?;
        oracle::stored(site, record)
    }

    fn pause(&mut self, site: &Site, record: &Operation) {
        self.activities.remove(&record.id);
        if record.obstacle.is_some() {
            let pause = Activity::PausedUntil(site.log.now + core::retry_pause(record));
            self.activities.insert(record.id, (record.phase, pause));
        }
    }

    fn commit(&mut self, site: &mut Site, hosts: &mut Hosts) -> Checked {
        while let Some(Proposal {
            id,
            record,
            effect,
            from,
        }) = self.proposals.pop_front()
        {
            let (is_answered, is_unstored) = (!site.has_trouble(), self.view(&site.log).is_unstored(id));
            if !is_answered && site.one_in(2) {
                continue;
            }
            let at_unix_micros = site.log.unix_micros();
            let entry = match record.clone().filter(|_| !is_unstored) {
                Some(record) => LogEntry::Tables {
                    at_unix_micros,
                    change: TableChange::Operation(OperationChange::new(record, effect).into()),
                },
                None => effect.expect("an effect").into_entry(at_unix_micros),
            };
            let name_before = oracle::name_now(site, id);
            let outcome = site.log.commit(&entry)?;
            oracle::applied(site, hosts, id, name_before)?;
            match (outcome, record, from) {
                (Ok(Outcome::Applied), Some(record), _) if !is_unstored => self.stored(site, &record)?,
                (Ok(_), Some(record), _) if is_unstored && is_answered => self.remember(site, record)?,
                (Err(rejection), _, Some(phase)) if is_answered => {
                    self.activities.insert(id, (phase, Activity::Rejected(rejection)));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn answered(&mut self, operation: &Operation, result: Result<Report, Status>) {
        if let Some((phase, activity @ Activity::Calling)) = self.activities.get_mut(&operation.id)
            && *phase == operation.phase
        {
            *activity = Activity::Answered(result);
        }
    }

    pub fn second(&mut self, site: &mut Site, hosts: &mut Hosts) -> Checked {
        if !self.has_heard_agents && site.one_in(2) {
            self.hear_agents(site);
        }
        if !site.has_trouble() {
            self.commit(site, hosts)?;
        }
        self.adopt(site);
        let running = self.view(&site.log).running().filter(|operation| {
            self.proposals
                .iter()
                .all(|own| own.id != operation.id || own.from.is_none())
                && (operation.term == self.term || !site.is(Mutant::LeaderForgetsOperations))
        });
        for operation in running.cloned().collect::<Vec<_>>() {
            self.step(site, hosts, operation)?;
        }
        self.expire(site, hosts)
    }

    fn step(&mut self, site: &mut Site, hosts: &mut Hosts, operation: Operation) -> Checked {
        let (id, phase, context) = (
            operation.id,
            operation.phase,
            self.context(&site.log, operation.id),
        );
        let next = match self
            .activities
            .get(&id)
            .filter(|(of, _)| *of == phase)
            .map(|(_, activity)| activity)
        {
            Some(Activity::Calling) => return Ok(()),
            Some(Activity::Answered(result)) => Some(core::after(context, &operation, result.clone())),
            Some(Activity::Rejected(rejection)) => core::rejected(
                context,
                &operation,
                rejection,
                &Status::failed_precondition(rejection.to_string()),
            ),
            Some(Activity::PausedUntil(at))
                if site.log.now < *at && core::interruption(context, &operation).is_none() =>
            {
                return Ok(());
            }
            _ => {
                match core::next(context, &operation) {
                    Step::Store(change) => self.store(site, *change, Some(phase))?,
                    Step::Propose(effect) => self.proposals.push_back(Proposal {
                        id,
                        record: None,
                        effect: Some(*effect),
                        from: Some(phase),
                    }),
                    Step::Act(action) => {
                        self.activities.insert(id, (phase, Activity::Calling));
                        hosts.send(site, self, operation, action);
                    }
                    _ => {}
                }
                return Ok(());
            }
        };
        match next.filter(|next| *next != operation) {
            Some(next) => self.store(site, OperationChange::new(next, None), Some(phase))?,
            None => self.pause(site, &operation),
        }
        Ok(())
    }

    /// Takes one step towards a deletion that is due, so that operations can come between the steps.
    fn expire(&mut self, site: &mut Site, hosts: &Hosts) -> Checked {
        if site.one_in(2) {
            return Ok(());
        }
        let (pending, none, truth) = (self.expiry.take(), Operations::default(), self.view(&site.log));
        let view = if site.is(Mutant::ExpirySeesNoOperations) {
            View::new(&none, &none)
        } else {
            truth
        };
        let Some(mut expiry) = pending else {
            let (mut due, _) = expiry::permitted(&site.log.state, site.log.unix_micros(), Duration::MAX);
            if !due.is_empty() {
                let due = due.swap_remove(site.random.random_range(0..due.len()));
                match due.must_be_unused(&site.log.state) {
                    Some(timeline) => {
                        self.expiry = Some(Expiry {
                            timeline,
                            settled: view.settled(timeline),
                            was_busy: None,
                        })
                    }
                    None => drop(site.log.apply(due.command)?),
                }
            }
            return Ok(());
        };
        let timeline = expiry.timeline;
        let is_busy = truth
            .running()
            .any(|own| own.branch.timeline == timeline || own.target == Some(timeline));
        match expiry.was_busy.replace(is_busy) {
            None => self.expiry = Some(expiry).filter(|_| !hosts.is_used(timeline)),
            Some(was_busy) if expiry.settled.is_some() && expiry.settled == view.settled(timeline) => {
                let has_expired = site.log.apply(Command::ExpireBranch {
                    tenant: TENANT,
                    timeline,
                })?;
                Rule::OperationsExcludeExpiry.require(!(has_expired && (was_busy || is_busy)), &timeline)?;
            }
            Some(_) => {}
        }
        Ok(())
    }
}
