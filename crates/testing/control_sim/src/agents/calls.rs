//! What the controllers ask of an agent.

use std::time::Duration;

use futures::FutureExt;
use lakebed_placement::operation::Phase;
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::v1::{self, EndpointAction};
use lakebed_types::{Lsn, NodeId};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::agents::{self, CAPACITY, Slot, starts};
use crate::grpc::{self, Call, Reply, reply};
use crate::site::{Site, site, wait};
use crate::{Mutant, followers, network, pageserver, token_passwords};

pub async fn execute(agent: NodeId, call: &Call) -> Result<Reply, Status> {
    let endpoint = || call.message::<v1::EndpointRef>().name;
    match call.method.as_str() {
        "Control" => reply(control(agent, call.message()).await?),
        "PauseCompute" => pause(agent, endpoint()).await,
        "ReplaceCompute" => {
            reply(replace(agent, call.message(), call.metadata(REQUEST_ID).expect("an ID")).await?)
        }
        "SavePasswords" => reply(v1::SavePasswordsResponse { roles: 1 }),
        "ApplyPasswords" => {
            let name = endpoint();
            let _changing = starts::lock(agent, &name).await;
            if site(|s| s.agents.slot(agent, &name).compute.is_none()) {
                let (claimed, _) = starts::claim(agent, &name).await?;
                site(|s| starts::copy_password(s, &claimed))?;
            }
            reply(())
        }
        "PrepareLogin" => {
            let request: v1::PrepareLoginRequest = call.message();
            let _changing = starts::lock(agent, &request.endpoint).await;
            starts::ensure_running(agent, &request.endpoint).await?;
            reply(site(|s| token_passwords::grant(s, agent, &request))?)
        }
        "RunUpgrade" => {
            upgrade(agent, call.message())
                .await
                .map_err(|it| Status::failed_precondition(it.message()))?;
            reply(message!(UpgradeEvent {
                event: v1::upgrade_event::Event::Done(1)
            }))
        }
        "InspectLimits" => site(|s| {
            let mut found = v1::LimitInspection::default();
            for name in call.message::<v1::InspectLimitsRequest>().endpoints {
                match s.agents.slot(agent, &name) {
                    slot if slot.compute.is_some() => found.running.push(name),
                    slot if slot.changing.try_lock().is_ok() => found.stopped.push(name),
                    _ => {}
                }
            }
            reply(found)
        }),
        "YieldCompute" => {
            for name in call.message::<v1::YieldComputeRequest>().endpoints {
                let _changing = starts::lock(agent, &name).await;
                let is_idle = !is_pinned(agent, &name) && !site(|s| s.agents.in_use.contains(&name));
                if is_idle && site(|s| s.stop_compute(agent, &name)).is_some() {
                    return reply(message!(YieldedCompute { endpoint: name }));
                }
            }
            reply(())
        }
        "RunPlatformStep" => reply(site(|s| adopt(s, agent, call.message()))?),
        "Probe" => Err(Status::unimplemented("")),
        "KeepWarm" => reply(site(|s| keep_warm(s, agent, call.message()))),
        "SaveHotPages" => reply(message!(HotPages {
            cached_bytes: site(|s| s.agents.cached_bytes)
        })),
        "GetHostLoad" => reply(site(|s| load(s, agent))),
        "RunFeedStep" => reply(followers::feeds::step(agent, call.message()).await?),
        "ConfirmRevocations" if site(|s| s.agents.are_outdated) => Err(Status::unimplemented("")),
        "ConfirmRevocations" => reply(()),
        "CheckSettings" => reply(message!(SettingsVerdict {
            refusal: site(|s| s
                .agents
                .get(agent)
                .defect
                .filter(|_| s.agents.checks_find_defects))
            .unwrap_or_default()
        })),
        "FindBinaries" | "AnalyzeMissing" | "TryCutOver" | "EndLockouts" | "ReadMeter" => reply(()),
        method => panic!("an agent has no model of {method}"),
    }
}

fn keep_warm(s: &mut Site, agent: NodeId, request: v1::KeepWarmRequest) -> v1::StandbyList {
    let state = match s.log.now >= s.agents.warm_at {
        true => v1::StandbyState::Warm,
        false => v1::StandbyState::Warming,
    };
    let mut list = v1::StandbyList::default();
    let statuses = request
        .endpoints
        .into_iter()
        .map(|it| (it.name, message!(StandbyStatus { state: state })));
    list.standbys.extend(statuses);
    s.agents.get(agent).warmed = list.standbys.keys().cloned().collect();
    if s.is(Mutant::StandbyKeepsItsPlace) && !list.standbys.is_empty() {
        s.agents.get(agent).withheld = 1;
    }
    list
}

fn adopt(s: &mut Site, agent: NodeId, step: v1::PlatformStep) -> Result<v1::PlatformAdoption, Status> {
    let (now, end) = (s.log.now, &mut s.agents.slot(agent, &step.endpoint).adopted);
    match step.request {
        Some(_) if *end > Some(now) => return Err(Status::failed_precondition("already adopting")),
        Some(_) => *end = Some(now + Duration::from_secs(60)),
        None => {}
    }
    Ok(message!(PlatformAdoption {
        running: end.ok_or(Status::not_found("no adoption"))? > now
    }))
}

fn load(s: &mut Site, agent: NodeId) -> v1::HostLoad {
    let used = CAPACITY.cpu_millis * u64::from(s.agents.busy.contains(&agent));
    let running = s
        .agents
        .get(agent)
        .slots
        .iter()
        .filter(|(_, slot)| slot.compute.is_some());
    message!(HostLoad {
        cpu_millis: CAPACITY.cpu_millis,
        memory_bytes: CAPACITY.memory_bytes,
        used_cpu_millis: used,
        computes: Vec::from_iter(running.map(|(name, _)| message!(ComputeLoad {
            endpoint: name,
            cpu_millis: used / 4
        }))),
    })
}

async fn control(agent: NodeId, request: v1::ControlRequest) -> Result<v1::EndpointStatus, Status> {
    let (name, Some(v1::control_request::Action::Run(action))) = (&request.endpoint, request.action) else {
        panic!("an agent has no model of passwords");
    };
    match EndpointAction::try_from(action).expect("an action") {
        EndpointAction::Unspecified if site(|s| s.is(Mutant::PauseReportsSuspended)) => {
            return Ok(Slot::default().status());
        }
        EndpointAction::Unspecified => {}
        EndpointAction::Start => starts::wake(agent, name).await?,
        action => {
            let _changing = starts::lock(agent, name).await;
            let is_release = action == EndpointAction::Release;
            if is_release && is_pinned(agent, name) {
                return Err(Status::failed_precondition(
                    "a compute runs that was started by hand",
                ));
            }
            site(|s| {
                let stopped = s
                    .stop_compute(agent, name)
                    .filter(|it| is_release && it.endpoint.mode() == v1::EndpointMode::Primary)?;
                let cause =
                    s.running(|it| it.phase == Phase::Stopping && it.branch.timeline == stopped.timeline)?;
                (cause.began_unix_micros > stopped.since.as_micros() as i64)
                    .then(|| s.oracle.stopped(cause.id, name))
            });
        }
    }
    Ok(site(|s| s.agents.slot(agent, name).status()))
}

fn is_pinned(agent: NodeId, name: &str) -> bool {
    site(|s| {
        s.agents
            .slot(agent, name)
            .compute
            .as_ref()
            .is_some_and(|it| it.is_pinned)
    })
}

/// Stops a pinned compute until the controller closes the stream.
async fn pause(agent: NodeId, name: String) -> Result<Reply, Status> {
    let _changing = starts::lock(agent, &name).await;
    if !is_pinned(agent, &name) {
        return Ok(Reply::default());
    }
    site(|s| s.agents.slot(agent, &name).is_paused = s.stop_compute(agent, &name).is_some());
    let (mut paused, closed) = (reply(())?, CancellationToken::new());
    paused.open = Some(closed.clone().drop_guard());
    let resume = async move {
        closed.cancelled().await;
        while starts::wake(agent, &name)
            .await
            .is_err_and(|it| it.code() == Code::Unavailable)
        {
            wait(1).await;
        }
    };
    tokio::spawn(agents::run(agent, resume.boxed()));
    Ok(paused)
}

async fn replace(
    agent: NodeId,
    request: v1::HandOverRequest,
    id: &str,
) -> Result<v1::ComputeReplacement, Status> {
    let (name, is_move) = (&request.endpoint, !request.to_agent.is_empty());
    let _changing = starts::lock(agent, name).await;
    if is_pinned(agent, name) {
        return Err(Status::failed_precondition("the compute was started by hand"));
    }
    let earlier = site(|s| s.agents.slot(agent, name).replaced.clone()).filter(|(of, _)| of == id);
    let stopped = (is_move || earlier.is_none())
        .then(|| site(|s| s.stop_compute(agent, name)))
        .flatten();
    let mut result = earlier.map(|(_, result)| result).unwrap_or_default();
    if let Some(stopped) = stopped {
        result.previous.get_or_insert_with(|| v1::EndpointOptions {
            settings: stopped.settings.into_iter().collect(),
            ..Default::default()
        });
        site(|s| {
            // A late duplicate suspends the endpoint, like any late stop.
            if let Some(cause) = s.running(|it| it.id.to_string() == id && it.phase == Phase::Replacing) {
                s.oracle.stopped(cause.id, name);
            }
            s.agents.slot(agent, name).leaving = (
                stopped.endpoint.generation,
                s.log.now + Duration::from_secs(10) * u32::from(is_move),
            );
        });
        if !is_move {
            result.failure = starts::ensure_running(agent, name)
                .await
                .err()
                .map(|it| it.message().to_owned());
        }
        site(|s| s.agents.slot(agent, name).replaced = Some((id.to_owned(), result.clone())));
    }
    Ok(result)
}

async fn upgrade(agent: NodeId, job: v1::UpgradeJob) -> Result<(), Status> {
    sleep(site(|s| s.up_to(2000))).await;
    let Some(source) = job.source.filter(|_| !job.import_as.is_empty()) else {
        return Ok(());
    };
    let (tenant, parent) = (&source.tenant_name, grpc::named(&source.timeline));
    let begin = rpc!(
        begin_branch_import,
        BeginBranchImportRequest {
            tenant: tenant,
            name: &job.import_as,
            parent: parent.to_string(),
            parent_lsn: job.lsn
        }
    );
    let new = network::from(agent, begin).await?;
    let timeline = grpc::named(&new.timeline);
    site(|s| {
        // One that arrives after the undo expires instead.
        if let Some(cause) =
            s.running(|it| it.phase == Phase::Upgrading && job.import_as.ends_with(&it.id.to_string()))
        {
            s.oracle.imported(cause.id, timeline);
        }
    });
    let imported = pageserver::import(&new, Lsn(job.lsn + 16), job.version).await?;
    let finish = rpc!(
        finish_branch_import,
        FinishBranchImportRequest {
            tenant: tenant,
            timeline_id: timeline.0.to_vec(),
            imported: imported,
            shards: new.shards.len() as u32,
            generation: new.shards[0].generation,
            ttl_seconds: job.ttl_seconds,
        }
    );
    network::from(agent, finish).await.map(drop)
}
