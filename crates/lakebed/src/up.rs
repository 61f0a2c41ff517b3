//! `lakebed up`: every role of one machine as a child process, wired together.

mod backup;
mod detach;
pub mod disk;
pub mod down;
pub mod logs;
mod main_branch;
mod options;
mod public;

use std::io::IsTerminal;
use std::net::Ipv4Addr;

use anyhow::Context;
use lakebed_admin::telemetry;
use lakebed_agent::computes::Common;
use lakebed_agent::config::default_max_computes;
use lakebed_agent::daemons::{
    Daemons, Told, start_daemons_retaining, start_gateway_on, start_lake, start_main_gateway,
    wait_for_controllers,
};
use lakebed_agent::endpoints::Agent;
use lakebed_agent::layout::{self, MoreNeeds, Needs, PASSWORD_VARIABLE, Public, USUAL_PG_PORT, UpDirectory};
use lakebed_agent::{misplaced_objects, tenant};
use lakebed_blobstore::BlobStore;
use lakebed_fs::log_files;
use lakebed_fs::owner::owner_of;
use lakebed_pghost::{initdb, installed};
use lakebed_proto::v1;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::cli::{ProgramArgs, ServerArgs, UpArgs};
use crate::roles;
use crate::roles::shutdown_on_signals;

/// As long as replaced layers stay. Each tenant's retention period decides beyond that.
const WAL_RETENTION_S: u64 = 3600;

/// Runs until a signal or `lakebed down`.
pub async fn run(args: UpArgs, as_json: bool) -> anyhow::Result<()> {
    if args.detach && !args.detached {
        return detach::launch();
    }
    let mut launcher = args.detached.then(detach::Launcher::connect).transpose()?;
    let path = layout::directory(args.dir.as_deref())?;
    let public = public::choose(&path, &args)?;
    let host = public
        .as_ref()
        .map(Public::ip)
        .or(args.listen.and_then(|it| it.ip));
    let host = host.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let password = main_branch::password(Some(host).filter(|it| !it.is_loopback() && public.is_none()))?;
    // Whether `main` has no port of its own.
    let is_shared = args.listen.is_some() || public.is_some();
    let options = options::Options::merge(&path, &args)?;
    let ServerArgs {
        programs: ProgramArgs { pg_bin, run_as },
        settings,
        shim,
        ..
    } = args.server;
    let key = args.encryption_key.as_deref();
    crate::client::encryption::check(key)?;
    let for_initdb = pg_bin.clone().unwrap_or_else(installed::default);
    initdb::check_programs(&for_initdb)?;
    if let Some(shim) = &shim {
        anyhow::ensure!(shim.is_file(), "--shim: {} is not a file", shim.display());
    }
    if options.lake {
        roles::lake::program()?;
    }
    let owner = owner_of(&run_as)?;
    let needs = Needs {
        controllers: args.controllers,
        safekeepers: match args.given.has("safekeepers") || layout::read(&path).is_err() {
            true => args.safekeepers,
            false => 1,
        },
        shards: args.shards,
        pg_port: args.pg_port.unwrap_or(if is_shared { 0 } else { USUAL_PG_PORT }),
        gateway_port: args.listen.map(|address| address.port).or(args.gateway_port),
        run_as: &run_as,
        owner,
    };
    let mut more = MoreNeeds::default();
    more.console_port = args.console_port;
    more.port_option = args.pg_port.is_none().then_some("--listen");
    if let Some(url) = args.store.as_ref().filter(|_| layout::read(&path).is_err()) {
        check_store(url).await.context("--store")?;
    }
    (more.store, more.public) = (args.store, public.clone());
    let directory = UpDirectory::take_with(path, &needs, &more)?;
    telemetry::init_in_file(logs::open_for_appending(&directory.log("supervisor"))?, "info")?;
    let shutdown = shutdown_on_signals()?;
    let socket = down::Socket::listen(&directory.path, shutdown.clone())?;
    if let Some(launcher) = &launcher {
        launcher.cancel_if_interrupted(shutdown.clone())?;
    }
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
    if let Some(public) = &public {
        public::secure(&directory, public)?;
    }
    if public.is_some() || directory.has_bucket() {
        lakebed_agent::hide_environment_from_computes();
    }
    misplaced_objects::link(&directory.path)?;
    let objects = backup::Objects::open(&directory)?;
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
    let common = Common {
        controller: layout.controllers().join(","),
        directory: directory.path.join("computes"),
        logs: directory.logs(),
        pg_bin,
        run_as,
        shim,
        local_cache_bytes: options.local_cache,
        encrypt_scratch: options.encrypt_scratch,
        settings,
    };
    let agent = match layout.gateway_ports.filter(|_| public.is_some()) {
        Some([port, _]) => public::agent(info, common, port)?,
        None => Agent::new(info, common)?,
    };
    if let Some(bytes) = options.kept_files {
        agent.limit_kept_files(bytes);
    }
    if args.pg_port.is_some() {
        agent.expect_by_hand(tenant::first_branch(), directory.postgres.port);
    }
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
    let warn_of_password = || {
        if password.is_some() {
            eprintln!("warning: {PASSWORD_VARIABLE} was not applied, so the previous passwords remain");
        }
    };
    let mut accepts_changes = false;
    let started = async {
        let wal_seconds = options.wal_retention.or(Some(WAL_RETENTION_S));
        start_daemons_retaining(&directory, &daemons, &told, wal_seconds).await?;
        wait_for_controllers(&layout).await?;
        accepts_changes = true;
        let gateway = start_gateway_on(&directory, &daemons, &told, host).await?;
        let gateway = public
            .as_ref()
            .map_or(gateway.to_string(), |it| it.address(gateway.port()));
        if options.lake {
            start_lake(&directory, &daemons, &told, &lake).await?;
        }
        tenant::ensure_with_key(&directory, &for_initdb, owner, key).await?;
        // It may be deleted once another branch was detached from it.
        let main = tenant::find_first_branch(&layout.controller()).await?;
        let Some(main) = main.filter(|main| public.is_none() || !main.endpoint.is_empty()) else {
            warn_of_password();
            return anyhow::Ok((None, gateway));
        };
        let is_direct = args.pg_port.is_some() || main.endpoint.is_empty();
        let connection = if is_direct {
            match main_branch::start_direct(&agent, directory.postgres.port).await {
                Err(ref error) if let Some(main_branch::AtLimit(cause)) = error.downcast_ref() => {
                    eprintln!("warning: main has no port of its own in this run: {cause}");
                    main_branch::start_endpoint(&agent, &layout, &main.endpoint, &gateway).await
                }
                started => started,
            }
        } else {
            // Earlier releases printed this port, and applications have stored it.
            if !is_shared {
                start_main_gateway(&directory, &daemons, &told, &main.endpoint).await?;
            }
            main_branch::start_endpoint(&agent, &layout, &main.endpoint, &gateway).await
        };
        if let Some(error) = connection
            .as_ref()
            .err()
            .filter(|error| main_branch::is_repairable(error))
        {
            eprintln!("error: {error:#}");
            // Stopping the tier would discard edits in the compute's directory.
            let start = match is_direct {
                true => "`lakebed compute start main`".to_owned(),
                false => format!("`lakebed endpoint start {}`", main.endpoint),
            };
            options.store(&directory.path)?;
            directory.note_started();
            eprintln!("the tier stays up for the repair; afterwards run {start}");
            warn_of_password();
            detach::notify_service_manager();
            if let Some(launcher) = launcher.take() {
                launcher.release(&directory.log("up"), 1)?;
            }
            return std::future::pending().await;
        }
        let mut connection = connection?;
        // Existing programs keep the released string, because `options` in a string makes libpq ignore PGOPTIONS.
        let is_for_program = as_json || !(args.detached || std::io::stdout().is_terminal());
        if is_for_program && !crate::output::is_api() && !is_direct && !is_shared {
            connection = format!(
                "postgresql://postgres@127.0.0.1:{}/postgres",
                directory.postgres.port
            );
        }
        if let Some(password) = &password {
            match main_branch::set_password(&layout, &main.endpoint, password).await {
                Err(error) if error.is::<main_branch::AtLimit>() => warn_of_password(),
                set => set.context("cannot set the password of branch main")?,
            }
        }
        Ok((Some(connection), gateway))
    };
    let result = tokio::select! {
        result = started => result.and_then(|ready| options.store(&directory.path).map(|()| Some(ready))),
        () = shutdown.cancelled() => Ok(None),
    };
    if let Ok(Some((connection, gateway))) = &result {
        directory.note_started();
        let api = layout.api_of(public.as_ref());
        if as_json {
            let tier = format!("lakebed://{}/{}", layout.controllers().join(","), tenant::TENANT);
            println!(
                "{}",
                json!({ "connection": connection, "tier": tier, "dir": directory.path, "api": api, "gateway": gateway })
            );
        } else if let Some(connection) = connection {
            println!("connection: {connection}");
            eprintln!(
                "`lakebed branch create NAME` prints a connection string for a new branch, and `lakebed psql NAME` opens it"
            );
        }
        eprintln!("data: {}", directory.path.display());
        if let Some(api) = api {
            eprintln!("console: {api}/console/");
        }
        if let Some(public) = &public {
            public::describe(&directory.path, public);
        }
        detach::notify_service_manager();
        if connection.is_none() {
            eprintln!(
                "there is no branch {}; `lakebed status` shows the connection strings of the others",
                tenant::BRANCH
            );
        }
        if let Some(launcher) = launcher.take() {
            eprintln!("running in the background: see `lakebed logs`, and stop it with `lakebed down`");
            if let Err(error) = launcher.release(&directory.log("up"), 0) {
                eprintln!("error: {error:#}");
                shutdown.cancel();
            }
        }
        shutdown.cancelled().await;
        eprintln!("stopping");
    }
    // In order: what writes WAL, then what reads it, then what keeps it.
    agent.stop().await;
    daemons.stop_nodes().await;
    let lost_store = objects.failure().await;
    let missing_state = match accepts_changes && lost_store.is_none() {
        true => backup::failure(&layout.controllers()).await,
        false => None,
    };
    daemons.stop().await;
    service.cancel();
    let missing_wal = daemons.safekeeper_failure();
    match lost_store.as_deref().or(missing_wal).or(missing_state) {
        // No failing status: systemd would restart a service that `lakebed down` has stopped.
        Some(failure) if socket.report(failure) => eprintln!("error: {failure}"),
        Some(failure) => return result.and(Err(anyhow::anyhow!("{failure}"))),
        // Ctrl-C during a start is no failure, but the success of `lakebed down` means that the store is complete.
        None if !accepts_changes && tenant::was_created(&directory) => {
            socket.report(backup::UNCHECKED);
        }
        None => {}
    }
    result.map(|_| ())
}

/// A directory keeps its store for good, so a mistyped one must fail before that.
async fn check_store(url: &str) -> anyhow::Result<()> {
    Ok(BlobStore::open(url)?.probe().await?)
}
