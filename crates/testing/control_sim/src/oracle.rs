//! What users may expect, derived from their requests and from the moves of names in the log.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::operations::View;
use lakebed_page_client::configuration::is_active;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::operation::{Kind, Operation, OperationId, Phase};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Command, Name, Tenant};
use lakebed_types::{TenantId, TimelineId};

use crate::agents::Compute;
use crate::log;
use crate::rules::{Checked, Rule};
use crate::site::Site;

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
    has_ended: bool,
    /// The branch's timeline after the change.
    result: Option<TimelineId>,
    import: Option<TimelineId>,
    /// The compute that it has stopped, until that starts again.
    stopped: Option<String>,
    is_start_excused: bool,
}

#[derive(Default)]
pub struct Oracle {
    /// The only one that it watches.
    pub tenant: Option<TenantId>,
    timelines: BTreeMap<TimelineId, Expected>,
    requests: BTreeMap<OperationId, Request>,
    acted: BTreeMap<(String, Option<u64>), OperationId>,
}

impl Oracle {
    pub fn expected(&mut self, timeline: TimelineId) -> &mut Expected {
        self.timelines.entry(timeline).or_default()
    }

    fn admitted(&mut self, operation: &Operation, is_stored: bool) {
        let id = operation
            .request
            .as_ref()
            .map_or(operation.id.to_string(), |tag| tag.id.clone());
        self.requests.entry(operation.id).or_insert_with(|| Request {
            operation: operation.clone(),
            key: (id, (!is_stored).then_some(operation.term)),
            has_ended: false,
            // A leader adopts what its predecessor has left of an unstored operation.
            result: operation.target.filter(|_| operation.is_changed),
            import: None,
            stopped: None,
            is_start_excused: false,
        });
    }

    pub fn imported(&mut self, id: OperationId, timeline: TimelineId) {
        self.requests
            .entry(id)
            .and_modify(|request| request.import = Some(timeline));
    }

    pub fn stopped(&mut self, id: OperationId, endpoint: &str) {
        self.requests
            .entry(id)
            .and_modify(|request| request.stopped = Some(endpoint.to_owned()));
    }

    /// A fault or the user has prevented the start.
    pub fn excuse_start(&mut self, id: OperationId) {
        self.requests
            .entry(id)
            .and_modify(|request| request.is_start_excused = true);
    }

    /// A start has failed for a reason that no operation caused.
    pub fn excuse_endpoint(&mut self, endpoint: &str) {
        for request in self.requests.values_mut() {
            request.is_start_excused |= request.stopped.as_deref() == Some(endpoint);
        }
    }

    /// A user has deleted a branch, or without one the tenant.
    fn deleted(&mut self, timeline: Option<TimelineId>) {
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
}

/// The watched tenant, unless its users may have lost changes.
fn tenant(site: &Site) -> Option<&Tenant> {
    site.log
        .state
        .tenants
        .get(&site.oracle.tenant?)
        .filter(|_| !site.has_lost_changes)
}

/// The names of its live timelines.
fn names(site: &Site) -> BTreeMap<TimelineId, Name> {
    let live = tenant(site).filter(|it| it.purge_unix_micros.is_none());
    live.iter()
        .flat_map(|it| &it.branches)
        .map(|(name, id)| (*id, name.clone()))
        .collect()
}

/// Whether a message may have been lost or late since shortly before an operation began.
fn was_disturbed(site: &Site, operation: &Operation) -> bool {
    !site.network.calm_from.is_zero()
        && site.network.calm_from.as_micros() as i64 + 15_000_000 > operation.began_unix_micros
}

/// An endpoint admits clients.
pub fn started(site: &mut Site, compute: &Compute) {
    observe(site);
    for request in site.oracle.requests.values_mut() {
        request
            .stopped
            .take_if(|stopped| *stopped == compute.endpoint.name);
    }
    // A replica whose claim was granted long ago exits at once.
    let Some(name) = names(site)
        .remove(&compute.timeline)
        .filter(|name| name.as_str() == compute.endpoint.branch)
    else {
        return;
    };
    let (data, expected) = (
        &site.timelines[compute.timeline],
        &*site.oracle.expected(compute.timeline),
    );
    let detail = (compute, data, expected);
    let has_password = expected.password.is_none_or(|password| password == data.password);
    let has_settings = expected
        .settings
        .iter()
        .all(|name| compute.settings.contains_key(name));
    let is_replica = compute.writer.is_none();
    let checked = [
        Rule::PasswordsPrecedeClients.require(has_password || expected.may_lack_password, &detail),
        Rule::SettingsPrecedeClients.require(has_settings || is_replica, &detail),
        Rule::IsolationPrecedesClients.require(
            is_active(name.as_str(), &data.configuration) == expected.is_active,
            &detail,
        ),
    ];
    checked.into_iter().for_each(|checked| site.check(checked));
}

/// Takes the latest revisions of the leader's operations, and returns those that run.
pub fn observe(site: &mut Site) -> Vec<Operation> {
    let is_new = |it: &&Operation| {
        Some(it.branch.tenant) == site.oracle.tenant
            && site
                .oracle
                .requests
                .get(&it.id)
                .is_none_or(|known| !known.has_ended)
    };
    let records: Vec<_> = site.operations(|view| {
        let own = view
            .all()
            .filter(is_new)
            .filter(|it| tenant(site).is_some() && (!view.is_unstored(it.id) || site.group.is_active()));
        own.map(|it| (it.clone(), !view.is_unstored(it.id), check_exclusion(view, it)))
            .collect()
    });
    let mut running = Vec::new();
    for (record, is_stored, exclusion) in records {
        site.oracle.admitted(&record, is_stored);
        let checked = exclusion.and(stored(site, &record));
        site.check(checked);
        site.oracle
            .requests
            .entry(record.id)
            .and_modify(|it| it.has_ended = !record.is_running());
        running.extend(record.is_running().then_some(record));
    }
    running
}

/// The branches' names and the running operations before an entry.
pub struct Before(BTreeMap<TimelineId, Name>, Vec<Operation>);

pub fn before(site: &mut Site, entry: &LogEntry) -> Before {
    if let Some(operation) = log::operation(entry) {
        site.oracle.admitted(operation, true);
    }
    Before(names(site), observe(site))
}

/// An operation may move its branch's name once, and then only discard its own previous state.
pub fn after(site: &mut Site, entry: &LogEntry, Before(before, running): Before) {
    let now = names(site);
    let is_expiry = matches!(log::command(entry), Some(Command::ExpireBranch { .. }))
        || matches!(log::table_change(entry), Some(TableChange::Expiry(..)));
    for (&timeline, name) in before.iter().filter(|(id, name)| now.get(id) != Some(name)) {
        let is_moved = now.contains_key(&timeline) || now.values().any(|other| other == name);
        let mover = running
            .iter()
            .find(|it| is_moved && it.branch.timeline == timeline && it.phase == Phase::Changing);
        let checked = match (mover, log::operation(entry)) {
            (Some(operation), _) => changed(site, operation.id),
            (None, Some(operation)) if operation.branch.timeline == timeline => {
                let discarded = operation
                    .kind
                    .replacement()
                    .filter(|new| new.discard)
                    .map(|new| &new.keep_as);
                Rule::OperationsExcludeEachOther.require(discarded == Some(name), operation)
            }
            (None, None) if !is_moved => {
                site.oracle.deleted((!now.is_empty()).then_some(timeline));
                let busy = running.iter().find(|it| is_expiry && it.concerns(timeline));
                Rule::OperationsExcludeExpiry.require(busy.is_none(), &busy)
            }
            _ => Ok(()),
        };
        site.check(checked);
    }
    observe(site);
}

/// An entry of this operation has moved its branch's name.
fn changed(site: &mut Site, id: OperationId) -> Checked {
    site.oracle.act(id)?;
    let operation = site.oracle.requests[&id].operation.clone();
    let (old, name) = (operation.branch.timeline, &operation.branch.name);
    let new = tenant(site)
        .and_then(|it| it.branches.get(name))
        .copied()
        .unwrap_or(old);
    site.oracle
        .requests
        .entry(id)
        .and_modify(|request| request.result = Some(new));
    // No agent that is cut off can be told, but the safekeepers show its primary.
    let is_known = |it: &Compute| {
        it.writer
            .as_ref()
            .map_or(!was_disturbed(site, &operation), |writer| {
                !site.timelines.has_fenced(writer)
            })
    };
    let left = site
        .agents
        .computes()
        .find(|it| [old, new].contains(&it.timeline) && is_known(it));
    Rule::ComputesStopBeforeChange.require(left.is_none(), &(&operation, left))?;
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
            let fork = site
                .log
                .state
                .branch_lsn(new, site.timeline(new).expect("the result"));
            Rule::SwitchKeepsCommits.require(
                fork == site.timelines[old].head() && !site.timelines[old].can_commit(),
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
                    (None, is_active(name.as_str(), &site.timelines[new].configuration));
            }
        }
    }
    *site.oracle.expected(new) = expected;
    if !names(site).contains_key(&old) {
        site.oracle.expected(old).settings.clear();
    }
    let previous = site.oracle.expected(old);
    (previous.password, previous.is_active) = (None, false);
    Ok(())
}

fn check_exclusion(view: View<'_>, record: &Operation) -> Checked {
    let changing = |own: &Operation| {
        let timeline = own
            .target
            .filter(|_| own.is_changed)
            .unwrap_or(own.branch.timeline);
        (own.phase < Phase::Analyzing && own.kind.is_exclusive()).then_some(timeline)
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
fn stored(site: &mut Site, record: &Operation) -> Checked {
    let has_warning = record
        .notices
        .iter()
        .any(|line| line.split(' ').take(4).eq(["could", "not", "keep", "passwords"]));
    if let (true, Some(target)) = (has_warning, record.target) {
        site.oracle.expected(target).may_lack_password = true;
    }
    if let Some(target) = record.target
        && record
            .notices
            .iter()
            .any(|it| it.starts_with("the source was purged"))
    {
        site.oracle.expected(target).settings.clear();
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
    if record.kind.is_exclusive() && !matches!(record.kind, Kind::Handover(_)) {
        let has_traces = request.result.is_some()
            || request
                .import
                .is_some_and(|import| names(site).contains_key(&import));
        Rule::FailureChangesNothing.require(record.is_changed || !has_traces, record)?;
        Rule::RequestsActOnce.require(record.failure.is_some() || request.result.is_some(), record)?;
    }
    // An isolated result waits for a connection.
    let must_run = request
        .result
        .is_none_or(|result| site.oracle.timelines.get(&result).is_some_and(|it| it.is_active));
    let has_no_room = |text: &String| text.contains("has room for");
    let is_excused = request.is_start_excused
        || was_disturbed(site, record)
        || record
            .notices
            .iter()
            .chain(record.failure.as_ref().map(|it| &it.message))
            .any(has_no_room);
    Rule::StoppedComputesResume.require(!must_run || request.stopped.is_none() || is_excused, record)?;
    match record.failure {
        Some(_) => Ok(()),
        None => site.oracle.act(record.id),
    }
}
