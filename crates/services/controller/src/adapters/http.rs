//! The admin HTTP API. It is a client of this controller's gRPC service, so both have one implementation, and a follower
//! passes its requests to the leader in the same way.
//!
//! Doc comments on handlers and types are the text of the OpenAPI document.

mod access;
mod accounting;
mod activity;
mod agents;
mod branches;
mod cluster;
mod connection;
mod console;
mod encryption;
mod endpoints;
mod followers;
mod guard;
mod history;
mod inspect;
mod lake;
mod limits;
mod logs;
mod look_back;
mod operations;
mod pages;
mod platforms;
mod problem;
mod queries;
mod rules;
mod settings;
pub mod shapes;
mod snapshots;
mod storage;
mod tenants;
mod upgrades;
mod usage;
mod values;
mod wal;

use std::sync::{Arc, OnceLock};

use axum::extract::DefaultBodyLimit;
use axum::routing::{any, get};
use axum::{Json, Router, middleware};
use lakebed_control_client::controller::Client;
use lakebed_transport::with_causes;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::transport::Channel;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use crate::base::controller::Controller;
use crate::base::query::running::Running;
pub use crate::base::wire::endpoints::options::EndpointOptions;
pub use crate::base::wire::followers::{Follower, FollowerFinding, FollowerResult};
pub use accounting::{BranchUsage, Retainer, TenantUsage, UsageFigures};
pub use agents::AgentLoad;
pub use branches::Branch;
pub use endpoints::Endpoint;
pub use history::HistoryEvent;
pub use lake::view::{CreatedLakeJob, LakeJob, LakeTable};
pub use limits::TenantLimits;
pub(crate) use limits::limit_name;
pub use platforms::{PlatformAdoption, Platforms};
use problem::Problem;
use rules::Rules;
pub use snapshots::{Snapshot, SnapshotRestored, SnapshotSchedule};
pub use tenants::Tenant;
pub use upgrades::Upgrade;

const MAX_BODY_BYTES: usize = 64 << 10;

/// A new lake job may carry a policy.
const MAX_JOB_BODY_BYTES: usize = 1 << 20;

/// Requests in progress; more are refused at once.
const MAX_REQUESTS: usize = 64;

/// Tenants that are being created, each with an `initdb`.
const MAX_CREATIONS: usize = 4;

type Answer<T> = Result<Json<T>, Problem>;

/// The API's view of a gRPC response.
fn json_of<W, T: From<W>>(response: tonic::Response<W>) -> Answer<T> {
    Ok(Json(response.into_inner().into()))
}

#[derive(Clone)]
struct Api {
    rules: Arc<Rules>,
    controller: Arc<Controller>,
    requests: Arc<Semaphore>,
    creations: Arc<Semaphore>,
    queries: Arc<Running>,
}

impl Api {
    async fn client(&self) -> Result<Client, Problem> {
        self.channel().await.map(Client::new)
    }

    async fn channel(&self) -> Result<Channel, Problem> {
        let address = self.controller.own_address().to_string();
        let channel = match lakebed_transport::delegated() {
            // It has the caller's rights, so it is not shared.
            Some(_) => lakebed_transport::connect(&address)
                .await
                .map_err(|error| with_causes(&error)),
            None => self
                .controller
                .peers
                .connections
                .channel(&address)
                .await
                .map_err(|error| error.to_string()),
        };
        Ok(channel.map_err(Status::unavailable)?)
    }
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Lakebed admin API",
        version = "1",
        description = "Manages tenants, branches, endpoints, lake jobs, shards and nodes. Any controller accepts any request. A controller with credentials requires TLS, and a bearer token or a client certificate. Without them, requests that change something are accepted only from the controller's own host. A request body has at most 64 KiB (1 MiB for a lake job), and 64 requests may be in progress.",
        license(name = "Apache-2.0")
    ),
    components(schemas(Problem))
)]
struct Document;

fn all_routes() -> impl Iterator<Item = rules::Route> {
    let all = [
        cluster::routes(),
        agents::routes(),
        platforms::routes(),
        tenants::routes(),
        limits::routes(),
        logs::routes(),
        encryption::routes(),
        branches::routes(),
        history::routes(),
        snapshots::routes(),
        upgrades::routes(),
        followers::routes(),
        endpoints::routes(),
        lake::routes(),
        activity::routes(),
        usage::routes(),
        connection::routes(),
        queries::routes(),
        wal::routes(),
        storage::routes(),
        accounting::routes(),
        pages::routes(),
        settings::routes(),
        operations::routes(),
        access::routes(),
    ];
    all.into_iter().flatten()
}

fn api() -> (OpenApiRouter<Api>, Rules) {
    let (mut router, mut rules) = (OpenApiRouter::with_openapi(Document::openapi()), Rules::default());
    for route in all_routes() {
        rules.add(&route);
        router = router.routes(route.handler);
    }
    (router, rules)
}

/// The OpenAPI document.
pub fn openapi() -> serde_json::Value {
    let mut document = serde_json::json!(api().0.into_openapi());
    problem::document(&mut document);
    // It has a flattened field, but clients were generated from a single object.
    let endpoint = &mut document["components"]["schemas"]["Endpoint"];
    if let Some(serde_json::Value::Array(parts)) =
        endpoint.as_object_mut().and_then(|schema| schema.remove("allOf"))
    {
        let properties = parts
            .iter()
            .filter_map(|part| part["properties"].as_object().cloned());
        let required = parts
            .iter()
            .filter_map(|part| part["required"].as_array().cloned());
        endpoint["properties"] = properties.flatten().collect();
        endpoint["required"] = required.flatten().collect();
        endpoint["type"] = "object".into();
    }
    let endpoint = endpoint.clone();
    document["components"]["schemas"]["Page_Endpoint"]["properties"]["items"]["items"] = endpoint;
    document["components"]["securitySchemes"] = serde_json::json!({
        "token": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
        "certificate": { "type": "mutualTLS" },
    });
    // The empty requirement is that of a controller without credentials.
    document["security"] = serde_json::json!([{ "token": [] }, { "certificate": [] }, {}]);
    document
}

/// The routes to add to a controller's admin server, as guarded routes: the API and the console.
pub fn routes(controller: Arc<Controller>) -> Router {
    let public = console::routes()
        .route("/openapi.json", get(async || Json(openapi())))
        .route_layer(middleware::from_fn(guard::require_tls));
    versioned(controller).merge(public)
}

/// The API for the gRPC port, so that a client needs only one address.
///
/// That port speaks only HTTP/2. With HTTP/1.1, a web page could send gRPC calls to a controller without TLS.
pub(crate) fn for_grpc_port(controller: Arc<Controller>) -> Router {
    versioned(controller).route_layer(middleware::map_request(guard::as_on_admin_port))
}

fn versioned(controller: Arc<Controller>) -> Router {
    let ((api, rules), load) = (api(), &controller.api_load);
    let slots =
        |shared: &OnceLock<_>, count| Arc::clone(shared.get_or_init(|| Arc::new(Semaphore::new(count))));
    let state = Api {
        rules: Arc::new(rules),
        requests: slots(&load.requests, MAX_REQUESTS),
        creations: slots(&load.creations, MAX_CREATIONS),
        queries: load.queries.clone(),
        controller,
    };
    Router::from(api)
        .layer(DefaultBodyLimit::max(MAX_JOB_BODY_BYTES))
        .layer(middleware::from_fn_with_state(state.clone(), guard::admit))
        .layer(middleware::map_response(problem::from_plain_errors))
        .route("/v1/{*rest}", any(problem::no_such_path))
        .with_state(state)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    /// They come from the names of Rust items, and a namesake silently replaces a schema.
    #[test]
    fn operation_ids_and_schema_names_are_unique() {
        let mut schemas = BTreeMap::new();
        for (name, schema) in super::all_routes().flat_map(|route| route.handler.0) {
            let schema = serde_json::json!(schema);
            assert_eq!(
                *schemas.entry(name.clone()).or_insert(schema.clone()),
                schema,
                "two types are named {name}"
            );
        }
        let (document, mut ids) = (super::openapi(), BTreeSet::new());
        for methods in document["paths"].as_object().unwrap().values() {
            for operation in methods.as_object().unwrap().values() {
                let id = operation["operationId"].as_str().unwrap();
                assert!(ids.insert(id), "two operations are named {id}");
            }
        }
        for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
            let path = reference.split('"').next().unwrap();
            assert!(document.pointer(path).is_some(), "{path} is not defined");
        }
    }
}
