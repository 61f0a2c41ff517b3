//! `lakebed key usage`: collects the wrapped tenant keys of the controllers and their backups.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use lakebed_blobstore::BlobError;
use lakebed_control_client::backups;
use lakebed_keys::KeyUri;
use lakebed_keys::usage::{KeyUsage, KeyUse, Need};
use lakebed_proto::v1::{self, Liveness};
use lakebed_storage_format::control::{BackupError, ChainError};
use lakebed_types::{NodeId, TenantId};

use super::encryption::all_tenants;
use super::{controller, reply, table};
use crate::cli::ClientArgs;

/// Runs the command. With a key, it succeeds only if nothing needs that key.
pub async fn run(
    client: &ClientArgs,
    key: Option<&str>,
    mut stores: Vec<String>,
    allow_unknown: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let only = key.map(str::parse::<KeyUri>).transpose()?;
    let (_, mut client) = controller(client).await?;
    let status = client.get_status(v1::GetControllerStatusRequest::default()).await;
    let status = reply(status)?;
    ensure!(
        !status.limited,
        crate::output::failure(
            tonic::Code::PermissionDenied,
            "tenants can share a key, so this command needs a role for the whole cluster"
        )
    );
    if stores.is_empty() {
        ensure!(
            !status.store.is_empty(),
            "the controllers know no object store; name it with --store"
        );
        stores.push(status.store);
    }
    let mut usage = KeyUsage::default();
    for address in BTreeSet::from_iter(stores) {
        let added = add_backups(&mut usage, &address).await;
        added.context("cannot read the controllers' backups; --store names their object store")?;
    }
    let down = status
        .nodes
        .iter()
        .filter(|node| !node.lost && node.liveness() != Liveness::Up);
    let down = down
        .filter_map(|node| Some(NodeId(node.node.as_ref()?.node_id)))
        .collect();
    for tenant in all_tenants(&mut client).await? {
        usage.add_tenant(TenantId::from_slice(&tenant.tenant)?, &tenant, &down);
    }
    let uses = usage.finish(only.as_ref());
    show(&uses, as_json);
    let Some(key) = key else { return Ok(()) };
    let need = uses.iter().map(|found| found.needed).max();
    ensure!(
        need != Some(Need::Yes),
        "{key} is still needed; do not destroy it"
    );
    ensure!(
        need != Some(Need::Maybe),
        "{key} may still be needed; check each use before you destroy it"
    );
    ensure!(
        need.is_some() || allow_unknown,
        "nothing refers to {key}; check its spelling against `lakebed key usage`, then add --allow-unknown"
    );
    eprintln!("nothing needs {key}");
    Ok(())
}

async fn add_backups(usage: &mut KeyUsage, address: &str) -> anyhow::Result<()> {
    let store = crate::store::open_existing(address, Default::default())?;
    let versions = backups::list(&store).await?;
    ensure!(!versions.is_empty(), "{address} has none");
    for epoch in versions
        .chunk_by(|a, b| (&a.cluster, a.epoch) == (&b.cluster, b.epoch))
        .rev()
    {
        for (age, version) in epoch.iter().rev().enumerate() {
            // Only an epoch's last backup can be needed, and the leader deletes the others at any time.
            match backups::read_whole(&store, version).await {
                Err(error) if age > 0 && matches!(error.downcast_ref(), Some(BlobError::NotFound(_))) => {}
                Err(error) if age > 0 && error.is::<ChainError>() => {}
                Err(error) if age > 0 && error.downcast_ref() == Some(&BackupError::Corrupt) => {
                    eprintln!("warning: {error:#}");
                }
                state => usage.add_whole_backup(address, version, &state?),
            }
        }
    }
    Ok(())
}

fn show(uses: &[KeyUse], as_json: bool) {
    if as_json {
        return crate::output::list(uses);
    }
    let mut out = table(&["KEY", "TENANT", "USED BY", "NEEDED", "DETAIL"]);
    for found in uses {
        let key = found.key.as_deref().unwrap_or("an earlier key");
        let version = found.key_version.map(|version| format!(" (version {version})"));
        out.add_row([
            format!("{key}{}", version.unwrap_or_default()),
            found.tenant.clone(),
            found.used_by.replace('_', " "),
            format!("{:?}", found.needed).to_lowercase(),
            found.detail.clone(),
        ]);
    }
    println!("{out}");
}
