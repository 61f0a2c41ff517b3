//! `lakebed tenant delete` and `lakebed branch delete`.

use std::io::{self, IsTerminal};

use anyhow::{Context, ensure};
use lakebed_controller::http::shapes;
use lakebed_input::rfc3339;
use lakebed_proto::v1::{self, branch_lifetimes_client::BranchLifetimesClient};
use serde_json::json;

use super::{channel, controller, lake, refused, tier_of, told};
use crate::cli::{ClientArgs, DeleteArgs};
use crate::output;

/// The end of a grace period, if there is one.
pub fn until(purge_unix_micros: i64) -> Option<String> {
    (purge_unix_micros != 0).then(|| rfc3339::format(purge_unix_micros))
}

/// Asks a person at a terminal. A script is never asked.
fn confirm(what: &str, how: DeleteArgs) -> anyhow::Result<()> {
    if how.yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    match how.purge {
        true => eprint!("Permanently delete {what}? This cannot be undone. [y/N] "),
        false => eprint!("Delete {what}? Running computes stop. [y/N] "),
    }
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("reading the answer")?;
    ensure!(
        matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
        "nothing was deleted"
    );
    Ok(())
}

fn report_jobs(names: &[String], purge_unix_micros: i64) {
    let fate = match purge_unix_micros {
        0 => "is deleted with it; what the job wrote elsewhere stays",
        _ => "stops; an undelete resumes it, and the purge deletes it",
    };
    for name in names {
        eprintln!("lake job {name} {fate}");
    }
}

/// Deletes a tenant.
pub async fn delete_tenant(
    client: &ClientArgs,
    name: String,
    how: DeleteArgs,
    as_json: bool,
) -> anyhow::Result<()> {
    let (_, mut client) = controller(client).await?;
    let jobs = lake::names_of(&mut client, &name, "").await;
    confirm(&format!("tenant {name} with all its branches"), how)?;
    let request = v1::DeleteTenantRequest {
        tenant: name.clone(),
        purge: how.purge,
    };
    let deleted = client
        .delete_tenant(request)
        .await
        .map_err(told)
        .with_context(|| format!("tenant {name}"))?;
    match (as_json, until(deleted.get_ref().purge_unix_micros)) {
        (true, until) => output::one(
            shapes::deletion(deleted.get_ref().purge_unix_micros),
            json!({ "deleting": name, "restorable_until": until }),
        ),
        (false, Some(until)) => {
            eprintln!("tenant {name} deleted; `lakebed tenant undelete {name}` restores it until {until}")
        }
        (false, None) => eprintln!("tenant {name} is being deleted, permanently"),
    }
    report_jobs(&jobs, deleted.get_ref().purge_unix_micros);
    Ok(())
}

/// Deletes a branch.
pub async fn delete_branch(
    client: &ClientArgs,
    given: &str,
    how: DeleteArgs,
    keep_children: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let (mut controller, tenant, name) = tier_of(client, given).await?;
    let children = if how.purge {
        " and any deleted branches that start from it"
    } else {
        ""
    };
    let jobs = lake::names_of(&mut controller, &tenant, &name).await;
    confirm(&format!("branch {tenant}/{name}{children}"), how)?;
    let request = v1::DeleteBranchRequest {
        tenant,
        name: name.clone(),
        purge: how.purge,
        ..Default::default()
    };
    let deleted = match keep_children {
        true => BranchLifetimesClient::new(channel(client).await?)
            .delete_branch_keeping_children(request)
            .await
            .map_err(refused)?,
        false => controller.delete_branch(request).await.map_err(told)?,
    };
    match (as_json, until(deleted.get_ref().purge_unix_micros)) {
        (true, until) => output::one(
            shapes::deletion(deleted.get_ref().purge_unix_micros),
            json!({ "deleted": name, "restorable_until": until }),
        ),
        (false, Some(until)) => {
            eprintln!("branch {name} deleted; `lakebed branch undelete {given}` restores it until {until}")
        }
        (false, None) => eprintln!("branch {name} deleted, permanently"),
    }
    report_jobs(&jobs, deleted.get_ref().purge_unix_micros);
    Ok(())
}
