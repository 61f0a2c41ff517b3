//! Branch tokens. Each is signed as a tenant's viewer, which is all that other nodes and earlier releases see.
//!
//! Its further rights are in the [table of owners](lakebed_placement::owners). The access check lets it through to the handlers of
//! [`CALLS`], which check the timeline that they are about to change, because a name may pass to another branch at any moment.

use lakebed_auth::{Grant, Principal, Role, Target};
use lakebed_controller_core::inheritance::options_of;
use lakebed_controller_core::limits::Occasion;
use lakebed_placement::operation::OperationId;
use lakebed_placement::owners::{Terms, is_copy};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Name, State};
use lakebed_proto::access::{MANAGERS, Rpc};
use lakebed_proto::convert;
use lakebed_proto::v1::branch_logins_client::BranchLoginsClient;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::{self, EndpointAction};
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use super::limits::checked;
use super::{exposure, tokens};
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::{AgentCalls, Answer, Result, wire};
use crate::work::deletion::{self, delete, delete_with};
use crate::work::endpoints::{CONTROL_TIMEOUT, control_endpoint};
use crate::work::tokens::{claims, new_id};
use crate::work::{Log, Views};

const CALLS: [Rpc; 6] = [
    Rpc::CreateBranch,
    Rpc::ResetBranch,
    Rpc::UpdateBranch,
    Rpc::DeleteBranch,
    Rpc::DeleteBranchKeepingChildren,
    Rpc::GetBranchLogin,
];

/// The holder of a branch token.
pub(crate) struct Owner {
    tenant: TenantId,
    pub name: Name,
    terms: Terms,
}

impl Owner {
    pub fn of(controller: &Controller, caller: &Principal) -> Option<Owner> {
        let ((name, id), tenant) = (caller.token()?, caller.grants.first()?.tenant?);
        let name = name.parse().ok()?;
        let terms = controller
            .raft
            .tables()
            .owners()
            .of_token(tenant, &name, id)?
            .clone();
        Some(Owner { tenant, name, terms })
    }

    /// Whether the handler decides on a call that the caller's role does not allow.
    pub fn may_try(
        controller: &Controller,
        caller: &Principal,
        rpc: Option<Rpc>,
        target: Target<'_>,
    ) -> bool {
        rpc.is_some_and(|rpc| CALLS.contains(&rpc))
            && caller.may(&[Role::Viewer], target)
            && Owner::of(controller, caller).is_some()
    }

    /// For the handlers of [`CALLS`]. `None` if the caller's role has allowed the call.
    pub fn unless_manager(controller: &Controller, caller: &Principal) -> Result<Option<Owner>> {
        match Owner::of(controller, caller) {
            None if !caller.may(MANAGERS, Target::Visible) => {
                Err(Status::permission_denied("the token was revoked"))
            }
            owner => Ok(owner),
        }
    }

    /// `rule` continues a sentence about the token.
    pub fn require(&self, holds: bool, rule: &str) -> Result<()> {
        match holds {
            true => Ok(()),
            false => Err(Status::permission_denied(format!(
                "permission denied: the branch token {} {rule}",
                self.name
            ))),
        }
    }

    /// Refuses the timelines of others.
    pub fn check(&self, controller: &Controller, timeline: TimelineId) -> Result<()> {
        let is_own = controller
            .raft
            .tables()
            .owners()
            .of(self.tenant, timeline)
            .is_some_and(|(owner, _)| *owner == self.name);
        self.require(
            is_own,
            "may use only the branches that it has created, until an admin protects them or resets them from another parent",
        )
    }

    /// The source of a new or reset branch. An empty name selects the parent.
    pub fn source(&self, controller: &Controller, given: &str) -> Result<String> {
        let state = controller.raft.state();
        // The parent may have been restored since the request began.
        let current = controller
            .raft
            .tables()
            .owners()
            .terms(self.tenant, &self.name)
            .map(|it| it.parent);
        let parent = state
            .tenants
            .get(&self.tenant)
            .and_then(|it| it.name_of(current?));
        let parent = parent
            .ok_or_else(|| Status::failed_precondition("the token's parent branch was deleted"))?
            .as_str();
        self.require(
            ["", parent].contains(&given),
            &format!("takes its branches only from '{parent}'; use --from {parent}"),
        )?;
        Ok(parent.to_owned())
    }

    /// `None` is a branch that never expires.
    pub fn check_ttl(&self, seconds: Option<u64>) -> Result<()> {
        let longest = self.terms.ttl_seconds;
        let rule = format!(
            "needs a TTL of at most {}",
            lakebed_input::retention_text(Some(longest), None)
        );
        self.require(seconds.is_some_and(|it| it <= longest), &rule)
    }

    /// As [`check`](Self::check). A temporary copy may exceed the limits, so it must stay one.
    pub fn check_extension(&self, controller: &Controller, timeline: TimelineId) -> Result<()> {
        self.check(controller, timeline)?;
        let is_copy = controller
            .raft
            .state()
            .timeline(self.tenant, timeline)
            .is_some_and(|it| is_copy(it.created_unix_micros, it.expires_unix_micros));
        self.require(
            !is_copy || self.terms.branches.max(self.terms.computes) == 0,
            "cannot extend a TTL of two minutes or less",
        )
    }

    /// Checks a request for a branch, and fills in its defaults.
    pub fn complete(&self, controller: &Controller, request: &mut v1::CreateBranchRequest) -> Result<()> {
        let is_at_head = matches!(request.at, None | Some(v1::create_branch_request::At::AtHead(_)));
        self.require(is_at_head, "cannot read its parent's past")?;
        (request.tenant, request.from) = (self.tenant.to_string(), self.source(controller, &request.from)?);
        if request.ttl_seconds == 0 {
            request.ttl_seconds = self.terms.ttl_seconds;
        }
        self.check_ttl(Some(request.ttl_seconds))
    }
}

/// The end of the grace period of a [state](lakebed_controller_core::leftovers) that a token's branch is about to leave.
pub fn purge_time(
    controller: &Controller,
    state: &State,
    timeline: (TenantId, TimelineId),
    reset: Option<OperationId>,
) -> Option<i64> {
    let usual = deletion::purge_time(&controller.config, state, false)?;
    Some(
        controller
            .core()
            .leftovers
            .note(timeline, reset, unix_micros(), usual),
    )
}

pub async fn create_token(
    controller: &Controller,
    caller: &Principal,
    request: v1::CreateBranchTokenRequest,
) -> Answer<v1::CreatedToken> {
    let (log, name) = (
        Log::of(controller),
        tokens::check_request(caller, &request.name, request.ttl_seconds)?,
    );
    if request.tenant.is_empty() || request.parent.is_empty() {
        return Err(Status::invalid_argument(
            "the role branches needs a tenant and a parent branch",
        ));
    }
    if request
        .login
        .as_ref()
        .is_some_and(|it| !(1..=63).contains(&it.len()) || it.contains(char::is_control))
    {
        return Err(Status::invalid_argument(
            "the login must have 1 to 63 bytes and no control characters",
        ));
    }
    if request
        .branch_ttl_seconds
        .is_some_and(|it| !(600..=tokens::MAX_TTL_SECONDS).contains(&it))
    {
        return Err(Status::invalid_argument(
            "the TTL of its branches must be between 10 minutes and 366 days",
        ));
    }
    let is_login_given = request.login.is_some();
    let found = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let parent = wire::branch(tenant, &wire::name(&request.parent)?)?.0;
        let admin = options_of(state, id, parent).admin_role;
        let tables = controller.raft.tables();
        let mut terms = tables
            .owners()
            .terms(id, &name)
            .cloned()
            .unwrap_or_else(|| Terms::new(parent, admin));
        (terms.parent, terms.login) = (parent, request.login.unwrap_or(terms.login));
        terms.ttl_seconds = request.branch_ttl_seconds.unwrap_or(terms.ttl_seconds);
        terms.branches =
            checked(request.branches, 1, "branches must be at least 1")?.unwrap_or(terms.branches);
        terms.computes =
            checked(request.computes, 1, "computes must be at least 1")?.unwrap_or(terms.computes);
        tables
            .owners()
            .check(state, id, &name, &terms)
            .map_err(|it| wire::rejected(&it))?;
        Ok((id, format!("{}/{}", tenant.name, request.parent), terms))
    });
    let (tenant, scope, terms) = found.await?;
    let notice = match is_login_given {
        true => super::token_logins::check(controller, (tenant, terms.parent), &scope, &terms.login).await?,
        false => None,
    };
    let id = new_id()?;
    let change = TableChange::Owner(tenant, name.clone(), id.clone(), terms);
    log.require(change.format())?;
    if log.require(TableChange::TrackExposure.format()).is_ok() {
        exposure::track(log).await?;
    }
    let grant = Grant {
        tenant: Some(tenant),
        ..Grant::everywhere(Role::Viewer)
    };
    let claims = claims(id, name.as_str(), request.ttl_seconds, vec![grant]);
    let created = tokens::issue(log, &controller.signing, claims, "branches".to_owned(), scope).await?;
    log.commit_table(change).await?;
    crate::work::leader::limits::settle(controller, tenant, Occasion::NewLimit).await;
    Ok(crate::base::notices::attach(created, notice))
}

/// Binds an owner's request to the timeline that was checked.
pub async fn delete_branch(
    controller: &Controller,
    owner: Option<Owner>,
    mut request: v1::DeleteBranchRequest,
    keep_children: bool,
) -> Result<v1::DeleteBranchResponse> {
    let (log, views, calls) = (
        Log::of(controller),
        Views::of(controller),
        AgentCalls::of(controller),
    );
    if let Some(owner) = owner {
        let checked = log.look(|state| {
            let tenant = wire::tenant(state, &request.tenant)?.1;
            let id = match &request.timeline[..] {
                [] => wire::branch(tenant, &wire::name(&request.name)?)?.0,
                given => {
                    TimelineId::from_slice(given).map_err(|it| Status::invalid_argument(it.to_string()))?
                }
            };
            owner.check(controller, id)?;
            let is_leaf = tenant.timelines.values().all(|it| it.parent != Some(id));
            owner
                .require(
                    is_leaf || !request.purge,
                    "cannot purge a branch from which others have started",
                )
                .map(|()| id)
        });
        request.timeline = checked.await?.0.to_vec().into();
        let grace = |state: &State, timeline| purge_time(controller, state, timeline, None);
        return delete_with(log, views, calls, grace, request, keep_children).await;
    }
    delete(log, views, calls, &controller.config, request, keep_children).await
}

pub async fn get_login(
    controller: &Controller,
    caller: Option<Owner>,
    name: String,
) -> Result<v1::BranchLogin> {
    let request = Log::of(controller).look(|state| {
        let found = controller.find_endpoint(state, &name)?;
        let (tenant, timeline) = (found.tenant.0, found.timeline.0);
        caller.map_or(Ok(()), |it| it.check(controller, timeline))?;
        let tables = controller.raft.tables();
        let owner = tables.owners().of(tenant, timeline);
        let (Some((_, terms)), Some(primary)) = (owner, found.timeline.1.primary()) else {
            return Err(Status::failed_precondition(format!(
                "endpoint {name} is not on a token's branch; use `lakebed endpoint password`"
            )));
        };
        let mut request = v1::PrepareLoginRequest::default();
        (request.endpoint, request.role) = (primary.to_string(), terms.login.clone());
        request.timeline = Some(convert::timeline_ref(tenant, timeline));
        Ok(request)
    });
    let request = request.await?;
    let start = v1::ControlRequest {
        endpoint: request.endpoint.clone(),
        action: Some(Action::Run(EndpointAction::Start.into())),
        info: None,
    };
    let info = control_endpoint(controller, start).await?;
    let call = async |channel| BranchLoginsClient::new(channel).prepare_login(request).await;
    AgentCalls::of(controller)
        .call(&info, CONTROL_TIMEOUT, call)
        .await
        .map_err(|status| match status.code() {
            Code::Unimplemented | Code::PermissionDenied => Status::failed_precondition(format!(
                "agent {} is too old for branch tokens; upgrade it",
                info.agent
            )),
            _ => status,
        })
}
