//! `lakebed branch upgrade`: starts a major-version upgrade on the controllers, and follows it.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lakebed_control_client::operations::upgrade;
use lakebed_controller::http::Upgrade;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_upgrades_client::BranchUpgradesClient;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{branch, repeat, tier_of, told};
use crate::cli::{ClientArgs, UpgradeArgs};
use crate::roles::shutdown_on_signals;

const POLL: Duration = Duration::from_millis(100);
/// How long the controllers may be unreachable.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: UpgradeArgs, as_json: bool) -> anyhow::Result<()> {
    // Either name may carry the tenant.
    let qualified = if args.name.contains('/') {
        &args.name
    } else {
        &args.from
    };
    let (_, tenant, _) = tier_of(&args.client, qualified).await?;
    let own = |given: &str| super::within(&tenant, given);
    let (source, name) = match args.switch {
        true => (own(&args.name)?, String::new()),
        false => (own(&args.from)?, own(&args.name)?),
    };
    ensure!(
        source != name,
        crate::output::invalid(format!(
            "to upgrade branch {name} itself, add --switch; otherwise name a new branch"
        ))
    );
    let timeout = args.timeout.map(|given| given.0);
    ensure!(
        timeout != Some(0),
        crate::output::invalid("--timeout must be at least one second")
    );
    let pg_bin = args
        .pg_bin
        .map(std::path::absolute)
        .transpose()?
        .unwrap_or_default();
    let request = v1::UpgradeBranchRequest {
        tenant: tenant.clone(),
        branch: source.clone(),
        version: args.to,
        name,
        in_place: args.switch,
        keep_as: own(&args.keep_as.unwrap_or_default())?,
        check: args.check,
        pg_bin: pg_bin.display().to_string(),
        timeout_seconds: timeout.unwrap_or(0).try_into().unwrap_or(u32::MAX),
    };
    let keep_for = args.keep_for.map(|it| it.0);
    let interrupted = shutdown_on_signals()?;
    let begun = repeat::until_begun(&args.client, async |channel, id| {
        let begun = upgrade(channel, request.clone(), keep_for, args.no_reindex, id).await?;
        Ok(begun.into_inner().id)
    });
    let id = begun.await?.map_err(told)?;
    eprintln!("upgrade {id} has begun; Ctrl-C aborts it, but it continues if this command is killed");
    let reference = v1::BranchUpgradeRef {
        tenant: tenant.clone(),
        id,
    };
    let done = follow(&args.client, reference, interrupted).await?;
    let (old, new) = (done.from_version, done.version);
    let connection = match &done.upgraded {
        Some(branch) => super::restore::connection_after(&args.client, branch).await,
        None => None,
    };
    if as_json {
        let mut result = json!(Upgrade::from(done.clone()));
        result["connection"] = json!(connection);
        crate::output::one(Upgrade::from(done.clone()), result);
    }
    match (&done.upgraded, &done.before) {
        (None, _) if !done.error.is_empty() => bail!("cannot upgrade branch {source}: {}", done.error),
        (None, _) => {
            eprintln!("branch {source} can be upgraded from Postgres {old} to {new}; nothing was changed")
        }
        (Some(branch), None) => eprintln!(
            "branch {} has Postgres {new}; it is isolated, and gets no later writes of {source}",
            branch.name
        ),
        (Some(_), Some(v1::BranchInfo { name: before, .. })) => eprintln!(
            "switched branch {source} to Postgres {new}; its endpoints were stopped for {:.1} s\n\
             to go back to Postgres {old}, which leaves the writes since the switch only in branch {source}-{new}:\n  \
             lakebed branch reset {tenant}/{source} --from {before} --keep-as {source}-{new}\n  \
             lakebed branch activate {tenant}/{source}    # unless it is to be isolated; then restart its endpoint",
            done.downtime_ms as f64 / 1000.0
        ),
    }
    ensure!(done.error.is_empty(), "{}", done.error);
    if let Some(upgraded) = done.upgraded.filter(|_| !as_json) {
        branch::show_with_connection(&upgraded, connection, false);
    }
    Ok(())
}

/// Prints steps and notices until the upgrade ends. A signal aborts it.
async fn follow(
    args: &ClientArgs,
    reference: v1::BranchUpgradeRef,
    interrupted: CancellationToken,
) -> anyhow::Result<v1::BranchUpgrade> {
    // If no controller responds, the loop connects again.
    let first = lakebed_transport::connect_lazy(&super::addresses(args)?.0[0])?;
    let connect = async || interrupted.run_until_cancelled(super::channel(args)).await?.ok();
    let mut client = BranchUpgradesClient::new(super::channel(args).await.unwrap_or(first));
    let (mut shown, mut heard, mut is_aborted) = (v1::BranchUpgrade::default(), Instant::now(), false);
    loop {
        let response = if interrupted.is_cancelled() && !is_aborted {
            client
                .abort_branch_upgrade(reference.clone())
                .await
                .inspect(|_| is_aborted = true)
        } else {
            client.get_branch_upgrade(reference.clone()).await
        };
        match response.map(tonic::Response::into_inner) {
            Ok(now) => {
                // A new leader may report fewer than its predecessor.
                for notice in now.notices.iter().filter(|it| !shown.notices.contains(it)) {
                    eprintln!("notice: {notice}");
                }
                let known = now
                    .steps
                    .iter()
                    .zip(&shown.steps)
                    .take_while(|(new, old)| new == old);
                for step in &now.steps[known.count()..] {
                    eprintln!("{step}");
                }
                if !now.running {
                    return Ok(now);
                }
                (shown, heard) = (now, Instant::now());
            }
            Err(status) if status.code() == Code::NotFound => return Err(told(status)),
            Err(status) if heard.elapsed() > OUTAGE_TIMEOUT || interrupted.is_cancelled() => {
                return Err(told(status))
                    .context("the upgrade may still complete; check `lakebed operation list`");
            }
            Err(_) => client = connect().await.map_or(client, BranchUpgradesClient::new),
        }
        tokio::time::sleep(POLL).await;
    }
}
