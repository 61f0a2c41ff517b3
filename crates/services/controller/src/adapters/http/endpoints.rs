//! Endpoints.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use lakebed_control_client::endpoint::{
    Login, connection_string, control, hand_over_once, portable_connection_string, random_password,
    set_password,
};
use lakebed_control_client::policies::{self, Policies};
use lakebed_placement::endpoint::EndpointName;
use lakebed_proto::v1::branch_tokens_client::BranchTokensClient;
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use lakebed_types::Lsn;
use serde::{Deserialize, Serialize};
use tonic::Status;
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, NewName, Page, Point};
use super::{Answer, Api};
use crate::base::wire::endpoints::options::{EndpointOptions, OptionsView};
use crate::base::wire::endpoints::policy::PolicyView;
use crate::base::wire::endpoints::size::CurrentSize;
use crate::base::wire::values::{text, time, word};

super::rules::routes! {
    list_endpoints: ListEndpoints,
    create_endpoint: CreateEndpoint,
    get_endpoint: GetEndpoint,
    update_endpoint: UpdateEndpoint,
    delete_endpoint: DeleteEndpoint,
    start_endpoint: ControlEndpoint,
    suspend_endpoint: ControlEndpoint,
    restart_endpoint: ControlEndpoint,
    hand_over_endpoint: HandOverEndpoint,
    set_role_password: ControlEndpoint,
    get_branch_login: GetBranchLogin,
}

/// A name under which clients reach a branch through the gateways.
#[derive(Serialize, ToSchema)]
pub struct Endpoint {
    name: String,
    tenant: String,
    branch: String,
    /// `primary`, `replica` or `fixed`.
    mode: String,
    /// The position of a fixed endpoint.
    lsn: Option<String>,
    /// Null while no gateway is running.
    connection: Option<String>,
    /// Null without a pooler.
    pooled_connection: Option<String>,
    /// Spreads sessions over the readers of a primary; null without any.
    read_only_connection: Option<String>,
    pooled_read_only_connection: Option<String>,
    /// `connection` without `options`, and likewise the next three. They have a `%` only if the role's name needs one.
    portable_connection: Option<String>,
    portable_pooled_connection: Option<String>,
    portable_read_only_connection: Option<String>,
    portable_pooled_read_only_connection: Option<String>,
    /// The primary, if this replica is one of its readers.
    reader_of: Option<String>,
    #[serde(flatten)]
    #[schema(inline)]
    options: OptionsView,
    #[serde(flatten)]
    #[schema(inline)]
    policy: PolicyView,
    /// Null unless it has a range of sizes and runs. It can be 15 seconds old.
    current_size: Option<CurrentSize>,
    /// Null without a standby.
    standby_status: Option<Standby>,
    agent: Option<String>,
    /// `suspended`, `starting`, `running`, `failed`, or `unknown` if its agent does not respond.
    state: String,
    awake_because: Vec<String>,
    /// Why it failed.
    message: Option<String>,
    notices: Vec<String>,
    /// Sessions in Postgres when the agent last looked.
    connections: u32,
    /// Starts on its present agent; in lists, only while it runs.
    starts: u64,
    #[schema(format = DateTime)]
    started: Option<String>,
    /// Address of the compute's admin service on the agent's host.
    admin: Option<String>,
    replay_lsn: Option<String>,
    lag_bytes: Option<u64>,
    lag_seconds: Option<f64>,
}

/// The agent that is ready to take over a primary.
#[derive(Serialize, ToSchema)]
struct Standby {
    /// `unplaced`, `warming`, `warm`, `partial` or `failed`.
    state: String,
    agent: Option<String>,
    /// Why it is not warm, if there is a cause to name.
    message: Option<String>,
    cached_bytes: u64,
    /// Committed WAL that it has not replayed.
    lag_bytes: u64,
}

impl Standby {
    fn new(status: v1::StandbyStatus) -> Standby {
        Standby {
            state: word(status.state().as_str_name()),
            agent: text(status.agent),
            message: text(status.message),
            cached_bytes: status.cached_bytes,
            lag_bytes: status.lag_bytes,
        }
    }

    fn text(&self) -> String {
        let place = self
            .agent
            .as_ref()
            .map(|agent| format!(" on {agent}"))
            .unwrap_or_default();
        let cached = format!("{} cached", indicatif::HumanBytes(self.cached_bytes));
        format!(
            "{}{place}: {}",
            self.state,
            self.message.as_ref().unwrap_or(&cached)
        )
    }
}

impl Endpoint {
    /// The label and text of each option, for people. The text is empty if the option is not set.
    pub fn option_lines(&self) -> Vec<(&'static str, String)> {
        self.options
            .lines()
            .into_iter()
            .chain(self.policy.lines())
            .chain(
                self.current_size
                    .iter()
                    .map(|it| ("current size", it.to_string())),
            )
            .chain(self.standby_status.iter().map(|it| ("standby", it.text())))
            .collect()
    }

    /// Its idle timeout, for people.
    pub fn idle_timeout(&self) -> String {
        self.options.idle_timeout()
    }

    /// With the portable form in every field that has a connection string.
    #[must_use]
    pub fn into_portable(self) -> Endpoint {
        Endpoint {
            connection: self.portable_connection.clone(),
            pooled_connection: self.portable_pooled_connection.clone(),
            read_only_connection: self.portable_read_only_connection.clone(),
            pooled_read_only_connection: self.portable_pooled_read_only_connection.clone(),
            ..self
        }
    }

    /// An endpoint with its policy.
    pub fn new(info: v1::EndpointInfo, policies: &Policies) -> Endpoint {
        let known = policies.of(&info).cloned().unwrap_or_default();
        let options = info.options.clone().unwrap_or_default();
        let status = info.status.clone().unwrap_or_default();
        let (lsn, admin) = (
            |lsn: u64| (lsn != 0).then(|| Lsn(lsn).to_string()),
            Login::admin(&info),
        );
        let readers = policies.read_only(&info);
        let (own, readers) = (Some(&info), readers.as_ref());
        let standard = |of: Option<_>, pooled| connection_string(of?, Login { pooled, ..admin });
        let portable = |of: Option<_>, pooled| portable_connection_string(of?, Login { pooled, ..admin });
        Endpoint {
            connection: standard(own, false),
            pooled_connection: standard(own, true),
            read_only_connection: standard(readers, false),
            pooled_read_only_connection: standard(readers, true),
            portable_connection: portable(own, false),
            portable_pooled_connection: portable(own, true),
            portable_read_only_connection: portable(readers, false),
            portable_pooled_read_only_connection: portable(readers, true),
            reader_of: text(known.reader_of),
            current_size: known.size.map(CurrentSize::from),
            standby_status: known.standby.map(Standby::new),
            policy: PolicyView::new(known.policy.unwrap_or_default(), &options),
            mode: word(info.mode().as_str_name()),
            lsn: lsn(info.lsn),
            name: info.name,
            tenant: info.tenant_name,
            branch: info.branch,
            options: options.into(),
            agent: text(info.agent),
            state: match status.state() {
                EndpointState::Unspecified => "unknown".to_owned(),
                state => word(state.as_str_name()),
            },
            awake_because: status.awake_because,
            message: text(status.message),
            notices: status
                .notices
                .into_iter()
                .chain(text(known.size_notice))
                .collect(),
            connections: status.connections,
            starts: status.starts,
            started: time(status.started_unix_micros),
            admin: text(status.admin),
            replay_lsn: lsn(status.replay_lsn),
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_seconds,
        }
    }
}

/// With the default policy.
impl From<v1::EndpointInfo> for Endpoint {
    fn from(info: v1::EndpointInfo) -> Endpoint {
        Endpoint::new(info, &Policies::default())
    }
}

async fn describe(api: &Api, info: v1::EndpointInfo) -> Answer<Endpoint> {
    let policies = Policies::fetch(api.channel().await?, std::slice::from_ref(&info)).await?;
    Ok(Json(Endpoint::new(info, &policies)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct EndpointPath {
    /// Name of the endpoint.
    #[param(min_length = 1, example = "acme-dev")]
    pub endpoint: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Selection {
    /// Only those of this tenant.
    tenant: Option<String>,
    /// Only those of this branch of the tenant.
    branch: Option<String>,
    /// Leave out those that are suspended.
    awake: Option<bool>,
    /// The most items in the response.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

/// List endpoints by name.
#[utoipa::path(get, path = "/v1/endpoints", tag = "endpoints", params(Selection), responses((status = 200, description = "One page", body = Page<Endpoint>)))]
async fn list_endpoints(State(api): State<Api>, Query(query): Query<Selection>) -> Answer<Page<Endpoint>> {
    let request = v1::ListEndpointsRequest {
        tenant: query.tenant.unwrap_or_default(),
        branch: query.branch.unwrap_or_default(),
        page_size: values::page_size(query.page_size)?,
        page_token: query.page_token.unwrap_or_default(),
        awake: query.awake.unwrap_or_default(),
    };
    let page = api.client().await?.list_endpoints(request).await?.into_inner();
    let policies = Policies::fetch(api.channel().await?, &page.endpoints).await?;
    let items = page
        .endpoints
        .into_iter()
        .map(|info| Endpoint::new(info, &policies));
    Ok(Json(Page::of(items.collect(), page.next_page_token)))
}

/// What an endpoint's compute does.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum EndpointMode {
    Primary,
    Replica,
    Fixed,
}

/// An endpoint to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewEndpoint {
    /// Unique in the cluster.
    #[schema(value_type = String, pattern = "^[a-z0-9]([a-z0-9-]{0,54}[a-z0-9])?$", example = "reports")]
    name: EndpointName,
    /// Name or ID of the tenant.
    #[schema(example = "acme")]
    tenant: String,
    /// Default: main.
    branch: Option<NewName>,
    /// Default: `fixed` with `at`, otherwise `primary`.
    mode: Option<EndpointMode>,
    /// The position of a fixed endpoint. Default: everything that is committed now.
    at: Option<Point>,
    options: Option<EndpointOptions>,
}

/// Add a read replica to a branch, or a primary endpoint if it has none.
#[utoipa::path(post, path = "/v1/endpoints", tag = "endpoints", responses((status = 201, description = "Created", body = Endpoint)))]
async fn create_endpoint(
    State(api): State<Api>,
    Json(new): Json<NewEndpoint>,
) -> Result<(StatusCode, Json<Endpoint>), Problem> {
    let mode = match new.mode {
        None => v1::EndpointMode::Unspecified,
        Some(EndpointMode::Primary) => v1::EndpointMode::Primary,
        Some(EndpointMode::Replica) => v1::EndpointMode::Replica,
        Some(EndpointMode::Fixed) => v1::EndpointMode::Fixed,
    };
    let mut options = new.options.unwrap_or_default();
    let policy = options.take_policy().map_err(Problem::invalid)?;
    let request = v1::CreateEndpointRequest {
        tenant: new.tenant,
        branch: NewName::or_default(new.branch),
        name: new.name.into(),
        mode: mode.into(),
        at: new.at.map(|at| at.to(At::AtLsn, At::AtUnixMicros)).transpose()?,
        options: Some(options.into_change().map_err(Problem::invalid)?),
    };
    let created = policies::create(api.channel().await?, request, policy).await?;
    Ok((StatusCode::CREATED, describe(&api, created.into_inner()).await?))
}

/// Show an endpoint and why it is awake.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The endpoint", body = Endpoint)))]
async fn get_endpoint(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<Endpoint> {
    describe(&api, api.endpoint(path.endpoint).await?).await
}

/// Change an endpoint's options.
#[utoipa::path(patch, path = "/v1/endpoints/{endpoint}", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The endpoint", body = Endpoint)))]
async fn update_endpoint(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    Json(mut options): Json<EndpointOptions>,
) -> Answer<Endpoint> {
    let policy = options.take_policy().map_err(Problem::invalid)?;
    let request = v1::UpdateEndpointRequest {
        name: path.endpoint,
        change: Some(options.into_change().map_err(Problem::invalid)?),
    };
    let updated = policies::update(api.channel().await?, request, policy).await?;
    describe(&api, updated.into_inner()).await
}

/// Delete an endpoint and stop its compute.
///
/// The branch and its data stay.
#[utoipa::path(delete, path = "/v1/endpoints/{endpoint}", tag = "endpoints", params(EndpointPath), responses((status = 204, description = "Deleted")))]
async fn delete_endpoint(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
) -> Result<StatusCode, Problem> {
    let request = v1::EndpointRef { name: path.endpoint };
    api.client().await?.delete_endpoint(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn act(api: &Api, path: EndpointPath, action: EndpointAction) -> Answer<Endpoint> {
    let done = api
        .client()
        .await?
        .control_endpoint(control(&path.endpoint, action))
        .await?;
    describe(api, done.into_inner()).await
}

/// Start an endpoint's compute.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/start", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The endpoint", body = Endpoint)))]
async fn start_endpoint(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<Endpoint> {
    act(&api, path, EndpointAction::Start).await
}

/// Restart an endpoint's compute, ending all its sessions.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/restart", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The endpoint", body = Endpoint)))]
async fn restart_endpoint(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<Endpoint> {
    act(&api, path, EndpointAction::Restart).await
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Suspension {
    /// Also end sessions that are active or hold state.
    force: Option<bool>,
}

/// Stop an endpoint's compute until the next connection.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/suspend", tag = "endpoints", params(EndpointPath, Suspension), responses((status = 200, description = "The endpoint", body = Endpoint)))]
async fn suspend_endpoint(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    Query(query): Query<Suspension>,
) -> Answer<Endpoint> {
    act(
        &api,
        path,
        if query.force == Some(true) {
            EndpointAction::ForceSuspend
        } else {
            EndpointAction::Suspend
        },
    )
    .await
}

/// How to hand an endpoint's sessions over.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Handover {
    /// Move it to this agent. Only an admin may.
    to_agent: Option<String>,
    /// End the sessions that cannot be carried over.
    force: Option<bool>,
    /// How long each attempt waits for open transactions. Default, or 0: 2000.
    #[schema(maximum = 20_000)]
    wait_ms: Option<u32>,
    /// How long to repeat blocked attempts. Default, or 0: 10000.
    #[schema(maximum = 600_000)]
    timeout_ms: Option<u32>,
}

/// The result of a handover.
#[derive(Serialize, ToSchema)]
struct HandedOver {
    endpoint: Endpoint,
    /// The sessions and jobs that were not carried over.
    ended: Vec<String>,
}

/// Restart or move an endpoint's compute, keeping its connections.
///
/// An error names the sessions that block it. If the new compute fails to start, the previous options are restored.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/handover", request_body = Option<Handover>, tag = "endpoints", params(EndpointPath, values::IdempotencyKey), responses((status = 200, description = "Done", body = HandedOver)))]
async fn hand_over_endpoint(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    headers: HeaderMap,
    body: Option<Json<Handover>>,
) -> Answer<HandedOver> {
    let Json(body) = body.unwrap_or_default();
    let request = v1::HandOverRequest {
        endpoint: path.endpoint,
        to_agent: body.to_agent.unwrap_or_default(),
        force: body.force.unwrap_or_default(),
        wait_ms: body.wait_ms.unwrap_or_default(),
        timeout_ms: body.timeout_ms.unwrap_or_default(),
    };
    let done = hand_over_once(api.channel().await?, request, &values::request_id(&headers)?).await?;
    Ok(Json(HandedOver {
        endpoint: describe(&api, done.endpoint.unwrap_or_default()).await?.0,
        ended: done.ended,
    }))
}

/// A password to set.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewPassword {
    /// An existing role. Default: the endpoint's admin role.
    role: Option<String>,
    /// Default: a generated one.
    #[schema(min_length = 1)]
    password: Option<String>,
}

/// A role's new password.
#[derive(Serialize, ToSchema)]
struct Password {
    role: String,
    /// Only if it was generated. It is not stored, and cannot be shown again.
    password: Option<String>,
    connection: Option<String>,
    /// The same without `options`. It has a `%` only if a name needs one.
    portable_connection: Option<String>,
}

/// Give a role a password.
///
/// This is ALTER ROLE on the endpoint's branch; it wakes the endpoint.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/password", request_body = Option<NewPassword>, tag = "endpoints", params(EndpointPath), responses((status = 200, description = "Set", body = Password)))]
async fn set_role_password(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    body: Option<Json<NewPassword>>,
) -> Answer<Password> {
    let Json(new) = body.unwrap_or_default();
    if new.password.as_ref().is_some_and(String::is_empty) {
        return Err(Problem::invalid("`password` must not be empty"));
    }
    let mut client = api.client().await?;
    let endpoint = client
        .get_endpoint(v1::EndpointRef { name: path.endpoint })
        .await?
        .into_inner();
    let admin = Login::admin(&endpoint);
    let role = new.role.unwrap_or_else(|| admin.role.to_owned());
    let generated = new
        .password
        .is_none()
        .then(random_password)
        .transpose()
        .map_err(Status::from)?;
    let password = new.password.or(generated.clone()).unwrap_or_default();
    client
        .control_endpoint(set_password(&endpoint.name, &role, &password))
        .await?;
    let login = Login {
        role: &role,
        password: generated.as_deref(),
        ..admin
    };
    Ok(Json(Password {
        connection: connection_string(&endpoint, login),
        portable_connection: portable_connection_string(&endpoint, login),
        role,
        password: generated,
    }))
}

/// The login on a branch of a branch token.
#[derive(Serialize, ToSchema)]
struct BranchLogin {
    role: String,
    /// The same until the branch is reset.
    password: String,
    connection: Option<String>,
    /// The same without `options`. It has a `%` only if a name needs one.
    portable_connection: Option<String>,
}

/// Get the login on a branch that a branch token has created.
///
/// This wakes the endpoint. After a creation or reset, it removes the parent's credentials.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/login", tag = "endpoints", params(EndpointPath),
    responses((status = 200, description = "The login", body = BranchLogin)))]
async fn get_branch_login(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<BranchLogin> {
    let endpoint = api.endpoint(path.endpoint).await?;
    let request = v1::EndpointRef {
        name: endpoint.name.clone(),
    };
    let v1::BranchLogin { role, password, .. } = BranchTokensClient::new(api.channel().await?)
        .get_branch_login(request)
        .await?
        .into_inner();
    let login = Login {
        role: &role,
        password: Some(&password),
        ..Login::admin(&endpoint)
    };
    Ok(Json(BranchLogin {
        connection: connection_string(&endpoint, login),
        portable_connection: portable_connection_string(&endpoint, login),
        role,
        password,
    }))
}
