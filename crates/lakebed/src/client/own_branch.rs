//! The branches of a branch token, whose logins come from the controllers.

use anyhow::Context as _;
use lakebed_control_client::endpoint::Login;
use lakebed_placement::owners::COPY_TTL_SECONDS;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_tokens_client::BranchTokensClient;
use lakebed_transport::Security;

use super::{channel, endpoint, in_time, reply, tier_of};
use crate::cli::ClientArgs;

/// Whether the caller has a branch token that owns this endpoint.
pub async fn is_own(client: &ClientArgs, found: &v1::EndpointInfo) -> anyhow::Result<bool> {
    // Tokens need TLS.
    if Security::installed().is_none() {
        return Ok(false);
    }
    let policies = endpoint::policies_of(client, std::slice::from_ref(found)).await?;
    Ok(policies.of(found).is_some_and(|it| it.is_callers))
}

/// As whom to connect.
pub struct User {
    pub role: String,
    /// Only for the role of a branch token.
    pub password: Option<String>,
}

impl User {
    /// The given role, or else that of the caller's branch token, or else the admin role.
    pub async fn of(
        client: &ClientArgs,
        found: &v1::EndpointInfo,
        role: Option<&str>,
    ) -> anyhow::Result<User> {
        if is_own(client, found).await? {
            let request = v1::EndpointRef {
                name: found.name.clone(),
            };
            let login = reply(
                BranchTokensClient::new(channel(client).await?)
                    .get_branch_login(request)
                    .await,
            )?;
            if role.is_none_or(|role| role == login.role) {
                return Ok(User {
                    role: login.role,
                    password: Some(login.password),
                });
            }
            eprintln!("warning: the token has a password only for role {:?}", login.role);
        }
        Ok(User::named(found, role))
    }

    /// The given role, or else the admin role.
    pub fn named(found: &v1::EndpointInfo, role: Option<&str>) -> User {
        User {
            role: role.unwrap_or(Login::admin(found).role).to_owned(),
            password: None,
        }
    }

    pub fn login<'a>(&'a self, found: &'a v1::EndpointInfo) -> Login<'a> {
        Login {
            role: &self.role,
            password: self.password.as_deref(),
            ..Login::admin(found)
        }
    }
}

/// Gives `work` the name of a temporary branch of `parent`, to which the token cannot log in.
pub async fn with_copy<T>(
    client: &ClientArgs,
    parent: &str,
    work: impl AsyncFnOnce(&str) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (mut controller, tenant, from) = tier_of(client, parent).await?;
    let name = format!("diff-{:016x}", lakebed_control_client::random::number()?);
    let create = v1::CreateBranchRequest {
        tenant: tenant.clone(),
        name: name.clone(),
        from,
        ttl_seconds: COPY_TTL_SECONDS,
        ..Default::default()
    };
    let created = reply(in_time(controller.create_branch(create)).await?);
    created.with_context(|| format!("the comparison needs a temporary branch of {parent}"))?;
    let result = work(&format!("{tenant}/{name}")).await;
    let delete = v1::DeleteBranchRequest {
        tenant,
        name,
        purge: true,
        ..Default::default()
    };
    if let Err(status) = controller.delete_branch(delete).await {
        eprintln!(
            "warning: a temporary branch is left to expire: {}",
            status.message()
        );
    }
    result
}
