//! Followers as users see them.

use std::cmp::Reverse;

use lakebed_placement::State;
use lakebed_placement::followers::{FeedOptions, Follower, Stage};
use lakebed_placement::operation::follow::Goal;
use lakebed_placement::operation::{Operation, Phase};
use lakebed_placement::replicated::Tables;
use lakebed_proto::v1::{self, FollowerPhase};

use super::{Feeds, is_fed};
use crate::inheritance::primary_of;

const MAX_LINE_BYTES: usize = 1024;
const MAX_FINDINGS: usize = 64;

/// A source can influence the text, and people read it on a terminal.
pub(super) fn line(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_LINE_BYTES)].replace(char::is_control, " ")
}

/// Limits a report's size, and puts the most severe findings first.
pub(super) fn bounded(mut report: v1::FeedReport) -> v1::FeedReport {
    report.broken = line(&report.broken);
    if let Some(progress) = &mut report.progress {
        progress.findings.sort_by_key(|finding| Reverse(finding.severity));
        progress.findings.truncate(MAX_FINDINGS);
        let findings = progress
            .findings
            .iter_mut()
            .flat_map(|it| [&mut it.check, &mut it.message, &mut it.fix]);
        for text in findings.chain([&mut progress.error, &mut progress.activity, &mut progress.host]) {
            *text = line(text);
        }
    }
    report
}

/// The options as the schema has them.
pub fn options(options: &FeedOptions) -> v1::FollowerOptions {
    v1::FollowerOptions {
        logical: options.logical,
        every_seconds: options.every_seconds,
        allow_unlimited_retention: options.allow_unlimited_retention,
        slot: options.slot.clone(),
        admin_role: options.admin_role.clone(),
        databases: options.databases.clone(),
        max_rate_kib: options.max_rate_kib,
    }
}

/// The scope as the schema has it.
pub fn scope(options: &FeedOptions) -> Option<v1::FollowerScope> {
    let (own, mut wire) = (options.scope.clone()?, v1::FollowerScope::default());
    (wire.omitted_schemas, wire.omitted_extensions) = (own.omitted_schemas, own.omitted_extensions);
    wire.publication = own.publication;
    Some(wire)
}

/// All that the leader knows without asking a node.
pub fn describe(feeds: &Feeds, state: &State, tables: &Tables, row: &Follower) -> v1::FollowerInfo {
    let (branch, operation) = (&row.branch, tables.operations().of_follower(row.id));
    let promotion = operation.filter(|it| {
        it.kind
            .follow()
            .is_some_and(|own| matches!(own.goal, Goal::Promote(_)))
    });
    let report = feeds.report(row).filter(|_| is_fed(tables, row));
    let progress = report.and_then(|(_, report)| report.progress.clone());
    let lacks_agent = is_fed(tables, row)
        && match &row.agent {
            Some(agent) => feeds.peers.condition(agent).is_down(),
            // An assignment normally follows within milliseconds.
            None => {
                !feeds.peers.is_new()
                    && feeds.peers.iter().all(|(agent, ())| {
                        let load = tables
                            .followers()
                            .all()
                            .filter(|row| row.agent.as_ref() == Some(agent));
                        !feeds.peers.is_fresh(agent)
                            || row.options.scope.is_some() && feeds.without_scopes.contains(agent)
                            || load.count() >= super::MAX_FEEDS_PER_AGENT
                    })
            }
        };
    let is_deleted = row.stage == Stage::Deleting || !row.is_live(state);
    let error = row
        .broken
        .clone()
        .filter(|_| !is_deleted)
        .or_else(|| {
            lacks_agent.then(|| "no agent can run its feed; start one with `lakebed agent`".to_owned())
        })
        .or_else(|| feeds.failures.get(&row.id).cloned())
        .or_else(|| Some(progress.as_ref()?.error.clone()));
    let phase = match row.stage {
        _ if is_deleted => FollowerPhase::Deleting,
        _ if promotion.is_some() => FollowerPhase::Promoting,
        Stage::Promoted => FollowerPhase::Promoted,
        _ if row.broken.is_some() => FollowerPhase::Broken,
        Stage::Copying => FollowerPhase::Copying,
        Stage::Refreshing => FollowerPhase::Refreshing,
        _ => FollowerPhase::Following,
    };
    let backup = row
        .backup
        .and_then(|id| state.tenants.get(&branch.tenant)?.name_of(id));
    v1::FollowerInfo {
        tenant_id: branch.tenant.to_string(),
        tenant: row.tenant_name.to_string(),
        branch: branch.name.to_string(),
        endpoint: text(primary_of(state, branch.tenant, branch.timeline).map(|(name, _)| name)),
        source: row.source.url.clone(),
        options: Some(options(&row.options)),
        phase: phase.into(),
        epoch: row.epoch,
        agent: text(row.agent.as_ref()),
        progress,
        report_age_ms: report.map_or(0, |(age, _)| age.as_millis() as u64),
        pageserver_lsn: 0,
        error: text(error),
        promoted_lsn: row.promoted_lsn.0,
        demoted_lsn: row.demoted_lsn.0,
        backup: text(backup),
        operation: text(operation.map(|it| it.id)),
        waiting_for: text(operation.map(waiting_for)),
        awaits_source: promotion
            .is_some_and(|it| it.phase == Phase::Draining && it.kind.follow().is_some_and(|own| !own.force)),
        copies: row.copies,
        rewinds: row.rewinds,
        copied_unix_micros: row.copied_unix_micros,
        source_wrote_again: row.source_wrote_again,
    }
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn waiting_for(operation: &Operation) -> &'static str {
    match operation.phase {
        Phase::Rehearsing => "a trial start on a child branch",
        Phase::Draining => "the source to stop, and its last changes to arrive",
        Phase::Stopping => "the feed and the replicas to stop",
        Phase::Fencing => "a quorum of safekeepers",
        Phase::Starting => "the primary to start",
        Phase::Opening => "the way back to be prepared",
        _ => "the change of the branch",
    }
}

/// Removes the messages, which may name database objects or quote rows.
pub fn redact(info: &mut v1::FollowerInfo) {
    let mut texts = vec![&mut info.error];
    if let Some(progress) = &mut info.progress {
        progress.activity.clear();
        texts.push(&mut progress.error);
        for finding in &mut progress.findings {
            finding.fix.clear();
            texts.push(&mut finding.message);
        }
    }
    for text in texts.into_iter().filter(|text| !text.is_empty()) {
        *text = "an admin can see the details".to_owned();
    }
}
