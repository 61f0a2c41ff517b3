//! Who may make which call. [`rule`] has the table; a call that is not in it is refused.

mod details;
mod operations;
mod rules;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use lakebed_auth::{Role, Target};
use lakebed_transport::{Caller, Peer};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;
use tonic::service::Routes;

pub use self::rules::{ADMINS, MANAGERS, READERS, Rpc, TUNNELS, VIEWERS, WRITERS, rule};

/// A gRPC message begins with a compression flag and its length.
const PREFIX_BYTES: usize = 5;

type Reader = fn(&[u8]) -> Result<Call, Status>;

/// The rule for one call.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Who may make it, besides controllers.
    pub roles: &'static [Role],
    /// Whether the controller records it.
    pub audit: Audit,
    /// Reads its request. Without this, the call is about the whole cluster.
    read: Option<Reader>,
}

/// How a call appears in the audit log. Refusals always do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// It is a read, or the routine work of a node.
    Never,
    /// It is recorded before it runs, and its result is added.
    Before,
    /// It is recorded once it has succeeded, because it may run while the log cannot be written.
    After,
}

/// How a controller that does not lead handles a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Forwarding {
    /// A leader receives it at most once. If the response is lost, the caller learns that the result is unknown.
    Once,
    /// It may be sent again without knowing the result of the first attempt.
    Resend,
    /// As `Resend`, but the follower responds itself if it reaches no leader.
    ResendOrLocal,
    /// It is never forwarded.
    Local,
}

/// What a request is about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Subject {
    /// The whole cluster.
    #[default]
    Cluster,
    /// Whatever the caller may see.
    Visible,
    /// What all branches of a tenant share.
    Shared(TenantId),
    /// A timeline.
    Timeline(TenantId, TimelineId),
    /// A tenant by name or ID, and perhaps a branch. Only a controller can resolve it.
    Named(String, String),
    /// An endpoint. Only a controller can resolve it.
    Endpoint(String),
    /// A lake job. Only a controller can resolve it.
    Job(String),
}

impl Subject {
    /// As far as it is known without the controllers' state.
    pub fn target(&self) -> Target<'_> {
        match self {
            Subject::Visible => Target::Visible,
            Subject::Shared(tenant) => Target::Shared(*tenant),
            Subject::Timeline(tenant, timeline) => Target::Timeline(*tenant, *timeline),
            Subject::Cluster | Subject::Named(..) | Subject::Endpoint(_) | Subject::Job(_) => Target::Cluster,
        }
    }
}

/// What a rule has read from a request.
#[derive(Clone, Debug, Default)]
pub struct Call {
    /// What it is about.
    pub subject: Subject,
    /// Fewer roles than the rule's, for this request.
    pub roles: Option<&'static [Role]>,
    /// Its arguments for the audit log, without any that may be secret.
    pub details: String,
}

impl Rule {
    /// Reads a request of at most `limit` bytes, and returns it for its handler.
    ///
    /// # Errors
    /// It is too large or malformed.
    pub async fn inspect(&self, request: Request, limit: usize) -> Result<(Request, Call), Status> {
        let Some(read) = self.read else {
            return Ok((request, Call::default()));
        };
        let (parts, body) = request.into_parts();
        let body = to_bytes(body, limit + PREFIX_BYTES).await;
        let body = body.map_err(|_| {
            Status::out_of_range(format!("the request is incomplete or larger than {limit} bytes"))
        })?;
        // Exactly one uncompressed message, so that the handler cannot read anything else than the rule.
        let call = match body.split_first_chunk::<PREFIX_BYTES>() {
            Some(([0, length @ ..], message)) if u32::from_be_bytes(*length) as usize == message.len() => {
                read(message)?
            }
            _ => {
                return Err(Status::invalid_argument(
                    "the request must be one uncompressed message",
                ));
            }
        };
        Ok((Request::from_parts(parts, Body::from(body)), call))
    }
}

/// The connection of a gRPC request.
///
/// # Errors
/// The request did not come through `lakebed_transport`.
pub fn peer(request: &Request) -> Result<Peer, Status> {
    request
        .extensions()
        .get()
        .cloned()
        .ok_or_else(|| Status::internal("the request's connection is unknown"))
}

/// The name of a request's method.
pub fn method(request: &Request) -> &str {
    request.uri().path().rsplit('/').next().unwrap_or_default()
}

/// Checks every call on a node other than a controller. `limit` is the size of its largest request.
pub fn protect(routes: Routes, limit: usize) -> Routes {
    routes
        .into_axum_router()
        .layer(middleware::from_fn_with_state(limit, guard))
        .layer(middleware::map_response(crate::reason::announce))
        .into()
}

async fn guard(State(limit): State<usize>, request: Request, next: Next) -> Response {
    let checked = match peer(&request).and_then(|peer| peer.caller()) {
        Ok(caller) if caller.principal.is_unrestricted() => Ok(request),
        Ok(caller) => check(&caller, request, limit).await,
        Err(status) => Err(status),
    };
    match checked {
        Ok(request) => next.run(request).await,
        Err(status) => status.into_http(),
    }
}

async fn check(caller: &Caller, request: Request, limit: usize) -> Result<Request, Status> {
    let rule = rule(request.uri().path()).ok_or_else(|| Status::unimplemented(""))?;
    // Before the body is read.
    caller.require(method(&request), rule.roles, Target::Visible)?;
    let (request, call) = rule.inspect(request, limit).await?;
    caller.require(
        method(&request),
        call.roles.unwrap_or(rule.roles),
        call.subject.target(),
    )?;
    Ok(request)
}
