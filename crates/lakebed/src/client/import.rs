//! `lakebed tenant create --from`: imports a stopped cluster, with progress and a list of changes on standard error.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;
use lakebed_agent::tenant::PATIENCE;
use lakebed_control_client::bootstrap::{
    Bootstrapped, DataDirectory, ImportNote, NewTenant, create_tenant_with_key,
};

use crate::progress::{Progress, share};
use crate::roles::shutdown_on_signals;

const POLL: Duration = Duration::from_millis(100);

/// Flags shared by `tenant create --from` and `wal-client`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The source cluster's postgresql.conf, or the directory that contains it, on this host.
    ///
    /// Use it when the configuration is outside the data directory and is not found automatically. Included files,
    /// pg_hba.conf, pg_ident.conf and TLS certificates are imported with it.
    #[arg(long, value_name = "PATH", requires = "from")]
    pub source_config: Option<PathBuf>,
}

/// Imports the cluster in `from`. Returns the tenant and how it differs from the source.
pub async fn run(
    controller: &str,
    tenant: &NewTenant,
    key: Option<&str>,
    from: &Path,
    args: &ImportArgs,
) -> anyhow::Result<(Bootstrapped, Vec<ImportNote>)> {
    let source = DataDirectory::open(from, args.source_config.as_deref())?.judging_clients();
    let made = tokio::select! {
        biased;
        made = create(controller, tenant, key, &source) => made?,
        never = show_progress(&source) => match never {},
    };
    if made.existed {
        return Ok((made, Vec::new()));
    }
    eprintln!(
        "imported {} from {}",
        HumanBytes(source.progress().1),
        from.display()
    );
    for note in source.notes() {
        eprintln!("  {note}");
    }
    Ok((made, source.notes().to_vec()))
}

/// Creates the tenant. SIGINT or SIGTERM cancels that and deletes what was created.
pub async fn create(
    controller: &str,
    tenant: &NewTenant,
    key: Option<&str>,
    source: &DataDirectory,
) -> anyhow::Result<Bootstrapped> {
    Ok(create_tenant_with_key(controller, tenant, key, source, PATIENCE, &shutdown_on_signals()?).await?)
}

async fn show_progress(source: &DataDirectory) -> Infallible {
    eprintln!("importing: {} in all", HumanBytes(source.progress().1));
    let progress = Progress::begin("importing");
    loop {
        progress.set(match source.progress() {
            (sent, total) if sent < total => format!("importing: {}", share(sent, total)),
            _ => "importing: waiting for the pageservers to store the data".to_owned(),
        });
        tokio::time::sleep(POLL).await;
    }
}
