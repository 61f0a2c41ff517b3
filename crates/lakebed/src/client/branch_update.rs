//! `lakebed branch rename` and `lakebed branch expire`.

use lakebed_control_client::operations::with_request_id;
use lakebed_controller::http::Branch;
use lakebed_input::{Bound, Seconds, rfc3339};
use lakebed_proto::v1::{self, branches_client::BranchesClient};
use serde_json::json;
use tonic::transport::Channel;

use super::{channel, refused, repeat, tier_of, within};
use crate::cli::ClientArgs;

/// A client of the service for renames and snapshots.
pub async fn service(client: &ClientArgs) -> anyhow::Result<BranchesClient<Channel>> {
    Ok(BranchesClient::new(channel(client).await?))
}

/// Gives a branch a new name or TTL.
pub async fn run(
    client: &ClientArgs,
    branch: &str,
    name: Option<String>,
    ttl: Option<Bound<Seconds>>,
    as_json: bool,
) -> anyhow::Result<()> {
    let (_, tenant, branch) = tier_of(client, branch).await?;
    let request = v1::UpdateBranchRequest {
        name: name.map(|name| within(&tenant, &name)).transpose()?,
        tenant,
        branch: branch.clone(),
        ttl_seconds: ttl.map(|ttl| v1::NewLimit {
            value: ttl.some().map(|Seconds(seconds)| seconds),
        }),
        protected: None,
    };
    let updated = repeat::until_answered(client, async |channel, id| {
        BranchesClient::new(channel)
            .update_branch(with_request_id(request.clone(), id)?)
            .await
    })
    .await?;
    let (updated, _) = super::restore::print_notices(updated.map_err(refused)?);
    match updated.expires_unix_micros {
        _ if as_json => println!("{}", json!(Branch::from(updated))),
        _ if ttl.is_none() => eprintln!(
            "renamed branch {branch} to {}; its endpoints keep their names and connection strings",
            updated.name
        ),
        0 => eprintln!("branch {branch} does not expire"),
        at if updated.protected => eprintln!(
            "branch {branch} would expire at {}, but is protected",
            rfc3339::format(at)
        ),
        at => eprintln!(
            "branch {branch} expires at {}: it is then deleted once it is unused and, unless it is a backup, has no children or snapshots",
            rfc3339::format(at)
        ),
    }
    Ok(())
}
