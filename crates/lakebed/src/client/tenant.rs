//! `lakebed tenant …`.

use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_control_client::bootstrap::{DataDirectory, ImportNote, NewTenant, Retention};
use lakebed_control_client::{listing, lookup, tenant};
use lakebed_controller::http::Tenant;
use lakebed_fs::owner::owner_of;
use lakebed_input::{self as input, Bound, Bytes, Seconds};
use lakebed_pghost::initdb::Initial;
use lakebed_proto::reason::Topic;
use lakebed_proto::v1::{self, controller_client::ControllerClient};
use lakebed_types::TenantId;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::{controller, deletion, encryption, import, reply, table, told};
use crate::cli::{ClientArgs, ProgramArgs, TenantCommand};
use crate::names;
use crate::output;
use crate::progress::{Progress, during};

/// Pause between two looks at something that goes on.
const LOOK: Duration = Duration::from_millis(200);

/// Runs one of them.
pub async fn run(command: TenantCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        TenantCommand::Create {
            name,
            branch,
            shards,
            safekeepers,
            from,
            import,
            window,
            window_bytes,
            encryption_key,
            quiet,
            programs: ProgramArgs { pg_bin, run_as },
            client,
        } => {
            let key = encryption_key.as_deref();
            encryption::check(key)?;
            let (address, _) = controller(&client).await?;
            let safekeepers = super::safekeeper_count(&client, safekeepers)?;
            let tenant = NewTenant {
                name,
                branch,
                shards,
                safekeepers,
                retention: Some(retention(Retention::USUAL, window, window_bytes)),
            };
            let is_import = from.is_some();
            let (made, changes) = match from {
                Some(from) => import::run(&address, &tenant, key, &from, &import).await?,
                None => {
                    let progress = Progress::begin("running initdb");
                    let home = std::env::temp_dir().join(format!("lakebed-initdb-{}", std::process::id()));
                    let initial = Initial::make(
                        &pg_bin.unwrap_or_else(lakebed_pghost::installed::default),
                        home,
                        owner_of(&run_as)?,
                    )?;
                    let source = DataDirectory::open(&initial.data(), None)?;
                    progress.set(format!("creating tenant {}", tenant.name));
                    (import::create(&address, &tenant, key, &source).await?, Vec::new())
                }
            };
            if made.existed {
                eprintln!("tenant {} existed before; nothing was imported", tenant.name);
            } else if is_import {
                super::config::warn_of_tls_rules(&client, format!("{}/{}", tenant.name, tenant.branch)).await;
            }
            match quiet && !as_json {
                true => super::session::print_for_new(&client, &made.branch).await?,
                false => show_created(&client, &made.branch, &changes, as_json).await?,
            }
        }
        TenantCommand::Limits(args) => super::limits::run(args, as_json).await?,
        TenantCommand::Set {
            name,
            window,
            window_bytes,
            image_deltas,
            image_bytes,
            secondaries,
            client,
        } => {
            let limit = |value| v1::NewLimit { value };
            let bytes = |bound: Bound<Bytes>| limit(bound.some().map(|Bytes(bytes)| bytes));
            let request = v1::UpdateTenantRequest {
                tenant: name,
                window_seconds: window.map(|bound| limit(bound.some().map(|Seconds(seconds)| seconds))),
                window_bytes: window_bytes.map(bytes),
                image_deltas: image_deltas.map(|bound| limit(bound.some().map(u64::from))),
                image_bytes: image_bytes.map(bytes),
                protected: None,
                secondaries,
            };
            let channel = super::channel(&client).await?;
            show(&[tenant::update(channel, request).await.map_err(told)?], as_json);
        }
        TenantCommand::Encrypt {
            name,
            encryption_key,
            no_wait,
            client,
        } => encryption::encrypt(&client, (name, encryption_key), no_wait, as_json).await?,
        TenantCommand::RotateKey {
            name,
            encryption_key,
            no_wait,
            client,
        } => encryption::rotate(&client, (name, encryption_key), no_wait, as_json).await?,
        TenantCommand::Split {
            name,
            shards,
            abort: _,
            no_wait,
            client,
        } => {
            let (_, mut client) = controller(&client).await?;
            let info = match shards {
                Some(shards) => split(&mut client, name, shards, !no_wait).await?,
                None => {
                    let request = v1::AbortSplitRequest { tenant: name };
                    reply(client.abort_split(request).await)?
                }
            };
            show(&[info], as_json);
        }
        TenantCommand::MoveShard {
            name,
            shard,
            node,
            client,
        } => {
            let request = v1::MoveShardRequest {
                tenant: name,
                shard,
                node_id: names::node(&client, &["pageserver"], node).await?,
            };
            let (_, mut client) = controller(&client).await?;
            let moved = during("moving the shard", client.move_shard(request))
                .await
                .map_err(told)?;
            show(&[moved.into_inner()], as_json);
        }
        TenantCommand::Show { tenant, client } => super::show::tenant(&client, tenant, as_json).await?,
        TenantCommand::List { deleted, client } => {
            let (_, mut client) = controller(&client).await?;
            let all = listing::tenants(&mut client, deleted).await.map_err(told)?;
            match as_json {
                true => output::list(all.iter().map(shape)),
                false => show(&all, false),
            }
        }
        TenantCommand::Delete { name, how, client } => {
            deletion::delete_tenant(&client, name, how, as_json).await?
        }
        TenantCommand::Undelete {
            name,
            new_name,
            client,
        } => {
            let request = v1::UndeleteTenantRequest {
                tenant: name,
                name: new_name.unwrap_or_default(),
            };
            let (_, mut client) = controller(&client).await?;
            show(&[reply(client.undelete_tenant(request).await)?], as_json);
        }
        TenantCommand::Protect { name, off, client } => {
            let request = v1::ProtectTenantRequest {
                tenant: name,
                protected: !off,
            };
            let (_, mut client) = controller(&client).await?;
            show(&[reply(client.protect_tenant(request).await)?], as_json);
        }
    }
    Ok(())
}

/// Begins a split, and waits for its end if wanted. What happens goes to standard error.
async fn split(
    client: &mut ControllerClient<Channel>,
    name: String,
    shards: u32,
    wait: bool,
) -> anyhow::Result<v1::TenantInfo> {
    let request = v1::SplitTenantRequest {
        tenant: name.clone(),
        shards,
    };
    let begun = reply(client.split_tenant(request).await)?;
    let id = TenantId::from_slice(&begun.tenant).map(|id| id.to_string());
    let id = id.context("the controller's answer has no tenant")?;
    if begun.split.is_empty() {
        eprintln!("tenant {name} has {} shards", begun.shards.len());
        return Ok(begun);
    }
    if !wait {
        eprintln!(
            "tenant {name} is being split into {shards} shards; see `lakebed tenant list` and `lakebed status`"
        );
        return Ok(begun);
    }
    let progress = Progress::begin(format!("splitting tenant {name}"));
    loop {
        tokio::time::sleep(LOOK).await;
        let now = match look(client, &id).await {
            Ok((now, _)) if now.split.is_empty() => {
                if now.shards.len() as u64 != u64::from(shards) {
                    bail!("the split of tenant {name} was aborted");
                }
                drop(progress);
                eprintln!("tenant {name} has {shards} shards");
                return Ok(now);
            }
            Ok((_, waiting_for)) => waiting_for,
            // A controller that starts again goes on where it was.
            Err(error) => format!("{error:#}"),
        };
        progress.set(now);
    }
}

/// A tenant as it is now, with what the controller says of it.
async fn look(client: &mut ControllerClient<Channel>, id: &str) -> anyhow::Result<(v1::TenantInfo, String)> {
    let info = reply(lookup::tenant(client, id).await)?;
    let lines = super::status::labelled(client)
        .await?
        .waiting_for(&[Topic::Tenant(id)]);
    Ok((info, lines.join("\n")))
}

/// A window with what the command line says of it.
fn retention(
    known: Retention,
    window: Option<Bound<Seconds>>,
    window_bytes: Option<Bound<Bytes>>,
) -> Retention {
    Retention {
        seconds: window.map_or(known.seconds, |bound| {
            bound.some().map(|Seconds(seconds)| seconds)
        }),
        bytes: window_bytes.map_or(known.bytes, |bound| bound.some().map(|Bytes(bytes)| bytes)),
    }
}

async fn show_created(
    client: &ClientArgs,
    branch: &v1::BranchInfo,
    changes: &[ImportNote],
    as_json: bool,
) -> anyhow::Result<()> {
    let (tenant, name) = (&branch.tenant_name, &branch.name);
    let connect = format!(
        "lakebed://{}/{tenant}/{name}",
        super::addresses(client)?.0.join(",")
    );
    if output::is_api() {
        let shown = super::show::tenant(client, Some(tenant.clone()), true).await;
        return shown.with_context(|| format!("tenant {tenant} is created, but cannot be shown"));
    }
    if as_json {
        println!(
            "{}",
            json!({ "tenant": tenant, "branch": name, "connect": connect, "changes": changes })
        );
        return Ok(());
    }
    println!("connect: {connect}");
    if let Ok((_, mut controller)) = controller(client).await
        && let Some(connection) = super::endpoint::connection_of(&mut controller, branch, client).await
    {
        // Scripts capture the whole of standard output.
        eprintln!("connection: {connection}");
    }
    Ok(())
}

/// How long history is kept, for people.
pub fn window_text(retention: Option<&v1::Retention>) -> String {
    let retention = retention.copied().unwrap_or_default();
    input::retention_text(retention.window_seconds, retention.window_bytes)
}

/// After how much a page gets an image, for people.
fn images_text(images: Option<&v1::ImageBounds>) -> String {
    let images = images.copied().unwrap_or_default();
    let deltas = images.deltas.map(|deltas| format!("{deltas} changes"));
    let bytes = images.bytes.map(|bytes| input::retention_text(None, Some(bytes)));
    let own: Vec<String> = deltas.into_iter().chain(bytes).collect();
    match own.is_empty() {
        true => "as configured".to_owned(),
        false => own.join(" or "),
    }
}

/// The HTTP API's view of a tenant, in the flat shape of the command line.
pub fn json_of(tenant: &v1::TenantInfo) -> Value {
    let view = json!(Tenant::from(tenant.clone()));
    let of_shards =
        |field: &str| Vec::from_iter((0..tenant.shards.len()).map(|index| &view["shards"][index][field]));
    json!({
        "name": view["name"],
        "tenant": view["id"],
        "state": view["state"],
        "protected": view["protected"],
        "encryption": view["encryption"],
        "restorable_until": view["restorable_until"],
        "secondaries": tenant.secondaries.then(|| of_shards("secondary")),
        "attached": of_shards("attached"),
        "shards": tenant.shards.len(),
        "split_into": view["splitting_into"],
        "former_shards": tenant.former_shards,
        "pageservers": of_shards("node"),
        "window": window_text(tenant.retention.as_ref()),
        "window_seconds": view["retention"]["seconds"],
        "window_bytes": view["retention"]["bytes"],
        "images_after": images_text(tenant.images.as_ref()),
        "image_deltas": view["images"]["deltas"],
        "image_bytes": view["images"]["bytes"],
    })
}

fn shape(tenant: &v1::TenantInfo) -> Value {
    output::shape(Tenant::from(tenant.clone()), json_of(tenant))
}

fn show(tenants: &[v1::TenantInfo], as_json: bool) {
    let rows: Vec<Value> = tenants.iter().map(json_of).collect();
    if as_json {
        for row in tenants.iter().map(shape) {
            println!("{row}");
        }
        return;
    }
    let mut out = table(&["NAME", "ID", "STATE", "SHARDS", "WINDOW", "IMAGES AFTER"]);
    for (row, tenant) in rows.iter().zip(tenants) {
        let text = |column: &str| {
            row[column]
                .as_str()
                .map_or_else(|| row[column].to_string(), str::to_owned)
        };
        let mut columns = ["name", "tenant", "state", "shards", "window", "images_after"].map(text);
        if let Some(more) = row["split_into"].as_u64() {
            columns[3] = format!("{} (being split into {more})", columns[3]);
        }
        if row["protected"] == true {
            columns[2] += ", protected";
        }
        if let Some(found) = &tenant.encryption {
            columns[2] += &format!(", {}", encryption::summary(found));
        }
        if let Some(until) = row["restorable_until"].as_str() {
            columns[2] += &format!(", restorable until {until}");
        }
        out.add_row(columns);
    }
    println!("{out}");
}
