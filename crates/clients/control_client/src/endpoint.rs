//! Connection strings and passwords of endpoints.

use std::io;

use lakebed_placement::endpoint::POOLER_SUFFIX;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_restarts_client::EndpointRestartsClient;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::random;
pub use lakebed_proto::settings::PASSWORDS_FROM;

/// Response metadata with a warning about a request that has succeeded.
pub const NOTICE_HEADER: &str = lakebed_proto::metadata::NOTICE;
/// A compute's option that isolates it even if its branch is active.
pub const FORCE_ISOLATION: &str = "lakebed.force_isolation";
/// A compute's option. Postgres shows it with the first transaction ID after the branch point, if that is still retained.
pub const FIRST_XID: &str = "lakebed.first_xid";
/// In the environment of a logical feed's compute: the epoch whose terms it may win.
pub const FEED_EPOCH_VARIABLE: &str = "LAKEBED_FEED_EPOCH";
/// In the environment of a compute whose endpoint has a size: `CPU_MILLIS,MEMORY_BYTES`, with 0 for no limit.
/// With a range, a third number is the memory from which the shared buffers follow.
pub const SIZE_VARIABLE: &str = "LAKEBED_COMPUTE_SIZE";
/// How the controllers' temporary refusal of a claim ends. Older agents look for these words.
pub const BRANCH_NOT_READY: &str = "is being created or restored";

/// Restarts or moves an endpoint's compute, keeping its connections.
///
/// # Errors
/// Sessions block it, the new compute fails to start, or the call fails.
pub async fn hand_over(
    channel: Channel,
    request: v1::HandOverRequest,
) -> Result<v1::HandOverResponse, Status> {
    hand_over_once(channel, request, "").await
}

/// As [`hand_over`], with a request ID.
///
/// # Errors
/// As [`hand_over`].
pub async fn hand_over_once(
    channel: Channel,
    request: v1::HandOverRequest,
    request_id: impl Into<crate::operations::RequestId>,
) -> Result<v1::HandOverResponse, Status> {
    match EndpointRestartsClient::new(channel)
        .hand_over_endpoint(crate::operations::with_request_id(request, request_id)?)
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => Err(Status::failed_precondition(
            "the controllers are too old for a handover; upgrade them first",
        )),
        response => Ok(response?.into_inner()),
    }
}

/// An SQL condition: the row was committed on the timeline that began with the transaction ID `first`.
pub fn is_written_since(first: u64) -> String {
    // `xmin` lacks the epoch.
    format!(
        "((xmin::text::int8 - {first}) & {}) < pg_snapshot_xmax(pg_current_snapshot())::text::int8 - {first}",
        u32::MAX
    )
}

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// What a connection string names besides the endpoint.
#[derive(Clone, Copy, Debug)]
pub struct Login<'a> {
    /// The role.
    pub role: &'a str,
    /// Its password, if the string is to contain it.
    pub password: Option<&'a str>,
    /// The database.
    pub database: &'a str,
    /// Whether it leads to the endpoint's pooler.
    pub pooled: bool,
}

impl Login<'_> {
    /// The endpoint's admin role and the database `postgres`.
    pub fn admin(endpoint: &v1::EndpointInfo) -> Login<'_> {
        Login {
            role: endpoint
                .options
                .as_ref()
                .map_or("postgres", |options| &options.admin_role),
            password: None,
            database: "postgres",
            pooled: false,
        }
    }
}

/// A URL for psql and drivers. None if no gateway is known, or a pooler is asked for and there is none.
pub fn connection_string(endpoint: &v1::EndpointInfo, login: Login<'_>) -> Option<String> {
    // Without `&`, the string can be pasted into a shell. libpq prefers TLS by itself.
    url(endpoint, login, "?options=-c%20lakebed.endpoint%3D")
}

/// As [`connection_string`], but without `options`. It has a `%` only if a part of `login` needs one.
pub fn portable_connection_string(endpoint: &v1::EndpointInfo, login: Login<'_>) -> Option<String> {
    // Not ROLE@ENDPOINT: libpq ends the user at the first `@`, and a gateway's default endpoint would override it.
    // The gateway removes the suffix before it truncates the database's name.
    url(endpoint, login, "@")
}

/// `separator` stands between the database and the endpoint, unless the host name selects that.
fn url(endpoint: &v1::EndpointInfo, login: Login<'_>, separator: &str) -> Option<String> {
    let gateway = endpoint.gateway.as_ref()?;
    if login.pooled && endpoint.options.as_ref()?.pool_size == 0 {
        return None;
    }
    let encode = |text| utf8_percent_encode(text, RESERVED);
    let name = format!(
        "{}{}",
        endpoint.name,
        if login.pooled { POOLER_SUFFIX } else { "" }
    );
    let password = login
        .password
        .map(|password| format!(":{}", encode(password)))
        .unwrap_or_default();
    let (user, database) = (
        format!("{}{password}", encode(login.role)),
        encode(login.database),
    );
    if gateway.tls && !gateway.domain.is_empty() {
        let port = gateway.public_address.rsplit_once(':')?.1;
        return Some(format!(
            "postgresql://{user}@{name}.{}:{port}/{database}?sslmode=require",
            gateway.domain
        ));
    }
    Some(format!(
        "postgresql://{user}@{}/{database}{separator}{name}",
        gateway.public_address
    ))
}

/// A new password with 128 random bits, which needs no escaping in a URL.
///
/// # Errors
/// The operating system gave no random numbers.
pub fn random_password() -> io::Result<String> {
    Ok(format!("{:032x}", u128::from_be_bytes(random::id()?)))
}

/// The request that sets a role's password. It carries only a SCRAM verifier.
pub fn set_password(endpoint: &str, role: &str, password: &str) -> v1::ControlRequest {
    let password = v1::RolePassword {
        role: role.to_owned(),
        scram: postgres_protocol::password::scram_sha_256(password.as_bytes()),
    };
    v1::ControlRequest {
        endpoint: endpoint.to_owned(),
        action: Some(v1::control_request::Action::Password(password)),
        info: None,
    }
}

/// The request for an action.
pub fn control(endpoint: &str, action: v1::EndpointAction) -> v1::ControlRequest {
    v1::ControlRequest {
        endpoint: endpoint.to_owned(),
        action: Some(v1::control_request::Action::Run(action.into())),
        info: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_and_the_domain_needs_tls() {
        let gateway = v1::GatewayInfo {
            public_address: "[::1]:5432".to_owned(),
            domain: "db.example.com".to_owned(),
            ..Default::default()
        };
        let mut endpoint = v1::EndpointInfo {
            name: "dev".to_owned(),
            gateway: Some(gateway),
            options: Some(v1::EndpointOptions::default()),
            ..Default::default()
        };
        let login = Login {
            role: "a@b",
            password: Some("p/:"),
            database: "x?y",
            pooled: false,
        };
        let expected = "postgresql://a%40b:p%2F%3A@[::1]:5432/x%3Fy?options=-c%20lakebed.endpoint%3Ddev";
        assert_eq!(connection_string(&endpoint, login).unwrap(), expected);
        let expected = "postgresql://a%40b:p%2F%3A@[::1]:5432/x%3Fy@dev";
        assert_eq!(portable_connection_string(&endpoint, login).unwrap(), expected);
        let pooled = Login {
            pooled: true,
            password: None,
            ..login
        };
        assert_eq!(connection_string(&endpoint, pooled), None);
        (
            endpoint.gateway.as_mut().unwrap().tls,
            endpoint.options.as_mut().unwrap().pool_size,
        ) = (true, 1);
        let expected = "postgresql://a%40b@dev-pooler.db.example.com:5432/x%3Fy?sslmode=require";
        assert_eq!(connection_string(&endpoint, pooled).unwrap(), expected);
        assert_eq!(portable_connection_string(&endpoint, pooled).unwrap(), expected);
    }
}
