//! Finds the transaction ID that separates a timeline's own rows from inherited ones.

use anyhow::bail;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_proto::v1;
use lakebed_types::Term;
use lakebed_wal::control::ControlFile;
use tonic::Streaming;

use super::instance::Instance;

/// The first transaction ID of the timeline's first compute. `None` if the pageserver refuses, as it does once the branch
/// point has expired.
pub(crate) async fn first_xid(
    Instance {
        branch, placement, ..
    }: &Instance,
) -> Option<u64> {
    let catalogue = CatalogueClient::new(branch, branch.start, placement);
    // Term 0 fences no compute.
    let found = catalogue
        .receive_basebackup(Term(0), branch.last_record_start, next_xid)
        .await;
    found
        .inspect_err(|error| tracing::info!(error = format!("{error:#}"), "cannot read the branch point"))
        .ok()
}

async fn next_xid(mut chunks: Streaming<v1::FileChunk>) -> anyhow::Result<u64> {
    while let Some(chunk) = chunks.message().await? {
        if chunk.path == "global/pg_control" {
            return Ok(ControlFile::decode(&chunk.data)?.checkpoint().next_xid);
        }
    }
    bail!("the base backup has no pg_control")
}
