//! Endpoints, as users manage them.

pub(crate) mod drain;
pub(crate) mod logs;
pub(crate) mod platforms;
pub(crate) mod policies;
pub(crate) mod restart;
pub(crate) mod sessions;

use lakebed_auth::Principal;
use lakebed_controller_core::endpoints::resize;
use lakebed_controller_core::hidden_settings::LookBackMark;
use lakebed_controller_core::inheritance;
use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Rejection, TimelineState};
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_proto::v1::create_endpoint_request::At as WireAt;
use lakebed_types::{Lsn, TenantId};
use tonic::Status;

use super::lists;
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::wire::{self, endpoints};
use crate::base::{AgentCalls, Result};
use crate::random;
use crate::work::endpoints::{await_reservations, delete_endpoint, get_endpoint};
use crate::work::setting_checks::check_endpoint_settings;
use crate::work::{BranchPoints, Log, Views, past};

pub async fn create_endpoint(
    controller: &Controller,
    request: v1::CreateEndpointRequest,
) -> Result<v1::EndpointInfo> {
    create_with_policy(controller, request, Default::default()).await
}

pub async fn create_with_policy(
    controller: &Controller,
    request: v1::CreateEndpointRequest,
    policy: v1::EndpointPolicyChange,
) -> Result<v1::EndpointInfo> {
    let log = Log::of(controller);
    let name = (!request.name.is_empty())
        .then(|| endpoints::name(&request.name))
        .transpose()?;
    let branch = wire::branch_name(&request.branch)?;
    let found = log.look(|state| {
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
    let mut initial = Policy::default();
    initial.local_disk_bytes = crate::work::followers::decide(controller, |_, state, tables| {
        inheritance::local_disk(state, tables, tenant, timeline)
    });
    let (has_size, mut policy) = (
        policy.sized.is_some(),
        endpoints::policy::changed(initial, policy)?,
    );
    let change = policies::with_standby(controller, timeline, policy, request.options.clone())?;
    let mut options = endpoints::changed(inherited.clone(), change)?;
    policies::check_range(controller, policy, None, &options)?;
    if !has_size {
        inheritance::default_size(&controller.raft.tables(), tenant, &mut options, &mut policy);
    }
    check_endpoint_settings(controller, (tenant, timeline), &inherited.settings, &options).await?;
    let mode = match (v1::EndpointMode::try_from(request.mode), request.at) {
        (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Primary), None) => Mode::Primary,
        (Ok(v1::EndpointMode::Replica), None) => Mode::Replica,
        (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Fixed), at) => {
            let at = match at {
                None => At::Head,
                Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
                Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
            };
            let point = BranchPoints::of(controller)
                .find(&lineage, tenant, timeline, at)
                .await?;
            let is_temporary = LookBackMark::decode(|name| options.settings.get(name)).is_some();
            if point.parent != timeline && (is_temporary || matches!(at, At::Time(_))) {
                let source = BranchRef {
                    tenant,
                    name: branch.clone(),
                    timeline,
                };
                timeline = past::host(controller, source, point, is_temporary).await?;
            } else if point.parent != timeline {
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
    let change = EndpointChange::Create {
        tenant,
        timeline,
        name,
        id,
        mode,
        options,
    };
    commit(log, tenant, change, (id, Policy::default()), policy).await?;
    let created = log.look(|state| {
        let found = state.endpoints_of(tenant).find(|found| found.endpoint.id == id);
        let found = found.ok_or_else(|| Status::not_found("the endpoint was deleted meanwhile"))?;
        Ok(controller.describe(found))
    });
    let created = created.await?;
    tracing::info!(endpoint = created.name, %tenant, %branch, "endpoint created");
    Ok(created)
}

/// Only a change of the policy needs tables. `before` is the endpoint's ID and present policy.
pub(crate) async fn commit(
    log: Log<'_>,
    tenant: TenantId,
    change: EndpointChange,
    before: (u64, Policy),
    policy: Policy,
) -> Result<()> {
    if policy == before.1 {
        log.commit(change).await?;
    } else {
        let change = PolicyChange::new(change, Some(before), policy);
        log.commit_table(TableChange::Policy(change.into())).await?;
    }
    if policy.standby && !before.1.standby {
        log.commit(Change::SetSecondaries { tenant, wanted: true })
            .await?;
    }
    Ok(())
}

pub async fn list_endpoints(
    log: Log<'_>,
    views: Views<'_>,
    reader: &Principal,
    request: v1::ListEndpointsRequest,
) -> Result<v1::ListEndpointsResponse> {
    if !request.page_token.is_empty() && endpoints::name(&request.page_token).is_err() {
        return Err(Status::invalid_argument("page_token is not from this list"));
    }
    log.look(|state| {
        let scope = wire::scope(state, &request.tenant, &request.branch)?;
        let is_listed = |found: &Located<'_>| {
            scope.has(found.tenant.0, found.timeline.0)
                && reader.sees(Some(found.tenant.0))
                && !(request.awake && views.is_suspended(found))
        };
        let keyed = |found: Located<'_>| (found.name.to_string(), views.describe(found));
        let (size, token) = (request.page_size, &request.page_token);
        let (endpoints, next_page_token) = match scope.0 {
            Some(tenant) => {
                let own = state.endpoints_of(tenant).filter(is_listed);
                let items = own.map(|found| (found.name.to_string(), found)).collect();
                lists::page(items, size, token, |found| views.describe(found))
            }
            None => {
                let rest = state.index.endpoints_after(state, token.parse().ok());
                lists::first_page(rest.filter(is_listed), size, keyed)
            }
        };
        Ok(v1::ListEndpointsResponse {
            endpoints,
            next_page_token,
        })
    })
    .await
}

pub async fn update_endpoint(
    controller: &Controller,
    request: v1::UpdateEndpointRequest,
) -> Result<v1::EndpointInfo> {
    let mut update = v1::UpdateEndpointWithPolicyRequest::default();
    (update.name, update.change) = (request.name, request.change);
    update_with_policy(controller, update).await
}

pub async fn update_with_policy(
    controller: &Controller,
    request: v1::UpdateEndpointWithPolicyRequest,
) -> Result<v1::EndpointInfo> {
    let log = Log::of(controller);
    let found = log.look(|state| {
        let found = controller.find_endpoint(state, &request.name)?;
        let present = controller.raft.tables().policies().of(found);
        let policy = endpoints::policy::changed(present, request.policy.unwrap_or_default())?;
        let mut change = policies::with_standby(controller, found.timeline.0, policy, request.change)?;
        policies::leave_range(present, policy, &mut change);
        let options = endpoints::changed(found.endpoint.options(), change)?;
        policies::check_reader(controller, found, Some(&options))?;
        Ok((
            found.name.clone(),
            (found.tenant.0, found.timeline.0),
            (found.endpoint.options(), options),
            (found.endpoint.id, present),
            policy,
        ))
    });
    let (name, branch, (before, options), present, policy) = found.await?;
    policies::check_range(
        controller,
        policy,
        present.1.autosize.then_some(&before),
        &options,
    )?;
    check_endpoint_settings(controller, branch, &before.settings, &options).await?;
    let minimum = Resources::minimum(|name| options.settings.get(name));
    await_reservations(controller, minimum).await;
    controller
        .decide(|core, state| resize(&mut core.agents, core.index.find(state, &request.name)?, minimum))?;
    let change = EndpointChange::Configure {
        name,
        before: Box::new(before),
        options: Box::new(options),
    };
    commit(log, branch.0, change, present, policy).await?;
    get_endpoint(Views::of(controller), AgentCalls::of(controller), &request.name).await
}

pub async fn delete_unless_reader(controller: &Controller, name: &str) -> Result<()> {
    let log = Log::of(controller);
    log.look(|state| policies::check_reader(controller, controller.find_endpoint(state, name)?, None))
        .await?;
    delete_endpoint(log, Views::of(controller), AgentCalls::of(controller), name).await
}
