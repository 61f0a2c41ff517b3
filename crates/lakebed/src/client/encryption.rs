//! `lakebed key …`, `lakebed tenant encrypt` and `lakebed tenant rotate-key`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_control_client::controller::Client;
use lakebed_control_client::listing;
use lakebed_keys::KeyUri;
use lakebed_proto::v1::{self, EncryptionPhase, KeyState};
use lakebed_types::TenantId;
use serde_json::{Value, json};
use tonic::Code;

use super::{controller, table, told};
use crate::cli::{ClientArgs, KeyCommand};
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
                Some(tenant) => {
                    let found = client.get_tenant(v1::GetTenantRequest { tenant }).await;
                    vec![found.map_err(told)?.into_inner()]
                }
                None => listing::tenants(&mut client, false).await.map_err(told)?,
            };
            show(&tenants, as_json);
        }
    }
    Ok(())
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
    finish(&mut client, begun.map_err(told)?.into_inner(), no_wait, as_json).await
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
    finish(&mut client, begun.map_err(told)?.into_inner(), no_wait, as_json).await
}

/// Waits for the phase `encrypted`, with progress on standard error.
async fn finish(
    client: &mut Client,
    mut tenant: v1::TenantInfo,
    no_wait: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let id = TenantId::from_slice(&tenant.tenant)?.to_string();
    let progress = Progress::begin("waiting for the nodes");
    loop {
        let now = tenant
            .encryption
            .as_ref()
            .context("the tenant is not encrypted")?;
        if no_wait || now.phase() == EncryptionPhase::Encrypted {
            drop(progress);
            show(&[tenant], as_json);
            return Ok(());
        }
        let mut line = format!("{}: {}", word(now.phase().as_str_name()), detail(now));
        tokio::time::sleep(POLL).await;
        match client
            .get_tenant(v1::GetTenantRequest { tenant: id.clone() })
            .await
        {
            Ok(found) => tenant = found.into_inner(),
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

/// A tenant's encryption as JSON, with the fields of the HTTP API.
pub fn json_of(encryption: &v1::TenantEncryption) -> Value {
    let some = |text: &String| (!text.is_empty()).then(|| text.clone());
    let condition = encryption.condition.as_ref();
    json!({
        "key": encryption.key,
        "version": encryption.version,
        "phase": word(encryption.phase().as_str_name()),
        "waiting_for": some(&encryption.waiting_for),
        "plaintext_remaining": encryption.plaintext_remaining,
        "key_state": condition.map(|condition| word(condition.state().as_str_name())),
        "reason": condition.and_then(|condition| some(&condition.reason)),
    })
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
        for tenant in tenants {
            let encryption = tenant.encryption.as_ref().map(json_of);
            println!("{}", json!({ "name": tenant.name, "encryption": encryption }));
        }
        return;
    }
    let mut out = table(&["TENANT", "DATA", "KEY", "VERSION", "KEY STATE", "DETAIL"]);
    for tenant in tenants {
        let columns = match &tenant.encryption {
            None => vec![tenant.name.clone(), "not encrypted".to_owned()],
            Some(encryption) => vec![
                tenant.name.clone(),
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
