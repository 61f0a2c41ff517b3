//! What users may expect, derived from their requests and from the moves of names in the log.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::operations::View;
use lakebed_placement::Name;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::operation::{Kind, Operation, OperationId, Phase};
use lakebed_types::TimelineId;

use super::Site;
use super::hosts::{Compute, Data, Hosts};
use crate::rules::{Checked, Rule};

/// What a client of a timeline must find.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    pub password: Option<u64>,
    /// The user was warned, or has deleted the previous state.
    may_lack_password: bool,
    previous: Option<TimelineId>,
    switched_from: Option<TimelineId>,
    pub settings: BTreeSet<String>,
    pub is_active: bool,
}

struct Request {
    operation: Operation,
    /// Its ID, and the term to which an unstored record's memory is limited.
    key: (String, Option<u64>),
    /// The branch's timeline after the change.
    result: Option<TimelineId>,
    import: Option<TimelineId>,
    /// The compute that it has stopped, until that starts again.
    stopped: Option<EndpointName>,
    is_start_excused: bool,
}

#[derive(Default)]
pub struct Oracle {
    timelines: BTreeMap<TimelineId, Expected>,
    requests: BTreeMap<OperationId, Request>,
    acted: BTreeMap<(String, Option<u64>), OperationId>,
}

impl Oracle {
    pub fn expected(&mut self, timeline: TimelineId) -> &mut Expected {
        self.timelines.entry(timeline).or_default()
    }

    pub fn admitted(&mut self, operation: &Operation, request: String, is_stored: bool) {
        let key = (request, (!is_stored).then_some(operation.term));
        let request = Request {
            operation: operation.clone(),
            key,
            result: None,
            import: None,
            stopped: None,
            is_start_excused: false,
        };
        self.requests.insert(operation.id, request);
    }

    pub fn imported(&mut self, id: OperationId, timeline: TimelineId) {
        self.requests
            .entry(id)
            .and_modify(|request| request.import = Some(timeline));
    }

    pub fn stopped(&mut self, id: OperationId, endpoint: EndpointName) {
        self.requests
            .entry(id)
            .and_modify(|request| request.stopped = Some(endpoint));
    }

    /// A fault or the user has prevented the start.
    pub fn excuse_start(&mut self, id: OperationId) {
        self.requests
            .entry(id)
            .and_modify(|request| request.is_start_excused = true);
    }

    /// A user has deleted a branch, or without one the tenant.
    pub fn deleted(&mut self, timeline: Option<TimelineId>) {
        // A previous state inherits settings only while it and its successor are live.
        let pairs: Vec<_> = self
            .timelines
            .iter()
            .flat_map(|(id, expected)| {
                [expected.previous, expected.switched_from].map(|old| Some([old?, *id]))
            })
            .flatten()
            .collect();
        for [previous, _] in pairs
            .into_iter()
            .filter(|pair| timeline.is_none_or(|id| pair.contains(&id)))
        {
            self.expected(previous).settings.clear();
        }
        for expected in self.timelines.values_mut() {
            expected.may_lack_password |= timeline.is_some() && expected.previous == timeline;
        }
        for request in self.requests.values_mut() {
            request.import.take_if(|import| timeline == Some(*import));
            request.is_start_excused |=
                timeline.is_none_or(|id| id == request.result.unwrap_or(request.operation.branch.timeline));
        }
    }

    fn act(&mut self, id: OperationId) -> Checked {
        let request = &self.requests[&id];
        Rule::RequestsActOnce.require(
            *self.acted.entry(request.key.clone()).or_insert(id) == id,
            &request.operation,
        )
    }

    /// An endpoint admits clients.
    pub fn started(
        &mut self,
        endpoint: &EndpointName,
        compute: &Compute,
        data: &Data,
        is_active: bool,
    ) -> Checked {
        for request in self.requests.values_mut() {
            request.stopped.take_if(|stopped| stopped == endpoint);
        }
        let expected = &*self.expected(compute.timeline);
        let detail = (endpoint, compute, data, expected);
        let has_password = expected.password.is_none_or(|password| password == data.password);
        Rule::PasswordsPrecedeClients.require(has_password || expected.may_lack_password, &detail)?;
        let has_settings = expected
            .settings
            .iter()
            .all(|name| compute.settings.contains_key(name));
        Rule::SettingsPrecedeClients.require(has_settings || !compute.is_primary, &detail)?;
        Rule::IsolationPrecedesClients.require(is_active == expected.is_active, &detail)
    }
}

/// The present name of the timeline that an operation's request found.
pub fn name_now(site: &Site, id: OperationId) -> Option<Name> {
    let timeline = site.oracle.requests.get(&id)?.operation.branch.timeline;
    site.tenant().name_of(timeline).cloned()
}

/// An entry of this operation has been applied. It may move the name once, and then only discard its own previous state.
pub fn applied(site: &mut Site, hosts: &mut Hosts, id: OperationId, name_before: Option<Name>) -> Checked {
    match site
        .oracle
        .requests
        .get(&id)
        .filter(|_| name_now(site, id) != name_before)
    {
        None => Ok(()),
        Some(Request { result: None, .. }) => changed(site, hosts, id),
        Some(Request { operation, .. }) => {
            let discarded = operation
                .kind
                .replacement()
                .filter(|new| new.discard)
                .map(|new| &new.keep_as);
            Rule::OperationsExcludeEachOther.require(discarded == name_before.as_ref(), operation)
        }
    }
}

/// An entry of this operation has moved its branch's name.
fn changed(site: &mut Site, hosts: &mut Hosts, id: OperationId) -> Checked {
    site.oracle.act(id)?;
    let operation = site.oracle.requests[&id].operation.clone();
    let (old, name) = (operation.branch.timeline, &operation.branch.name);
    let new = site.tenant().branches.get(name).copied().unwrap_or(old);
    site.oracle
        .requests
        .entry(id)
        .and_modify(|request| request.result = Some(new));
    Rule::ComputesStopBeforeChange.require(!hosts.has_compute(old) && !hosts.has_compute(new), &operation)?;
    // The user has changed the previous state of an operation that is stuck.
    for successor in site.oracle.timelines.values_mut() {
        successor.may_lack_password |= successor.previous == Some(old);
    }
    let mut expected = site.oracle.expected(old).clone();
    match &operation.kind {
        Kind::Rename(_) => return Ok(()),
        Kind::Restore(replacement) | Kind::Reset(replacement) => {
            expected
                .settings
                .extend(site.oracle.expected(replacement.settings_from).settings.clone());
            expected.may_lack_password |= site.oracle.expected(new).may_lack_password;
            (expected.previous, expected.is_active) = (Some(old), operation.activate_as.is_some());
        }
        kind => {
            let fork = site.log.state.branch_lsn(new, &site.tenant().timelines[&new]);
            Rule::SwitchKeepsCommits.require(
                fork == hosts.head(site, old) && !hosts.can_commit(old),
                &operation,
            )?;
            // An unstored switch may end with its leader before the previous state has its settings.
            if site.oracle.requests[&id].key.1.is_some() {
                site.oracle.expected(old).settings.clear();
            }
            expected.switched_from = Some(old);
            // A user's target stays as it is.
            if kind.upgrade().is_none() {
                (expected.password, expected.is_active) =
                    (None, hosts.data(new).activated_as.as_ref() == Some(name));
            }
        }
    }
    *site.oracle.expected(new) = expected;
    if !site.is_live(old) {
        site.oracle.expected(old).settings.clear();
    }
    let previous = site.oracle.expected(old);
    (previous.password, previous.is_active) = (None, false);
    Ok(())
}

pub fn check_exclusion(view: View<'_>, record: &Operation) -> Checked {
    let changing = |own: &Operation| {
        let timeline = own
            .target
            .filter(|_| own.is_changed)
            .unwrap_or(own.branch.timeline);
        (own.phase < Phase::Analyzing && !own.kind.only_reads()).then_some(timeline)
    };
    let rival = view.running().find(|other| match (&record.kind, &other.kind) {
        _ if other.id == record.id || changing(record).is_none() => false,
        _ if record.supersedes == Some(other.id) || other.supersedes == Some(record.id) => false,
        (Kind::Handover(own), Kind::Handover(other)) => own.endpoint == other.endpoint,
        _ => changing(record) == changing(other),
    });
    Rule::OperationsExcludeEachOther.require(rival.is_none(), &(record, rival))
}

/// A revision of a record has been stored.
pub fn stored(site: &mut Site, record: &Operation) -> Checked {
    let has_warning = record
        .notices
        .iter()
        .any(|line| line.split(' ').take(4).eq(["could", "not", "keep", "passwords"]));
    if let (true, Some(target)) = (has_warning, record.target) {
        site.oracle.expected(target).may_lack_password = true;
    }
    // The user has replaced the branch again, and found it stopped.
    record
        .supersedes
        .into_iter()
        .for_each(|earlier| site.oracle.excuse_start(earlier));
    let Some(request) = site
        .oracle
        .requests
        .get(&record.id)
        .filter(|_| !record.is_running())
    else {
        return Ok(());
    };
    if !record.kind.only_reads() && !matches!(record.kind, Kind::Handover(_)) {
        let has_traces =
            request.result.is_some() || request.import.is_some_and(|import| site.is_live(import));
        Rule::FailureChangesNothing.require(record.is_changed || !has_traces, record)?;
        Rule::RequestsActOnce.require(record.failure.is_some() || request.result.is_some(), record)?;
    }
    // An isolated result waits for a connection.
    let must_run = request
        .result
        .is_none_or(|result| site.oracle.timelines[&result].is_active);
    Rule::StoppedComputesResume.require(
        !must_run || request.stopped.is_none() || request.is_start_excused,
        record,
    )?;
    match record.failure {
        Some(_) => Ok(()),
        None => site.oracle.act(record.id),
    }
}
