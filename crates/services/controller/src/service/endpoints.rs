//! Endpoints, as users manage them.

mod drain;
pub(super) mod handover;
mod logs;
mod look_back;
pub(super) mod pause;
mod restart;

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_auth::Principal;
use lakebed_controller_core::endpoints::resize;
use lakebed_controller_core::look_back::MARK;
use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::{Rejection, State, TimelineState};
use lakebed_proto::health::is_host_failure;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::agent_client::AgentClient;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::create_endpoint_request::At as WireAt;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{Service, lists};
use crate::branch_point::At;
use crate::nodes::NodeError;
use crate::wire::{self, endpoints};
use crate::{inheritance, random};

/// How long an agent may take to start or stop a compute.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(80);
/// How long a deletion waits for computes to stop.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);
/// After this long, the status of the last heartbeat is shown instead.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    pub(super) async fn create_endpoint(
        &self,
        request: v1::CreateEndpointRequest,
    ) -> Result<v1::EndpointInfo, Status> {
        let name = (!request.name.is_empty())
            .then(|| endpoints::name(&request.name))
            .transpose()?;
        let branch = wire::branch_name(&request.branch)?;
        let found = self.look(|state| {
            let (tenant, found) = wire::tenant(state, &request.tenant)?;
            match wire::branch(found, &branch)? {
                (timeline, known) if known.state == TimelineState::Active => Ok((
                    state.lineage(tenant, timeline),
                    tenant,
                    timeline,
                    inheritance::behaviour(
                        known.inherited_options(),
                        known
                            .primary()
                            .map(|name| known.endpoints[name].options())
                            .unwrap_or_default(),
                    ),
                )),
                (timeline, known) => Err(wire::rejected(&Rejection::TimelineIs {
                    timeline,
                    state: known.state,
                })),
            }
        });
        let (lineage, tenant, mut timeline, inherited) = found.await?;
        let options = endpoints::changed(inherited.clone(), request.options.clone().unwrap_or_default())?;
        self.check_endpoint_settings((tenant, timeline), &inherited.settings, &options)
            .await?;
        let mode = match (v1::EndpointMode::try_from(request.mode), request.at) {
            (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Primary), None) => Mode::Primary,
            (Ok(v1::EndpointMode::Replica), None) => Mode::Replica,
            (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Fixed), at) => {
                let at = match at {
                    None => At::Head,
                    Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
                    Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
                };
                let point = self.branch_point(&lineage, tenant, timeline, at).await?;
                // A query can look back beyond a restore or the branch point.
                if options.settings.contains_key(MARK) {
                    timeline = point.parent;
                }
                if point.parent != timeline {
                    return Err(Status::invalid_argument(format!(
                        "{} is before the start of branch '{branch}'; create the endpoint on the ancestor that has this history",
                        point.lsn
                    )));
                }
                Mode::Fixed(point.lsn)
            }
            _ => {
                return Err(Status::invalid_argument(
                    "only an endpoint of mode `fixed` takes a time or LSN",
                ));
            }
        };
        let id = random::number().map_err(|error| Status::internal(error.to_string()))?;
        self.commit(EndpointChange::Create {
            tenant,
            timeline,
            name,
            id,
            mode,
            options,
        })
        .await?;
        let created = self.look(|state| {
            let found = state
                .endpoints()
                .find(|found| found.endpoint.id == id && found.tenant.0 == tenant);
            let found = found.ok_or_else(|| Status::not_found("the endpoint was deleted meanwhile"))?;
            Ok(self.0.describe(found))
        });
        let created = created.await?;
        tracing::info!(endpoint = created.name, %tenant, %branch, "endpoint created");
        Ok(created)
    }

    async fn endpoint_info(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        self.look(|state| Ok(self.0.describe(self.0.find_endpoint(state, name)?)))
            .await
    }

    /// With the agent's current status, which may be newer than its last heartbeat.
    pub(super) async fn get_endpoint(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        let mut info = self.endpoint_info(name).await?;
        let report = Action::Run(EndpointAction::Unspecified.into());
        if has_agent(&info)
            && let Ok(status) = self.tell_agent(&info, report, STATUS_TIMEOUT).await
        {
            info.status = Some(status);
        }
        Ok(info)
    }

    pub(super) async fn list_endpoints(
        &self,
        reader: &Principal,
        request: v1::ListEndpointsRequest,
    ) -> Result<v1::ListEndpointsResponse, Status> {
        if !request.page_token.is_empty() && endpoints::name(&request.page_token).is_err() {
            return Err(Status::invalid_argument("page_token is not from this list"));
        }
        self.look(|state| {
            let tenant = (!request.tenant.is_empty())
                .then(|| wire::tenant(state, &request.tenant))
                .transpose()?;
            let timeline = match (tenant, request.branch.as_str()) {
                (_, "") => None,
                (Some((_, tenant)), branch) => Some(wire::branch(tenant, &wire::name(branch)?)?.0),
                (None, _) => return Err(Status::invalid_argument("a branch needs a tenant")),
            };
            let selected = state.endpoints().filter(|found| {
                tenant.is_none_or(|(id, _)| id == found.tenant.0)
                    && timeline.is_none_or(|id| id == found.timeline.0)
                    && reader.sees(Some(found.tenant.0))
                    && !(request.awake && self.is_suspended(found))
            });
            let items = selected.map(|found| (found.name.to_string(), found)).collect();
            let (endpoints, next_page_token) =
                lists::page(items, request.page_size, &request.page_token, |found| {
                    self.0.describe(found)
                });
            Ok(v1::ListEndpointsResponse {
                endpoints,
                next_page_token,
            })
        })
        .await
    }

    fn is_suspended(&self, found: &Located<'_>) -> bool {
        let agent = found.endpoint.agent.as_ref();
        let status = self.0.core().agents.status(agent, found.name.as_str());
        status.state() == EndpointState::Suspended
    }

    pub(super) async fn update_endpoint(
        &self,
        request: v1::UpdateEndpointRequest,
    ) -> Result<v1::EndpointInfo, Status> {
        let found = self.look(|state| {
            let found = self.0.find_endpoint(state, &request.name)?;
            Ok((
                found.name.clone(),
                (found.tenant.0, found.timeline.0),
                found.endpoint.options(),
            ))
        });
        let (name, branch, before) = found.await?;
        let options = endpoints::changed(before.clone(), request.change.unwrap_or_default())?;
        self.check_endpoint_settings(branch, &before.settings, &options)
            .await?;
        let minimum = Resources::minimum(|name| options.settings.get(name));
        self.await_reservations(minimum).await;
        self.0.decide(|core, state| {
            resize(&mut core.agents, core.index.find(state, &request.name)?, minimum)
        })?;
        self.commit(EndpointChange::Configure {
            name,
            before: Box::new(before),
            options: Box::new(options),
        })
        .await?;
        self.get_endpoint(&request.name).await
    }

    async fn await_reservations(&self, minimum: Resources) {
        let delay = self.0.core().agents.reservation_delay(minimum);
        tokio::time::sleep(delay).await;
    }

    pub(super) async fn delete_endpoint(&self, name: &str) -> Result<(), Status> {
        let info = self.endpoint_info(name).await?;
        self.commit(EndpointChange::Delete {
            name: endpoints::name(name)?,
        })
        .await?;
        tracing::info!(endpoint = name, "endpoint deleted");
        self.forget_endpoints(vec![info]).await;
        Ok(())
    }

    /// The endpoints of a tenant or one of its timelines that agents may be running.
    pub(super) fn hosted_endpoints(
        &self,
        state: &State,
        tenant: TenantId,
        timeline: Option<TimelineId>,
    ) -> Vec<v1::EndpointInfo> {
        let own = state.endpoints().filter(|found| {
            found.tenant.0 == tenant
                && timeline.is_none_or(|id| id == found.timeline.0)
                && found.endpoint.agent.is_some()
        });
        own.map(|found| self.0.describe(found)).collect()
    }

    /// Stops deleted endpoints, so that a namesake's clients cannot reach them. An agent that misses this acts on its next
    /// heartbeat.
    pub(super) async fn forget_endpoints(&self, deleted: Vec<v1::EndpointInfo>) {
        let forget = |info| self.tell_agent(info, Action::Run(EndpointAction::Forget.into()), FORGET_TIMEOUT);
        futures::future::join_all(deleted.iter().filter(|info| has_agent(info)).map(forget)).await;
    }

    pub(super) async fn control_endpoint(
        &self,
        request: v1::ControlRequest,
    ) -> Result<v1::EndpointInfo, Status> {
        let action = request
            .action
            .ok_or_else(|| Status::invalid_argument("the request has no action"))?;
        let stops = [
            EndpointAction::Suspend,
            EndpointAction::ForceSuspend,
            EndpointAction::Release,
        ];
        let mut info = self.endpoint_info(&request.endpoint).await?;
        if !stops.iter().any(|stop| action == Action::Run((*stop).into())) {
            self.await_reservations(Resources::minimum(|name| {
                info.options.as_ref()?.settings.get(name)
            }))
            .await;
            self.0.core().agents.try_hosts_again(&info.name, &info.agent);
            info = self.0.place_endpoint(&request.endpoint).await?;
        } else if info
            .options
            .as_ref()
            .is_some_and(|options| options.idle_timeout_ms == 0)
        {
            return Err(Status::failed_precondition(format!(
                "endpoint {0} is always on; give it an idle timeout first, with `lakebed endpoint update {0} --idle-timeout 5m`",
                info.name
            )));
        } else if !has_agent(&info) {
            return match info.status.clone().unwrap_or_default() {
                status if status.state() == EndpointState::Suspended => Ok(info),
                status => Err(Status::unavailable(status.message)),
            };
        }
        let mut result = self.tell_agent(&info, action.clone(), CONTROL_TIMEOUT).await;
        // The core limits how many hosts are tried. An agent that is draining or full refuses.
        while result.as_ref().is_err_and(|status| {
            is_host_failure(status.message()) || status.code() == Code::FailedPrecondition
        }) {
            match self.endpoint_info(&request.endpoint).await {
                Ok(moved) if moved.agent != info.agent && has_agent(&moved) => info = moved,
                _ => break,
            }
            result = self.tell_agent(&info, action.clone(), CONTROL_TIMEOUT).await;
        }
        info.status = Some(result?);
        Ok(info)
    }

    /// Stops the computes of the endpoints that a restore moves to a new timeline.
    pub(super) async fn release_endpoints(
        &self,
        tenant: TenantId,
        timeline: TimelineId,
    ) -> Result<(), Status> {
        let moving = self.look(|state| {
            let own = state
                .endpoints()
                .filter(|found| (found.tenant.0, found.timeline.0) == (tenant, timeline));
            let moving = own.filter(|found| !matches!(found.endpoint.mode, Mode::Fixed(_)));
            Ok(moving
                .map(|found| (found.endpoint.mode, self.0.describe(found)))
                .collect::<Vec<_>>())
        });
        // The primary first: if it cannot be stopped, the replicas are left alone.
        let by_mode: BTreeMap<_, _> = moving
            .await?
            .into_iter()
            .map(|(mode, info)| ((mode, info.name.clone()), info))
            .collect();
        for info in by_mode.values().filter(|info| has_agent(info)) {
            self.tell_agent(info, Action::Run(EndpointAction::Release.into()), CONTROL_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    async fn tell_agent(
        &self,
        info: &v1::EndpointInfo,
        action: Action,
        timeout: Duration,
    ) -> Result<v1::EndpointStatus, Status> {
        let request = v1::ControlRequest {
            endpoint: info.name.clone(),
            action: Some(action),
            info: Some(info.clone()),
        };
        let call = async |channel| AgentClient::new(channel).control(request).await;
        self.call_agent(info, timeout, call).await
    }

    async fn call_agent<T, F>(
        &self,
        info: &v1::EndpointInfo,
        timeout: Duration,
        call: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.0
            .endpoints
            .connections
            .call(&info.agent_address, timeout, call)
            .await
            .map_err(|error| match error {
                NodeError::Answered { status, .. } if std::error::Error::source(&*status).is_none() => {
                    *status
                }
                error => Status::unavailable(format!("agent {}: {error}", info.agent)),
            })
    }
}

/// Whether the endpoint's agent is sending heartbeats.
fn has_agent(info: &v1::EndpointInfo) -> bool {
    !info.agent_address.is_empty()
}
