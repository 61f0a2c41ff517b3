//! gRPC without sockets. The controllers' calls reach the models as HTTP/2 in memory, and the models call the handlers directly.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lakebed_auth::{Principal, Role};
use lakebed_controller::simulation::Service;
use lakebed_proto::v1;
use lakebed_transport::Caller;
use lakebed_types::{NodeId, TimelineId};
use tokio_util::sync::DropGuard;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::network;
use crate::site::{Site, site};

/// A message with these fields, each converted with `into`.
macro_rules! message {
    ($name:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::useless_conversion, clippy::field_reassign_with_default)]
        {
            let mut message = lakebed_proto::v1::$name::default();
            $(message.$field = $value.into();)*
            message
        }
    }};
}

/// Calls a handler of the controller that seems to lead, once it is awaited.
macro_rules! rpc {
    ($method:ident, $name:ident { $($fields:tt)* }) => {
        rpc!($method, tonic::Request::new(message!($name { $($fields)* })))
    };
    ($method:ident, $request:expr) => {{
        use $crate::grpc::services::*;
        $crate::grpc::call(|service, request| service.$method(request), $request)
    }};
}

pub mod services {
    pub use lakebed_proto::v1::endpoint_policies_server::EndpointPolicies as _;
    pub use lakebed_proto::v1::platforms_server::Platforms as _;
    pub use lakebed_proto::v1::{
        agent_placement_server::AgentPlacement as _, branch_imports_server::BranchImports as _,
        branch_lifetimes_server::BranchLifetimes as _, branch_operations_server::BranchOperations as _,
        branch_upgrades_server::BranchUpgrades as _, branches_server::Branches as _,
        controller_server::Controller as _, endpoint_restarts_server::EndpointRestarts as _,
        feeds_server::Feeds as _, follower_tasks_server::FollowerTasks as _,
        followers_server::Followers as _, node_health_server::NodeHealth as _,
        tenant_limits_server::TenantLimits as _,
    };
}

pub type Pending<T> = BoxFuture<'static, Result<T, Status>>;
type Handler<Q, R> = for<'a> fn(&'a Service, Request<Q>) -> BoxFuture<'a, Result<Response<R>, Status>>;

pub fn call<Q: Send + 'static, R: 'static>(handler: Handler<Q, R>, request: Request<Q>) -> Pending<R> {
    respond(handler, request).map_ok(Response::into_inner).boxed()
}

/// As [`call`], with the response's metadata.
pub fn respond<Q: Send + 'static, R: 'static>(
    handler: Handler<Q, R>,
    mut request: Request<Q>,
) -> Pending<Response<R>> {
    request.extensions_mut().insert(Caller {
        principal: Arc::new(Principal::anonymous(Role::Controller)),
        address: ([127, 0, 0, 1], 1).into(),
    });
    Box::pin(async move {
        let service = site(Site::any_leader);
        let result = handler(&service, request).await;
        if let Err(status) = &result {
            let name = std::any::type_name::<Q>();
            site(|s| s.trace(format_args!("{name} fails: {}", status.message())));
        }
        result
    })
}

/// A request with one entry of metadata.
pub fn with<T>(key: &'static str, value: impl ToString, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(key, value.to_string().parse().expect("ASCII"));
    request
}

pub fn timeline(bytes: &[u8]) -> TimelineId {
    TimelineId::from_slice(bytes).expect("a timeline's ID")
}

pub fn named(name: &Option<v1::TimelineRef>) -> TimelineId {
    timeline(&name.as_ref().expect("a timeline").timeline)
}

/// A controller's request to a model.
pub struct Call {
    pub method: String,
    headers: hyper::HeaderMap,
    pub body: Bytes,
}

impl Call {
    pub fn message<T: prost::Message + Default>(&self) -> T {
        T::decode(&self.body[5..]).expect("a valid message")
    }

    pub fn metadata(&self, key: &str) -> Option<&str> {
        self.headers.get(key)?.to_str().ok()
    }
}

/// The default has no message, which suits only a stream.
#[derive(Default)]
pub struct Reply {
    pub body: Vec<u8>,
    pub metadata: MetadataMap,
    /// Keeps the stream open, and is dropped when the controller closes it.
    pub open: Option<DropGuard>,
}

pub fn reply(message: impl prost::Message) -> Result<Reply, Status> {
    let length = (message.encoded_len() as u32).to_be_bytes();
    Ok(Reply {
        body: [&[0][..], &length, &message.encode_to_vec()].concat(),
        ..Reply::default()
    })
}

/// A refusal with one entry of metadata.
pub fn refusal(key: &'static str, value: impl ToString) -> Status {
    Status::with_metadata(Code::Aborted, key, with(key, value, ()).into_parts().0)
}

pub fn connect(address: &str) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
    let node = network::node(address);
    let connector = tower::service_fn(move |_| {
        let (near, far) = tokio::io::duplex(1 << 20);
        let service = hyper::service::service_fn(move |request| serve(node, request).boxed());
        let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server
            .auto_date_header(false)
            .max_concurrent_streams(None)
            .max_pending_accept_reset_streams(usize::MAX);
        tokio::spawn(server.serve_connection(TokioIo::new(far), service));
        std::future::ready(std::io::Result::Ok(TokioIo::new(near)))
    });
    Box::pin(async move {
        Channel::from_static("http://simulated")
            .connect_with_connector(connector)
            .await
    })
}

/// An error resets the stream, as a broken connection would.
async fn serve(
    node: Option<NodeId>,
    request: hyper::Request<Incoming>,
) -> anyhow::Result<hyper::Response<Body>> {
    let (parts, body) = request.into_parts();
    let call = Call {
        method: parts.uri.path().rsplit('/').next().unwrap_or_default().to_owned(),
        headers: parts.headers,
        body: http_body_util::BodyExt::collect(body).await?.to_bytes(),
    };
    anyhow::ensure!(call.body.len() >= 5, "the call was cancelled");
    let result = match node {
        Some(node) => network::to(node, call)
            .await
            .ok_or_else(|| anyhow::anyhow!("the connection broke"))?,
        None => own(call).await,
    };
    let Reply { body, metadata, open } = match result {
        Ok(reply) => reply,
        Err(status) => return Ok(status.into_http()),
    };
    let end = stream::once(async move {
        if let Some(_open) = open {
            std::future::pending::<()>().await;
        }
        Frame::trailers(Status::ok("").into_http::<()>().into_parts().0.headers)
    });
    let frames = stream::iter([Frame::data(Bytes::from(body))]).chain(end);
    let mut response = hyper::Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))));
    *response.headers_mut() = metadata.into_headers();
    Ok(response)
}

/// A controller's call to its own port.
async fn own(call: Call) -> Result<Reply, Status> {
    match call.method.as_str() {
        "ResolveBranch" => reply(rpc!(resolve_branch, Request::new(call.message())).await?),
        "GetSafekeepers" => reply(rpc!(get_safekeepers, Request::new(call.message())).await?),
        "RecordAudit" => reply(rpc!(record_audit, Request::new(call.message())).await?),
        "ReadMeter" => reply(()),
        method => panic!("{method} has no route"),
    }
}
