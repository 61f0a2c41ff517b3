//! `lakebed tenant limits`.

use anyhow::ensure;
use lakebed_controller::http::TenantLimits;
use lakebed_proto::v1::tenant_limits_client::TenantLimitsClient;
use lakebed_proto::v1::{self, LimitKind};
use serde_json::json;
use tonic::Status;
use tonic::transport::Channel;

use super::{channel, refused, table};
use crate::cli::LimitArgs;

pub async fn run(args: LimitArgs, as_json: bool) -> anyhow::Result<()> {
    ensure!(
        !args.name.is_empty(),
        crate::output::invalid("the tenant's name is empty")
    );
    let (mut request, limit) = (v1::SetLimitsRequest::default(), |value| v1::NewLimit { value });
    request.database_bytes = args
        .database_size
        .map(|size| limit(size.some().map(|bytes| bytes.0)));
    request.local_disk_bytes = args
        .local_disk
        .map(|size| limit(size.some().map(|bytes| bytes.0)));
    request.branches = args.branches.map(|count| limit(count.some()));
    request.computes = args.computes.map(|count| limit(count.some()));
    request.size = args
        .size
        .map(|size| if size == "none" { String::new() } else { size });
    let channel = channel(&args.client).await?;
    let limits = if request == v1::SetLimitsRequest::default() {
        list(channel, args.name)
            .await
            .map(|mut all| all.pop().unwrap_or_default())
    } else {
        request.tenant = args.name;
        lakebed_control_client::policies::set_limits(channel, request).await
    };
    let limits = limits.map_err(refused)?;
    match as_json {
        true => println!("{}", json!(TenantLimits::from(limits))),
        false => print(&limits),
    }
    Ok(())
}

/// The limits of one tenant, or with an empty name of all that have any.
pub async fn list(channel: Channel, tenant: String) -> Result<Vec<v1::LimitsOfTenant>, Status> {
    let (mut client, mut all) = (TenantLimitsClient::new(channel), Vec::new());
    let mut request = v1::ListLimitsRequest::default();
    request.tenant = tenant;
    loop {
        let page = client.list_limits(request.clone()).await?.into_inner();
        all.extend(page.tenants);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

/// A limit's name for people.
pub fn name(kind: LimitKind) -> &'static str {
    match kind {
        LimitKind::DatabaseSize => "database size",
        LimitKind::Branches => "branches",
        LimitKind::Computes => "computes",
        LimitKind::LocalDisk => "local disk without cache",
        _ => "unknown",
    }
}

/// A value of this limit.
pub fn amount(kind: LimitKind, value: u64) -> String {
    match kind {
        LimitKind::DatabaseSize | LimitKind::LocalDisk => indicatif::HumanBytes(value).to_string(),
        _ => value.to_string(),
    }
}

fn print(limits: &v1::LimitsOfTenant) {
    let mut rows = table(&["LIMIT", "ENDPOINT", "USED", "ALLOWED"]);
    for it in &limits.uses {
        let kind = it.kind();
        rows.add_row([
            name(kind),
            &it.endpoint,
            &amount(kind, it.used),
            &amount(kind, it.allowed),
        ]);
    }
    for (kind, allowed) in [
        (LimitKind::DatabaseSize, limits.database_bytes),
        (LimitKind::Branches, limits.branches),
        (LimitKind::Computes, limits.computes),
    ] {
        if limits.uses.iter().all(|it| it.kind() != kind) {
            let allowed = (allowed > 0).then(|| amount(kind, allowed));
            rows.add_row([name(kind), "", "", allowed.as_deref().unwrap_or("no limit")]);
        }
    }
    if limits.local_disk_bytes > 0 {
        rows.add_row([
            "local disk of new branches",
            "",
            "",
            &amount(LimitKind::LocalDisk, limits.local_disk_bytes),
        ]);
    }
    if !limits.size.is_empty() {
        rows.add_row(["size of new branches", "", "", &limits.size]);
    }
    println!("{rows}");
    if !limits.running.is_empty() {
        println!("running: {}", limits.running.join(", "));
    }
}
