//! A primary takes over a warmer's files, beside the other steps of its start.
//!
//! It punches a hole for every page that the *remainder* changes: the WAL between the warmer's last record and the boot LSN.
//! The files are then ordinary kept files. They stay in the warmer's directory until then, so a late takeover changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::FutureExt;
use lakebed_fs::owner::Owner;
use lakebed_ingest::interpret;
use lakebed_proposer::quorum::{Standing, Won};
use lakebed_scratch::Scratch;
use lakebed_scratch::kept::{KEPT, STANDBY, STANDBY_VARIABLE};
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_types::Lsn;
use lakebed_types::data_directory::{FileKind, classify};
use lakebed_wal::page::WalFormat;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::changes;
use super::log::Log;
use crate::kept::pool::Pool;
use crate::kept::record::Record;
use crate::kept::rules::{self, Objection, Start};
use crate::kept::{self, refuse};
use crate::lifecycle::instance::Instance;
use crate::old_wal::read_before_term;
use crate::replica::source::Reader;

/// The longest delay of a start, unless [`WAIT_VARIABLE`] has another duration.
const WAIT: Duration = Duration::from_millis(300);
const WAIT_VARIABLE: &str = "LAKEBED_STANDBY_WAIT";
const POLL: Duration = Duration::from_millis(2);
const CHUNK_BYTES: usize = 512 << 10;

pub(crate) struct Takeover {
    home: PathBuf,
    owner: Owner,
    task: AbortOnDropHandle<anyhow::Result<Pool>>,
    /// Once this is dropped, the task gives up the files that still need holes.
    patience: DropGuard,
}

impl Takeover {
    /// `None` unless the agent has stopped a warmer for this start.
    pub(crate) fn begin(
        instance: &Instance,
        won: Won,
        standing: &watch::Receiver<Standing>,
    ) -> Option<Takeover> {
        std::env::var_os(STANDBY_VARIABLE)?;
        let (home, owner) = (instance.config.dir.clone(), instance.owner());
        let (directory, start) = (home.join(STANDBY), kept::start(instance, won.start, &[]));
        let (branch, standing) = (instance.branch.clone(), standing.clone());
        let hurry = CancellationToken::new();
        let patience = hurry.clone().drop_guard();
        let task = tokio::spawn(async move {
            let start = start?;
            published(&directory).await?;
            let (pool, record) = spawn_blocking(move || Pool::claim_unchecked(&directory, owner)).await??;
            refuse(
                rules::against_taking_over(&record, &start)
                    .filter(|objection| *objection != Objection::History),
            )?;
            let from = Lsn(record.point.lsn.saturating_sub(record.stop_id.len() as u64));
            let wal = read_before_term(&branch, won, &standing, from).await?;
            refuse(rules::against_taking_over(&record, &Start { wal: &wal, ..start }))?;
            spawn_blocking(move || {
                catch_up(
                    &pool,
                    &record,
                    branch.format(),
                    &wal[record.stop_id.len()..],
                    &hurry,
                )
                .map(|()| pool)
            })
            .await?
        });
        Some(Takeover {
            home,
            owner,
            task: AbortOnDropHandle::new(task),
            patience,
        })
    }

    /// The pool is empty after any failure. The agent deletes what is left.
    pub(crate) async fn finish(self) -> Pool {
        let began = Instant::now();
        let taken = async {
            let wait = std::env::var(WAIT_VARIABLE)
                .ok()
                .map(|text| lakebed_input::milliseconds(&text));
            let wait = wait
                .transpose()
                .context(WAIT_VARIABLE)?
                .map_or(WAIT, Duration::from_millis);
            tokio::spawn(sleep(wait * 2 / 3).map(|()| drop(self.patience)));
            let pool = timeout(wait, self.task)
                .await
                .with_context(|| format!("they were not ready within {wait:?}"))???;
            anyhow::Ok(pool.move_to(&self.home)?)
        };
        match taken.await {
            Ok(pool) => {
                tracing::info!(bytes = pool.bytes(), waited = ?began.elapsed(), "adopted the kept files of the standby");
                pool
            }
            Err(error) => {
                Pool::empty(&self.home, self.owner).refuse(&error.context("taking over from the standby"))
            }
        }
    }
}

async fn published(directory: &Path) -> anyhow::Result<()> {
    loop {
        let is_running = matches!(Scratch::lock(directory), Ok(None));
        if directory.join(KEPT).exists() {
            return Ok(());
        }
        ensure!(is_running, "it has left no files");
        sleep(POLL).await;
    }
}

fn catch_up(
    pool: &Pool,
    record: &Record,
    format: WalFormat,
    remainder: &[u8],
    hurry: &CancellationToken,
) -> anyhow::Result<()> {
    let mut stale = BTreeMap::new();
    for entry in &record.files {
        let FileKind::Relation { rel, segment } = classify(&entry.path) else {
            bail!("their record names another kind of file")
        };
        let other = stale.insert(
            (rel, segment.saturating_mul(SEGMENT_BLOCKS)),
            (&entry.path, Vec::new()),
        );
        ensure!(other.is_none(), "their record names a file twice");
    }
    let mut end = Lsn(record.point.lsn);
    let mut log = Log::new(format, end);
    for chunk in remainder.chunks(CHUNK_BYTES) {
        let Some(batch) = log.feed(chunk)? else { continue };
        end = batch.end;
        for record in &batch.records {
            let record = record.decode()?;
            for pages in changes::all(&record, &interpret(&record)?) {
                changes::overlaps(&mut stale, pages).for_each(|(_, (_, holes), blocks)| holes.push(blocks));
            }
        }
    }
    ensure!(end == log.fed_to(), "the WAL after {end} is no whole record");
    let before = pool.bytes();
    let mut stale = Vec::from_iter(stale.into_values().filter(|(_, holes)| !holes.is_empty()));
    stale.sort_by_key(|(_, holes)| holes.len());
    for (path, holes) in stale {
        pool.punch(path, holes, hurry);
    }
    tracing::info!(
        wal_bytes = remainder.len(),
        dropped_bytes = before - pool.bytes(),
        "caught up from the standby's last record"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use lakebed_types::{ForkNumber, PAGE_SIZE, RelTag};
    use lakebed_wal::clean_stop::{NOOP, StopRecord};
    use lakebed_wal::writer::WalWriter;

    use super::*;
    use crate::kept::pool::offset;
    use crate::standby::cache::{Cache, Limits};
    use crate::standby::log::tests::{BEGIN, FORMAT};
    use crate::standby::segments::{Segments, publish};
    use crate::standby::warmer::LIMITS;

    const REL: RelTag = RelTag {
        spcnode: 1663,
        dbnode: 5,
        relnode: 9,
        fork: ForkNumber::Main,
    };

    /// The warmer has the first four blocks of three segments.
    fn take_over(home: &Path, remainder: &[u8], hurry: &CancellationToken) -> anyhow::Result<Pool> {
        let warmer = Pool::empty(&home.join(STANDBY), None);
        let mut cache = Cache::new(
            Segments::new(warmer.next_set()?),
            false,
            Limits { pages: 12, ..LIMITS },
        );
        let pages = cache.request((0..12).map(|n| (REL, n / 4 * SEGMENT_BLOCKS + n % 4)), 12);
        cache.receive(
            pages
                .into_iter()
                .map(|at| (at, Box::new([1; PAGE_SIZE])))
                .collect(),
        )?;
        let mut record = Record::default();
        record.point.lsn = BEGIN.0;
        publish(cache, FORMAT.version, record)?;
        let (pool, record) = Pool::claim_unchecked(&home.join(STANDBY), None)?;
        catch_up(&pool, &record, FORMAT, remainder, hurry)?;
        Ok(pool.move_to(home)?)
    }

    #[test]
    fn changed_pages_become_holes_and_a_relation_may_have_grown() {
        let (home, mut wal) = (
            tempfile::tempdir().unwrap(),
            WalWriter::new(FORMAT, BEGIN, Lsn(8)),
        );
        wal.sequence(REL, &[0; 40]);
        wal.xlog(
            NOOP,
            &StopRecord::Page {
                rel: REL,
                block: 2,
                image: &[],
            }
            .encode(),
        );
        wal.xlog(
            NOOP,
            &StopRecord::Size {
                rel: REL,
                blocks: SEGMENT_BLOCKS + 1,
            }
            .encode(),
        );
        let pool = take_over(home.path(), &wal.take().1, &CancellationToken::new()).unwrap();
        assert_eq!((pool.bytes(), pool.take("base/5/9.2")), (offset(3), None));
        for (path, present) in [("base/5/9", &[1, 3][..]), ("base/5/9.1", &[0])] {
            let (file, map) = pool.prepare(&pool.take(path).unwrap(), 1000).unwrap();
            assert_eq!(file.metadata().unwrap().len(), offset(1000));
            for block in 0..1000 {
                let (mut page, is_present) = ([9; PAGE_SIZE], present.contains(&block));
                file.read_exact_at(&mut page, offset(block)).unwrap();
                assert!(
                    map.has(block) == is_present && page == [u8::from(is_present); PAGE_SIZE],
                    "{path}: {block}"
                );
            }
        }
    }

    #[test]
    fn a_hurried_takeover_keeps_only_the_unchanged_files() {
        let (mut wal, hurry) = (WalWriter::new(FORMAT, BEGIN, Lsn(8)), CancellationToken::new());
        wal.sequence(REL, &[0; 40]);
        hurry.cancel();
        let pool = take_over(tempfile::tempdir().unwrap().path(), &wal.take().1, &hurry).unwrap();
        assert_eq!((pool.bytes(), pool.take("base/5/9")), (offset(8), None));
    }

    #[test]
    fn an_unknown_or_incomplete_record_leaves_nothing() {
        for (info, missing) in [(0xF0, 0), (NOOP, 8)] {
            let mut wal = WalWriter::new(FORMAT, BEGIN, Lsn(8));
            wal.xlog(info, &[0; 40]);
            let wal = wal.take().1;
            take_over(
                tempfile::tempdir().unwrap().path(),
                &wal[..wal.len() - missing],
                &CancellationToken::new(),
            )
            .unwrap_err();
        }
    }
}
