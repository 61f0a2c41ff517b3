//! The program with every role of the tier and the commands of its users, as a library: an operator whose Postgres has
//! extensions with resource managers of their own builds a program with plug-ins for them.
//!
//! ```no_run
//! fn main() -> std::process::ExitCode {
//!     let mut managers = lakebed::redo::Managers::default();
//!     // managers.register(RMID, Arc::new(TheExtension))
//!     lakebed::run(managers)
//! }
//! ```
//!
//! [`redo`] has the trait and what a redo function needs.
//!
//! * `roles`: a daemon each, with a TOML file.
//! * `up`: all of them on one machine, as child processes.
//! * `client`: commands that ask a running tier.
//! * `doctor`: checks of a deployment.
//! * `certs`: a CA and certificates.
//! * `recover`: a cluster from object storage, and drills of that.
//! * `wal`: WAL in object storage.
//! * `scrub`: whether object storage has all that it should.
//! * `verify_wal`: redo against stock Postgres, on anybody's WAL.
// The layout of the future of `roles::compute::run` nests deeper than the default.
#![recursion_limit = "256"]

mod certs;
mod cli;
mod client;
mod completion;
mod configure;
mod connection;
mod context;
mod doctor;
mod draw;
mod exit_code;
mod names;
mod output;
mod portable;
mod progress;
mod recover;
#[cfg(test)]
mod reference;
mod roles;
mod scrub;
mod shim;
mod store;
mod up;
mod verify_wal;
mod wal;

use std::process::ExitCode;

use anyhow::Context;
use cli::{Cli, Command};
use lakebed_fs::permissions;
pub use lakebed_redo as redo;
use redo::Managers;

/// jemalloc's options. They are here, and not in Cargo's configuration, which `cargo install --git` does not read.
///
/// Pageservers allocate and free pages in batches; a smaller thread cache cost a twentieth of the read time. Huge pages
/// save a tenth of the ingest time, for 10 MB more in a process that uses them.
// SAFETY: jemalloc declares this symbol as a weak `const char *`; a reference to an array has that layout.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static ALLOCATOR_OPTIONS: &[u8; 38] = b"tcache_nslots_small_min:64,thp:always\0";

/// Does what the command line says, with plug-ins for these custom resource managers. Child processes are of the same
/// program, so they have the same plug-ins.
pub fn run(managers: Managers) -> ExitCode {
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == lakebed_upgrade::worker::PROGRAM_NAME)
    {
        let run = |()| lakebed_upgrade::worker::main(shim::embedded);
        return std::process::Termination::report(roles::unprivileged::become_assigned_user().and_then(run));
    }
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == lakebed_walclient::worker::PROGRAM_NAME)
    {
        return std::process::Termination::report(lakebed_walclient::worker::main());
    }
    exit_code::end_quietly_without_reader();
    if let Some(status) = completion::run_if_requested() {
        return status;
    }
    let cli = cli::parse();
    lakebed_daemon::open_files::allow_all();
    // These hold no user data. Benchmarks share scripts with programs that run as the Postgres user.
    if !matches!(cli.command, Command::Bench(_) | Command::Man { .. }) {
        permissions::create_private_files();
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(command(cli, managers)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<exit_code::Differs>() => ExitCode::FAILURE,
        Err(error) => {
            if let Some(exit_code::Reported(code)) = error.downcast_ref() {
                return ExitCode::from(*code);
            }
            output::report(&error);
            exit_code::of(&error)
        }
    }
}

async fn command(cli: Cli, managers: Managers) -> anyhow::Result<()> {
    match cli.command {
        Command::Up(args) => up::run(args, cli.json).await,
        Command::Down(args) => up::down::run(args, cli.json).await,
        Command::Logs(args) => up::logs::run(args, cli.json).await,
        Command::Version => {
            let version = env!("LAKEBED_VERSION");
            match cli.json {
                true => println!(
                    "{}",
                    serde_json::json!({ "version": version, "profile": env!("LAKEBED_PROFILE") })
                ),
                false => println!("lakebed {version}"),
            }
            Ok(())
        }
        Command::Controller(args) => match args.command {
            Some(cli::ControllerCommand::Remove { node, client }) => {
                client::node::remove_controller(&client, node, cli.json).await
            }
            None => {
                tie(args.stop_with_parent)?;
                roles::controller::run(&args.config.context("--config is missing")?, args.check).await
            }
        },
        Command::Node(args) => client::node::run(args.command, cli.json).await,
        Command::Recover(args) => recover::run(args, cli.json).await,
        Command::Drill(args) => recover::drill::run(args, cli.json).await,
        Command::Safekeeper(args) => match args.command {
            Some(command) => client::safekeepers::run(command, cli.json).await,
            None => {
                tie(args.run.stop_with_parent)?;
                let config = args.run.config.context("--config is missing")?;
                roles::safekeeper::run(&config, args.run.check).await
            }
        },
        Command::Pageserver(args) => {
            tie(args.stop_with_parent)?;
            roles::pageserver::run(args, managers).await
        }
        Command::Gateway(args) => {
            tie(args.role.stop_with_parent)?;
            roles::gateway::run(args).await
        }
        Command::Compute(args) => match args.command {
            Some(command) => client::compute::run(command, cli.json).await,
            None => {
                tie(args.run.stop_with_parent)?;
                roles::compute::run(args.run).await
            }
        },
        Command::WalClient(args) => {
            tie(args.stop_with_parent)?;
            roles::wal_client::run(args).await
        }
        Command::Agent(args) => {
            tie(args.role.stop_with_parent)?;
            let drain = std::time::Duration::from_secs(args.drain_on_stop);
            roles::agent::run(&args.role.config, args.role.check, drain).await
        }
        Command::Endpoint(args) => client::endpoint::run(args.command, cli.json).await,
        Command::Psql(args) => client::session::psql(args).await,
        Command::ConnectionString(args) => client::session::print(args, cli.json).await,
        Command::Login(args) => client::login::login(args, cli.json).await,
        Command::Logout(args) => client::login::logout(args, cli.json),
        Command::Context(command) => client::login::context(command, cli.json),
        Command::Tenant(args) => client::tenant::run(args.command, cli.json).await,
        Command::Branch(args) => client::branch::run(args.command, cli.json).await,
        Command::Snapshot(args) => client::snapshot::run(args.command, cli.json).await,
        Command::Lake(args) => client::lake::run(args.command, cli.json).await,
        Command::Key(args) => client::encryption::run(args.command, cli.json).await,
        Command::Restore(args) => client::restore::run(args, cli.json).await,
        Command::Follow(command) => client::follow::run(command, cli.json).await,
        Command::Platform(command) => client::platform::run(command, cli.json).await,
        Command::Usage(args) => client::usage::run(args, cli.json).await,
        Command::Operation(command) => client::operation::run(command, cli.json).await,
        Command::Config(args) => client::config::run(args.command, cli.json).await,
        Command::Configure(args) => configure::run(&args, cli.json),
        Command::Certs(args) => certs::run(&args, cli.json),
        Command::Token(args) => client::token::run(args.command, cli.json).await,
        Command::Audit(args) => client::audit::run(args, cli.json).await,
        Command::Explain(args) => client::explain::run(args.command, cli.json).await,
        Command::Completions { shell } => cli::print_completions(shell),
        Command::Man { directory } => cli::write_man_pages(&directory),
        Command::Draw(args) => draw::run(&args.command).await,
        Command::Doctor(args) => doctor::run(args, cli.json).await,
        Command::Status(args) => client::status::run(args, cli.json).await,
        Command::Bench(args) => lakebed_bench::run(args, cli.json).await,
        Command::Wal(args) => wal::run(args.command, cli.json).await,
        Command::Scrub(args) => scrub::run(args, cli.json).await,
        Command::VerifyWal(args) => verify_wal::run(args, cli.json, &managers),
    }
}

fn tie(with_parent: bool) -> anyhow::Result<()> {
    if with_parent {
        roles::stop_with_parent()
    } else {
        Ok(())
    }
}
