//! Agents, computes and the data of branches, and the calls that are on their way to them.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::endpoints::{self, Claim};
use lakebed_controller_core::operations::handover::{self, Replaced};
use lakebed_controller_core::operations::{Action, Report};
use lakebed_placement::Name;
use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Mode};
use lakebed_placement::entry::UpgradeStep;
use lakebed_placement::operation::{Effect, Kind, Operation, OperationId, Primary};
use lakebed_proto::v1;
use lakebed_types::{Lsn, TimelineId};
use rand::Rng;
use tonic::{Code, Status};

use super::driver::Driver;
use super::{Site, TENANT, name};
use crate::Mutant;
use crate::agents::{self, AGENTS};
use crate::clients::entries::finish_import;
use crate::nodes::SAFEKEEPERS;
use crate::rules::{Checked, Rule};

/// Postgres fails to start while this setting names a running operation.
pub const BAD_SETTING: &str = "bad";

type Reply = Result<Report, Status>;

/// What the storage nodes have of a timeline.
#[derive(Clone, Debug, Default)]
pub struct Data {
    commits: u64,
    /// Rises with each start of a primary and each activation. A change of the activation must carry the present value.
    token: u64,
    pub activated_as: Option<Name>,
    pub password: u64,
    has_copied_password: bool,
}

#[derive(Debug)]
pub struct Compute {
    pub timeline: TimelineId,
    pub is_primary: bool,
    pub is_pinned: bool,
    pub settings: BTreeMap<String, String>,
    agent: Name,
}

/// An action, with what the leader read before it sent it.
struct Call {
    due: Duration,
    /// The term of the leader that waits for it.
    awaited_in: Option<u64>,
    operation: Operation,
    action: Action,
    head: Lsn,
    is_active: bool,
    target: Data,
    endpoint: Endpoint,
}

#[derive(Default)]
pub struct Hosts {
    data: BTreeMap<TimelineId, Data>,
    pub computes: BTreeMap<EndpointName, Compute>,
    /// Writers that no agent manages, and whether the safekeepers see each. They do not see a frozen one.
    pub writers: BTreeMap<TimelineId, bool>,
    /// Pinned computes, which their agent starts again once the pausing operation or its leader has ended.
    paused: BTreeMap<EndpointName, (OperationId, u64)>,
    /// An agent's last replacement of each compute.
    replaced: BTreeMap<(Option<Name>, EndpointName), (OperationId, v1::ComputeReplacement)>,
    calls: Vec<Call>,
}

impl Hosts {
    pub fn data(&mut self, timeline: TimelineId) -> &mut Data {
        self.data.entry(timeline).or_default()
    }

    pub fn head(&mut self, site: &Site, timeline: TimelineId) -> Lsn {
        let start = site
            .tenant()
            .timelines
            .get(&timeline)
            .map_or(0, |found| found.start_lsn.0);
        Lsn(start + self.data(timeline).commits)
    }

    pub fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.paused.is_empty()
    }

    pub fn has_compute(&self, timeline: TimelineId) -> bool {
        self.computes.values().any(|compute| compute.timeline == timeline)
    }

    fn primary(&self, timeline: TimelineId) -> Option<(&EndpointName, &Compute)> {
        self.computes
            .iter()
            .find(|(_, compute)| compute.timeline == timeline && compute.is_primary)
    }

    pub fn is_used(&self, timeline: TimelineId) -> bool {
        self.primary(timeline).is_some() || self.writers.get(&timeline) == Some(&true)
    }

    pub fn can_commit(&self, timeline: TimelineId) -> bool {
        self.primary(timeline).is_some() || self.writers.contains_key(&timeline)
    }

    pub fn commit(&mut self, timeline: TimelineId) {
        self.data(timeline).commits += u64::from(self.can_commit(timeline));
    }

    /// Starts an endpoint if the leader grants the claim.
    pub fn start(&mut self, site: &mut Site, driver: &mut Driver, endpoint: &EndpointName) -> Checked<Reply> {
        let Some(found) = site.log.state.find_endpoint(endpoint.as_str()) else {
            return Ok(Err(Status::not_found("no endpoint")));
        };
        let Some(agent) = found.endpoint.agent.clone() else {
            let (generation, agent) = (found.endpoint.generation, agents::name(AGENTS[0]));
            site.log.apply(
                EndpointChange::Assign {
                    name: endpoint.clone(),
                    generation,
                    agent,
                    take_over: false,
                }
                .into(),
            )?;
            return self.start(site, driver, endpoint);
        };
        let (view, timeline) = (driver.view(&site.log), found.timeline.0);
        if self
            .computes
            .get(endpoint)
            .is_some_and(|running| running.agent == agent && running.timeline == timeline)
        {
            return Ok(Ok(Report::Done));
        }
        let (is_primary, mut settings) = (
            found.endpoint.mode == Mode::Primary,
            found.endpoint.options().settings,
        );
        if settings
            .remove(BAD_SETTING)
            .is_some_and(|id| view.running().any(|own| id.parse() == Ok(own.id)))
        {
            return Ok(Err(Status::aborted("Postgres rejects a setting")));
        }
        let is_held = view.is_held(found) && !site.is(Mutant::ClaimIgnoresHold);
        let claim = endpoints::claim(
            &mut driver.core.agents,
            found,
            &agent,
            is_held,
            site.log.unix_micros(),
        );
        if !matches!(claim, Ok(Claim::Granted | Claim::IfUnused)) {
            return Ok(Err(Status::unavailable("the branch is not ready")));
        }
        if !site.is(Mutant::StartSkipsPasswords) {
            self.copy_password(site, driver, endpoint);
        }
        if is_primary {
            self.writers.remove(&timeline);
            self.data(timeline).token += 1;
        }
        site.trace(format_args!("{endpoint} starts on {timeline}"));
        let is_pinned = self.paused.remove(endpoint).is_some();
        let (compute, data) = (
            Compute {
                timeline,
                is_primary,
                is_pinned,
                settings,
                agent,
            },
            self.data(timeline),
        );
        let is_active = data.activated_as.as_ref() == site.tenant().name_of(timeline);
        site.oracle.started(endpoint, &compute, data, is_active)?;
        self.computes.insert(endpoint.clone(), compute);
        Ok(Ok(Report::Done))
    }

    /// Once all operations have ended, no endpoint is held.
    pub fn start_all(&mut self, site: &mut Site, driver: &mut Driver) -> Checked {
        self.computes.clear();
        for endpoint in site
            .log
            .state
            .endpoints()
            .map(|found| found.name.clone())
            .collect::<Vec<_>>()
        {
            let reply = self.start(site, driver, &endpoint)?;
            Rule::OperationsEnd.require(reply.is_ok(), &(endpoint, reply))?;
        }
        Ok(())
    }

    /// Returns whether the endpoint exists.
    fn copy_password(&mut self, site: &Site, driver: &Driver, endpoint: &EndpointName) -> bool {
        let Some(found) = site.log.state.find_endpoint(endpoint.as_str()) else {
            return false;
        };
        if let Some(previous) = driver
            .view(&site.log)
            .passwords_from(found)
            .filter(|id| site.is_live(*id))
        {
            let (password, data) = (self.data(previous).password, self.data(found.timeline.0));
            if !std::mem::replace(&mut data.has_copied_password, true) {
                data.password = password;
            }
        }
        true
    }

    /// A call can be refused, or time out and still arrive at any time.
    pub fn send(&mut self, site: &mut Site, driver: &mut Driver, operation: Operation, action: Action) {
        let (mut due, mut awaited_in) = (site.log.now, Some(driver.term));
        if site.has_trouble() {
            let code = [
                Code::Unavailable,
                Code::Internal,
                Code::DeadlineExceeded,
                Code::DeadlineExceeded,
            ][site.random.random_range(0..4)];
            site.trace(format_args!("{:?} {action:?} fails: {code:?}", operation.id));
            if matches!(action, Action::Start(..) | Action::Handover(_)) {
                site.oracle.excuse_start(operation.id);
            }
            let is_hidden = matches!(action, Action::Activate(..)) && site.is(Mutant::FailedActivationIsDone);
            driver.answered(
                &operation,
                if is_hidden {
                    Ok(Report::Done)
                } else {
                    Err(Status::new(code, "a fault"))
                },
            );
            if code != Code::DeadlineExceeded {
                return;
            }
            (due, awaited_in) = (late(site), None);
        } else if site.has_trouble() {
            due += Duration::from_secs(site.random.random_range(2..6));
        }
        let branch = &operation.branch;
        let endpoint = match &operation.kind {
            Kind::Handover(own) => site.log.state.find_endpoint(own.endpoint.as_str()),
            _ => None,
        };
        let call = Call {
            due,
            awaited_in,
            head: self.head(site, branch.timeline),
            is_active: self.data(branch.timeline).activated_as.as_ref() == Some(&branch.name),
            target: self.data(operation.target.unwrap_or(branch.timeline)).clone(),
            endpoint: endpoint.map(|found| found.endpoint.clone()).unwrap_or_default(),
            operation,
            action,
        };
        self.calls.push(call);
    }

    /// The calls of a deposed leader.
    pub fn delay_calls(&mut self, site: &mut Site) {
        for call in self.calls.iter_mut().filter(|call| call.awaited_in.is_some()) {
            (call.due, call.awaited_in) = (late(site), None);
        }
    }

    pub fn second(&mut self, site: &mut Site, driver: &mut Driver) -> Checked {
        self.computes.retain(|endpoint, compute| {
            let stored = || {
                site.tenant().timelines[&compute.timeline]
                    .endpoints
                    .get(endpoint)?
                    .agent
                    .as_ref()
            };
            site.is_live(compute.timeline) && stored() == Some(&compute.agent)
        });
        for (endpoint, (id, term)) in self.paused.clone() {
            let is_over = term != driver.term || driver.view(&site.log).running().all(|own| own.id != id);
            if is_over
                && !self
                    .start(site, driver, &endpoint)?
                    .is_err_and(|status| status.code() == Code::Unavailable)
            {
                self.paused.remove(&endpoint);
            }
        }
        for call in self
            .calls
            .extract_if(.., |call| call.due <= site.log.now)
            .collect::<Vec<_>>()
        {
            let reply = self.execute(site, driver, &call)?;
            site.trace(format_args!(
                "{:?} {:?} awaited in {:?}: {reply:?}",
                call.operation.id, call.action, call.awaited_in
            ));
            if call.awaited_in.is_some() {
                driver.answered(&call.operation, reply);
            }
        }
        Ok(())
    }

    fn execute(&mut self, site: &mut Site, driver: &mut Driver, call: &Call) -> Checked<Reply> {
        let (id, timeline, is_active) = (call.operation.id, call.operation.branch.timeline, call.is_active);
        let is_current = driver
            .view(&site.log)
            .get(id)
            .is_some_and(|now| now.phase == call.operation.phase);
        let done = |is_done: bool| {
            is_done
                .then_some(Report::Done)
                .ok_or_else(|| Status::unavailable("the branch is not ready"))
        };
        Ok(match &call.action {
            Action::Pause => Ok(Report::Primary(match self.primary(timeline) {
                Some((endpoint, compute)) if compute.is_pinned => {
                    let endpoint = endpoint.clone();
                    self.computes.remove(&endpoint);
                    self.paused.insert(endpoint, (id, call.awaited_in.unwrap_or(0)));
                    Primary::Pinned
                }
                Some(_) if !site.is(Mutant::PauseReportsSuspended) => Primary::Running,
                _ => Primary::Suspended,
            })),
            Action::Stop => {
                if let Some((endpoint, _)) = self
                    .primary(timeline)
                    .filter(|(_, own)| is_current && !own.is_pinned)
                {
                    site.oracle.stopped(id, endpoint.clone());
                }
                self.stop(timeline)
            }
            Action::Fence if site.is(Mutant::SwitchSkipsFence) => done(true),
            Action::Fence => {
                self.writers.remove(&timeline);
                self.computes
                    .retain(|_, own| own.timeline != timeline || !own.is_primary);
                done(true)
            }
            Action::Upgrade { import_as, .. } => {
                let is_done = import_as
                    .as_ref()
                    .map_or(Ok(true), |name| self.import(site, call, name, is_current))?;
                done(is_done).and(Ok(Report::Upgraded {
                    new_bytes: 1,
                    stays_stopped: None,
                }))
            }
            Action::KeepIsolation(name) => {
                let would_be_active = call.target.activated_as.as_ref() == Some(name);
                let kept = if would_be_active {
                    self.activate(call, timeline, None)
                } else {
                    done(true)
                };
                kept.and(Ok(Report::Isolation {
                    is_active,
                    loads_cron: false,
                }))
            }
            Action::PrepareSwitch(target) => {
                let mut reply = done(site.is_ready(*target)).and_then(|_| self.stop(*target));
                if reply.is_ok() && call.operation.kind.upgrade().is_some() {
                    reply = self.activate(call, *target, is_active.then_some(&call.operation.branch.name));
                }
                reply.and(Ok(Report::Head {
                    lsn: call.head,
                    is_active,
                    keep_as: name(&format!("before-{}", id.0)),
                }))
            }
            Action::AwaitTimeline(target) => done(site.is_ready(*target)),
            Action::Activate(target, name) => self.activate(call, *target, Some(name)),
            Action::CopyPasswords(endpoint) => done(self.copy_password(site, driver, endpoint)),
            Action::Start(endpoint, _) | Action::Handover(handover::Call::Start(endpoint)) => {
                self.start(site, driver, endpoint)?
            }
            Action::Handover(handover::Call::Replace { request, .. }) => {
                self.replace(site, driver, call, request, is_current)?
            }
            Action::Place(_) | Action::Analyze(..) => done(true),
            action => panic!("{action:?} has no model"),
        })
    }

    fn stop(&mut self, timeline: TimelineId) -> Reply {
        self.computes
            .retain(|_, own| own.timeline != timeline || own.is_pinned);
        match self.is_used(timeline) {
            true => Err(Status::failed_precondition(
                "a compute runs that was started by hand",
            )),
            false => Ok(Report::Done),
        }
    }

    fn activate(&mut self, call: &Call, timeline: TimelineId, name: Option<&Name>) -> Reply {
        let data = self.data(timeline);
        if data.token != call.target.token && data.activated_as.as_ref() != name {
            return Err(Status::aborted("the configuration has changed"));
        }
        (data.activated_as, data.token) = (name.cloned(), data.token + 1);
        Ok(Report::Done)
    }

    /// Returns whether the import is complete.
    fn import(&mut self, site: &mut Site, call: &Call, name: &Name, is_current: bool) -> Checked<bool> {
        let (timeline, parent, now) = (
            TimelineId(site.random.random()),
            call.operation.branch.timeline,
            site.log.unix_micros(),
        );
        let entry = |step| Effect::Upgrade(TENANT, timeline, step).into_entry(now);
        let begin = UpgradeStep::Begin {
            name: name.clone(),
            parent,
            lsn: call.head,
            last_record: Lsn(1),
            safekeepers: [SAFEKEEPERS[0]].into(),
        };
        if !site.log.append(entry(begin))? {
            return Ok(false);
        }
        // One that arrives after the undo expires instead.
        if is_current {
            site.oracle.imported(call.operation.id, timeline);
        }
        self.data(timeline).password = self.data(parent).password;
        match finish_import(&site.log.state, TENANT, timeline) {
            Some(finish) if !site.has_trouble() && site.log.append(entry(finish.clone()))? => {
                site.reconcile().map(|()| true)
            }
            _ => Ok(false),
        }
    }

    fn replace(
        &mut self,
        site: &mut Site,
        driver: &mut Driver,
        call: &Call,
        request: &v1::HandOverRequest,
        is_current: bool,
    ) -> Checked<Reply> {
        let (id, endpoint): (_, EndpointName) =
            (call.operation.id, request.endpoint.parse().expect("a name"));
        let (key, is_move) = (
            (call.endpoint.agent.clone(), endpoint.clone()),
            !request.to_agent.is_empty(),
        );
        let earlier = self
            .replaced
            .get(&key)
            .filter(|(of, _)| *of == id)
            .map(|(_, reply)| reply.clone());
        // A late duplicate suspends the endpoint, like any late stop.
        let owes_start = is_current && (earlier.is_none() || call.awaited_in.is_some());
        let stops = is_move || earlier.is_none();
        let mut reply = earlier.unwrap_or_default();
        let is_own = |compute: &Compute| Some(&compute.agent) == key.0.as_ref() && !compute.is_pinned;
        if stops && self.computes.get(&endpoint).is_some_and(is_own) {
            let settings = self
                .computes
                .remove(&endpoint)
                .into_iter()
                .flat_map(|stopped| stopped.settings)
                .collect();
            reply.previous.get_or_insert(v1::EndpointOptions {
                settings,
                ..Default::default()
            });
            if owes_start {
                site.oracle.stopped(id, endpoint.clone());
            }
            if !is_move {
                reply.failure = self
                    .start(site, driver, &endpoint)?
                    .err()
                    .map(|status| status.message().to_owned());
            }
        }
        if reply.previous.is_some() {
            self.replaced.insert(key, (id, reply.clone()));
        }
        Ok(Ok(Report::Replaced(Replaced::new(
            call.endpoint.generation,
            reply,
        ))))
    }
}

/// Half of the calls without an answer were executed at once.
fn late(site: &mut Site) -> Duration {
    site.log.now + Duration::from_secs(site.random.random_range(0..80_u64).saturating_sub(40))
}
