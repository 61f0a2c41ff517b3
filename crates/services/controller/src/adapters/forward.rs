//! Passes the gRPC requests that a follower receives to the leader, so that clients can use any controller.
//!
//! A member that has stepped aside refuses new requests: it may have missed the revocation of their tokens.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::middleware::{self, Next};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use lakebed_control_client::controllers::CONFIRM_LEADER;
use lakebed_proto::access::{Forwarding, Rpc};
use lakebed_proto::metadata::{CALLER, FORWARDED};
use lakebed_transport::{Caller, with_causes};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::service::Routes;
use tower::Service;

use crate::base::controller::{Controller, LEADER_TIMEOUT, MAX_REQUEST_BYTES};

const SERVICE: &str = "/lakebed.v1.Controller/";

/// A leader that has handed over gets this long to finish a request.
const SUCCESSION_GRACE: Duration = Duration::from_millis(300);

/// Long enough for an election, and shorter than a client waits for its probe.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

const RETRY: Duration = Duration::from_millis(100);

pub(crate) fn to_leader(routes: Routes, controller: Arc<Controller>) -> Routes {
    routes
        .into_axum_router()
        .layer(middleware::from_fn_with_state(controller, route))
        .into()
}

/// Whether a request has reached its handler. Until then it has changed nothing but the audit log.
#[derive(Clone, Default)]
struct Started(Arc<AtomicBool>);

/// The innermost layer around the handlers.
pub(crate) async fn note_start(request: Request, handler: Next) -> Response {
    if let Some(Started(started)) = request.extensions().get::<Started>() {
        started.store(true, Ordering::Relaxed);
    }
    handler.run(request).await
}

/// Waits until this member has stepped aside, and returns the leader.
async fn stepped_aside(controller: &Controller) -> u64 {
    let (mut status, mut fitness) = (controller.raft.status(), controller.fitness.subscribe());
    // The verdict may predate this member's election.
    let _ = status.wait_for(|status| status.leader == 0).await.is_ok();
    let verdict = fitness.wait_for(|verdict| verdict.yields_to.is_some()).await;
    let leader = verdict.ok().and_then(|verdict| verdict.yields_to);
    leader.expect("the controller owns the sender")
}

/// Runs a request as the leader. If this member stalls and is replaced meanwhile, its successor gets the request.
async fn lead(controller: &Controller, parts: Parts, body: Bytes, may_resend: bool, local: Next) -> Response {
    let (mut request, started) = (
        Request::from_parts(parts.clone(), Body::from(body.clone())),
        Started::default(),
    );
    request.extensions_mut().insert(started.clone());
    let successor = tokio::select! {
        biased;
        response = local.run(request) => return response,
        successor = stepped_aside(controller) => successor,
    };
    let reason = controller.why_no_leader();
    if (may_resend || !started.0.load(Ordering::Relaxed))
        && let Ok(response) = pass(controller, successor, &parts, &body).await
    {
        return response;
    }
    Status::unavailable(format!("{reason}; the request may or may not have been applied")).into_http()
}

async fn route(State(controller): State<Arc<Controller>>, request: Request, local: Next) -> Response {
    // A client is choosing a controller, and the watchdog takes seconds to notice a fault.
    let must_confirm = request.headers().contains_key(CONFIRM_LEADER) && controller.known_leader() != 0;
    if must_confirm && controller.raft.read_barrier(CONFIRM_TIMEOUT).await.is_err() {
        return Status::unavailable(controller.why_no_leader()).into_http();
    }
    let own = controller.config.node_id;
    let path = request.uri().path();
    let forwarding = match Rpc::from_path(path) {
        Some(rpc) => rpc.forwarding(),
        // The leader may run a newer release.
        None if path.starts_with(SERVICE) => Forwarding::Once,
        None => Forwarding::Local,
    };
    let may_resend = matches!(forwarding, Forwarding::Resend | Forwarding::ResendOrLocal);
    let mut status = controller.raft.status();
    let leads_alone = {
        let status = status.borrow();
        status.leader == own && status.voters.len() == 1
    };
    if forwarding == Forwarding::Local || leads_alone || request.headers().contains_key(FORWARDED) {
        return local.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    // The service's own limit applies as well; a message has five bytes of framing.
    let Ok(body) = to_bytes(body, MAX_REQUEST_BYTES + 5).await else {
        return Status::out_of_range("the request is incomplete or larger than 1 MiB").into_http();
    };
    parts.headers.insert(FORWARDED, HeaderValue::from_static("1"));
    if let Some(caller) = parts.extensions.get() {
        parts.headers.insert(CALLER, header_of(caller));
    }
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let failure = loop {
        let known = timeout_at(deadline, async {
            status
                .wait_for(|status| status.leader != 0)
                .await
                .map(|status| status.leader)
        });
        let known = tokio::select! {
            biased;
            known = known => known,
            _ = stepped_aside(&controller) => break format!("{}; use another controller", controller.why_no_leader()),
        };
        let leader = match known {
            Ok(Ok(leader)) if leader == own => {
                return lead(&controller, parts, body, may_resend, local).await;
            }
            Ok(Ok(leader)) => leader,
            _ => break controller.why_no_leader(),
        };
        let deposed = async {
            let _ = status.wait_for(|status| status.leader != leader).await.is_ok();
            sleep(SUCCESSION_GRACE).await;
        };
        let (reason, sent) = tokio::select! {
            answer = pass(&controller, leader, &parts, &body) => match answer {
                Ok(response) => return response,
                Err(failure) => failure,
            },
            () = deposed => ("it is unreachable or no longer the leader".to_owned(), true),
            () = controller.ending.cancelled() => break "this controller is stopping; the request may or may not have been applied".to_owned(),
        };
        if sent && !may_resend {
            break format!(
                "controller {leader} did not answer ({reason}); the request may or may not have been applied"
            );
        }
        if Instant::now() >= deadline {
            break format!("cannot reach the leader, controller {leader}: {reason}");
        }
        sleep(RETRY).await;
    };
    if forwarding == Forwarding::ResendOrLocal {
        return local.run(Request::from_parts(parts, body.into())).await;
    }
    Status::unavailable(failure).into_http()
}

/// The value of [`CALLER`].
fn header_of(caller: &Caller) -> HeaderValue {
    let encoded = STANDARD.encode(serde_json::to_vec(caller).expect("a caller is JSON"));
    HeaderValue::try_from(encoded).expect("base64 is a header value")
}

/// On failure: why, and whether the leader may have received the request.
async fn pass(
    controller: &Controller,
    leader: u64,
    parts: &Parts,
    body: &Bytes,
) -> Result<Response, (String, bool)> {
    let address = controller
        .member(leader)
        .ok_or(("its address is unknown".to_owned(), false))?
        .address;
    let mut channel = controller
        .peers
        .connections
        .channel(&address)
        .await
        .map_err(|error| (error.to_string(), false))?;
    let mut request = Request::new(tonic::body::Body::new(Body::from(body.clone())));
    (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) =
        (parts.method.clone(), parts.uri.clone(), parts.headers.clone());
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .map_err(|error| (with_causes(&error), false))?;
    match channel.call(request).await {
        Ok(response) => Ok(response.map(Body::new)),
        Err(error) => {
            let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
            Err((
                with_causes(&error),
                !causes.any(|cause| cause.is::<tonic::ConnectError>()),
            ))
        }
    }
}
