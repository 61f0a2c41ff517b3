//! `lakebed explain page`: how a page comes about, asked of the pageserver that owns it.

use std::time::Duration;

use anyhow::Context;
pub use lakebed_page_client::explain::Relation;
use lakebed_page_client::explain::{Explanation, Query};
use lakebed_proto::v1::branch_histories_client::BranchHistoriesClient;
use lakebed_proto::v1::create_branch_request::At;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{connect, v1};
use lakebed_types::Lsn;
use serde_json::json;

use super::{controller, point, reply, table, told};
use crate::cli::{ClientArgs, ExplainCommand};

/// Longer than a pageserver waits for WAL.
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs one of them.
pub async fn run(command: ExplainCommand, as_json: bool) -> anyhow::Result<()> {
    let ExplainCommand::Page(args) = command;
    let (given, relation, block) = args.page()?;
    let at = point::optional(args.at.as_deref())?;
    let (tenant, name) = super::qualify(&args.client, &given).await?;
    let (branch, lsn) = locate(&args.client, (tenant.clone(), name.clone()), at).await?;
    let query = Query::new(&branch, relation.page(args.fork.into(), block), lsn)?;
    let channel = connect(&query.address)
        .await
        .with_context(|| format!("cannot connect to pageserver {} (is it running?)", query.address))?;
    let mut pageserver = PageserverClient::new(channel);
    let asked = tokio::time::timeout(PATIENCE, pageserver.explain_page(query.request.clone())).await;
    let response = asked
        .with_context(|| format!("the request to pageserver {} timed out", query.address))?
        .map_err(told)?;
    let explanation = Explanation {
        // As the user has named them.
        tenant,
        branch: name,
        ..query.explanation(response.get_ref())?
    };
    match as_json {
        true => println!("{}", json!(explanation)),
        false => print(&explanation),
    }
    Ok(())
}

/// The timeline and LSN to read. At a past time, another timeline may have served the branch.
async fn locate(
    client: &ClientArgs,
    (tenant, branch): (String, String),
    at: Option<At>,
) -> anyhow::Result<(v1::BranchInfo, Option<Lsn>)> {
    let lsn = match at {
        None | Some(At::AtHead(_)) => None,
        Some(At::AtLsn(lsn)) => Some(Lsn(lsn)),
        Some(At::AtUnixMicros(micros)) => {
            let mut request = v1::ResolveTimeRequest::default();
            (request.tenant, request.branch, request.unix_micros) = (tenant, branch, micros);
            let mut histories = BranchHistoriesClient::new(super::channel(client).await?);
            let resolved = reply(histories.resolve_time(request).await)?;
            return Ok((resolved.holder.unwrap_or_default(), Some(Lsn(resolved.lsn))));
        }
    };
    let request = v1::ResolveBranchRequest {
        tenant,
        branch,
        ..Default::default()
    };
    let found = controller(client).await?.1.resolve_branch(request).await;
    Ok((reply(found)?, lsn))
}

fn print(page: &Explanation) {
    println!(
        "{} of {}/{} at {}: shard {} on {}",
        page.page, page.tenant, page.branch, page.lsn, page.shard, page.pageserver
    );
    let mut steps = table(&["STEP", "SOURCE", "LAYER", "LSN", "VALUES", "BLOCKS", "µs"]);
    for (number, step) in page.steps.iter().enumerate() {
        let mut source = step.source.to_owned();
        if step.timeline != page.timeline {
            source += &format!(" of ancestor {}", step.timeline);
        }
        if step.page != page.page {
            source += &format!(" for {}", step.page);
        }
        let range = step.first_lsn.as_ref().zip(step.last_lsn.as_ref());
        let values = match step.filtered {
            true => "none (filter)".to_owned(),
            false => step.values.to_string(),
        };
        steps.add_row([
            number.to_string(),
            source,
            step.layer.clone().unwrap_or_default(),
            range.map_or_else(String::new, |(first, last)| format!("{first} to {last}")),
            values,
            format!("{} + {} of index", step.data_blocks, step.index_blocks),
            step.us.to_string(),
        ]);
    }
    println!("{steps}");
    let mut values = table(&["LSN", "KIND", "RECORD", "BYTES", "STEP", "µs"]);
    for value in &page.values {
        values.add_row([
            value.lsn.clone(),
            value.kind.clone(),
            value.record.clone().unwrap_or_default(),
            value.bytes.to_string(),
            value.step.to_string(),
            value.us.to_string(),
        ]);
    }
    if !page.values.is_empty() {
        println!("{values}");
    }
    let begins = match (&page.base_lsn, &page.copied_from) {
        (Some(lsn), _) => format!("begins at {lsn}"),
        (None, Some(source)) => format!("begins as a copy of {source}"),
        (None, None) => "begins as zeros".to_owned(),
    };
    println!(
        "{begins}; {} changes; {} bytes stored; replayed in {} µs, {} µs in total",
        page.deltas, page.stored_bytes, page.redo_us, page.us
    );
}
