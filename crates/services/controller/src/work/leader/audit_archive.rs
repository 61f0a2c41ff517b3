//! The audit log in object storage: writing archives, and reading them together with the records in the state.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_placement::Change;
use lakebed_placement::access::{AuditChange, AuditRecord};
use lakebed_storage_format::audit;

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;

/// Records are archived when there are this many, or when the oldest has waited for [`MAX_AGE_MICROS`].
const BATCH: usize = 64;

/// Also how long a record waits for its result; a later result becomes a record of its own.
const MAX_AGE_MICROS: i64 = 600_000_000;

const INTERVAL: Duration = Duration::from_secs(5);

/// Archives that are read for one page.
const MAX_READS: usize = 32;

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    let (mut is_failing, mut saved) = (false, (0, 0));
    loop {
        let archived = archive(&controller, &mut saved).await;
        if let (Err(error), false) = (&archived, is_failing) {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot archive the audit log; retrying"
            );
        }
        is_failing = archived.is_err();
        tokio::time::sleep(INTERVAL).await;
    }
}

/// How many records are to be archived now.
fn due(records: &VecDeque<AuditRecord>, now: i64) -> usize {
    let is_old = |record: &AuditRecord| now - record.unix_micros >= MAX_AGE_MICROS;
    let settled = records
        .iter()
        .take_while(|record| record.result.is_some() || is_old(record))
        .count();
    if settled >= BATCH || records.front().is_some_and(is_old) {
        settled
    } else {
        0
    }
}

/// `saved` tells what the log was like at the last call: its newest time, and its records without a result.
async fn archive(controller: &Controller, saved: &mut (i64, usize)) -> anyhow::Result<()> {
    let (cluster, address, now, records): (_, _, _, Vec<AuditRecord>) = {
        let state = controller.raft.state();
        let Some((cluster, address)) = state.cluster.as_ref().zip(controller.recorded_store(&state)) else {
            return Ok(());
        };
        let records = &cluster.audit.records;
        (
            cluster.version.cluster.clone(),
            address,
            (
                records.back().map_or(saved.0, |last| last.unix_micros),
                records.iter().filter(|record| record.result.is_none()).count(),
            ),
            records
                .iter()
                .take(due(records, unix_micros()))
                .cloned()
                .collect(),
        )
    };
    let (Some(first), Some(last)) = (records.first(), records.last()) else {
        if now != *saved {
            controller.change(Change::Audit(AuditChange::Archived(0))).await?;
            *saved = now;
        }
        return Ok(());
    };
    let path = audit::path(&cluster, first.unix_micros, last.unix_micros);
    match controller
        .open_store(&address)?
        .put(&path, encode(&records).into())
        .await
    {
        // By the previous leader.
        Ok(()) | Err(BlobError::Exists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    controller
        .change(Change::Audit(AuditChange::Archived(last.unix_micros)))
        .await?;
    Ok(())
}

fn encode(records: &[AuditRecord]) -> String {
    records
        .iter()
        .map(|record| serde_json::to_string(record).expect("a record is JSON") + "\n")
        .collect()
}

fn decode(archive: &[u8]) -> serde_json::Result<Vec<AuditRecord>> {
    serde_json::Deserializer::from_slice(archive)
        .into_iter()
        .collect()
}

/// The newest `size` records in a range of times that `wanted` accepts.
pub(crate) struct Search<F> {
    pub times: Range<i64>,
    pub size: usize,
    pub wanted: F,
}

impl<F: Fn(&AuditRecord) -> bool> Search<F> {
    /// The records, newest first, and the end of the next page's range. `recent` was read before the archives are listed, so that
    /// no record is missed while it moves.
    pub async fn page(
        self,
        recent: Vec<AuditRecord>,
        archives: Option<(&BlobStore, &str)>,
    ) -> anyhow::Result<(Vec<AuditRecord>, Option<i64>)> {
        let mut found = BTreeMap::new();
        self.add(&mut found, recent);
        // Records up to this time may be in archives that were not read.
        let mut unread = None;
        if let Some((store, cluster)) = archives {
            let paths = store.list(&audit::directory(cluster)).await?;
            let mut archives = Vec::new();
            for path in paths {
                let (first, last) = audit::parse_path(&path)
                    .with_context(|| format!("{path} is not an archive that this release can read"))?;
                if first < self.times.end && last >= self.times.start {
                    archives.push((last, path));
                }
            }
            archives.sort_unstable_by(|a, b| b.cmp(a));
            for (number, (last, path)) in archives.into_iter().enumerate() {
                let is_below = last < self.times.end - 1;
                if is_below && (number >= MAX_READS || found.range(last + 1..).count() >= self.size) {
                    unread = Some(last);
                    break;
                }
                let records =
                    decode(&store.get(&path).await?).with_context(|| format!("{path} is corrupt"))?;
                self.add(&mut found, records);
            }
        }
        let mut complete = found
            .into_values()
            .rev()
            .take_while(|record| unread.is_none_or(|time| record.unix_micros > time));
        let page: Vec<AuditRecord> = complete.by_ref().take(self.size).collect();
        let next = complete.next().map(|record| record.unix_micros).or(unread);
        Ok((page, next.map(|time| time + 1)))
    }

    fn add(&self, found: &mut BTreeMap<i64, AuditRecord>, records: Vec<AuditRecord>) {
        for record in records
            .into_iter()
            .filter(|record| self.times.contains(&record.unix_micros) && (self.wanted)(record))
        {
            // A recovery brings back records as they were before their results.
            if found
                .get(&record.unix_micros)
                .is_none_or(|known| known.result.is_none())
            {
                found.insert(record.unix_micros, record);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(times: impl IntoIterator<Item = i64>, result: Option<&str>) -> Vec<AuditRecord> {
        let record = |unix_micros| AuditRecord {
            unix_micros,
            result: result.map(str::to_owned),
            ..AuditRecord::default()
        };
        times.into_iter().map(record).collect()
    }

    #[test]
    fn records_wait_for_a_batch_and_for_their_results() {
        let mut log = VecDeque::from(records(0..63, Some("ok")));
        assert_eq!((due(&log, 100), due(&log, MAX_AGE_MICROS)), (0, 63));
        log.extend(
            [
                records([63], Some("ok")),
                records([64], None),
                records([65], Some("ok")),
            ]
            .concat(),
        );
        assert_eq!((due(&log, 100), due(&log, MAX_AGE_MICROS + 64)), (64, 66));
    }

    #[test]
    fn the_golden_archive_is_read_and_written_alike() {
        let golden = include_str!("../../../../../../tests/fixtures/audit-1.jsonl");
        assert_eq!(encode(&decode(golden.as_bytes()).unwrap()), golden);
    }

    #[tokio::test]
    async fn pages_have_every_record_once_however_archives_overlap() {
        let home = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&format!("file://{}", home.path().display())).unwrap();
        let mut archives: Vec<_> = (0..50)
            .map(|number| records(number * 3..number * 3 + 4, Some("ok")))
            .collect();
        archives.push([records([100], None), records([151, 152], Some("ok"))].concat());
        for archive in archives {
            let path = audit::path("c", archive[0].unix_micros, archive.last().unwrap().unix_micros);
            store.put(&path, encode(&archive).into()).await.unwrap();
        }
        for (size, step) in [(1, 50), (7, 1), (1000, 1), (3, 140)] {
            let (mut all, mut end) = (Vec::new(), Some(i64::MAX));
            while let Some(before) = end {
                let search = Search {
                    times: 2..before,
                    size,
                    wanted: |record: &AuditRecord| record.unix_micros % step == 0,
                };
                let (page, next) = search
                    .page(records(152..160, Some("ok")), Some((&store, "c")))
                    .await
                    .unwrap();
                assert!(page.len() <= size && next < end);
                (all, end) = ([all, page].concat(), next);
            }
            assert_eq!(
                all,
                records((2..160).rev().filter(|time| time % step == 0), Some("ok")),
                "{size} {step}"
            );
        }
    }
}
