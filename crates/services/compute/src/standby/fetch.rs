//! The warmer's reads from pageservers. They need no history lease: a pageserver refuses an LSN that it no longer retains,
//! and the next read is at a later one.

use anyhow::{Context, ensure};
use lakebed_control_client::branch::Branch;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::pages::{PageClient, Placement};
use lakebed_proto::v1;
use lakebed_redo::PageBytes;
use lakebed_types::{Lsn, PageKey, Term};
use tonic::Streaming;

use super::changes::Page;
use crate::prewarm::list::{List, MAX_BYTES, Part};

pub(super) type Fetched = Vec<(Page, Box<PageBytes>)>;

pub(super) struct Tier {
    pub branch: Branch,
    pub placement: Placement,
    pub pages: PageClient,
}

impl Tier {
    /// Those of the pages that a logged relation has at `lsn`. Calls must not overlap.
    pub(super) async fn pages(&self, lsn: Lsn, wanted: Vec<Page>) -> anyhow::Result<Fetched> {
        let (catalogue, mut existing) = (
            CatalogueClient::new(&self.branch, lsn, &self.placement),
            Vec::new(),
        );
        for (rel, block) in wanted {
            let found = catalogue.relation(rel).await?;
            if !found.unlogged && found.blocks > Some(block) {
                existing.push((rel, block));
            }
        }
        self.pages.read_at(lsn);
        assert_eq!(self.pages.read_lsn(), lsn);
        let keys = Vec::from_iter(existing.iter().map(|&(rel, block)| PageKey::Rel { rel, block }));
        let served = existing.into_iter().zip(self.pages.get(&keys).await?);
        served
            .map(|(at, page)| Ok((at, Box::new(*page.first_chunk().context("a page is truncated")?))))
            .collect()
    }

    /// The newest list of pages to prewarm, which comes only with a base backup.
    pub(super) async fn list(&self, lsn: Lsn) -> anyhow::Result<List> {
        let catalogue = CatalogueClient::new(&self.branch, lsn, &self.placement);
        catalogue
            .receive_basebackup(Term(0), Lsn::INVALID, extract_list)
            .await
    }
}

async fn extract_list(mut chunks: Streaming<v1::FileChunk>) -> anyhow::Result<List> {
    let (mut list, mut bytes) = (List::default(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        if Part::ALL.iter().any(|part| part.path() == chunk.path) {
            bytes.extend_from_slice(&chunk.data);
            ensure!(bytes.len() <= MAX_BYTES, "it is too long");
            if chunk.last {
                list = list.joined(&List::decode(&std::mem::take(&mut bytes))?);
            }
        }
    }
    Ok(list)
}
