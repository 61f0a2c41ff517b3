//! Starts and connects the two threads of the commit path: the proposer's and the WAL reader's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use lakebed_proposer::election::{start_driver, start_driver_within};
use lakebed_proposer::local_wal::LocalWal;
use lakebed_proposer::quorum::{Driver, Members, Standing, Written, written};
use lakebed_proposer::spans::Spans;
use lakebed_proto::stream::first::go_first;
use lakebed_quorum::epoch;
use lakebed_shim_abi::region::Region;
use tokio::sync::{oneshot, watch};

use super::acks::Acks;
use super::pace::Pace;
use super::wal_source::{SourceError, WalSource};
use crate::configuration::full_page_writes::Told;
use crate::lifecycle::instance::{BootPoint, Instance};
use crate::shared_memory::wake;

/// The state that the two threads share.
#[derive(Clone, Debug)]
pub(crate) struct CommitPath {
    pub(crate) local: Arc<LocalWal>,
    pub(crate) acks: Arc<Acks>,
    pub(crate) pace: Arc<Pace>,
    pub(crate) spans: Arc<Spans>,
    pub(crate) standing: watch::Receiver<Standing>,
}

impl CommitPath {
    /// Begins the election, which fences the branch's current primary.
    pub(crate) fn start_proposer(instance: &Instance, members: Members) -> anyhow::Result<(Self, Written)> {
        let pace = Arc::new(Pace::new(instance.config.pageserver_lag_bytes));
        let (standing, (writer, written)) = (watch::Sender::<Standing>::default(), written());
        let path = CommitPath {
            local: Arc::new(LocalWal::new(instance.config.local_wal_bytes)),
            acks: Arc::new(Acks::new(instance.region(), pace.clone())),
            pace,
            spans: Arc::default(),
            standing: standing.subscribe(),
        };
        let driver = Driver {
            branch: instance.branch.clone(),
            config: instance.config.proposer(),
            local: path.local.clone(),
            acks: path.acks.clone(),
            written,
            spans: path.spans.clone(),
            standing,
            members,
            stop: instance.stop.clone(),
        };
        match crate::config::feed_epoch()? {
            Some(own) => start_driver_within(driver, epoch::floor(own), epoch::ceiling(own))?,
            None => start_driver(driver)?,
        }
        Ok((path, writer))
    }

    /// Needs the base backup, whose checkpoint is the first record that it reads.
    pub(crate) fn start_reader(
        &self,
        instance: &Instance,
        at: BootPoint,
        written: Written,
        page_images: watch::Sender<Option<Told>>,
    ) -> anyhow::Result<WalReader> {
        let source = WalSource {
            region: instance.region(),
            pg_wal: instance.config.data_dir().join("pg_wal"),
            format: instance.branch.format(),
            start: at.lsn,
            previous: at.previous,
            local: self.local.clone(),
            acks: self.acks.clone(),
            written,
            pace: self.pace.clone(),
            spans: self.spans.clone(),
            page_images,
            stop: Arc::default(),
        };
        // Postgres may start before the thread does.
        source.announce();
        let (stop, (report, result)) = (source.stop.clone(), oneshot::channel());
        let body = move || {
            go_first();
            // The compute may have ended meanwhile.
            let _ = report.send(source.run());
        };
        let thread = std::thread::Builder::new().name("wal_source".to_owned());
        thread.spawn(body).context("starting a thread")?;
        Ok(WalReader {
            result,
            stop,
            region: instance.region(),
        })
    }
}

/// The thread of a [`WalSource`], which stops when this is dropped.
#[derive(Debug)]
pub(crate) struct WalReader {
    result: oneshot::Receiver<Result<(), SourceError>>,
    stop: Arc<AtomicBool>,
    region: Region,
}

impl WalReader {
    pub(crate) async fn failed(&mut self) -> String {
        match (&mut self.result).await {
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(())) | Err(_) => "the WAL reader stopped unexpectedly".to_owned(),
        }
    }
}

impl Drop for WalReader {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        wake(self.region.wal_wake_reader());
    }
}
