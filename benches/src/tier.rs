//! The private tier of a benchmark: the roles as child processes, everything in one directory that goes with it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, net};

use anyhow::Context;
use clap::Args;
use lakebed_fs::owner::{Owner, owner_of};
use lakebed_proto::v1::{self, create_branch_request::At};

use lakebed_agent::daemons::{Daemons, Told, start_daemons, start_gateway};
use lakebed_agent::layout::{Needs, UpDirectory};
use lakebed_agent::{ProgramArgs, tenant};
use lakebed_control_client::controller::{Client, connect, told};
use lakebed_pghost::{initdb, installed};
use lakebed_transport::Security;

/// How the private tier is made.
#[derive(Clone, Debug, Args)]
pub struct TierArgs {
    /// Parent directory of the temporary tier. Default: TMPDIR.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// pgbench must be among the programs, or on the path.
    #[command(flatten)]
    pub programs: ProgramArgs,
    /// Number of pageserver shards.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub shards: u8,
    /// Number of safekeepers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub safekeepers: u8,
}

/// A directory that is removed when dropped, unless it is to stay.
#[derive(Debug)]
struct Home {
    path: PathBuf,
    stays: bool,
}

impl Drop for Home {
    fn drop(&mut self) {
        if !self.stays {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// See the module header.
#[derive(Debug)]
pub struct PrivateTier {
    /// Programs of Postgres.
    pub pg_bin: PathBuf,
    /// Name of the user that Postgres runs as.
    pub run_as: String,
    /// Its ids, when this is root.
    pub owner: Owner,
    /// Its directory and ports.
    pub directory: UpDirectory,
    /// What its roles are told besides.
    pub told: Told,
    /// URI of the key under which its tenant is encrypted.
    pub key: Option<String>,
    /// The credentials of its computes and readers.
    pub security: Option<Arc<Security>>,
    daemons: Daemons,
    // Last: removed when nothing uses it any more.
    home: Home,
}

impl PrivateTier {
    /// Decides on directory and ports. With `keep` the tier is made there, or is the one that an earlier run made there, and
    /// it stays.
    ///
    /// # Errors
    /// A program is missing, or the directory cannot be made.
    pub fn prepare(args: &TierArgs, keep: Option<&Path>) -> anyhow::Result<PrivateTier> {
        let ProgramArgs { pg_bin, run_as } = args.programs.clone();
        let pg_bin = pg_bin.unwrap_or_else(installed::default);
        initdb::check_programs(&pg_bin)?;
        let owner = owner_of(&run_as)?;
        let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
        let own = || parent.join(format!("lakebed-bench-{}", std::process::id()));
        let path = std::path::absolute(keep.map_or_else(own, Path::to_owned))?;
        fs::create_dir_all(&path).with_context(|| format!("creating {}", path.display()))?;
        let stays = keep.is_some();
        let home = Home { path, stays };
        // Postgres runs as another user.
        fs::set_permissions(&home.path, fs::Permissions::from_mode(0o755))?;
        let needs = Needs {
            controllers: 1,
            safekeepers: args.safekeepers,
            shards: args.shards,
            pg_port: 0,
            gateway_port: None,
            run_as: &run_as,
            owner,
        };
        let directory = UpDirectory::take(home.path.join("tier"), &needs)?;
        Ok(PrivateTier {
            pg_bin,
            run_as,
            owner,
            directory,
            told: Told::default(),
            key: None,
            security: None,
            daemons: Daemons::default(),
            home,
        })
    }

    /// Where the pageservers' admin services are.
    pub fn pageserver_admin_ports(&self) -> impl Iterator<Item = u16> + '_ {
        let layout = &self.directory.layout;
        let before = 1 + layout.safekeeper_ports.len();
        layout.admin_ports.iter().skip(before).copied()
    }

    /// Starts the roles and imports a fresh `initdb`.
    ///
    /// # Errors
    /// A role does not start.
    pub async fn start(&self) -> anyhow::Result<()> {
        start_daemons(&self.directory, &self.daemons, &self.told).await?;
        eprintln!("importing a fresh initdb");
        tenant::ensure_with_key(&self.directory, &self.pg_bin, self.owner, self.key.as_deref()).await
    }

    /// Starts the gateway as well.
    ///
    /// # Errors
    /// It does not start.
    pub async fn start_gateway(&self) -> anyhow::Result<()> {
        start_gateway(&self.directory, &self.daemons, &self.told).await
    }

    /// Stops the roles.
    pub async fn stop(self) {
        self.daemons.stop().await;
    }

    /// Stops the roles, for a while.
    pub async fn pause(&mut self) {
        std::mem::take(&mut self.daemons).stop().await;
    }

    /// Starts the roles with what they had.
    ///
    /// # Errors
    /// A role does not start.
    pub async fn resume(&self) -> anyhow::Result<()> {
        start_daemons(&self.directory, &self.daemons, &self.told).await
    }

    /// Parent of whatever a benchmark keeps beside the tier.
    pub fn home(&self) -> &Path {
        &self.home.path
    }

    /// A client of the controller.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn controller(&self) -> anyhow::Result<Client> {
        Ok(connect(&self.directory.layout.controller()).await?)
    }

    /// A branch at the head of the first one.
    pub async fn create_branch(&self, name: &str) -> anyhow::Result<()> {
        let request = v1::CreateBranchRequest {
            tenant: tenant::TENANT.to_owned(),
            name: name.to_owned(),
            from: tenant::BRANCH.to_owned(),
            at: Some(At::AtHead(v1::BranchAtHead {})),
            ttl_seconds: 0,
            ..Default::default()
        };
        self.controller()
            .await?
            .create_branch(request)
            .await
            .map_err(told)?;
        Ok(())
    }

    /// Connection string of a branch.
    pub fn connect(&self, branch: &str) -> String {
        format!(
            "lakebed://{}/{}/{branch}",
            self.directory.layout.controller(),
            tenant::TENANT
        )
    }
}

/// A port that was free a moment ago.
///
/// # Errors
/// There is none.
pub fn free_port() -> anyhow::Result<u16> {
    let listener = net::TcpListener::bind(("127.0.0.1", 0)).context("looking for a free port")?;
    Ok(listener.local_addr()?.port())
}
