//! Connection strings.

use axum::Json;
use axum::extract::{Path, Query, State};
use lakebed_control_client::endpoint::{Login, connection_string, portable_connection_string};
use lakebed_control_client::policies::{Policies, no_readers};
use reqwest::Url;
use serde::{Deserialize, Serialize};
use tonic::Status;
use utoipa::{IntoParams, ToSchema};

use super::endpoints::EndpointPath;
use super::problem::internal;
use super::{Answer, Api, values};

super::rules::routes! {
    get_connection_string: GetEndpoint,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct LoginSelection {
    /// Default: the endpoint's admin role.
    role: Option<String>,
    /// Default: postgres.
    database: Option<String>,
    /// Connect to the endpoint's pool.
    pooled: Option<bool>,
    /// Connect to the readers of this primary.
    read_only: Option<bool>,
}

/// A connection string without a password, and its parts.
#[derive(Serialize, ToSchema)]
struct ConnectionString {
    connection: String,
    /// The same without `options`. It has a `%` only if a name needs one.
    portable_connection: String,
    host: String,
    port: u16,
    role: String,
    database: String,
    /// The parameter that names the endpoint; null if the host name does.
    options: Option<String>,
    /// Whether the gateway offers TLS.
    tls: bool,
}

/// Get the connection string for a role and database.
///
/// This does not wake the endpoint, so it does not check that they exist.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}/connection-string", tag = "endpoints", params(EndpointPath, LoginSelection), responses((status = 200, description = "The string", body = ConnectionString)))]
async fn get_connection_string(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    Query(wanted): Query<LoginSelection>,
) -> Answer<ConnectionString> {
    values::check_login(wanted.role.as_deref(), wanted.database.as_deref())?;
    let mut endpoint = api.endpoint(path.endpoint).await?;
    let name = endpoint.name.clone();
    if wanted.read_only == Some(true) {
        let policies = Policies::fetch(api.channel().await?, std::slice::from_ref(&endpoint)).await?;
        endpoint = policies.read_only(&endpoint).ok_or_else(|| no_readers(&name))?;
    }
    let gateway = endpoint
        .gateway
        .as_ref()
        .ok_or_else(|| Status::unavailable("no gateway is running"))?;
    let admin = Login::admin(&endpoint);
    let login = Login {
        role: wanted.role.as_deref().unwrap_or(admin.role),
        database: wanted.database.as_deref().unwrap_or(admin.database),
        pooled: wanted.pooled.unwrap_or_default(),
        password: None,
    };
    let strings = connection_string(&endpoint, login).zip(portable_connection_string(&endpoint, login));
    let (connection, portable_connection) = strings.ok_or_else(|| {
        Status::failed_precondition(format!("endpoint {name} has no pool; give it a `pool_size`"))
    })?;
    let url = Url::parse(&connection).map_err(internal)?;
    Ok(Json(ConnectionString {
        connection,
        portable_connection,
        host: url
            .host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned(),
        port: url.port().unwrap_or(5432),
        role: login.role.to_owned(),
        database: login.database.to_owned(),
        options: url
            .query_pairs()
            .find(|(name, _)| name == "options")
            .map(|(_, value)| value.into_owned()),
        tls: gateway.tls,
    }))
}
