//! A follower as the API, the command line and the metrics show it.

use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::{self, FollowerPhase};
use lakebed_types::Lsn;
use serde::Serialize;
use utoipa::ToSchema;

use crate::base::wire::values::{text, time, word};

/// A shorter silence is usual while a source restarts or fails over.
const MAX_SILENCE_MS: u64 = 60_000;

const MAX_LAG_BYTES: u64 = 256 << 20;

/// The result of a check of a follower or its source.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[non_exhaustive]
pub struct FollowerFinding {
    /// `error`, `warning` or `note`.
    pub severity: String,
    /// The check's name, for programs.
    pub check: String,
    /// What it found.
    pub message: String,
    /// The statement or step that fixes it.
    pub fix: Option<String>,
}

impl From<v1::FollowerFinding> for FollowerFinding {
    fn from(wire: v1::FollowerFinding) -> FollowerFinding {
        FollowerFinding {
            severity: word(wire.severity().as_str_name()),
            check: wire.check,
            message: wire.message,
            fix: text(wire.fix),
        }
    }
}

/// A branch whose only writer is an outside Postgres server.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Follower {
    /// Name of the tenant.
    pub tenant: String,
    /// Name of the branch.
    pub branch: String,
    /// It serves reads until the promotion, and writes afterwards.
    pub endpoint: Option<String>,
    /// The source's URL, without its password.
    pub source: String,
    /// The source's current primary.
    pub host: Option<String>,
    /// Whether it uses logical replication.
    pub logical: bool,
    /// `copying`, `following`, `refreshing`, `broken`, `promoting`, `promoted` or `deleting`.
    pub phase: String,
    /// Rises whenever the feed is replaced.
    pub epoch: u64,
    /// The agent that runs the feed.
    pub agent: Option<String>,
    /// Its replication slot on the source.
    pub slot: Option<String>,
    /// The interval of scheduled refreshes.
    pub every_seconds: Option<u64>,
    /// What the feed is doing.
    pub activity: Option<String>,
    /// Progress of a copy.
    pub copied_bytes: u64,
    /// The estimated size of that copy.
    pub total_bytes: u64,
    /// The end of the source's WAL at the last contact.
    pub source_lsn: Option<String>,
    /// The source's WAL up to here is on a quorum.
    pub committed_lsn: Option<String>,
    /// What the slowest shard has ingested; null in lists.
    pub pageserver_lsn: Option<String>,
    /// WAL between `committed_lsn` and `source_lsn`.
    pub lag_bytes: Option<u64>,
    /// WAL that the slot retains on the source.
    pub retained_bytes: u64,
    /// The source's `max_slot_wal_keep_size`.
    pub retention_limit_bytes: Option<u64>,
    /// Time since the source last responded.
    pub contact_age_ms: Option<u64>,
    /// A logical follower has all changes from before this time. It is never later than the last comparison of the schemas.
    #[schema(format = DateTime)]
    pub current_as_of: Option<String>,
    /// Why it is broken or retrying.
    pub error: Option<String>,
    /// What the feed has noticed. A list has at most three.
    pub findings: Vec<FollowerFinding>,
    /// What needs attention; empty if it is healthy.
    pub problems: Vec<FollowerFinding>,
    /// The source's LSN at the promotion.
    pub promoted_lsn: Option<String>,
    /// Its last LSN as a primary, which the other region's promotion needs.
    pub demoted_lsn: Option<String>,
    /// The branch with its state before the last rewind or refresh.
    pub backup: Option<String>,
    /// ID of its running operation.
    pub operation: Option<String>,
    /// What that operation waits for.
    pub waiting_for: Option<String>,
    /// Whether a promotion is ready for the source to stop.
    pub awaits_source: bool,
    /// Number of complete copies.
    pub copies: u64,
    /// How often it was rewound to where the source's history forked.
    pub rewinds: u64,
    /// When the last copy was completed.
    #[schema(format = DateTime)]
    pub copied: Option<String>,
    /// Whether the old source has accepted writes since the promotion.
    pub source_wrote_again: bool,
}

impl From<v1::FollowerInfo> for Follower {
    fn from(wire: v1::FollowerInfo) -> Follower {
        let (phase, problems) = (wire.phase(), problems(&wire));
        let (options, progress) = (
            wire.options.unwrap_or_default(),
            wire.progress.unwrap_or_default(),
        );
        let lsn = |lsn| (lsn != 0).then(|| Lsn(lsn).to_string());
        Follower {
            lag_bytes: lag(&progress)
                .filter(|_| matches!(phase, FollowerPhase::Following | FollowerPhase::Promoting)),
            tenant: wire.tenant,
            branch: wire.branch,
            endpoint: text(wire.endpoint),
            source: wire.source,
            host: text(progress.host),
            logical: options.logical,
            phase: word(phase.as_str_name()),
            epoch: wire.epoch,
            agent: text(wire.agent),
            slot: text(options.slot),
            every_seconds: Some(options.every_seconds).filter(|seconds| *seconds != 0),
            activity: text(progress.activity),
            copied_bytes: progress.copied_bytes,
            total_bytes: progress.total_bytes,
            source_lsn: lsn(progress.source_lsn),
            committed_lsn: lsn(progress.committed_lsn),
            pageserver_lsn: lsn(wire.pageserver_lsn),
            retained_bytes: progress.retained_bytes,
            retention_limit_bytes: progress.retention_limit_bytes,
            contact_age_ms: progress
                .contact_age_ms
                .map(|age| age.saturating_add(wire.report_age_ms)),
            current_as_of: progress
                .current_age_ms
                .filter(|_| phase != FollowerPhase::Refreshing)
                .and_then(|age| {
                    let micros = i64::try_from(age.saturating_add(wire.report_age_ms))
                        .ok()?
                        .checked_mul(1000)?;
                    time(crate::base::environment::unix_micros() - micros)
                }),
            error: text(wire.error),
            findings: progress.findings.into_iter().map(Into::into).collect(),
            problems: problems.into_iter().map(Into::into).collect(),
            promoted_lsn: lsn(wire.promoted_lsn),
            demoted_lsn: lsn(wire.demoted_lsn),
            backup: text(wire.backup),
            operation: text(wire.operation),
            waiting_for: text(wire.waiting_for),
            awaits_source: wire.awaits_source,
            copies: wire.copies,
            rewinds: wire.rewinds,
            copied: time(wire.copied_unix_micros),
            source_wrote_again: wire.source_wrote_again,
        }
    }
}

/// The result of a request about a follower.
#[derive(Serialize, ToSchema)]
pub struct FollowerResult {
    follower: Option<Follower>,
    findings: Vec<FollowerFinding>,
    /// ID of the operation that the request began.
    operation: Option<String>,
}

impl From<v1::FollowerResponse> for FollowerResult {
    fn from(wire: v1::FollowerResponse) -> FollowerResult {
        FollowerResult {
            follower: wire.follower.map(Into::into),
            findings: wire.findings.into_iter().map(Into::into).collect(),
            operation: text(wire.operation),
        }
    }
}

fn lag(progress: &v1::FeedProgress) -> Option<u64> {
    let is_known = progress.source_lsn != 0 && progress.committed_lsn != 0;
    is_known.then(|| progress.source_lsn.saturating_sub(progress.committed_lsn))
}

fn problems(info: &v1::FollowerInfo) -> Vec<v1::FollowerFinding> {
    let problem = |severity: Severity, check: &str, message: &str, fix: &str| v1::FollowerFinding {
        severity: severity.into(),
        check: check.to_owned(),
        message: message.to_owned(),
        fix: fix.to_owned(),
    };
    let name = format!("{}/{}", info.tenant, info.branch);
    match info.phase() {
        _ if info.source_wrote_again
            && !info
                .progress
                .iter()
                .flat_map(|it| &it.findings)
                .any(|it| it.check == "source-stopped") =>
        {
            let fix = "stop it, and recover the writes that only it has";
            return vec![problem(
                Severity::Error,
                "two-primaries",
                "its old source has run as a primary since the promotion",
                fix,
            )];
        }
        // The old source is expected to be down.
        FollowerPhase::Promoted => {
            let findings = info.progress.iter().flat_map(|it| &it.findings);
            return findings.filter(|it| it.check == "way_back").cloned().collect();
        }
        FollowerPhase::Broken => {
            let fix = format!(
                "`lakebed follow refresh {name}` takes a new copy, and `lakebed follow update {name}` retries"
            );
            return vec![problem(Severity::Error, "broken", &info.error, &fix)];
        }
        _ => {}
    }
    let progress = info.progress.clone().unwrap_or_default();
    let only_copies = info
        .options
        .as_ref()
        .is_some_and(|it| it.logical && it.every_seconds != 0);
    let should_stream = info.phase() == FollowerPhase::Following && !only_copies;
    let silence = progress
        .contact_age_ms
        .unwrap_or(0)
        .saturating_add(info.report_age_ms);
    let is_silent = should_stream && silence > MAX_SILENCE_MS;
    let retries = "check the source and the agent; the feed retries automatically";
    let mut found = progress.findings.clone();
    found.retain(|finding| {
        finding.severity() == Severity::Error
            || finding.check == "lag" && finding.severity() == Severity::Warning
    });
    if !info.error.is_empty() {
        let severity = if is_silent {
            Severity::Error
        } else {
            Severity::Warning
        };
        found.push(problem(severity, "feed", &info.error, retries));
    } else if is_silent {
        let message = format!("nothing was heard from its source for {} s", silence / 1000);
        found.push(problem(Severity::Error, "feed", &message, retries));
    }
    let is_late = found.iter().any(|it| it.check == "lag");
    if let Some(lag) = lag(&progress).filter(|lag| should_stream && !is_late && *lag > MAX_LAG_BYTES) {
        let message = format!("it lags {} MiB behind its source", lag >> 20);
        found.push(problem(
            Severity::Warning,
            "lag",
            &message,
            "check the network to the source, and the load of the agent and the safekeepers",
        ));
    }
    if let Some(limit) = progress
        .retention_limit_bytes
        .filter(|limit| progress.retained_bytes > limit / 2)
    {
        let message = format!(
            "its slot retains {} MiB of WAL, and the source invalidates it at {} MiB",
            progress.retained_bytes >> 20,
            limit >> 20
        );
        found.push(problem(
            Severity::Warning,
            "retention",
            &message,
            "raise max_slot_wal_keep_size on the source",
        ));
    }
    found
}

pub(crate) fn warning(check: &str, message: String) -> v1::FollowerFinding {
    v1::FollowerFinding {
        severity: Severity::Warning.into(),
        check: check.to_owned(),
        message,
        fix: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_is_not_current_has_a_problem() {
        type Fault = fn(&mut v1::FollowerInfo, &mut v1::FeedProgress);
        #[rustfmt::skip]
        let faults: [(&str, Fault); 11] = [
            ("", |_, _| {}),
            ("warning feed", |info, _| info.error = "refused".into()),
            ("error feed", |info, _| info.report_age_ms = 61_000),
            ("error broken", |info, _| info.set_phase(FollowerPhase::Broken)),
            ("warning lag", |_, feed| feed.source_lsn = 1 << 30),
            ("warning retention", |_, feed| feed.retained_bytes = 51),
            ("error ", |_, feed| feed.findings[0].set_severity(Severity::Error)),
            ("", |info, _| (info.phase, info.error) = (FollowerPhase::Promoted.into(), "refused".into())),
            ("warning lag", |_, progress| progress.findings = vec![warning("lag", String::new())]),
            ("warning way_back", |info, feed| (info.phase, feed.findings[0]) = (FollowerPhase::Promoted.into(), warning("way_back", String::new()))),
            ("error two-primaries", |info, _| (info.phase, info.source_wrote_again) = (FollowerPhase::Promoted.into(), true)),
        ];
        for (expected, fault) in faults {
            let mut info = v1::FollowerInfo::default();
            info.set_phase(FollowerPhase::Following);
            let mut feed = v1::FeedProgress {
                source_lsn: 9,
                committed_lsn: 8,
                retention_limit_bytes: Some(100),
                findings: vec![Default::default()],
                ..Default::default()
            };
            fault(&mut info, &mut feed);
            info.progress = Some(feed);
            let found = Follower::from(info)
                .problems
                .into_iter()
                .map(|it| it.severity + " " + &it.check);
            assert_eq!(found.collect::<String>(), expected);
        }
    }
}
