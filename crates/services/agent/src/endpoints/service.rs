//! The gRPC service for gateways and controllers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lakebed_control_client::health::Checks;
use lakebed_proto::access::protect;
use lakebed_proto::metadata::LAST_CRASH;
use lakebed_proto::round::HANDOVER_HEADER;
use lakebed_proto::v1::agent_server::AgentServer;
use lakebed_proto::v1::branch_logins_server::BranchLoginsServer;
use lakebed_proto::v1::compute_limits_server::ComputeLimitsServer;
use lakebed_proto::v1::compute_logs_server::ComputeLogsServer;
use lakebed_proto::v1::compute_platforms_server::ComputePlatformsServer;
use lakebed_proto::v1::compute_restarts_server::ComputeRestartsServer;
use lakebed_proto::v1::compute_usage_server::ComputeUsageServer;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::endpoint_passwords_server::EndpointPasswordsServer;
use lakebed_proto::v1::feed_steps_server::FeedStepsServer;
use lakebed_proto::v1::feed_tasks_server::FeedTasksServer;
use lakebed_proto::v1::gateway_message::Message;
use lakebed_proto::v1::pool_logins_server::PoolLoginsServer;
use lakebed_proto::v1::pool_slots_server::PoolSlotsServer;
use lakebed_proto::v1::reader_probes_server::ReaderProbesServer;
use lakebed_proto::v1::setting_checks_server::SettingChecksServer;
use lakebed_proto::v1::size_histories_server::SizeHistoriesServer;
use lakebed_proto::v1::standbys_server::StandbysServer;
use lakebed_proto::v1::supervisor_server::SupervisorServer;
use lakebed_proto::v1::token_tasks_server::TokenTasksServer;
use lakebed_proto::v1::upgrade_steps_server::UpgradeStepsServer;
use lakebed_proto::v1::verifier::Source;
use lakebed_proto::v1::{self, EndpointAction};
use lakebed_transport::server::GrpcServer;
use lakebed_transport::stream::TUNNEL;
use lakebed_transport::stream::door::{Door, PATIENCE};
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::monitor::Roles;
use super::suspend::{self, Orders};
use super::upgrades::Upgrades;
use super::{Agent, detached, tunnel};
use crate::lock;

/// tonic's default.
const MAX_REQUEST_BYTES: usize = 4 << 20;
const NOTICES_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Service(pub Arc<Agent>);

impl Agent {
    /// Serves gateways and controllers, and sends heartbeats, until [`stop`](Agent::stop) has stopped the computes. `by_hand`
    /// adds the service behind `lakebed compute start`, which runs any program that its caller names.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, by_hand: bool) -> anyhow::Result<()> {
        let (door, agent) = (
            Door {
                stream: TUNNEL,
                ending: self.stopped.clone(),
                tasks: TaskTracker::new(),
            },
            self.clone(),
        );
        let connections = door.admit(listener, move |socket| tunnel::serve(agent.clone(), socket));
        let mut routes = Routes::new(AgentServer::new(Service(self.clone())))
            .add_service(BranchLoginsServer::new(Service(self.clone())))
            .add_service(TokenTasksServer::new(Service(self.clone())))
            .add_service(ComputeLogsServer::new(Service(self.clone())))
            .add_service(ComputeLimitsServer::new(Service(self.clone())))
            .add_service(ComputePlatformsServer::new(Service(self.clone())))
            .add_service(ComputeRestartsServer::new(Service(self.clone())))
            .add_service(ComputeUsageServer::new(Service(self.clone())))
            .add_service(PoolLoginsServer::new(Service(self.clone())))
            .add_service(PoolSlotsServer::new(Service(self.clone())))
            .add_service(ReaderProbesServer::new(Service(self.clone())))
            .add_service(super::load::service(self.clone()))
            .add_service(SizeHistoriesServer::new(Service(self.clone())))
            .add_service(super::sessions::service())
            .add_service(FeedStepsServer::new(super::feeds::Steps(self.clone())))
            .add_service(FeedTasksServer::new(super::feeds::Steps(self.clone())))
            .add_service(SettingChecksServer::new(Service(self.clone())))
            .add_service(StandbysServer::new(Service(self.clone())))
            .add_service(UpgradeStepsServer::new(Upgrades::new(self.clone(), by_hand)))
            .add_service(EndpointPasswordsServer::new(Service(self.clone())));
        routes = lakebed_control_client::meter::add_service(routes);
        if by_hand {
            routes = routes.add_service(SupervisorServer::new(Service(self.clone())));
        }
        let common = &self.computes.common;
        let controllers = common.controller.split(',').map(str::to_owned).collect();
        let checks = Checks::default().with_disk(&common.directory);
        tokio::select! {
            biased;
            () = self.stopped.cancelled() => Ok(()),
            served = GrpcServer::with_connections(connections).serve(protect(routes, MAX_REQUEST_BYTES)) => Ok(served?),
            () = self.clone().send_heartbeats() => Ok(()),
            () = checks.report(controllers, "agent", self.info.name.clone(), |_| {}) => Ok(()),
            () = super::platform::report(self.clone()) => Ok(()),
            () = super::policies::follow(&self) => Ok(()),
            () = super::sizing::follow(&self) => Ok(()),
            () = super::feeds::supervise(&self) => Ok(()),
            () = super::kept_files::maintain(&self) => Ok(()),
            () = self.renew_credentials() => Ok(()),
            () = self.standbys.expire(|| self.trouble().is_none()) => Ok(()),
        }
    }

    /// A gateway asks again after an error. After an empty verifier, it leaves the check to Postgres.
    pub(super) async fn verifier(&self, name: &str, role: &str) -> Result<v1::Verifier, Status> {
        let Some(slot) = self.known(name).filter(|_| !role.is_empty()) else {
            return Ok(v1::Verifier::default());
        };
        if let Some(run) = slot.run() {
            return match run.roles(role).await {
                Ok(roles) => Ok(verifier(Source::Live, &roles, role)),
                Err(error) if error.is::<super::monitor::TimedOut>() => {
                    Err(Status::unavailable(error.to_string()))
                }
                Err(_) => Ok(v1::Verifier::default()),
            };
        }
        let known = lock(&slot.state)
            .snapshot
            .as_ref()
            .map(|(of, roles)| (*of, verifier(Source::Snapshot, roles, role)));
        match known {
            // The branch may have been restored or re-created, or have run elsewhere.
            Some((of, verifier))
                if self
                    .controllers
                    .resolve_quickly(name)
                    .await
                    .is_some_and(|now| (now.id, now.generation) == of) =>
            {
                Ok(verifier)
            }
            _ => Ok(v1::Verifier::default()),
        }
    }

    async fn act(self: Arc<Self>, name: String, action: EndpointAction) -> Result<(), Status> {
        let slot = self.slot(&name);
        if matches!(action, EndpointAction::ForceSuspend | EndpointAction::Release) {
            lock(&slot.state).platform.cancel_adoption();
        }
        let _changing = slot.changing.lock().await;
        let run = slot.run();
        let pinned = run.as_ref().filter(|run| run.process.is_pinned());
        match (action, &run) {
            (EndpointAction::Unspecified, _) => {}
            (EndpointAction::Start, _) => self.ensure_running(&name, &slot, None).await?.touch(),
            (EndpointAction::Restart, _) => {
                let by_hand = pinned.map(|run| run.process.wanted());
                self.stop_run(&slot).await;
                self.ensure_running(&name, &slot, by_hand).await?;
            }
            (EndpointAction::Suspend, Some(run)) => self
                .suspend(&slot, run, super::suspend::Cause::Request)
                .await
                .map_err(|blockers| {
                    Status::failed_precondition(format!(
                        "endpoint {name} is kept awake by {}; --force stops it regardless",
                        blockers.join(", ")
                    ))
                })?,
            (EndpointAction::Forget, _) if pinned.is_some() => drop(self.detach_run(&slot)),
            (EndpointAction::Release, Some(run)) if pinned.is_some() => {
                return Err(Status::failed_precondition(format!(
                    "a compute or a wal-client runs on branch '{}': stop it first",
                    run.endpoint().branch
                )));
            }
            _ => {
                self.stop_run(&slot).await;
                let mut state = lock(&slot.state);
                (state.failure, state.snapshot) = (None, None);
                state.succession = Default::default();
                if action == EndpointAction::ForceSuspend {
                    self.status_changed.notify_one();
                }
            }
        }
        Ok(())
    }
}

fn verifier(source: Source, roles: &Roles, role: &str) -> v1::Verifier {
    let valid = roles
        .get(role)
        .filter(|(_, until)| until.is_none_or(|until| until > SystemTime::now()));
    let secret = valid.map_or("", |(secret, _)| secret);
    v1::Verifier {
        source: source.into(),
        scram: if secret.starts_with("SCRAM-SHA-256$") {
            secret.to_owned()
        } else {
            String::new()
        },
        md5: secret.starts_with("md5"),
    }
}

#[tonic::async_trait]
impl v1::agent_server::Agent for Service {
    type AttachStream = Orders;

    async fn attach(
        &self,
        request: Request<Streaming<v1::GatewayMessage>>,
    ) -> Result<Response<Orders>, Status> {
        let can_hand_over = request.metadata().contains_key(HANDOVER_HEADER);
        let mut inbound = request.into_inner();
        let first = tokio::time::timeout(PATIENCE, inbound.message())
            .await
            .unwrap_or(Ok(None))?;
        let Some(Message::Open(name)) = first.and_then(|first| first.message) else {
            return Err(Status::invalid_argument(
                "the first message must name an endpoint",
            ));
        };
        let attach = move |run| (suspend::attach(Arc::clone(&run), inbound, can_hand_over), run);
        let (orders, run) = self.0.wake(&name, attach).await?;
        let mut response = Response::new(orders);
        if let Some(lsn) = super::restart::last_crash(&self.0.slot(&name), &run).await {
            response.metadata_mut().insert(LAST_CRASH, lsn);
        }
        Ok(response)
    }

    async fn get_verifier(
        &self,
        request: Request<v1::GetVerifierRequest>,
    ) -> Result<Response<v1::Verifier>, Status> {
        let request = request.into_inner();
        Ok(Response::new(
            self.0.verifier(&request.endpoint, &request.role).await?,
        ))
    }

    async fn inspect_compute(
        &self,
        request: Request<v1::InspectComputeRequest>,
    ) -> Result<Response<v1::ComputeInspection>, Status> {
        let v1::InspectComputeRequest { endpoint, relations } = request.into_inner();
        let run = self.0.run_of(&endpoint);
        let run =
            run.ok_or_else(|| Status::failed_precondition(format!("endpoint {endpoint} is not running")))?;
        Ok(Response::new(run.inspect(&relations).await))
    }

    async fn control(
        &self,
        request: Request<v1::ControlRequest>,
    ) -> Result<Response<v1::EndpointStatus>, Status> {
        let v1::ControlRequest {
            endpoint: name,
            action,
            info,
        } = request.into_inner();
        let slot = self.0.slot(&name);
        let options = info.as_ref().and_then(|info| info.options.clone());
        if let Some((run, info)) = slot.run().zip(info).filter(|(run, info)| run.serves(info)) {
            run.update(&info);
            run.tend_pooler().await;
        }
        let mut current = Vec::new();
        match action {
            Some(Action::Password(v1::RolePassword { role, scram })) => {
                // Postgres would take any other text for a password, and cut a long name short.
                if !scram.starts_with("SCRAM-SHA-256$")
                    || !(1..=63).contains(&role.len())
                    || role.contains('\0')
                {
                    return Err(Status::invalid_argument(
                        "a password needs a SCRAM verifier and a role name of 1 to 63 bytes",
                    ));
                }
                let run = self.0.wake(&name, super::Run::touched).await?;
                let set = run.set_password(&role, &scram).await;
                set.map_err(|error| {
                    Status::failed_precondition(format!("cannot set the password: {error:#}"))
                })?;
                lock(&slot.state).passwords.notice = None;
            }
            Some(Action::Run(action)) => match EndpointAction::try_from(action) {
                Ok(EndpointAction::Unspecified) => {
                    if let Some(run) = slot.run() {
                        (_, (), current) = tokio::join!(
                            run.observe(),
                            run.read_lag(),
                            run.process.read_notices("notices", NOTICES_TIMEOUT)
                        );
                    }
                }
                Ok(action) => detached(self.0.clone().act(name, action)).await?,
                Err(_) => return Err(Status::invalid_argument("this agent does not know the action")),
            },
            None => return Err(Status::invalid_argument("the request has no action")),
        }
        let mut status = slot.status();
        current.retain(|notice| !status.notices.contains(notice));
        current.extend(slot.run().and_then(|run| lock(&run.pools).notice()));
        status.notices.extend(current);
        status
            .notices
            .extend(super::pool::notice(&options.unwrap_or_default()));
        Ok(Response::new(status))
    }
}
