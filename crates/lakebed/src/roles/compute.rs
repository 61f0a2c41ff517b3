//! `lakebed compute --connect …`.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use lakebed_admin::Health;
use lakebed_admin::telemetry;
use lakebed_agent::computes::{ASSIGNMENT_VARIABLE, GIVE_UP_ROOT};
use lakebed_compute::control_plane::{Follower, Named};
use lakebed_compute::key_watch::{KeyRevoked, KeyWatch};
use lakebed_compute::{ComputeConfig, Ended, Sidecar, Unanswered};
use lakebed_control_client::named::Denied;
use lakebed_fs::owner::owner_of;
use lakebed_fs::permissions;
use lakebed_pghost::installed;
use lakebed_placement::takeovers::Assignment;
use lakebed_transport::Security;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::compute_admin::AdminAddress;
use super::compute_config::{self, Resolved};
use super::{check, compute_replica, compute_standby, page_images, shutdown_on_signals};
use crate::cli::ComputeRunArgs;
use crate::connection::Connection;

/// A Postgres that crashes sooner is not started again by a machine.
const STEADY: Duration = Duration::from_secs(60);
/// Time allowed for asking the controller whether the branch still exists.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses an unusable directory before the branch's current compute is fenced.
fn check_directory(config: &ComputeConfig) -> anyhow::Result<()> {
    config.check_directory()?;
    let owner = owner_of(&config.run_as)?;
    permissions::check_reachable(&config.dir, &config.run_as, owner)?;
    permissions::check_writable(&config.dir, &config.run_as, owner)?;
    Ok(())
}

/// The assignment under which an agent has started this process.
fn assignment() -> anyhow::Result<Option<Assignment>> {
    let parse = |text: String| {
        Assignment::parse(&text).with_context(|| format!("{ASSIGNMENT_VARIABLE} is malformed; unset it"))
    };
    std::env::var(ASSIGNMENT_VARIABLE).ok().map(parse).transpose()
}

/// Fails a start as soon as the key is found revoked, and gives that as the reason of any other failure.
pub(super) async fn unless_revoked<T>(
    key: &KeyWatch,
    start: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let revoked = async {
        match key.check().await {
            Ok(()) => key.revoked().await,
            Err(revoked) => revoked,
        }
    };
    let error = tokio::select! {
        started = start => match started {
            Ok(started) => return Ok(started),
            Err(error) => error,
        },
        revoked = revoked => return Err(revoked.into()),
    };
    key.check().await?;
    Err(error)
}

/// Runs until a signal, or until the compute ends by itself.
pub async fn run(args: ComputeRunArgs) -> anyhow::Result<()> {
    let mut peers = Vec::new();
    let result = serve(args, &mut peers).await;
    if let Err(error) = &result {
        super::compute_exit::report(error, &peers).await;
    }
    result
}

/// Adds the addresses that the compute needs to `peers`.
async fn serve(args: ComputeRunArgs, peers: &mut Vec<String>) -> anyhow::Result<()> {
    lakebed_agent::cgroup::enter_inherited()?;
    // A parent gives its computes their credentials, and its own environment may be meant for another cluster.
    let variable = |name| std::env::var_os(name).filter(|_| !args.stop_with_parent);
    let (inherited, token) = (variable("LAKEBED_CREDENTIALS"), variable("LAKEBED_TOKEN"));
    let (only_check, is_standby) = (args.check, args.standby);
    let Resolved {
        log_format,
        connect,
        credentials,
        mut config,
        pg_bin_given,
    } = compute_config::resolve(args)?;
    telemetry::init(log_format, "info")?;
    if let Some(mut directory) = credentials.or(inherited.map(Into::into)) {
        if std::env::var_os(GIVE_UP_ROOT).is_some() {
            directory = super::unprivileged::give_up_root(&config, &directory)?;
        }
        Security::client(
            &directory,
            token.map(|token| token.to_string_lossy().into_owned()),
        )?
        .install();
    }
    anyhow::ensure!(
        !lakebed_pghost::own_user::is_assigned() || !rustix::process::geteuid().is_root(),
        "a compute with a user ID of its own needs credentials from its agent"
    );
    let target = compute_replica::target(&config)?;
    check_directory(&config)?;
    let shutdown = shutdown_on_signals()?;
    let connection: Connection = connect.parse()?;
    let part = |part: Option<String>, what| {
        part.with_context(|| format!("`{connect}` has no {what}: expected lakebed://HOST:PORT/TENANT/BRANCH"))
    };
    let named = Named {
        controllers: connection.controllers,
        tenant: part(connection.tenant, "tenant")?,
        name: part(connection.branch, "branch")?,
    };
    peers.clone_from(&named.controllers);
    if only_check {
        config.own_connection()?;
        config.shim.metadata().context("`shim`")?;
        check::directory("dir", &config.dir)?;
        check::postgres(
            pg_bin_given.then_some(config.pg_bin.as_path()),
            &config.run_as,
            &config.settings,
        )?;
        if config.encrypt_scratch {
            lakebed_scratch::check_encryption(&config.dir)?;
        }
        check::passed();
        return Ok(());
    }
    // An existing directory keeps its mode, because clients may use the socket in it. Its data directory is private.
    for log in [config.log_path(), config.log_path().with_extension("log.1")] {
        permissions::make_private(&log);
    }
    if is_standby {
        return compute_standby::run(config, named, shutdown).await;
    }
    if let Some(target) = target {
        return compute_replica::run(config, pg_bin_given, (named, target), shutdown, peers).await;
    }
    let assignment = assignment()?;
    // This first check spares a successor from being fenced. Only the one after the election is decisive.
    let branch = tokio::select! {
        branch = named.first_answer_under(assignment.as_ref()) => branch?,
        () = shutdown.cancelled() => return Ok(()),
    };
    peers.extend(branch.safekeepers.values().cloned());
    if let Some(found) = installed::for_compute(pg_bin_given.then(|| config.pg_bin.clone()), branch.version) {
        config.pg_bin = found;
    }
    let (mut follower, placement, members) = Follower::new(named.clone(), &branch);
    if std::env::var_os(lakebed_control_client::endpoint::FEED_EPOCH_VARIABLE).is_some() {
        // The controllers would refuse a writer's lookups, which carry no assignment.
        follower = follower.read_only();
    }
    let meant = branch.clone();
    let key = KeyWatch::new(&branch, &placement);
    let (admin, if_unused, process) = (
        AdminAddress::of(&config),
        config.if_unused,
        super::compute_process(&config),
    );
    // What starting again cures, which takes the branch from nobody if that looks first.
    let cured = move |error: anyhow::Error| match if_unused {
        true if !error.is::<Unanswered>() => error.context(Unanswered),
        _ => error,
    };
    let still_named = async {
        named
            .still_is_under(&meant, assignment.as_ref())
            .await
            .map_err(cured)
    };
    // It outlasts the shutdown request: a clean stop must follow shards that move.
    let following = CancellationToken::new();
    let followed = tokio::spawn(follower.run(following.clone()));
    let _following = following.drop_guard();
    let address = format!("{}:{}", config.pg_listen, config.pg_port);
    let start = Sidecar::start_until(
        config,
        branch,
        (placement, members),
        still_named,
        shutdown.clone(),
    );
    let sidecar = match unless_revoked(&key, start).await {
        Err(error) if error.is::<KeyRevoked>() => return Err(cured(error)),
        sidecar => sidecar?,
    };
    let Some(sidecar) = sidecar else { return Ok(()) };
    let inspect = sidecar.inspect();
    let mut registry = Registry::default();
    inspect.register_metrics(&mut registry);
    let status = inspect.clone();
    let trouble = inspect.clone();
    let health = move || trouble.trouble().map_or(Health::Ok, Health::Unavailable);
    let serving = CancellationToken::new();
    let server = lakebed_admin::AdminServer::new((health, move || status.status_json()), registry)
        .with_process(process)
        .with_routes(super::compute_admin::progress_route(inspect.progress()))
        .with_routes(super::compute_limits::routes(inspect.limits()))
        .with_routes(compute_standby::primary_routes(inspect.clone()))
        .with_routes(page_images::routes(inspect.page_images().clone()));
    admin
        .serve(server, address, &inspect.notices(), serving.clone())
        .await?;
    let renamed = async { drop(followed.await) };
    let began = Instant::now();
    let ended = sidecar.run(shutdown, renamed).await;
    serving.cancel();
    // Deleting a branch removes it from its safekeepers, which looks like the loss of the quorum.
    if !matches!(ended, Ended::Stopped | Ended::Fenced(_))
        && let Ok(Err(error)) = tokio::time::timeout(DIAGNOSIS_TIMEOUT, named.first_answer()).await
    {
        if error.is::<Denied>() {
            return Err(error.context("Postgres was stopped"));
        }
        return Err(error.context(format!(
            "Postgres was stopped because branch {} was deleted",
            named.name
        )));
    }
    // A revocation may first show as a failed read or commit.
    let ended = match ended {
        Ended::Stopped | Ended::Fenced(_) | Ended::Revoked(_) => ended,
        ended => key.check().await.map_or_else(Ended::Revoked, |()| ended),
    };
    let error = match ended {
        Ended::Stopped => return Ok(()),
        Ended::Revoked(revoked) => anyhow!(revoked).context("Postgres was stopped"),
        Ended::Fenced(term) => bail!("fenced: another compute took over this branch in term {term}"),
        Ended::Postgres(_) if inspect.has_shut_down() => {
            let error = anyhow!(
                "Postgres was shut down directly, for example by pg_ctl, which cannot restart it; start the compute again"
            );
            if began.elapsed() < STEADY {
                return Err(error);
            }
            error
        }
        // It would probably go on like this.
        Ended::Postgres(status) if began.elapsed() < STEADY => {
            bail!("Postgres exited unexpectedly ({status}); see postgres.log in the compute's directory")
        }
        Ended::Postgres(status) => {
            anyhow!("Postgres exited unexpectedly ({status}); see postgres.log in the compute's directory")
        }
        Ended::Wal(reason) => bail!("Postgres was stopped: {reason}"),
        Ended::LeaseExpired => anyhow!(
            "Postgres was stopped: no quorum of safekeepers responded before the lease expired; check them \
             with `lakebed status`, then restart the compute"
        ),
        Ended::Renamed => anyhow!(
            "Postgres was stopped: `{connect}` was restored or re-created while this compute was starting. \
             After a restore, its writes are on the branch that preserves the previous state. Restart the \
             compute"
        ),
        Ended::History(reason) => anyhow!(
            "Postgres was stopped: its history lease expired, so pageservers no longer retain the pages \
             that it reads ({reason}); restart the compute"
        ),
    };
    Err(cured(error))
}
