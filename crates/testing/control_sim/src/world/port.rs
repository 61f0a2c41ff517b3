//! The leader's gRPC port, for scenarios that run the real clients.

use std::sync::Arc;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use lakebed_auth::{Principal, Role};
use lakebed_proto::v1::controller_server::ControllerServer;
use lakebed_transport::Caller;
use tonic::transport::{Channel, Error};
use tower::ServiceExt;

use crate::grpc;
use crate::site::{Site, site};

const ADDRESS: &str = "leader:1";

/// Opens it for the rest of the run, and returns its address.
pub fn open() -> &'static str {
    lakebed_transport::simulate(Some(connect));
    ADDRESS
}

fn connect(address: &str) -> BoxFuture<'static, Result<Channel, Error>> {
    if address != ADDRESS {
        return grpc::connect(address);
    }
    let connector = tower::service_fn(|_| {
        let (near, far) = tokio::io::duplex(1 << 20);
        let service = hyper::service::service_fn(|mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(Caller {
                principal: Arc::new(Principal::anonymous(Role::Controller)),
                address: ([127, 0, 0, 1], 1).into(),
            });
            ControllerServer::from_arc(site(Site::any_leader)).oneshot(request)
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(far), service));
        std::future::ready(std::io::Result::Ok(TokioIo::new(near)))
    });
    Box::pin(async move {
        Channel::from_static("http://simulated")
            .connect_with_connector(connector)
            .await
    })
}
