//! The first tenant: `initdb`, imported.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_control_client::bootstrap::{DataDirectory, NewTenant, create_tenant_with_key};
use lakebed_control_client::controller::connect;
use lakebed_control_client::controller::told;
use lakebed_fs::owner::Owner;
use lakebed_pghost::initdb::Initial;
use lakebed_placement::recovery::aftermath;
use lakebed_proto::v1;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::layout::UpDirectory;
use super::target::Target;

/// Name of the tenant that `lakebed up` makes.
pub const TENANT: &str = "default";
/// Name of its first branch.
pub const BRANCH: &str = "main";
/// How long making a tenant may take, without the import of its files.
pub const PATIENCE: Duration = Duration::from_secs(300);
/// How long nodes that have just started may take to send a heartbeat.
const NODES_TIMEOUT: Duration = Duration::from_secs(10);

/// The branch that `lakebed up` serves.
pub fn first_branch() -> Target {
    Target::new(TENANT, BRANCH)
}

/// Whether that branch is there.
///
/// # Errors
/// The controller does not answer.
pub async fn has_first_branch(controller: &str) -> anyhow::Result<bool> {
    Ok(find_first_branch(controller).await?.is_some())
}

/// That branch, unless it was deleted or renamed.
///
/// # Errors
/// The controller does not answer.
pub async fn find_first_branch(controller: &str) -> anyhow::Result<Option<v1::BranchInfo>> {
    let mut client = connect(controller).await?;
    let request = v1::ResolveBranchRequest {
        tenant: TENANT.to_owned(),
        branch: BRANCH.to_owned(),
        ..Default::default()
    };
    match client.resolve_branch(request).await {
        Ok(found) => Ok(Some(found.into_inner())),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(told(status)),
    }
}

/// Exists once the tenant was created or recovered.
const IMPORTED: &str = "imported";

/// Whether [`ensure`] has completed in this directory.
pub fn was_created(directory: &UpDirectory) -> bool {
    directory.path.join(IMPORTED).exists()
}

/// Runs `initdb` and imports what it made, unless that was done before.
///
/// # Errors
/// `initdb` fails, or the tier does not take its output. What is half done is finished by the next call.
pub async fn ensure(directory: &UpDirectory, pg_bin: &Path, owner: Owner) -> anyhow::Result<()> {
    ensure_with_key(directory, pg_bin, owner, None).await
}

/// As [`ensure`]. With the URI of a `key`, a new tenant is encrypted, and the encryption of an existing one begins.
///
/// # Errors
/// As [`ensure`], or the key cannot be used, or the tenant has another key.
pub async fn ensure_with_key(
    directory: &UpDirectory,
    pg_bin: &Path,
    owner: Owner,
    key: Option<&str>,
) -> anyhow::Result<()> {
    let (done, controller) = (directory.path.join(IMPORTED), directory.layout.controller());
    if is_recovered(&controller).await? {
        fs::write(&done, "").with_context(|| format!("writing {}", done.display()))?;
    }
    if done.exists() {
        if let Some(key) = key {
            encrypt(&controller, key).await?;
        }
        return Ok(());
    }
    let _step = crate::progress::Step::begin("creating branch main with initdb");
    let initial = Initial::make(pg_bin, directory.path.join("initdb"), owner)?;
    let tenant = NewTenant {
        name: TENANT.to_owned(),
        branch: BRANCH.to_owned(),
        shards: directory.layout.pageserver_ports.len() as u32,
        safekeepers: directory.layout.safekeeper_ports.len() as u32,
        retention: None,
    };
    let (source, never) = (
        DataDirectory::open(&initial.data(), None)?,
        CancellationToken::new(),
    );
    create_tenant_with_key(&controller, &tenant, key, &source, PATIENCE, &never)
        .await
        .context("cannot create the default tenant")?;
    fs::write(&done, "").with_context(|| format!("writing {}", done.display()))
}

/// Whether the tier comes from a disaster recovery. Waits, without a limit, while that has left the tenant out.
async fn is_recovered(controller: &str) -> anyhow::Result<bool> {
    let (pending, mut is_first) = (aftermath::not_recovered(TENANT), true);
    let mut client = connect(controller).await?;
    loop {
        let status = client.get_status(v1::GetControllerStatusRequest::default()).await;
        let status = status.map_err(told)?.into_inner();
        if !status.waiting_for.contains(&pending) {
            return Ok(status.state.is_some_and(|state| state.epoch > 0));
        }
        if std::mem::take(&mut is_first) {
            eprintln!("{pending}; the tier stays up for that");
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn encrypt(controller: &str, key: &str) -> anyhow::Result<()> {
    let (mut client, began) = (connect(controller).await?, Instant::now());
    // The controller refuses until it has heard from every node.
    while began.elapsed() < NODES_TIMEOUT {
        let status = client.get_status(v1::GetControllerStatusRequest::default()).await;
        let nodes = status.map_err(told)?.into_inner().nodes;
        if nodes
            .iter()
            .all(|node| node.lost || node.liveness() == v1::Liveness::Up)
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let request = v1::EncryptTenantRequest {
        tenant: TENANT.to_owned(),
        key: key.to_owned(),
    };
    let tenant = client.encrypt_tenant(request).await.map_err(told);
    let encryption = tenant.context("--encryption-key")?.into_inner().encryption;
    if encryption.is_some_and(|now| now.phase() == v1::EncryptionPhase::Encrypting) {
        eprintln!("existing data is being encrypted; `lakebed key status` shows the progress");
    }
    Ok(())
}
