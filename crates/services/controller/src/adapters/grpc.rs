//! Implements the gRPC services from the table of operations in [`lakebed_proto::access`].

use std::sync::Arc;

use futures::future::BoxFuture;
use lakebed_control_client::operations::RequestId;
use lakebed_proto::reason::Heartbeat;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_transport::Caller;
use tokio::sync::Mutex;
use tonic::service::Routes;
use tonic::{Request, Response};

use crate::adapters::access::caller;
use crate::base::config::ControllerConfig;
use crate::base::controller::work::Signing;
use crate::base::controller::{Controller, MAX_REQUEST_BYTES};
use crate::base::nodes::Nodes;
use crate::base::{AgentCalls, Answer, Result};
use crate::handlers::owners::{self, Owner};
use crate::handlers::replacements::KeepFor;
use crate::handlers::*;
use crate::work::{self, BranchPoints, Log, Views};

/// Implements every gRPC service of a controller. A request must have its [`Caller`] as an extension.
pub struct Service {
    controller: Arc<Controller>,
    /// Held from reading a tenant's settings until the merged ones are applied. Taken before `changing_members`.
    changing_settings: Mutex<()>,
}

/// What a handler can be given.
struct Context<'a> {
    caller: Caller,
    controller: &'a Arc<Controller>,
    log: Log<'a>,
    views: Views<'a>,
    points: BranchPoints<'a>,
    calls: AgentCalls<'a>,
    nodes: &'a Nodes,
    config: &'a ControllerConfig,
    signing: &'a Signing,
    changing_settings: &'a Mutex<()>,
}

impl Context<'_> {
    fn owner(&self) -> Result<Option<Owner>> {
        Owner::unless_manager(self.controller, &self.caller.principal)
    }
}

impl Service {
    pub(crate) fn new(controller: Arc<Controller>) -> Arc<Service> {
        Arc::new(Service {
            controller,
            changing_settings: Mutex::default(),
        })
    }

    fn context(&self, caller: Caller) -> Context<'_> {
        let controller = &self.controller;
        Context {
            caller,
            controller,
            log: Log::of(controller),
            views: Views::of(controller),
            points: BranchPoints::of(controller),
            calls: AgentCalls::of(controller),
            nodes: &controller.nodes,
            config: &controller.config,
            signing: &controller.signing,
            changing_settings: &self.changing_settings,
        }
    }
}

/// The handler of each RPC, given the [`Context`] `$c` and the request `$r`.
#[rustfmt::skip]
macro_rules! handle {
    (claim_endpoint, $c:tt, $r:tt) => {{
        let claim = endpoints::policies::attach($c.controller, agents::claim_endpoint($c.controller, $r).await?)?;
        crate::work::operations::follow::order_first_start($c.controller, claim)
    }};
    (register_agent, $c:tt, $r:tt) => { agents::register_agent($c.controller, $r).await? };
    (register_gateway, $c:tt, $r:tt) => { agents::register_gateway($c.controller, $r).await? };
    (resolve_endpoint, $c:tt, $r:tt) => { agents::resolve_endpoint($c.controller, &$r.name).await? };
    (list_audit, $c:tt, $r:tt) => { audit::list_audit($c.log, &$c.caller.principal, $r).await? };
    (record_audit, $c:tt, $r:tt) => { audit::record_audit($c.log, $r).await? };
    (abort_branch_import, $c:tt, $r:tt) => { branch_import::abort_branch_import($c.log, $r).await? };
    (begin_branch_import, $c:tt, $r:tt) => { branch_import::begin_branch_import($c.log, $c.views, $c.points, $r).await? };
    (finish_branch_import, $c:tt, $r:tt) => { branch_import::finish_branch_import($c.log, $c.views, $r).await? };
    (switch_branch, $c:tt, $r:tt) => { branch_import::switch_branch($c.controller, $r, KeepFor::default()).await? };
    (update_branch, $c:tt, $r:tt) => { branch_update::update_branch($c.controller, $c.owner()?, $r).await? };
    (change_settings, $c:tt, $r:tt) => { branches::change_settings($c.controller, $r).await? };
    (create_branch, $c:tt, $r:tt) => { branches::create_and_warn($c.controller, $c.owner()?, $r).await? };
    (detach_branch, $c:tt, $r:tt) => { branches::detach_branch($c.controller, $r).await? };
    (resolve_branch, $c:tt, $r:tt) => {
        uses::resolve_branch($c.controller, $r.3, $r.1).await
            .and_then(|branch| agents::confirm_start($c.controller, branch, $r.0, $r.2))
            .map(|branch| crate::base::ancestry::respond(&$c.log.state(), branch))?
    };
    (delete_branch, $c:tt, $r:tt) => { owners::delete_branch($c.controller, $c.owner()?, $r, false).await? };
    (delete_branch_keeping_children, $c:tt, $r:tt) => { owners::delete_branch($c.controller, $c.owner()?, $r, true).await? };
    (report_parked_sessions, $c:tt, $r:tt) => { uses::report_parked_sessions($c.controller, $r).await? };
    (delete_tenant, $c:tt, $r:tt) => { deletion::delete_tenant($c.log, $c.views, $c.calls, $c.config, $r).await? };
    (protect_branch, $c:tt, $r:tt) => { deletion::protect_branch($c.controller, $r).await? };
    (undelete_branch, $c:tt, $r:tt) => { deletion::undelete_branch($c.log, $c.views, $r).await? };
    (undelete_tenant, $c:tt, $r:tt) => { deletion::undelete_tenant($c.log, $c.views, $r).await? };
    (encrypt_tenant, $c:tt, $r:tt) => { encryption::encrypt_tenant($c.controller, $r).await? };
    (rotate_tenant_key, $c:tt, $r:tt) => { encryption::rotate_tenant_key($c.controller, $r).await? };
    (control_endpoint, $c:tt, $r:tt) => { work::endpoints::control_endpoint($c.controller, $r).await? };
    (create_endpoint, $c:tt, $r:tt) => { endpoints::create_endpoint($c.controller, $r).await? };
    (delete_endpoint, $c:tt, $r:tt) => {
        endpoints::delete_unless_reader($c.controller, &$r.name).await.map(|()| v1::DeleteEndpointResponse {})?
    };
    (get_endpoint, $c:tt, $r:tt) => { work::endpoints::get_endpoint($c.views, $c.calls, &$r.name).await? };
    (list_endpoints, $c:tt, $r:tt) => { endpoints::list_endpoints($c.log, $c.views, &$c.caller.principal, $r).await? };
    (update_endpoint, $c:tt, $r:tt) => { endpoints::update_endpoint($c.controller, $r).await? };
    (create_endpoint_with_policy, $c:tt, $r:tt) => {
        endpoints::create_with_policy($c.controller, $r.endpoint.unwrap_or_default(), $r.policy.unwrap_or_default()).await?
    };
    (update_endpoint_with_policy, $c:tt, $r:tt) => { endpoints::update_with_policy($c.controller, $r).await? };
    (list_endpoint_policies, $c:tt, $r:tt) => { endpoints::policies::list($c.controller, &$c.caller.principal, $r).await? };
    (resolve_readers, $c:tt, $r:tt) => { endpoints::policies::resolve_readers($c.controller, &$r.name).await? };
    (report_platform, $c:tt, $r:tt) => { endpoints::platforms::report_platform($c.controller, $r).await? };
    (list_platforms, $c:tt, $r:tt) => { endpoints::platforms::list_platforms($c.controller, $r).await? };
    (adopt_platform, $c:tt, $r:tt) => { endpoints::platforms::adopt_platform($c.controller, $r).await? };
    (get_platform_adoption, $c:tt, $r:tt) => { endpoints::platforms::get_platform_adoption($c.controller, $r).await? };
    (check_kept_files, $c:tt, $r:tt) => { kept_files::check($c.controller, $r).await? };
    (announce_departure, $c:tt, $r:tt) => { endpoints::drain::announce_departure($c.controller, $r).await? };
    (list_sessions, $c:tt, $r:tt) => { endpoints::sessions::list_sessions($c.views, $c.calls, $r).await? };
    (drain_agent, $c:tt, $r:tt) => { endpoints::drain::drain_agent($c.controller, $r).await? };
    (read_endpoint_log, $c:tt, $r:tt) => { endpoints::logs::read_endpoint_log($c.views, $c.calls, $r).await? };
    (hand_over_endpoint, $c:tt, $r:tt) => { endpoints::restart::hand_over_endpoint($c.controller, $r).await? };
    (create_follower, $c:tt, $r:tt) => { followers::create($c.controller, $r, None).await? };
    (create_scoped_follower, $c:tt, $r:tt) => { followers::create($c.controller, $r.follower.unwrap_or_default(), $r.scope).await? };
    (try_follower, $c:tt, $r:tt) => { followers::try_branch($c.controller, $r).await? };
    (pause_follower, $c:tt, $r:tt) => { followers::ending::pause($c.controller, $r).await? };
    (drop_way_back, $c:tt, $r:tt) => { followers::ending::drop_way_back($c.controller, $r).await? };
    (set_access_rules, $c:tt, $r:tt) => { branches::set_access_rules($c.controller, $r).await? };
    (update_follower, $c:tt, $r:tt) => { followers::update($c.controller, $r).await? };
    (promote_follower, $c:tt, $r:tt) => { followers::promote($c.controller, $r).await? };
    (demote_branch, $c:tt, $r:tt) => { followers::demote($c.controller, $r).await? };
    (refresh_follower, $c:tt, $r:tt) => { followers::refresh($c.controller, $r).await? };
    (delete_follower, $c:tt, $r:tt) => { followers::ending::delete($c.controller, $r).await? };
    (get_follower, $c:tt, $r:tt) => { followers::get($c.controller, &$c.caller.principal, $r).await? };
    (list_followers, $c:tt, $r:tt) => { followers::list($c.controller, &$c.caller.principal, $r).await? };
    (sync_feeds, $c:tt, $r:tt) => { v1::FeedList { feeds: feeds::sync_feeds($c.controller, $r, false).await?.feeds } };
    (sync_scoped_feeds, $c:tt, $r:tt) => { feeds::sync_feeds($c.controller, $r, true).await? };
    (begin_feed_copy, $c:tt, $r:tt) => { feeds::begin_copy($c.controller, $r).await? };
    (finish_feed_copy, $c:tt, $r:tt) => { feeds::finish_copy($c.controller, $r).await? };
    (get_feed_token, $c:tt, $r:tt) => { feeds::token($c.controller, &$c.caller.principal, $r).await? };
    (find_feeds, $c:tt, $r:tt) => { feeds::find_feeds($c.controller, $r).await? };
    (control_lake_job, $c:tt, $r:tt) => { lake::control_job($c.log, $c.views, &$c.caller.principal, $r).await? };
    (create_lake_job, $c:tt, $r:tt) => { lake::create_job($c.controller, &$c.caller, $r).await? };
    (delete_lake_job, $c:tt, $r:tt) => { lake::delete_job($c.log, $r).await? };
    (erase_lake_job, $c:tt, $r:tt) => { lake::erase_job($c.log, $c.views, &$c.caller.principal, &$r.name).await? };
    (get_lake_job, $c:tt, $r:tt) => { lake::get_job($c.log, $c.views, &$c.caller.principal, &$r.name).await? };
    (list_lake_jobs, $c:tt, $r:tt) => { lake::list_jobs($c.log, $c.views, &$c.caller.principal, $r).await? };
    (list_limits, $c:tt, $r:tt) => { limits::list_limits($c.controller, &$c.caller.principal, $r).await? };
    (set_limits, $c:tt, $r:tt) => { limits::set_limits($c.controller, $r).await? };
    (acquire_lease, $c:tt, $r:tt) => { leases::acquire_lease($c.log, $r).await? };
    (release_lease, $c:tt, $r:tt) => { leases::release_lease($c.log, $r).await? };
    (list_branch_tree, $c:tt, $r:tt) => { lists::list_branch_tree($c.log, $c.nodes, $r).await? };
    (list_branches, $c:tt, $r:tt) => { lists::list_branches($c.log, $c.nodes, $r).await? };
    (list_tenants, $c:tt, $r:tt) => { lists::list_tenants($c.log, $c.views, &$c.caller.principal, $r).await? };
    (get_branch_history, $c:tt, $r:tt) => { history::get_branch_history($c.controller, $r).await? };
    (resolve_time, $c:tt, $r:tt) => { history::resolve_time($c.log, $c.views, $c.points, $r).await? };
    (delete_mask_key, $c:tt, $r:tt) => { mask_keys::delete_mask_key($c.log, $r).await? };
    (add_controller, $c:tt, $r:tt) => { members::add_controller($c.controller, $r).await? };
    (get_member, $c:tt, $r:tt) => { members::get_member($c.controller, &$c.caller.principal) };
    (recover, $c:tt, $r:tt) => { members::recover($c.controller, $r).await? };
    (remove_controller, $c:tt, $r:tt) => { members::remove_controller($c.controller, $r).await? };
    (decommission_node, $c:tt, $r:tt) => { nodes::decommission_node($c.log, $c.views, $r).await? };
    (drain_node, $c:tt, $r:tt) => { nodes::drain_node($c.log, $c.views, $r).await? };
    (drain_safekeeper, $c:tt, $r:tt) => { nodes::drain_safekeeper($c.log, $c.views, $r).await? };
    (rebalance, $c:tt, $r:tt) => { nodes::rebalance($c.log, $c.views, $r).await? };
    (register_node, $c:tt, $r:tt) => { nodes::register_node($c.controller, $r).await? };
    (report_health, $c:tt, $r:tt) => { nodes::report_health($c.controller, $r).await? };
    (cancel_operation, $c:tt, $r:tt) => { operations::cancel_operation($c.controller, &$c.caller.principal, $r).await? };
    (get_operation, $c:tt, $r:tt) => { operations::get_operation($c.log, &$c.caller.principal, $r).await? };
    (list_operations, $c:tt, $r:tt) => { operations::list_operations($c.log, &$c.caller.principal, $r).await? };
    (replace_branch, $c:tt, $r:tt) => { replacements::replace_branch($c.controller, $r).await? };
    (upgrade_and_switch, $c:tt, $r:tt) => { replacements::upgrade_and_switch($c.controller, $r).await? };
    (reset_branch, $c:tt, $r:tt) => { restore::reset_branch($c.controller, $c.owner()?, $r, KeepFor::default()).await? };
    (restore_branch, $c:tt, $r:tt) => { restore::restore_branch($c.controller, $r, KeepFor::default()).await? };
    (abort_safekeeper_change, $c:tt, $r:tt) => { safekeepers::abort_safekeeper_change($c.log, $c.nodes, $r).await? };
    (change_safekeepers, $c:tt, $r:tt) => { safekeepers::change_safekeepers($c.log, $c.views, $c.nodes, $r).await? };
    (get_safekeepers, $c:tt, $r:tt) => { safekeepers::get_safekeepers($c.log, $c.nodes, (&$r.tenant, &$r.branch)).await? };
    (report_caught_up, $c:tt, $r:tt) => {
        safekeepers::report_caught_up($c.log, $r).await.map(|()| v1::ReportCaughtUpResponse {})?
    };
    (report_settled, $c:tt, $r:tt) => {
        safekeepers::report_settled($c.log, &$c.controller.metrics, $r).await.map(|()| v1::ReportSettledResponse {})?
    };
    (abort_split, $c:tt, $r:tt) => { shards::abort_split($c.log, $c.views, $r).await? };
    (move_shard, $c:tt, $r:tt) => { shards::move_shard($c.log, $c.views, $r).await? };
    (split_tenant, $c:tt, $r:tt) => { shards::split_tenant($c.log, $c.views, $r).await? };
    (create_snapshot, $c:tt, $r:tt) => { snapshots::create_snapshot($c.log, $c.views, $c.points, $r).await? };
    (delete_snapshot, $c:tt, $r:tt) => { snapshots::delete_snapshot($c.log, $c.views, $c.calls, $c.config, $r).await? };
    (get_snapshot_schedule, $c:tt, $r:tt) => { snapshots::get_snapshot_schedule($c.log, $r).await? };
    (list_snapshots, $c:tt, $r:tt) => { snapshots::list_snapshots($c.log, $r).await? };
    (restore_snapshot, $c:tt, $r:tt) => { snapshots::restore_snapshot($c.controller, $r, KeepFor::default()).await? };
    (set_snapshot_schedule, $c:tt, $r:tt) => { snapshots::set_snapshot_schedule($c.log, $c.views, $r).await? };
    (get_status, $c:tt, $r:tt) => { status::get_status($c.controller, &$c.caller.principal, $r).await };
    (create_tenant, $c:tt, $r:tt) => { tenants::create_tenant($c.controller, $r).await? };
    (finish_import, $c:tt, $r:tt) => { tenants::finish_import($c.controller, $r).await? };
    (protect_tenant, $c:tt, $r:tt) => { tenants::protect_tenant($c.log, $c.views, $c.changing_settings, $r).await? };
    (set_image_bounds, $c:tt, $r:tt) => { tenants::set_image_bounds($c.log, $c.views, $c.changing_settings, $r).await? };
    (set_retention, $c:tt, $r:tt) => { tenants::set_retention($c.log, $c.views, $c.changing_settings, $r).await? };
    (set_secondaries, $c:tt, $r:tt) => { tenants::set_secondaries($c.log, $c.views, $c.changing_settings, $r).await? };
    (update_tenant, $c:tt, $r:tt) => { tenants::update_tenant($c.controller, $c.changing_settings, $r).await? };
    (create_branch_token, $c:tt, $r:tt) => { owners::create_token($c.controller, &$c.caller.principal, $r).await? };
    (get_branch_login, $c:tt, $r:tt) => { owners::get_login($c.controller, $c.owner()?, $r.name).await? };
    (create_token, $c:tt, $r:tt) => { tokens::create_token($c.log, $c.signing, &$c.caller.principal, $r).await? };
    (get_compute_token, $c:tt, $r:tt) => {
        tokens::compute_token($c.log, $c.views, $c.signing, &$c.caller.principal, &$r.endpoint).await?
    };
    (get_trust, $c:tt, $r:tt) => { tokens::get_trust($c.controller, &$c.caller, $r).await? };
    (list_tokens, $c:tt, $r:tt) => { tokens::list_tokens($c.log).await.map(|tokens| v1::ListTokensResponse { tokens })? };
    (revoke_token, $c:tt, $r:tt) => { tokens::revoke_token($c.log, $r).await? };
    (rotate_token_key, $c:tt, $r:tt) => { tokens::rotate_token_key($c.log, $c.signing, $r).await? };
    (abort_branch_upgrade, $c:tt, $r:tt) => { upgrades::abort_branch_upgrade($c.controller, $r).await? };
    (get_branch_upgrade, $c:tt, $r:tt) => { upgrades::get_branch_upgrade($c.controller, $r).await? };
    (upgrade_branch, $c:tt, $r:tt) => { upgrades::upgrade_branch($c.controller, $r, KeepFor::default(), false).await? };
    (get_tenant, $c:tt, $r:tt) => { $c.views.get_tenant(&$r.tenant).await? };
    (list_usage, $c:tt, $r:tt) => { crate::handlers::accounting::list_usage($c.controller, &$c.caller.principal, $r).await? };
    (discard_wal, $c:tt, $r:tt) => { unknown::discard_wal($c.log, $c.nodes, $r).await? };
    (list_agents, $c:tt, $r:tt) => { $c.views.list_agents($r).await? };
    (advance_lake_copy, $c:tt, $r:tt) => { workers::advance_copy($c.controller, &$c.caller, $r).await? };
    (register_lake_worker, $c:tt, $r:tt) => { workers::register_worker($c.controller, $r).await? };
    (resolve_lake_endpoint, $c:tt, $r:tt) => { workers::resolve_job_endpoint($c.controller, $r).await? };
}

fn with_id<T>(request: Request<T>) -> Result<(T, Option<RequestId>)> {
    let mut id = crate::adapters::access::request_id(&request)?
        .as_ref()
        .map(RequestId::from);
    if let Some(id) = &mut id {
        id.is_replay = request
            .metadata()
            .contains_key(lakebed_proto::metadata::REPLAY_ONLY);
    }
    Ok((request.into_inner(), id))
}

/// What the handler gets of the request `$r`: by default its message, without the metadata.
#[rustfmt::skip]
macro_rules! unpack {
    (hand_over_endpoint, $r:tt) => { with_id($r)? };
    (replace_branch, $r:tt) => { with_id($r)? };
    (upgrade_and_switch, $r:tt) => { with_id($r)? };
    (reset_branch, $r:tt) => { with_id($r)? };
    (restore_snapshot, $r:tt) => { with_id($r)? };
    (switch_branch, $r:tt) => { with_id($r)? };
    (update_branch, $r:tt) => { with_id($r)? };
    (upgrade_branch, $r:tt) => { with_id($r)? };
    (resolve_branch, $r:tt) => {(
        $r.metadata().get(lakebed_proto::metadata::ASSIGNMENT).cloned(),
        $r.metadata().contains_key(lakebed_proto::metadata::IN_USE),
        !$r.get_ref().read_only,
        $r.into_inner(),
    )};
    (register_agent, $r:tt) => {{
        let capacity = Resources::read_capacity($r.metadata());
        (Heartbeat::decode($r), capacity)
    }};
    (register_lake_worker, $r:tt) => { ($r.metadata().contains_key(lakebed_proto::metadata::SHARES_SLOTS), $r.into_inner()) };
    (get_status, $r:tt) => {
        $r
    };
    (resolve_lake_endpoint, $r:tt) => {{
        lakebed_controller_core::jobs::check_epoch(&$r)?;
        $r.into_inner()
    }};
    ($method:ident, $r:tt) => {
        $r.into_inner()
    };
}

macro_rules! implement {
    ($($service:ident { $($rpc:ident($request:ident) -> $response:ident $rule:tt)* })*) => { pastey::paste! {
        pub(crate) fn routes(controller: Arc<Controller>) -> Routes {
            let service = Service::new(controller);
            Routes::default()$(.add_service(
                v1::[<$service:snake _server>]::[<$service Server>]::from_arc(service.clone())
                    .max_decoding_message_size(MAX_REQUEST_BYTES),
            ))*
        }

        $(impl v1::[<$service:snake _server>]::$service for Service {$(
            fn [<$rpc:snake>]<'a: 'b, 'b>(&'a self, request: Request<v1::$request>) -> BoxFuture<'b, Answer<v1::$response>> {
                // Under the trait's lifetime bounds, the compiler would prove `Send` again for every RPC, which is slow.
                fn start(service: &Service, request: Request<v1::$request>) -> BoxFuture<'_, Answer<v1::$response>> {
                    Box::pin(async move {
                        let context = service.context(caller(&request)?);
                        let _request = unpack!([<$rpc:snake>], request);
                        // A handler returns a message or a whole response.
                        #[allow(clippy::useless_conversion)]
                        Ok(Response::<v1::$response>::from(handle!([<$rpc:snake>], context, _request)))
                    })
                }
                start(self, request)
            }
        )*})*
    }};
}

lakebed_proto::controller_operations!(implement);
