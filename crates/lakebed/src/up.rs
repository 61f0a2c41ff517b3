//! `lakebed up`: every role of one machine as a child process, wired together.

use anyhow::Context;
use lakebed_agent::computes::{Common, Wanted};
use lakebed_agent::config::default_max_computes;
use lakebed_agent::daemons::{Daemons, Told, start_daemons, start_gateway, start_lake, wait_for_controllers};
use lakebed_agent::endpoints::{Agent, PASSWORDS_HINT};
use lakebed_agent::layout::{self, Needs, UpDirectory};
use lakebed_agent::progress::Step;
use lakebed_agent::{misplaced_objects, tenant};
use lakebed_fs::log_files;
use lakebed_fs::owner::owner_of;
use lakebed_pghost::{initdb, installed};
use lakebed_proto::v1;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::cli::{ProgramArgs, ServerArgs, UpArgs};
use crate::roles;
use crate::roles::shutdown_on_signals;

/// Runs until a signal.
pub async fn run(args: UpArgs, as_json: bool) -> anyhow::Result<()> {
    let ServerArgs {
        programs: ProgramArgs { pg_bin, run_as },
        settings,
        local_cache,
        encrypt_scratch,
        shim,
    } = args.server;
    let key = args.encryption_key.as_deref();
    crate::client::encryption::check(key)?;
    let for_initdb = pg_bin.clone().unwrap_or_else(installed::default);
    initdb::check_programs(&for_initdb)?;
    if let Some(shim) = &shim {
        anyhow::ensure!(shim.is_file(), "--shim: {} is not a file", shim.display());
    }
    if args.lake {
        roles::lake::program()?;
    }
    let owner = owner_of(&run_as)?;
    let needs = Needs {
        controllers: args.controllers,
        safekeepers: args.safekeepers,
        shards: args.shards,
        pg_port: args.pg_port,
        gateway_port: args.gateway_port,
        run_as: &run_as,
        owner,
    };
    let directory = UpDirectory::take(layout::directory(args.dir.as_deref())?, &needs)?;
    let shutdown = shutdown_on_signals()?;
    let layout = directory.layout.clone();
    for (flag, wanted, actual, command) in [
        (
            "controllers",
            args.controllers,
            layout.controllers().len(),
            "controller remove",
        ),
        (
            "shards",
            args.shards,
            layout.pageserver_ports.len(),
            "tenant split",
        ),
        (
            "safekeepers",
            args.safekeepers,
            layout.safekeeper_ports.len(),
            "safekeeper change",
        ),
    ] {
        if args.given.has(flag) && usize::from(wanted) != actual {
            eprintln!(
                "warning: --{flag} {wanted} has no effect: this directory already has {actual}; see `lakebed {command} --help`"
            );
        }
    }
    misplaced_objects::link(&directory.path)?;
    let daemons = Daemons::default();
    let mut told = Told::default();
    told.controller.extend([
        ("pg_bin".to_owned(), json!(std::path::absolute(&for_initdb)?)),
        ("run_as".to_owned(), json!(run_as)),
    ]);
    let mut lake = roles::lake::local_config(&directory.path, &layout);
    (lake["lake"]["pg_bin"], lake["lake"]["run_as"]) =
        (json!(std::path::absolute(&for_initdb)?), json!(run_as));
    let info = v1::AgentInfo {
        name: "local".to_owned(),
        address: layout.supervisor(),
        version: env!("LAKEBED_VERSION").to_owned(),
        max_computes: default_max_computes().get(),
        ..Default::default()
    };
    let agent = Agent::new(
        info,
        Common {
            controller: layout.controllers().join(","),
            directory: directory.path.join("computes"),
            logs: directory.logs(),
            pg_bin,
            run_as,
            shim,
            local_cache_bytes: local_cache.0,
            encrypt_scratch,
            settings,
        },
    )?;
    agent.expect_by_hand(tenant::first_branch(), directory.postgres.port);
    let listener = tokio::net::TcpListener::bind(layout.supervisor()).await;
    let listener = listener.with_context(|| format!("listening on {}", layout.supervisor()))?;
    let (served, service) = (agent.clone().serve(listener, true), CancellationToken::new());
    tokio::spawn(async move {
        if let Err(error) = served.await {
            eprintln!("the service that starts computes failed: {error:#}");
        }
    });
    let admin = roles::agent::admin_server(&agent);
    roles::serve_admin(roles::any_local_port(), admin, service.clone()).await?;
    tokio::spawn(log_files::bound(directory.logs(), service.clone()));
    let started = async {
        start_daemons(&directory, &daemons, &told).await?;
        wait_for_controllers(&layout).await?;
        start_gateway(&directory, &daemons, &told).await?;
        if args.lake {
            start_lake(&directory, &daemons, &told, &lake).await?;
        }
        tenant::ensure_with_key(&directory, &for_initdb, owner, key).await?;
        // It may be deleted once another branch was detached from it.
        if !tenant::has_first_branch(&layout.controller()).await? {
            return Ok(None);
        }
        let step = Step::begin("starting Postgres on branch main");
        let wanted = Wanted {
            port: directory.postgres.port,
            ..Default::default()
        };
        let compute = agent.start_by_hand(tenant::first_branch(), wanted).await;
        match &compute {
            Ok(compute) => crate::client::compute::print_notices(compute),
            // The repair needs the tier.
            Err(status)
                if [lakebed_pghost::REPAIR_HINT, PASSWORDS_HINT]
                    .iter()
                    .any(|hint| status.message().contains(hint)) =>
            {
                drop(step);
                eprintln!("error: {}", status.message());
                eprintln!("the tier stays up for the repair; afterwards run `lakebed compute start main`");
                return std::future::pending().await;
            }
            Err(_) => {}
        }
        let compute = compute.map_err(|status| anyhow::anyhow!("{}", status.message()));
        compute.map(Some)
    };
    let result = tokio::select! {
        result = started => result.map(Some),
        () = shutdown.cancelled() => Ok(None),
    };
    if let Ok(Some(compute)) = &result {
        let connection = compute.as_ref().map(|compute| &compute.connection);
        if as_json {
            let tier = format!("lakebed://{}/{}", layout.controllers().join(","), tenant::TENANT);
            println!(
                "{}",
                json!({ "connection": connection, "tier": tier, "dir": directory.path, "api": layout.api(), "gateway": layout.gateway() })
            );
        } else if let Some(connection) = connection {
            println!("connection: {connection}");
            eprintln!(
                "`lakebed branch create NAME` prints a connection string for a new branch, and `lakebed psql NAME` opens it"
            );
        }
        if let Some(api) = layout.api() {
            eprintln!("console: {api}/console/");
        }
        if connection.is_none() {
            eprintln!(
                "branch {} was deleted; `lakebed compute start BRANCH` starts Postgres on another one",
                tenant::BRANCH
            );
        }
        shutdown.cancelled().await;
        eprintln!("stopping");
    }
    // In order: what writes WAL, then what reads it, then what keeps it.
    agent.stop().await;
    daemons.stop().await;
    service.cancel();
    result.map(|_| ())
}
