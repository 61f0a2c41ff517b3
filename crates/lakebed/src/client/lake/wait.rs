//! Waiting for a lake job.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lakebed_control_client::controller::Client;
use lakebed_lake_spec::{Spec, State, Status, SyncMode};
use lakebed_proto::v1::{self, EndpointState};
use tonic::Code;

use super::{get, show, view};
use crate::client::{safekeepers, told};
use crate::progress::Progress;

const POLL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the controllers may be unavailable, as during an election.
const OUTAGE: Duration = Duration::from_secs(30);
/// Workers retry, and an error may predate a restart of the endpoint. The wait ends once it has seen errors for this long.
const FAILURE_TIME: Duration = Duration::from_secs(5);
/// News of an endpoint takes a heartbeat to reach the controllers, and another to reach the worker.
const NEWS_TIME: Duration = Duration::from_millis(2500);

/// What a wait is for.
struct Goal {
    /// The branch's commit LSN when it began. Only exports have one.
    lsn: u64,
    refreshes: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Reached,
    Waiting,
    /// The worker tries again.
    Failing,
    /// Nothing changes until a user acts.
    Stuck,
}

fn judge(info: &v1::LakeJobInfo, spec: &Spec, status: &Status, goal: &Goal, waited: Duration) -> Verdict {
    let is_steady = |state| matches!(state, State::Following | State::Idle);
    match (spec, status.state) {
        (_, State::Done) => Verdict::Reached,
        (_, State::Paused) => Verdict::Stuck,
        // The controllers' own finding.
        (_, State::Failed) if info.report_age_ms.is_none() => Verdict::Stuck,
        (_, State::Failed) => Verdict::Failing,
        (Spec::Copy(_), _) => Verdict::Waiting,
        _ if info.report_age_ms.is_none() || status.refreshed < goal.refreshes => Verdict::Waiting,
        _ if status.failed_tables().next().is_some() => Verdict::Stuck,
        (_, state) if !is_steady(state) => Verdict::Waiting,
        (Spec::Sync(_), _) => Verdict::Reached,
        (Spec::Export(export), state) => {
            // The WAL of a suspended compute ends with a checkpoint that no export reads.
            let age = Duration::from_millis(info.report_age_ms.unwrap_or_default());
            let is_drained = state == State::Idle
                && info.endpoint_state() == EndpointState::Suspended
                && waited.saturating_sub(age) >= NEWS_TIME;
            let current = status.tables.iter().filter(|table| {
                is_steady(table.state) && (is_drained || table.lsn.is_some_and(|lsn| lsn >= goal.lsn))
            });
            match current.count() >= export.tables.len() {
                true => Verdict::Reached,
                false => Verdict::Waiting,
            }
        }
    }
}

/// An LSN at or after every acknowledged commit: each is on a quorum, so at least one safekeeper of any quorum has it.
async fn head(controller: &mut Client, info: &v1::LakeJobInfo) -> anyhow::Result<u64> {
    let all = safekeepers::look(controller, &info.tenant_name, &info.branch).await?;
    let members = all.membership.unwrap_or_default().current;
    let is_member = |keeper: &&v1::SafekeeperInfo| {
        !keeper.away
            && keeper
                .node
                .as_ref()
                .is_some_and(|node| members.contains(&node.node_id))
    };
    let mut ends: Vec<u64> = all
        .safekeepers
        .iter()
        .filter(is_member)
        .map(|keeper| keeper.flush_lsn)
        .collect();
    ends.sort_unstable();
    ends.get(members.len() / 2).copied().with_context(|| {
        format!(
            "too few safekeepers of branch {} respond to tell its last commit; see `lakebed status`",
            info.branch
        )
    })
}

/// The job with this ID after a pause; none if it is gone.
async fn poll(controller: &mut Client, name: &str, id: u64) -> anyhow::Result<Option<v1::LakeJobInfo>> {
    let began = Instant::now();
    loop {
        tokio::time::sleep(POLL).await;
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, get(controller, name)).await;
        match answer.context("the controller does not respond")? {
            Ok(info) => return Ok(Some(info).filter(|info| info.id == id)),
            // A credential that is limited to a tenant is not told that a job does not exist.
            Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {
                return Ok(None);
            }
            Err(status) if status.code() == Code::Unavailable && began.elapsed() < OUTAGE => {}
            Err(status) => return Err(told(status)),
        }
    }
}

/// Whether the job may lack a version that it would find by itself: a continuous sync looks only once in its poll interval.
pub fn needs_refresh(info: &v1::LakeJobInfo) -> anyhow::Result<bool> {
    let spec = serde_json::from_str(&info.spec)?;
    Ok(!info.paused
        && !info.deleting
        && matches!(spec, Spec::Sync(sync) if sync.mode == SyncMode::Continuous))
}

/// Waits until a job has done all that was committed or requested when `info` was read.
pub async fn caught_up(
    controller: &mut Client,
    mut info: v1::LakeJobInfo,
    timeout_s: u64,
) -> anyhow::Result<v1::LakeJobInfo> {
    let (name, spec): (String, Spec) = (info.name.clone(), serde_json::from_str(&info.spec)?);
    let is_paused = serde_json::from_str::<Status>(&info.status)?.state == State::Paused;
    let goal = Goal {
        lsn: match spec {
            Spec::Export(_) if !is_paused => head(controller, &info).await?,
            _ => 0,
        },
        refreshes: info.refreshes,
    };
    let (timeline, progress) = (
        info.timeline.clone(),
        Progress::begin(format!("waiting for lake job {name}")),
    );
    let (began, mut failing) = (Instant::now(), Duration::ZERO);
    loop {
        ensure!(!info.deleting, "lake job {name} is being deleted");
        ensure!(
            goal.lsn == 0 || info.timeline == timeline,
            "the branch of lake job {name} was restored meanwhile; wait again"
        );
        let (status, job): (Status, _) = (serde_json::from_str(&info.status)?, view(info.clone())?);
        let verdict = judge(&info, &spec, &status, &goal, began.elapsed());
        if verdict == Verdict::Failing {
            failing += POLL;
        }
        match (verdict, &job.error) {
            (Verdict::Reached, _) => return Ok(info),
            (Verdict::Stuck, None) => bail!(
                "lake job {name} is {0}; see `lakebed lake show {name}`",
                job.state
            ),
            (Verdict::Stuck, Some(error)) => bail!("lake job {name}: {error}"),
            (Verdict::Failing, error) if failing >= FAILURE_TIME => {
                bail!(
                    "lake job {name} fails, and its worker keeps trying: {}",
                    error.as_deref().unwrap_or_default()
                )
            }
            _ => {}
        }
        let rows: u64 = job.tables.iter().filter_map(|table| table.rows).sum();
        let detail = match &job.error {
            Some(error) => error.lines().next().map(str::to_owned),
            None if status.state == State::Copying => Some(format!("{rows} rows")),
            None => show::lag(&job).map(|lag| format!("lag {lag}")),
        };
        let text = format!(
            "{}{}",
            job.state,
            detail.map(|detail| format!(", {detail}")).unwrap_or_default()
        );
        ensure!(
            began.elapsed().as_secs() < timeout_s,
            "lake job {name} has not caught up after {timeout_s} s, and continues ({text})"
        );
        progress.set(format!("lake job {name}: {text}"));
        info = poll(controller, &name, info.id)
            .await?
            .with_context(|| format!("lake job {name} was deleted"))?;
    }
}

/// Waits until a worker has cleaned up after a job.
pub async fn removed(controller: &mut Client, name: &str, id: u64, timeout_s: u64) -> anyhow::Result<()> {
    let (began, progress) = (
        Instant::now(),
        Progress::begin(format!("deleting lake job {name}")),
    );
    while let Some(info) = poll(controller, name, id).await? {
        let reason = view(info)?
            .error
            .unwrap_or_else(|| "its worker is cleaning up".to_owned());
        ensure!(
            began.elapsed().as_secs() < timeout_s,
            "lake job {name} is still being deleted after {timeout_s} s: {reason}. That continues; --force skips the cleanup"
        );
        progress.set(format!("deleting lake job {name}: {reason}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lakebed_lake_spec::TableStatus;

    use super::*;
    use crate::cli::{Cli, Command, LakeCommand};

    #[test]
    fn an_export_has_caught_up_at_the_lsn_or_when_its_endpoint_is_drained() {
        use EndpointState::{Running, Suspended};
        use State::{Copying, Failed, Following, Idle};
        use Verdict::{Failing, Reached, Stuck, Waiting};
        let Command::Lake(args) = Cli::from_line("lake export e --table t --to /x")
            .unwrap()
            .0
            .command
        else {
            panic!("another command");
        };
        let LakeCommand::Export(args) = args.command else {
            panic!("another command");
        };
        let (spec, goal) = (
            super::super::spec::export(&args).unwrap().spec,
            Goal {
                lsn: 100,
                refreshes: 1,
            },
        );
        for (row, (state, table, lsn, refreshed, endpoint, waited, expected)) in [
            (Following, Following, 100, 1, Running, 0, Reached),
            (Following, Following, 99, 1, Running, 9, Waiting),
            (Following, Copying, 100, 1, Running, 9, Waiting),
            (Idle, Idle, 99, 1, Suspended, 9, Reached),
            (Idle, Idle, 99, 1, Suspended, 1, Waiting),
            (Idle, Idle, 99, 1, Running, 9, Waiting),
            (Following, Failed, 99, 1, Running, 0, Stuck),
            (Following, Failed, 99, 0, Running, 0, Waiting),
            (Failed, Following, 100, 0, Running, 0, Failing),
        ]
        .into_iter()
        .enumerate()
        {
            let info = v1::LakeJobInfo {
                report_age_ms: Some(0),
                endpoint_state: endpoint.into(),
                ..Default::default()
            };
            let table = TableStatus {
                state: table,
                lsn: Some(lsn),
                ..TableStatus::default()
            };
            let status = Status {
                state,
                refreshed,
                tables: vec![table],
                ..Status::default()
            };
            let verdict = judge(&info, &spec, &status, &goal, Duration::from_secs(waited));
            assert_eq!(verdict, expected, "row {row}");
        }
    }
}
