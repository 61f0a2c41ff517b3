//! The platforms of agents and branches.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use lakebed_control_client::platforms::{MAX_PAGE_BYTES, list};
use lakebed_proto::v1;
use lakebed_proto::v1::platforms_client::PlatformsClient;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::endpoints::EndpointPath;
use super::{Answer, Api, json_of};
use crate::base::wire::values::text;

super::rules::routes! {
    list_platforms: ListPlatforms,
    adopt_platform: AdoptPlatform,
    get_platform_adoption: GetPlatformAdoption,
}

/// What one installation of Postgres on an agent has.
#[derive(Serialize, ToSchema)]
struct AgentPlatform {
    agent: String,
    postgres_major: u32,
    /// The version of each component, such as `ICU`.
    components: BTreeMap<String, String>,
}

/// What an endpoint's data depends on, as last reported.
#[derive(Serialize, ToSchema)]
struct EndpointPlatform {
    endpoint: String,
    postgres_major: u32,
    components: BTreeMap<String, String>,
    /// The components that have changed without a complete rebuild.
    suspect: Vec<String>,
    /// At most 16, and none that is draining.
    suitable_agents: Vec<String>,
}

/// What the agents have and the endpoints need.
#[derive(Serialize, ToSchema)]
pub struct Platforms {
    agents: Vec<AgentPlatform>,
    endpoints: Vec<EndpointPlatform>,
}

impl From<v1::PlatformList> for Platforms {
    fn from(list: v1::PlatformList) -> Platforms {
        let agent = |host: v1::PlatformOfHost| AgentPlatform {
            agent: host.agent,
            postgres_major: host.postgres_major,
            components: host.components,
        };
        let endpoint = |needs: v1::PlatformNeeds| EndpointPlatform {
            endpoint: needs.endpoint,
            postgres_major: needs.postgres_major,
            components: needs.components,
            suspect: needs.suspect,
            suitable_agents: needs.suitable_agents,
        };
        Platforms {
            agents: list.hosts.into_iter().map(agent).collect(),
            endpoints: list.needs.into_iter().map(endpoint).collect(),
        }
    }
}

/// An object that depends on what differs.
#[derive(Serialize, ToSchema)]
struct PlatformObject {
    database: String,
    /// A `materialized view` or `tsvector column` is only listed. The other kinds are rebuilt or validated.
    kind: String,
    name: String,
    table_bytes: u64,
}

/// The move of a branch to an agent's platform, or its check.
#[derive(Serialize, ToSchema)]
pub struct PlatformAdoption {
    agent: String,
    /// The other fields are filled in when it has ended.
    running: bool,
    error: Option<String>,
    differences: Vec<String>,
    /// At most 1,000.
    objects: Vec<PlatformObject>,
    object_count: u64,
    /// The sum for all objects.
    table_bytes: u64,
}

impl From<v1::PlatformAdoption> for PlatformAdoption {
    fn from(adoption: v1::PlatformAdoption) -> PlatformAdoption {
        let object = |object: v1::PlatformObject| PlatformObject {
            database: object.database,
            kind: object.kind,
            name: object.name,
            table_bytes: object.bytes,
        };
        PlatformAdoption {
            agent: adoption.agent,
            running: adoption.running,
            error: text(adoption.error),
            differences: adoption.differences,
            objects: adoption.objects.into_iter().map(object).collect(),
            object_count: adoption.object_count,
            table_bytes: adoption.bytes,
        }
    }
}

/// List the agents' collation libraries and extensions, and what each endpoint needs.
#[utoipa::path(get, path = "/v1/platforms", tag = "nodes", responses((status = 200, description = "The platforms", body = Platforms)))]
async fn list_platforms(State(api): State<Api>) -> Answer<Platforms> {
    let client = PlatformsClient::new(api.channel().await?).max_decoding_message_size(MAX_PAGE_BYTES);
    let all = list(|request| {
        let mut client = client.clone();
        async move { client.list_platforms(request).await }
    })
    .await?;
    Ok(Json(all.into()))
}

/// How to adopt a platform.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AdoptPlatform {
    /// By default the endpoint's present agent.
    to_agent: Option<String>,
    /// Only list what is affected.
    #[serde(default)]
    check: bool,
    /// Start without the rebuild, although indexes may miss rows and accept duplicates.
    #[serde(default)]
    no_rebuild: bool,
}

/// Move a branch to an agent's collation libraries and architecture.
///
/// The primary is stopped, and admits clients again when the affected indexes are rebuilt. Poll until `running` is false.
#[utoipa::path(post, path = "/v1/endpoints/{endpoint}/adopt-platform", request_body = Option<AdoptPlatform>, tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The adoption or the check", body = PlatformAdoption)))]
async fn adopt_platform(
    State(api): State<Api>,
    Path(EndpointPath { endpoint }): Path<EndpointPath>,
    body: Option<Json<AdoptPlatform>>,
) -> Answer<PlatformAdoption> {
    let (Json(body), mut request) = (body.unwrap_or_default(), v1::AdoptPlatformRequest::default());
    (request.endpoint, request.to_agent) = (endpoint, body.to_agent.unwrap_or_default());
    (request.check, request.no_rebuild) = (body.check, body.no_rebuild);
    let mut client = PlatformsClient::new(api.channel().await?);
    json_of(client.adopt_platform(request).await?)
}

/// Show an endpoint's last adoption of a platform.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}/platform-adoption", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "The adoption", body = PlatformAdoption)))]
async fn get_platform_adoption(
    State(api): State<Api>,
    Path(EndpointPath { endpoint }): Path<EndpointPath>,
) -> Answer<PlatformAdoption> {
    let mut request = v1::PlatformAdoptionRef::default();
    request.endpoint = endpoint;
    let mut client = PlatformsClient::new(api.channel().await?);
    json_of(client.get_platform_adoption(request).await?)
}
