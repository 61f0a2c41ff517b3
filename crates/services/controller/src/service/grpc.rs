//! Implements the gRPC services from the table of operations in [`lakebed_proto::access`].

use std::sync::Arc;

use futures::future::BoxFuture;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_proto::v1::agent_placement_server::AgentPlacementServer;
use lakebed_proto::v1::branch_imports_server::BranchImportsServer;
use lakebed_proto::v1::branch_upgrades_server::BranchUpgradesServer;
use lakebed_proto::v1::branches_server::BranchesServer;
use lakebed_proto::v1::controller_server::ControllerServer;
use lakebed_proto::v1::endpoint_logs_server::EndpointLogsServer;
use lakebed_proto::v1::endpoint_restarts_server::EndpointRestartsServer;
use lakebed_proto::v1::lake_erasure_server::LakeErasureServer;
use lakebed_proto::v1::node_health_server::NodeHealthServer;
use lakebed_proto::v1::tenant_settings_server::TenantSettingsServer;
use tonic::service::Routes;
use tonic::{Request, Response};

use super::{Answer, Service};
use crate::access::{caller, with_audit_result};
use crate::controller::MAX_REQUEST_BYTES;

impl Service {
    pub(crate) fn into_routes(self) -> Routes {
        let service = Arc::new(self);
        Routes::new(ControllerServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(
                BranchUpgradesServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                BranchesServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                BranchImportsServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                EndpointRestartsServer::from_arc(service.clone())
                    .max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                AgentPlacementServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                LakeErasureServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                NodeHealthServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(
                EndpointLogsServer::from_arc(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            )
            .add_service(TenantSettingsServer::from_arc(service).max_decoding_message_size(MAX_REQUEST_BYTES))
    }
}

/// Runs an RPC, given the service `$s`, the caller `$c` and the request `$r`. The default, in the last arm, passes the
/// request to the method of the same name.
#[rustfmt::skip]
macro_rules! handle {
    (advance_lake_copy, $s:tt, $c:tt, $r:tt) => { $s.advance_copy(&$c, $r).await? };
    (control_lake_job, $s:tt, $c:tt, $r:tt) => { $s.control_job(&$c.principal, $r).await? };
    (create_lake_job, $s:tt, $c:tt, $r:tt) => {
        $s.create_job(&$c, $r).await.map(|(job, made)| with_audit_result(job, &made))?
    };
    (create_token, $s:tt, $c:tt, $r:tt) => { $s.create_token(&$c.principal, $r).await? };
    (delete_endpoint, $s:tt, $c:tt, $r:tt) => {
        $s.delete_endpoint(&$r.name).await.map(|()| v1::DeleteEndpointResponse {})?
    };
    (delete_lake_job, $s:tt, $c:tt, $r:tt) => { $s.delete_job($r).await? };
    (erase_lake_job, $s:tt, $c:tt, $r:tt) => { $s.erase_job(&$c.principal, &$r.name).await? };
    (get_compute_token, $s:tt, $c:tt, $r:tt) => { $s.compute_token(&$c.principal, &$r.endpoint).await? };
    (get_endpoint, $s:tt, $c:tt, $r:tt) => { $s.get_endpoint(&$r.name).await? };
    (get_lake_job, $s:tt, $c:tt, $r:tt) => { $s.get_job(&$c.principal, &$r.name).await? };
    (get_member, $s:tt, $c:tt, $r:tt) => { $s.get_member(&$c.principal) };
    (get_safekeepers, $s:tt, $c:tt, $r:tt) => { $s.safekeepers((&$r.tenant, &$r.branch)).await? };
    (get_status, $s:tt, $c:tt, $r:tt) => { $s.get_status(&$c.principal, $r).await };
    (get_tenant, $s:tt, $c:tt, $r:tt) => { $s.info(&$r.tenant).await? };
    (get_trust, $s:tt, $c:tt, $r:tt) => { $s.get_trust(&$c, $r).await? };
    (list_audit, $s:tt, $c:tt, $r:tt) => { $s.list_audit(&$c.principal, $r).await? };
    (list_endpoints, $s:tt, $c:tt, $r:tt) => { $s.list_endpoints(&$c.principal, $r).await? };
    (list_lake_jobs, $s:tt, $c:tt, $r:tt) => { $s.list_jobs(&$c.principal, $r).await? };
    (list_tenants, $s:tt, $c:tt, $r:tt) => { $s.list_tenants(&$c.principal, $r).await? };
    (list_tokens, $s:tt, $c:tt, $r:tt) => {
        $s.list_tokens().await.map(|tokens| v1::ListTokensResponse { tokens })?
    };
    (register_lake_worker, $s:tt, $c:tt, $r:tt) => { $s.register_worker($r).await? };
    (report_caught_up, $s:tt, $c:tt, $r:tt) => {
        $s.report_caught_up($r).await.map(|()| v1::ReportCaughtUpResponse {})?
    };
    (report_settled, $s:tt, $c:tt, $r:tt) => {
        $s.report_settled($r).await.map(|()| v1::ReportSettledResponse {})?
    };
    (resolve_branch, $s:tt, $c:tt, $r:tt) => {
        $s.resolve_branch($r).await.map(|branch| crate::ancestry::respond(&$s.0.raft.state(), branch))?
    };
    (resolve_endpoint, $s:tt, $c:tt, $r:tt) => { $s.resolve_endpoint(&$r.name).await? };
    (resolve_lake_endpoint, $s:tt, $c:tt, $r:tt) => { $s.resolve_job_endpoint($r).await? };
    ($method:ident, $s:tt, $c:tt, $r:tt) => { $s.$method($r).await? };
}

/// What the handler gets of the request `$r`: by default its message, without the metadata.
macro_rules! unpack {
    (register_agent, $r:tt) => {{
        let capacity = Resources::read_capacity($r.metadata());
        ($r.into_inner(), capacity)
    }};
    (resolve_lake_endpoint, $r:tt) => {{
        super::workers::check_epoch(&$r)?;
        $r.into_inner()
    }};
    ($method:ident, $r:tt) => {
        $r.into_inner()
    };
}

macro_rules! implement {
    ($($service:ident { $($rpc:ident($request:ident) -> $response:ident $rule:tt)* })*) => { pastey::paste! {$(
        impl v1::[<$service:snake _server>]::$service for Service {$(
            fn [<$rpc:snake>]<'a: 'b, 'b>(&'a self, request: Request<v1::$request>) -> BoxFuture<'b, Answer<v1::$response>> {
                // Under the trait's lifetime bounds, the compiler would prove `Send` again for every RPC, which is slow.
                fn start(service: &Service, request: Request<v1::$request>) -> BoxFuture<'_, Answer<v1::$response>> {
                    Box::pin(async move {
                        let (_caller, _request) = (caller(&request)?, unpack!([<$rpc:snake>], request));
                        // A handler returns a message or a whole response.
                        #[allow(clippy::useless_conversion)]
                        Ok(Response::<v1::$response>::from(handle!([<$rpc:snake>], service, _caller, _request)))
                    })
                }
                start(self, request)
            }
        )*}
    )*}};
}

lakebed_proto::controller_operations!(implement);
