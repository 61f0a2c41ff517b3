//! `lakebed audit`.

use std::io::Write;

use lakebed_controller::http::shapes;
use lakebed_input::rfc3339;
use lakebed_proto::v1;

use super::{addresses, controller, reply};
use crate::cli::AuditArgs;
use crate::output;

const PAGE_SIZE: u32 = 1000;

/// Prints the newest records, oldest first.
pub async fn run(args: AuditArgs, as_json: bool) -> anyhow::Result<()> {
    let named = addresses(&args.client)?
        .1
        .filter(|_| args.client.connect.is_some());
    let mut request = v1::ListAuditRequest {
        tenant: args.tenant.or(named).unwrap_or_default(),
        since_unix_micros: args.since.map_or(Ok(0), |time| super::point::since(&time))?,
        ..Default::default()
    };
    let (mut controller, mut records) = (controller(&args.client).await?.1, Vec::new());
    let last = loop {
        request.page_size = PAGE_SIZE.min(args.limit - records.len() as u32);
        let mut page = reply(controller.list_audit(request.clone()).await)?;
        records.append(&mut page.records);
        if page.next_page_token.is_empty() || records.len() >= args.limit as usize {
            break page;
        }
        request.page_token = page.next_page_token;
    };
    if last.dropped > 0 {
        eprintln!(
            "warning: {} records were lost because they could not be archived in object storage",
            last.dropped
        );
    }
    if !last.next_page_token.is_empty() {
        eprintln!("showing the newest {} records; --limit shows more", args.limit);
    }
    if output::is_api() {
        output::list(records.into_iter().rev().map(shapes::audit_record));
        return Ok(());
    }
    let mut out = std::io::stdout().lock();
    // The reader may be `head`.
    let _ = records
        .iter()
        .rev()
        .try_for_each(|record| writeln!(out, "{}", line(record, as_json)));
    Ok(())
}

fn line(record: &v1::AuditRecord, as_json: bool) -> String {
    let v1::AuditRecord {
        who,
        address,
        action,
        details,
        result,
        ..
    } = record;
    let (time, given) = (rfc3339::format(record.unix_micros), |text: &String| {
        (!text.is_empty()).then(|| text.clone())
    });
    if as_json {
        return shapes::audit_record(record.clone()).to_string();
    }
    let from = given(address)
        .map(|address| format!(" from {address}"))
        .unwrap_or_default();
    format!(
        "{time}  {who}{from}  {}  {}",
        format!("{action} {details}").trim_end(),
        given(result).unwrap_or_else(|| "no result".to_owned())
    )
}
