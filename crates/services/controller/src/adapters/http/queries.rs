//! SQL on a branch, now or at a past point.
//!
//! Every query first logs in at a gateway, so the branch's present passwords and rules decide, also about the past. The gateway
//! sees the controller's address, so the rules that depend on an address are applied to the caller's here as well.

use std::net::IpAddr;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use ipnet::IpNet;
use lakebed_auth::Target;
use lakebed_control_client::endpoint::Login;
use lakebed_proto::access::MANAGERS;
use lakebed_proto::v1::EndpointMode;
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_proto::{convert, v1};
use lakebed_transport::{Caller, on_behalf_of};
use lakebed_types::Lsn;
use serde::Deserialize;
use tokio::time::timeout;
use tonic::Status;
use utoipa::ToSchema;

use super::problem::{Problem, internal};
use super::values::{self, BranchPath, Point};
use super::{Answer, Api, look_back};
use crate::base::audit::Entry;
use crate::base::environment::unix_micros;
use crate::base::query::outcome::{QueryMessage, QueryOutcome, QueryStatus};
use crate::base::query::route::Route;
use crate::base::query::running::{Name, Ticket};
use crate::base::query::session::{INVALID_PASSWORD, LoginError, QUERY_CANCELED, Session};

const ACTION: &str = "RunQuery";

const DEFAULT_ROWS: u32 = 1000;

const MAX_ROWS: u32 = 10_000;

const DEFAULT_TIMEOUT_MS: u32 = 30_000;

const MAX_TIMEOUT_MS: u32 = 300_000;

const MAX_ID_BYTES: usize = 64;

/// A login may have to start two computes.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);

super::rules::routes! {
    run_query: ControlEndpoint,
    cancel_query: ControlEndpoint,
}

/// SQL, and the login with which it runs.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewQuery {
    /// Several statements form one transaction, unless they say otherwise.
    #[schema(example = "select 1")]
    sql: String,
    /// Default: the endpoint's admin role.
    role: Option<String>,
    /// The role's present password, also with `at`.
    password: Option<String>,
    /// Default: postgres.
    database: Option<String>,
    /// An endpoint of the branch. Default: its primary, or else a replica.
    endpoint: Option<String>,
    /// Read this past state, on a temporary read-only compute.
    at: Option<Point>,
    /// For each statement; further rows are discarded. Default: 1000.
    #[schema(minimum = 1, maximum = 10_000)]
    max_rows: Option<u32>,
    /// For all statements together. Default: 30000.
    #[schema(minimum = 1, maximum = 300_000)]
    timeout_ms: Option<u32>,
    /// A name by which the caller can cancel it.
    #[schema(min_length = 1, max_length = 64)]
    id: Option<String>,
}

impl NewQuery {
    /// Returns its point.
    fn check(&self) -> Result<Option<At>, Problem> {
        values::check_login(self.role.as_deref(), self.database.as_deref())?;
        for (field, value, most) in [
            ("max_rows", self.max_rows, MAX_ROWS),
            ("timeout_ms", self.timeout_ms, MAX_TIMEOUT_MS),
        ] {
            if value.is_some_and(|value| !(1..=most).contains(&value)) {
                return Err(Problem::invalid(format!("`{field}` must be 1 to {most}")));
            }
        }
        if self
            .id
            .as_ref()
            .is_some_and(|id| !(1..=MAX_ID_BYTES).contains(&id.len()))
        {
            return Err(Problem::invalid(format!(
                "`id` must have 1 to {MAX_ID_BYTES} bytes"
            )));
        }
        if self
            .password
            .iter()
            .chain([&self.sql])
            .any(|text| text.contains('\0'))
        {
            return Err(Problem::invalid("`sql` and `password` must not contain NUL"));
        }
        match self
            .at
            .as_ref()
            .map(|at| at.to(At::AtLsn, At::AtUnixMicros))
            .transpose()?
        {
            // Its compute would be reused, and lack the commits up to that time.
            Some(At::AtUnixMicros(micros)) if micros > unix_micros() => {
                Err(Problem::invalid("the time lies in the future"))
            }
            at => Ok(at),
        }
    }
}

/// Run SQL as a Postgres role.
///
/// Each request is a new session, and wakes the endpoint. Errors of Postgres, including a refused login, are reported in a
/// response with status 200. Closing the connection cancels the query. A result has at most 8 MiB.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/query", tag = "queries", params(BranchPath), responses((status = 200, description = "What Postgres returned", body = QueryOutcome)))]
async fn run_query(
    State(api): State<Api>,
    Extension(caller): Extension<Caller>,
    Path(path): Path<BranchPath>,
    Json(query): Json<NewQuery>,
) -> Answer<QueryOutcome> {
    let at = query.check()?;
    let branch = api.branch(path).await?;
    let ticket = api.queries.admit(name(&caller, &branch, query.id)?)?;
    let present = endpoint(&api, &branch, query.endpoint.as_deref(), at.is_some()).await?;
    let role = query
        .role
        .unwrap_or_else(|| Login::admin(&present).role.to_owned());
    let database = query
        .database
        .unwrap_or_else(|| Login::admin(&present).database.to_owned());
    let login = Login {
        role: &role,
        password: query.password.as_deref(),
        database: &database,
        pooled: false,
    };
    let opening = Box::pin(log_in(&api, &caller, &ticket, &present, login, at));
    let opened = timeout(LOGIN_TIMEOUT, ticket.cancel.run_until_cancelled(opening)).await;
    let opened = opened.map_err(|_| {
        Status::unavailable(format!(
            "the query did not run, because the login took more than {LOGIN_TIMEOUT:?}"
        ))
    })?;
    let outcome = match opened.transpose()? {
        None => QueryOutcome::failed(
            QueryStatus::Cancelled,
            QueryMessage::error(QUERY_CANCELED, "the query was cancelled before it ran"),
        ),
        Some(Err(LoginError::Io(error))) => {
            return Err(Status::unavailable(format!(
                "the query did not run: cannot connect to endpoint {}: {error}",
                present.name
            ))
            .into());
        }
        Some(Err(LoginError::Refused(error) | LoginError::NoDatabase(error))) => match &*error.code {
            INVALID_PASSWORD => QueryOutcome::failed(QueryStatus::PasswordRequired, *error),
            _ => QueryOutcome::failed(QueryStatus::LoginRefused, *error),
        },
        Some(Ok((session, endpoint))) => {
            let max_rows = query.max_rows.unwrap_or(DEFAULT_ROWS) as usize;
            let limit = Duration::from_millis(query.timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS).into());
            // The task outlives a caller that goes away, and keeps its ticket until Postgres has stopped.
            let _cancel = ticket.cancel.clone().drop_guard();
            let task = tokio::spawn(async move {
                QueryOutcome {
                    lsn: (endpoint.lsn != 0).then(|| Lsn(endpoint.lsn).to_string()),
                    ..session
                        .run(&endpoint, &query.sql, max_rows, limit, &ticket.cancel)
                        .await
                }
            });
            task.await.map_err(internal)?
        }
    };
    Ok(Json(QueryOutcome {
        role,
        database,
        ..outcome
    }))
}

/// The route's rule may have been checked against a state that did not have the tenant yet.
fn name(caller: &Caller, branch: &v1::BranchInfo, id: Option<String>) -> Result<Name, Problem> {
    let branch = convert::timeline(branch.timeline.as_ref()).map_err(internal)?;
    caller.require(ACTION, MANAGERS, Target::Timeline(branch.0, branch.1))?;
    let caller = caller.principal.name.clone();
    Ok(Name { branch, caller, id })
}

/// The endpoint at which the query logs in. A fixed one has old passwords, so it does not open other points.
async fn endpoint(
    api: &Api,
    branch: &v1::BranchInfo,
    wanted: Option<&str>,
    looks_back: bool,
) -> Result<v1::EndpointInfo, Problem> {
    let mut all = api.endpoints(branch, false).await?;
    all.retain(|found| wanted.is_none_or(|name| name == found.name));
    match (all.into_iter().next(), wanted) {
        (Some(found), _) if found.mode() != EndpointMode::Fixed => Ok(found),
        (Some(found), Some(_)) if !looks_back => Ok(found),
        (Some(_), Some(_)) => Err(Problem::invalid("`at` cannot be used with a fixed endpoint")),
        (None, Some(_)) => Err(Problem::not_found(format!(
            "branch '{}' has no such endpoint",
            branch.name
        ))),
        (_, None) => Err(Problem::new(
            StatusCode::CONFLICT,
            format!(
                "branch '{}' has no primary endpoint or replica; create one",
                branch.name
            ),
        )),
    }
}

/// Opens the session and records that in the audit log. Returns it with the endpoint that it is on.
async fn log_in(
    api: &Api,
    caller: &Caller,
    ticket: &Ticket,
    present: &v1::EndpointInfo,
    login: Login<'_>,
    at: Option<At>,
) -> Result<Result<(Session, v1::EndpointInfo), LoginError>, Problem> {
    let details = format!(
        "endpoint={:?} role={:?} database={:?}",
        present.name, login.role, login.database
    );
    let details = details + &at.map(|at| format!(" at={at:?}")).unwrap_or_default();
    let entry = Entry::new(caller, ACTION, &details, Some(ticket.name.branch.0));
    let address = caller.address.ip().to_canonical();
    if !is_allowed(present, address) {
        let status = Status::permission_denied(format!(
            "endpoint {} does not allow connections from {address}",
            present.name
        ));
        on_behalf_of(None, api.controller.audit_refusal(entry, &status)).await;
        return Err(status.into());
    }
    let mut client = api.client().await?;
    let opened = match (
        Session::open(Route::Gateway, present, login, address.is_loopback()).await,
        at,
    ) {
        (Ok(session), None) => {
            // The wake may have assigned an agent. The gateway went by a name, which may have changed hands.
            let name = present.name.clone();
            let awake = client.get_endpoint(v1::EndpointRef { name }).await?.into_inner();
            if (awake.id, &awake.timeline) != (present.id, &present.timeline) {
                return Err(Status::unavailable(
                    "the query did not run, because the branch was just replaced; retry",
                )
                .into());
            }
            Ok((session, awake))
        }
        // The mistake may have been to drop the database.
        (admitted @ (Ok(_) | Err(LoginError::NoDatabase(_))), Some(at)) => {
            if let Ok(session) = admitted {
                session.close().await;
            }
            let past = look_back::start(&mut client, &api.queries, ticket, present, at).await?;
            let session = Session::open(Route::Agent, &past, login, true).await;
            session.map(|session| (session, past))
        }
        (Err(error), _) => Err(error),
    };
    match &opened {
        Ok(_) => on_behalf_of(None, api.controller.audit_end(entry, &Status::ok(""))).await,
        Err(LoginError::Io(_)) => {}
        // Viewers read the log, and a login trigger can put data into a message.
        Err(LoginError::Refused(error) | LoginError::NoDatabase(error)) => {
            let status = Status::permission_denied(format!("SQLSTATE {}", error.code));
            on_behalf_of(None, api.controller.audit_refusal(entry, &status)).await;
        }
    }
    Ok(opened)
}

fn is_allowed(endpoint: &v1::EndpointInfo, address: IpAddr) -> bool {
    let networks = endpoint
        .options
        .as_ref()
        .map_or(&[][..], |options| &options.allowed_networks);
    let contains = |network: &String| {
        network
            .parse::<IpNet>()
            .is_ok_and(|network| network.contains(&address))
            || network.parse() == Ok(address)
    };
    networks.is_empty() || networks.iter().any(contains)
}

/// A query to cancel.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QueryCancellation {
    /// The `id` that the same caller gave it.
    id: String,
}

/// Cancel a query that runs on this controller.
///
/// The query's own response says whether it had already finished.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/query/cancel", tag = "queries", params(BranchPath), responses((status = 204, description = "Requested")))]
async fn cancel_query(
    State(api): State<Api>,
    Extension(caller): Extension<Caller>,
    Path(path): Path<BranchPath>,
    Json(query): Json<QueryCancellation>,
) -> Result<StatusCode, Problem> {
    let name = name(&caller, &api.branch(path).await?, Some(query.id))?;
    let ticket = api.queries.find(|ticket| ticket.name == name);
    ticket
        .ok_or_else(|| Problem::not_found("no query with this `id` is running on this controller"))?
        .cancel
        .cancel();
    Ok(StatusCode::NO_CONTENT)
}
