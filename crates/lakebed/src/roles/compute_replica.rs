//! `lakebed compute --replica` and `--at`.

use anyhow::{Context, anyhow, bail};
use lakebed_admin::{AdminServer, Health};
use lakebed_compute::control_plane::Named;
use lakebed_compute::key_watch::{KeyRevoked, KeyWatch};
use lakebed_compute::replica::{Position, Replica, Target};
use lakebed_compute::{ComputeConfig, Ended};
use lakebed_pghost::installed;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::compute::unless_revoked;
use super::compute_admin::AdminAddress;
use super::compute_process;

/// Context of an error that a new start cures. A replica fences nothing, so a supervisor may always restart it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the replica was stopped; start it again")]
pub struct RestartReplica;

/// What the configuration asks a replica to show; `None` for a primary.
pub fn target(config: &ComputeConfig) -> anyhow::Result<Option<Target>> {
    Ok(Some(match (config.replica, &config.at_lsn, &config.at_time) {
        (false, None, None) => return Ok(None),
        (true, None, None) => Target::Head,
        (false, Some(lsn), None) => Target::Lsn(lsn.parse().with_context(|| format!("--at {lsn}"))?),
        (false, None, Some(time)) => Target::Time(lakebed_input::unix_micros(time)?),
        _ => bail!(
            "give only one of --replica and --at, or of `replica`, `at_lsn` and `at_time` in the configuration file"
        ),
    }))
}

/// Runs until a signal, or until the replica cannot continue. Adds the addresses of its safekeepers to `peers`.
pub async fn run(
    mut config: ComputeConfig,
    pg_bin_given: bool,
    (named, target): (Named, Target),
    shutdown: CancellationToken,
    peers: &mut Vec<String>,
) -> anyhow::Result<()> {
    let (admin, name, process) = (
        AdminAddress::of(&config),
        named.name.clone(),
        compute_process(&config),
    );
    let address = format!("{}:{}", config.pg_listen, config.pg_port);
    let key = async {
        let (branch, _) = named.first_answer_as(true).await?;
        peers.extend(branch.safekeepers.values().cloned());
        anyhow::Ok(KeyWatch::of(&branch))
    };
    let Some(key) = shutdown.run_until_cancelled(key).await.transpose()? else {
        return Ok(());
    };
    let start = async {
        let position = Position::find(named, target).await?;
        if let Some(found) = installed::for_compute(
            pg_bin_given.then(|| config.pg_bin.clone()),
            position.branch.version,
        ) {
            config.pg_bin = found;
        }
        Replica::start(config, position).await
    };
    let replica = match shutdown.run_until_cancelled(unless_revoked(&key, start)).await {
        None => return Ok(()),
        Some(Err(error)) if error.is::<KeyRevoked>() => return Err(error.context(RestartReplica)),
        Some(replica) => replica?,
    };
    let status = replica.status();
    let notices = status.notices();
    let mut registry = Registry::default();
    registry.register_collector(Box::new(status.clone()));
    let serving = CancellationToken::new();
    let progress = super::compute_admin::progress_route(status.progress());
    let source = (|| Health::Ok, move || status.json());
    let server = AdminServer::new(source, registry)
        .with_process(process)
        .with_routes(progress);
    let server = server.with_routes(super::compute_limits::routes(replica.status().limits()));
    admin.serve(server, address, &notices, serving.clone()).await?;
    let ended = replica.run(shutdown).await;
    serving.cancel();
    let ended = match ended {
        Ended::Stopped | Ended::Revoked(_) => ended,
        ended => key.check().await.map_or_else(Ended::Revoked, |()| ended),
    };
    let error = match ended {
        Ended::Stopped => return Ok(()),
        Ended::Postgres(status) => {
            bail!("Postgres exited ({status}); see postgres.log in the compute's directory")
        }
        Ended::Renamed => anyhow!("branch {name} was restored, re-created or deleted"),
        Ended::History(reason) => anyhow!("its history lease expired ({reason})"),
        Ended::Revoked(revoked) => revoked.into(),
        other => anyhow!("{other}"),
    };
    Err(error.context(RestartReplica))
}
