//! The steps of a major-version upgrade.
//!
//! A switch loses no commit, however long any process pauses:
//!
//! 1. The leader *seals* the old timeline: it no longer resolves it for writers. A compute resolves its branch again after
//!    it has won its term, so none that wins one from now on starts Postgres.
//! 2. The leader wins a term itself, which fences every earlier compute. The timeline's head is now final.
//! 3. The new timeline is made from that head. The switch is proposed only in the Raft term of the seal, and the seal stays
//!    until the proposal is decided.
//!
//! Before the switch, nothing but the import is stored. If the leader dies, the old endpoints simply wake again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::branch_import::NOT_STARTED;
use lakebed_control_client::controller::Client;
use lakebed_page_client::configuration::Stored;
use lakebed_placement::TimelineState;
use lakebed_proto::v1;
use lakebed_proto::v1::upgrade_event::Event;
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_types::TimelineId;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::upgrade_job;
use crate::branch_point::At;
use crate::controller::Controller;
use crate::controller::upgrades::Upgrade;
use crate::service::activation::settle_activation;
use crate::service::branch_import::{seal_and_fence, switch_sealed};
use crate::service::deletion::delete_branch;
use crate::service::endpoints::control_endpoint;
use crate::service::endpoints::pause::{Paused, pause_primary};
use crate::service::restore::vacate;
use crate::service::{AgentCalls, BranchPoints, Log, Result, Views};
use crate::{lock, wire};

/// If the leader dies between the import and the switch, the imported branch expires after this long.
const PENDING_TTL_SECONDS: u64 = 600;

/// How long a switch may keep its branch stopped for `pg_upgrade`, unless the request has a timeout.
fn default_outage(rehearsal: Duration) -> Duration {
    Duration::from_secs(300 + 5 * rehearsal.as_secs())
}

pub(crate) struct Run {
    pub controller: Arc<Controller>,
    pub upgrade: Arc<Upgrade>,
    pub request: v1::UpgradeBranchRequest,
    pub agent: v1::AgentInfo,
    pub token: String,
    pub timeout: Duration,
    /// The Raft term in which it began.
    pub term: u64,
}

async fn connect(address: &str) -> Result<Channel> {
    let channel = lakebed_transport::connect(address).await;
    channel.map_err(|error| {
        Status::unavailable(format!(
            "cannot connect to {address}: {}",
            lakebed_transport::with_causes(&error)
        ))
    })
}

impl Run {
    pub async fn all(&self) -> Result<()> {
        let (request, upgrade, began) = (&self.request, &self.upgrade, Instant::now());
        if request.check || request.in_place {
            // `pg_upgrade --check` does not find a schema that the new version rejects.
            upgrade.step(&format!(
                "rehearsing on agent {} while {} keeps running",
                self.agent.name, request.branch
            ));
            let obstacle = self.interruptible(self.pg_upgrade("")).await?;
            if let Some(obstacle) = obstacle.filter(|_| !request.in_place) {
                upgrade.notice(&obstacle);
            }
        }
        if request.check {
            return Ok(());
        }
        let name = match request.in_place {
            true => format!("upgrade-{}", upgrade.view().id),
            false => request.name.clone(),
        };
        let made = match request.in_place {
            true => self.switch(&name, began.elapsed()).await,
            false => self
                .interruptible(self.pg_upgrade(&name))
                .await
                .and_then(|obstacle| Ok((self.timeline_of(&name)?, obstacle))),
        };
        match made {
            Ok((timeline, obstacle)) => self.conclude(timeline, obstacle).await,
            Err(status) => {
                self.discard(&name).await;
                let remains = match (self.info_of(self.timeline_of(&name).ok()), status.code()) {
                    (Some(_), _) => format!("; branch '{name}' exists, so delete it unless you want it"),
                    // The agent's last request may still be in flight.
                    (None, Code::Aborted) => format!("; if `lakebed branch list` shows '{name}', delete it"),
                    (None, _) => return Err(status),
                };
                Err(Status::new(
                    status.code(),
                    format!("{}{remains}", status.message()),
                ))
            }
        }
    }

    /// From the local state, so that a completed upgrade is reported even without a quorum.
    fn info_of(&self, timeline: Option<TimelineId>) -> Option<v1::BranchInfo> {
        let (state, id, timeline) = (self.controller.raft.state(), self.upgrade.tenant, timeline?);
        let tenant = state.tenants.get(&id)?;
        Some(wire::branch_info(
            &state,
            (id, tenant),
            (timeline, tenant.timelines.get(&timeline)?),
        ))
    }

    /// Reports the upgraded branch, starts it, and collects its statistics.
    async fn conclude(&self, timeline: TimelineId, obstacle: Option<String>) -> Result<()> {
        let (request, upgrade) = (&self.request, &self.upgrade);
        let branch = self
            .info_of(Some(timeline))
            .ok_or_else(|| Status::aborted("the upgraded branch was deleted"))?;
        let before = self.info_of(request.in_place.then_some(upgrade.source));
        lock(&upgrade.progress).before = before;
        lock(&upgrade.progress).upgraded = Some(branch.clone());
        self.controller.backed_up().await;
        if let Some(obstacle) = obstacle {
            upgrade.notice(&obstacle);
            return Ok(());
        }
        upgrade.step(&format!(
            "{} has Postgres {}; collecting missing planner statistics",
            branch.name, request.version
        ));
        let analyzed = match branch.endpoint.as_str() {
            "" => Err(Status::not_found("the branch has no endpoint")),
            name => {
                // This tries other agents if the endpoint's own lacks the new version.
                let start = lakebed_control_client::endpoint::control(name, v1::EndpointAction::Start);
                let started = self
                    .interruptible(control_endpoint(&self.controller, start))
                    .await;
                let endpoint = started.map_err(|status| {
                    Status::aborted(format!(
                        "branch {} has Postgres {}, but its endpoint {name} has not started: {}",
                        branch.name,
                        request.version,
                        status.message()
                    ))
                })?;
                self.interruptible(analyze(endpoint)).await
            }
        };
        if let Err(status) = analyzed {
            upgrade.notice(&format!(
                "{}; some planner statistics are missing until you run `vacuumdb --all --analyze-only`",
                status.message()
            ));
        }
        Ok(())
    }

    async fn interruptible<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T> {
        self.within(self.timeout, step).await
    }

    async fn within<T>(&self, timeout: Duration, step: impl Future<Output = Result<T>>) -> Result<T> {
        let reason = tokio::select! {
            biased;
            () = self.upgrade.abort.cancelled() => "the upgrade was aborted".to_owned(),
            () = Log::of(&self.controller).deposed(self.term) => "the controllers' leader has changed; try again".to_owned(),
            result = Box::pin(step) => return result,
            () = tokio::time::sleep(timeout) => format!("the upgrade took longer than its timeout of {timeout:?}; set a longer one"),
        };
        Err(Status::aborted(reason))
    }

    fn timeline_of(&self, branch: &str) -> Result<TimelineId> {
        let state = self.controller.raft.state();
        let (_, tenant) = wire::tenant(&state, &self.upgrade.tenant.to_string())?;
        Ok(wire::branch(tenant, &wire::name(branch)?)?.0)
    }

    /// Upgrades the source's head, and imports the result unless `import_as` is empty. Returns why it must not be started
    /// while it is isolated.
    async fn pg_upgrade(&self, import_as: &str) -> Result<Option<String>> {
        let Upgrade { tenant, source, .. } = *self.upgrade;
        let lineage = Log::of(&self.controller)
            .look(|state| Ok(state.lineage(tenant, source)))
            .await?;
        let head = BranchPoints::of(&self.controller)
            .find(&lineage, tenant, source, At::Head)
            .await?;
        let job = v1::UpgradeJob {
            lsn: head.lsn.0,
            last_record_start: head.last_record.0,
            token: self.token.clone(),
            import_as: import_as.to_owned(),
            ttl_seconds: if self.request.in_place {
                PENDING_TTL_SECONDS
            } else {
                0
            },
            stops_later: self.request.in_place && import_as.is_empty(),
            ..upgrade_job(&self.controller, &self.upgrade, &self.request).await?
        };
        let lost = |cause: &str| {
            Status::unavailable(format!(
                "lost the connection to agent {}: {cause}",
                self.agent.name
            ))
        };
        let mut agent = UpgradeStepsClient::new(connect(&self.agent.address).await?);
        let mut events = agent.run_upgrade(job).await?.into_inner();
        let mut obstacle = None;
        loop {
            let received = events.message().await.map_err(|status| match status.code() {
                Code::FailedPrecondition => status,
                _ => lost(status.message()),
            })?;
            match received.ok_or_else(|| lost("the stream ended"))?.event {
                Some(Event::Step(text)) => self.upgrade.step(&text),
                Some(Event::Notice(text)) if text.starts_with(NOT_STARTED) => obstacle = Some(text),
                Some(Event::Notice(text)) => self.upgrade.notice(&text),
                Some(Event::Done(new_bytes)) => {
                    lock(&self.upgrade.progress).new_bytes = new_bytes;
                    return Ok(obstacle);
                }
                None => {}
            }
        }
    }

    /// Returns the branch's new timeline, which has the name `pending` until then, and why it must not be started.
    async fn switch(&self, pending: &str, rehearsal: Duration) -> Result<(TimelineId, Option<String>)> {
        let Upgrade { tenant, source, .. } = *self.upgrade;
        let (controller, branch) = (&self.controller, &self.request.branch);
        // An obstacle may have appeared during the rehearsal.
        if Log::of(&self.controller)
            .look(|state| super::source_of(state, &self.request))
            .await?
            .1
            != source
        {
            return Err(Status::aborted(format!(
                "branch '{branch}' was restored or reset meanwhile"
            )));
        }
        self.upgrade.step(&format!("stopping the endpoints of {branch}"));
        let (began, _hold) = (Instant::now(), controller.endpoints.hold(source));
        let _paused = self.interruptible(self.stop_computes()).await?;
        let seal = self
            .interruptible(seal_and_fence(&self.controller, tenant, source))
            .await?;
        let prepare = async {
            let obstacle = self.pg_upgrade(pending).await?;
            let is_isolated = self.carry_activation(pending).await?;
            Ok(obstacle.filter(|_| is_isolated))
        };
        let timeout = match self.request.timeout_seconds {
            0 => default_outage(rehearsal).min(self.timeout),
            _ => self.timeout,
        };
        let obstacle = self.within(timeout, prepare).await.inspect_err(|_| {
            self.upgrade.step(&format!(
                "{branch} keeps its version, and its endpoints can start again"
            ));
        })?;
        let request = v1::SwitchBranchRequest {
            tenant: tenant.to_string(),
            branch: branch.clone(),
            to: pending.to_owned(),
            keep_as: self.request.keep_as.clone(),
        };
        let timeline = switch_sealed(&self.controller, self.term, &seal, request).await?;
        lock(&self.upgrade.progress).downtime_ms = began.elapsed().as_millis() as u64;
        Ok((timeline, obstacle))
    }

    /// A compute that was started by hand under `lakebed up` starts again when the result is dropped.
    async fn stop_computes(&self) -> Result<Paused> {
        let paused = pause_primary(&self.controller, self.upgrade.tenant, self.upgrade.source).await?;
        let name = wire::name(&self.request.branch)?;
        vacate(
            &self.controller,
            (self.upgrade.tenant, &name),
            self.upgrade.source,
        )
        .await?;
        Ok(paused)
    }

    /// Activation is tied to a name, so it moves with the switch itself. Returns whether the branch is isolated.
    async fn carry_activation(&self, pending: &str) -> Result<bool> {
        let own = Client::new(connect(&self.controller.own_address().to_string()).await?);
        let (tenant, branch) = (self.upgrade.tenant.to_string(), &self.request.branch);
        settle_activation(&self.controller, self.upgrade.tenant, self.upgrade.source).await?;
        let is_isolated = Stored::read(own.clone(), &tenant, branch).await?.is_isolated();
        let imported = Stored::read(own, &tenant, pending).await?;
        imported
            .activate_as(if is_isolated { "" } else { branch })
            .await?;
        Ok(is_isolated)
    }

    /// Deletes the import of a failed upgrade. One that stays expires.
    async fn discard(&self, name: &str) {
        let tenant = self.upgrade.tenant.to_string();
        let found = Log::of(&self.controller).look(|state| {
            let (timeline, found) = wire::branch(wire::tenant(state, &tenant)?.1, &wire::name(name)?)?;
            // A complete branch under the user's name may be in use.
            let is_debris = self.request.in_place || found.state == TimelineState::Importing;
            Ok((is_debris && found.parent == Some(self.upgrade.source)).then_some(timeline))
        });
        let Ok(Some(timeline)) = found.await else { return };
        let request = v1::DeleteBranchRequest {
            tenant,
            name: name.to_owned(),
            purge: true,
            timeline: timeline.0.to_vec().into(),
        };
        if let Err(status) = delete_branch(
            Log::of(&self.controller),
            Views::of(&self.controller),
            AgentCalls::of(&self.controller),
            &self.controller.config,
            request,
        )
        .await
        {
            tracing::warn!(
                branch = name,
                error = status.message(),
                "cannot delete the import of a failed upgrade"
            );
        }
    }
}

async fn analyze(endpoint: v1::EndpointInfo) -> Result<()> {
    let mut agent = UpgradeStepsClient::new(connect(&endpoint.agent_address).await?);
    agent
        .analyze_missing(v1::EndpointRef { name: endpoint.name })
        .await
        .map(drop)
}
