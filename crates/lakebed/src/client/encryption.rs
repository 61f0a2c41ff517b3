//! `lakebed key …`, `lakebed tenant encrypt` and `lakebed tenant rotate-key`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_control_client::controller::Client;
use lakebed_control_client::{listing, lookup};
use lakebed_keys::KeyUri;
use lakebed_proto::v1::{self, EncryptionPhase, KeyState};
use lakebed_types::TenantId;
use serde_json::json;
use tonic::{Code, Status};

use super::{controller, key_usage, reply, table, told};
use crate::cli::{ClientArgs, KeyCommand};
use crate::output;
use crate::progress::Progress;

const POLL: Duration = Duration::from_millis(200);

/// Runs `lakebed key …`.
pub async fn run(command: KeyCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        KeyCommand::Generate { path } => {
            let path = std::path::absolute(path)?;
            let uri = format!("file://{}", path.to_str().context("the path is not UTF-8")?);
            uri.parse::<KeyUri>()?;
            match lakebed_keys::file::create(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    bail!("{} exists; a key is never overwritten", path.display())
                }
                created => created.with_context(|| format!("cannot write {}", path.display()))?,
            }
            eprintln!("keep a copy in a safe place: without this file, data encrypted under it is lost");
            match as_json {
                true => println!("{}", json!({ "key": uri })),
                false => println!("{uri}"),
            }
        }
        KeyCommand::Status { tenant, client } => {
            let (_, mut client) = controller(&client).await?;
            let tenants = match tenant {
                Some(tenant) => vec![find(&mut client, &tenant).await.map_err(told)?],
                None => all_tenants(&mut client).await?,
            };
            show(&tenants, as_json);
        }
        KeyCommand::Usage {
            key,
            store,
            allow_unknown,
            client,
        } => key_usage::run(&client, key.as_deref(), store, allow_unknown, as_json).await?,
    }
    Ok(())
}

/// The deleted tenants that can be restored, then the live ones: a script that collects them by name keeps the live one.
pub(super) async fn all_tenants(client: &mut Client) -> anyhow::Result<Vec<v1::TenantInfo>> {
    let mut tenants = listing::tenants(client, true).await.map_err(told)?;
    tenants.extend(listing::tenants(client, false).await.map_err(told)?);
    Ok(tenants)
}

/// A live tenant, or else the one with this name or ID that was deleted last.
async fn find(client: &mut Client, name_or_id: &str) -> Result<v1::TenantInfo, Status> {
    match lookup::tenant(client, name_or_id).await {
        Err(missing) if missing.code() == Code::NotFound => {
            let deleted = listing::tenants(client, true).await?.into_iter();
            let named = deleted.filter(|tenant| tenant.name == name_or_id || id_of(tenant) == name_or_id);
            named.max_by_key(|tenant| tenant.purge_unix_micros).ok_or(missing)
        }
        found => Ok(found?.into_inner()),
    }
}

fn id_of(tenant: &v1::TenantInfo) -> String {
    TenantId::from_slice(&tenant.tenant)
        .map(|id| id.to_string())
        .unwrap_or_default()
}

/// Refuses a malformed URI before any work is done. Unlike clap, it does not repeat the text, which may be a secret.
pub fn check(uri: Option<&str>) -> anyhow::Result<()> {
    uri.map(str::parse::<KeyUri>).transpose()?;
    Ok(())
}

/// Runs `lakebed tenant encrypt`.
pub async fn encrypt(
    client: &ClientArgs,
    (tenant, key): (String, String),
    no_wait: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    check(Some(&key))?;
    let (_, mut client) = controller(client).await?;
    let begun = client
        .encrypt_tenant(v1::EncryptTenantRequest { tenant, key })
        .await;
    finish(&mut client, reply(begun)?, no_wait, as_json).await
}

/// Runs `lakebed tenant rotate-key`.
pub async fn rotate(
    client: &ClientArgs,
    (tenant, key): (String, Option<String>),
    no_wait: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    check(key.as_deref())?;
    let ((_, mut client), key) = (controller(client).await?, key.unwrap_or_default());
    let begun = client
        .rotate_tenant_key(v1::RotateTenantKeyRequest { tenant, key })
        .await;
    finish(&mut client, reply(begun)?, no_wait, as_json).await
}

/// Waits for the phase `encrypted`, with progress on standard error.
async fn finish(
    client: &mut Client,
    mut tenant: v1::TenantInfo,
    no_wait: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let id = id_of(&tenant);
    let progress = Progress::begin("waiting for the nodes");
    loop {
        let now = tenant
            .encryption
            .as_ref()
            .context("the tenant is not encrypted")?;
        if no_wait || now.phase() == EncryptionPhase::Encrypted {
            drop(progress);
            match output::is_api() {
                true => println!("{}", super::tenant::json_of(&tenant)["encryption"]),
                false => show(&[tenant], as_json),
            }
            return Ok(());
        }
        let mut line = format!("{}: {}", word(now.phase().as_str_name()), detail(now));
        tokio::time::sleep(POLL).await;
        match find(client, &id).await {
            Ok(found) => tenant = found,
            // The next leader continues the work.
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                line = format!("waiting for the controllers: {:#}", told(status));
            }
            Err(status) => return Err(told(status)),
        }
        progress.set(line);
    }
}

fn word(constant: &str) -> String {
    constant.rsplit('_').next().unwrap_or_default().to_lowercase()
}

/// What is wrong, or else what is left to do.
fn detail(encryption: &v1::TenantEncryption) -> String {
    let condition = encryption.condition.clone().unwrap_or_default();
    match encryption.plaintext_remaining {
        _ if !condition.reason.is_empty() => condition.reason,
        Some(left @ 1..) => format!("{left} files and objects left"),
        _ if encryption.waiting_for.is_empty() && encryption.phase() != EncryptionPhase::Encrypted => {
            "confirming with the nodes".to_owned()
        }
        _ => encryption.waiting_for.clone(),
    }
}

/// A tenant's encryption in a few words.
pub fn summary(encryption: &v1::TenantEncryption) -> String {
    match encryption.condition.as_ref().map(v1::KeyCondition::state) {
        Some(KeyState::Revoked) => "key revoked".to_owned(),
        Some(KeyState::Unavailable) => "key unavailable".to_owned(),
        _ => word(encryption.phase().as_str_name()),
    }
}

fn show(tenants: &[v1::TenantInfo], as_json: bool) {
    if as_json {
        output::list(tenants.iter().map(|tenant| {
            let encryption = &super::tenant::json_of(tenant)["encryption"];
            let (id, deleted) = (id_of(tenant), tenant.purge_unix_micros != 0);
            json!({ "name": tenant.name, "id": id, "deleted": deleted, "encryption": encryption })
        }));
        return;
    }
    let mut out = table(&["TENANT", "DATA", "KEY", "VERSION", "KEY STATE", "DETAIL"]);
    for tenant in tenants {
        let name = match tenant.purge_unix_micros {
            0 => tenant.name.clone(),
            _ => format!("{} (deleted, {})", tenant.name, id_of(tenant)),
        };
        let columns = match &tenant.encryption {
            None => vec![name, "not encrypted".to_owned()],
            Some(encryption) => vec![
                name,
                word(encryption.phase().as_str_name()),
                encryption.key.clone(),
                encryption.version.to_string(),
                (encryption.condition.as_ref())
                    .map_or_else(|| "unknown".to_owned(), |now| word(now.state().as_str_name())),
                detail(encryption),
            ],
        };
        out.add_row(columns);
    }
    println!("{out}");
}
