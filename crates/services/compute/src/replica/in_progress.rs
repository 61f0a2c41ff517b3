//! Finds the transactions and locks that are in progress at a following replica's boot LSN; see
//! [`lakebed_ingest::standby`].

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use lakebed_control_client::unanswered::Unanswered;
use lakebed_ingest::rmgr;
use lakebed_ingest::standby::{RecentWal, StandbyRecord, XactPage, prepared_transaction};
use lakebed_page_client::pages::PageClient;
use lakebed_proto::v1;
use lakebed_types::{Lsn, PgVersion};
use lakebed_wal::prologue::InProgress;
use lakebed_wal::stream::WalDecoder;

use super::filter::{DECODER_BLOCK_BYTES, resource_manager};
use super::members::{Client, Commits, Members};

/// WAL that is read first. Each further read doubles what has been read, up to [`MAX_READ_BYTES`] at a time.
const FIRST_READ_BYTES: u64 = 128 << 10;
const MAX_READ_BYTES: u64 = 64 << 20;
/// Pages of `pg_xact` in one request.
const XACT_PAGES: usize = 256;
/// Limit on open transaction IDs. Each 65 cost about 30 KB of Postgres's shared memory.
const MAX_XIDS: usize = 1 << 20;

/// The state of a branch at `lsn`.
pub(super) struct Search<'a> {
    pub(super) members: &'a Members,
    pub(super) commits: &'a Commits,
    pub(super) pages: &'a PageClient,
    pub(super) data: &'a Path,
    pub(super) lsn: Lsn,
    pub(super) next_xid: u32,
}

impl Search<'_> {
    /// `after_clean_stop`: the last record completes a clean stop.
    pub(super) async fn run(&self, after_clean_stop: bool) -> anyhow::Result<InProgress> {
        let branch = &self.members.branch;
        let prepared = prepared_transactions(self.data, branch.version)?;
        let mut wal = RecentWal::new(self.lsn);
        // The next record is a compute's shutdown checkpoint, which ends what the parent had in progress.
        if after_clean_stop || self.lsn == branch.start {
            return Ok(wal.in_progress(Vec::new(), prepared, self.next_xid));
        }
        let range = loop {
            if let Some(range) = wal.last_range() {
                break range;
            }
            if wal.begin() == branch.start {
                let error = anyhow!(
                    "the WAL of {} has no record of running transactions yet; run CHECKPOINT on the server that writes it",
                    branch.name
                );
                return Err(error.context(Unanswered));
            }
            self.read_earlier(&mut wal).await?;
        };
        let xids = self.without_outcome(range.oldest).await?;
        while !wal.has_locks_of(&xids) && wal.begin() > branch.start {
            self.read_earlier(&mut wal).await?;
        }
        Ok(wal.in_progress(xids, prepared, self.next_xid))
    }

    async fn without_outcome(&self, oldest: u32) -> anyhow::Result<Vec<u32>> {
        let mut xids = Vec::new();
        for parts in XactPage::covering(oldest, self.next_xid).chunks(XACT_PAGES) {
            let keys: Vec<_> = parts.iter().map(|part| part.key()).collect();
            let pages = self.pages.get(&keys).await.context("reading pg_xact")?;
            for (part, page) in parts.iter().zip(&pages) {
                xids.extend(part.without_outcome(page));
            }
            if xids.len() > MAX_XIDS {
                let error = anyhow!(
                    "the primary has more than {MAX_XIDS} open transactions and subtransactions; start the replica when they have ended"
                );
                return Err(error.context(Unanswered));
            }
        }
        Ok(xids)
    }

    async fn read_earlier(&self, wal: &mut RecentWal) -> anyhow::Result<()> {
        let end = wal.begin();
        let bytes = (self.lsn.0 - end.0).clamp(FIRST_READ_BYTES, MAX_READ_BYTES);
        let (_, begin) = self
            .members
            .last_record(self.commits, Lsn(end.0.saturating_sub(bytes)))
            .await?;
        let records = self
            .members
            .ask(self.commits, end, |client| self.read(client, begin, end));
        wal.prepend(begin, records.await?);
        Ok(())
    }

    async fn read(&self, mut client: Client, begin: Lsn, end: Lsn) -> anyhow::Result<Vec<StandbyRecord>> {
        let request = v1::ReadWalRequest {
            timeline: Some(self.members.timeline()),
            begin_lsn: begin.0,
            end_lsn: end.0,
            committed_only: true,
            term: 0,
        };
        let mut chunks = client.read_wal(request).await?.into_inner();
        let mut decoder = WalDecoder::new(self.members.branch.format(), begin, Lsn::INVALID)
            .with_blocks(DECODER_BLOCK_BYTES);
        let mut records = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            decoder.feed(&chunk.wal);
            while let Some(record) = decoder.next_raw()? {
                if matches!(resource_manager(&record), rmgr::XLOG | rmgr::STANDBY) {
                    records.extend(StandbyRecord::of(&record.decode()?)?);
                }
            }
        }
        ensure!(
            decoder.position() == end,
            "its WAL ends at {}",
            decoder.position()
        );
        Ok(records)
    }
}

fn prepared_transactions(data: &Path, version: PgVersion) -> anyhow::Result<Vec<InProgress>> {
    let mut prepared = Vec::new();
    for entry in std::fs::read_dir(data.join("pg_twophase")).context("listing pg_twophase")? {
        let path = entry?.path();
        let file = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        let parsed = prepared_transaction(version, &file);
        prepared.push(parsed.map_err(|rule| anyhow!("{} is corrupt: {rule}", path.display()))?);
    }
    Ok(prepared)
}
