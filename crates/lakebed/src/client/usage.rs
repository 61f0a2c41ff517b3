//! `lakebed usage`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use indicatif::{HumanBytes, HumanCount};
use lakebed_controller::http::{Retainer, TenantUsage, UsageFigures};
use lakebed_proto::v1;
use lakebed_proto::v1::accounting_client::AccountingClient;
use tonic::Code;
use tonic::transport::Channel;

use super::{channel, scope, table, told};
use crate::cli::UsageArgs;
use crate::output::{self, failure};

const MAX_RETAINERS: usize = 20;
const UNKNOWN: &str = "?";

/// Shows all tenants, or the branches of one.
pub async fn run(args: UsageArgs, as_json: bool) -> anyhow::Result<()> {
    let (_, tenant, branch) = scope(&args.scope).await?;
    let channel = channel(&args.scope.client).await?;
    let mut all = list(&channel, &tenant, args.hours).await?;
    // The shape of the JSON must not depend on the number of tenants.
    if let [only] = &all[..]
        && tenant.is_empty()
        && !as_json
        && !only.deleted
    {
        all = list(&channel, &only.tenant, args.hours).await?;
    }
    if let Some(usage) = all.first_mut().filter(|_| !branch.is_empty()) {
        select(usage, &branch)?;
    }
    match &all[..] {
        [only] if as_json && !tenant.is_empty() => println!("{}", serde_json::json!(only)),
        _ if as_json => output::list(&all),
        _ => print(&all),
    }
    if !as_json && tenant.is_empty() && args.scope.client.connect.is_none() {
        print_directory(&lakebed_agent::layout::directory(
            args.scope.client.dir.as_deref(),
        )?);
    }
    Ok(())
}

fn print_directory(directory: &Path) {
    let parts = match crate::up::disk::measure(directory) {
        Ok(parts) => parts,
        Err(error) => return eprintln!("warning: cannot measure {}: {error}", directory.display()),
    };
    let (mut out, name) = (
        table(&["ON THIS DISK", "SIZE", "HOW TO FREE IT"]),
        directory.to_string_lossy(),
    );
    let total = (&*name, parts.iter().map(|(_, bytes, _)| bytes).sum(), "");
    for (name, bytes, remedy) in parts.into_iter().chain([total]) {
        out.add_row([name, &HumanBytes(bytes).to_string(), remedy]);
    }
    println!("\n{out}");
}

async fn list(channel: &Channel, tenant: &str, hours: u32) -> anyhow::Result<Vec<TenantUsage>> {
    let mut client = AccountingClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let (mut request, mut all) = (v1::ListUsageRequest::default(), Vec::new());
    (request.tenant, request.hours) = (tenant.to_owned(), hours);
    loop {
        let page = client
            .list_usage(request.clone())
            .await
            .map_err(|status| match status.code() {
                Code::Unimplemented => failure(
                    Code::Unimplemented,
                    "the controllers are too old to report usage; upgrade them",
                ),
                _ => told(status),
            });
        let page = page?.into_inner();
        all.extend(page.tenants.into_iter().map(TenantUsage::from));
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

/// Keeps the branches with this name, and the retainers that concern them.
fn select(usage: &mut TenantUsage, name: &str) -> anyhow::Result<()> {
    let branches = usage.branches.get_or_insert_default();
    branches.retain(|branch| branch.name == name);
    if branches.is_empty() {
        let message = format!(
            "tenant {} has no branch {name}; see `lakebed branch list`",
            usage.tenant
        );
        return Err(failure(Code::NotFound, message));
    }
    if let Some(retainers) = &mut usage.retainers {
        retainers.retain(|it| [it.name.as_deref(), it.branch.as_deref()].contains(&Some(name)));
    }
    Ok(())
}

fn print(all: &[TenantUsage]) {
    match all {
        [
            only @ TenantUsage {
                branches: Some(branches),
                ..
            },
        ] => {
            let rows = branches.iter().map(|branch| match branch.kind.as_str() {
                "branch" => (branch.name.clone(), &branch.usage),
                kind => (format!("{} ({kind})", branch.name), &branch.usage),
            });
            print_figures(
                "BRANCH",
                rows.collect(),
                Some((format!("tenant {}", only.tenant), &only.total)),
            );
            if let Some(retainers) = only.retainers.as_deref().filter(|all| !all.is_empty()) {
                print_retainers(retainers);
            }
        }
        _ => {
            let mark = |usage: &TenantUsage| if usage.deleted { " (deleted)" } else { "" };
            let rows = all
                .iter()
                .map(|usage| (format!("{}{}", usage.tenant, mark(usage)), &usage.total));
            print_figures("TENANT", rows.collect(), None);
        }
    }
    if let Some(first) = all.first() {
        println!("\nRequests and compute time are counted since {}.", first.since);
    }
    for gap in all.iter().flat_map(|usage| &usage.gaps).collect::<BTreeSet<_>>() {
        eprintln!("warning: {gap}");
    }
}

type Row<'a> = (String, &'a UsageFigures);

fn print_figures<'a>(title: &str, mut rows: Vec<Row<'a>>, total: Option<Row<'a>>) {
    let mut out = table(&[
        title,
        "DATABASE",
        "BUCKET",
        "CURRENT",
        "HISTORY",
        "WAL",
        "TO DELETE",
        "REQUESTS",
        "COMPUTE",
        "CPU",
        "SIZE-HOURS",
    ]);
    let cell = |text: Option<String>, is_partial| match text {
        Some(text) if is_partial => format!(">= {text}"),
        text => text.unwrap_or_else(|| UNKNOWN.to_owned()),
    };
    rows.sort_by_key(|(_, figures)| Reverse(figures.bucket_bytes));
    for (name, it) in rows.into_iter().chain(total) {
        let sizes = [
            it.database_bytes,
            it.bucket_bytes,
            it.current_bytes,
            it.history_bytes,
            it.wal_bytes,
            it.awaiting_deletion_bytes,
        ];
        let mut row = vec![name];
        row.extend(sizes.map(|bytes| cell(bytes.map(|bytes| HumanBytes(bytes).to_string()), false)));
        row.push(cell(
            it.requests.map(|count| HumanCount(count).to_string()),
            it.requests_partial,
        ));
        row.extend(
            [it.compute_seconds, it.cpu_seconds].map(|seconds| cell(seconds.map(time), it.compute_partial)),
        );
        row.push(cell(
            it.size_hours.map(|hours| format!("{hours:.2}")),
            it.compute_partial,
        ));
        out.add_row(row);
    }
    println!("{out}");
}

fn time(seconds: f64) -> String {
    match seconds {
        ..60.0 => format!("{seconds:.1} s"),
        ..3600.0 => format!("{:.1} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

fn print_retainers(retainers: &[Retainer]) {
    let mut out = table(&["RETAINED BY", "SIZE", "FREES ABOUT", "HOW"]);
    for it in retainers.iter().take(MAX_RETAINERS) {
        let [retained, freed] =
            [it.retained_bytes, it.freed_bytes].map(|bytes| HumanBytes(bytes).to_string());
        out.add_row([&it.description, &retained, &freed, &it.remedy]);
    }
    println!("\n{out}");
    if retainers.len() > MAX_RETAINERS {
        println!(
            "{} more free less; --json shows all.",
            retainers.len() - MAX_RETAINERS
        );
    }
}
