//! Compaction, expiry and forced erasure, also for the tables that do not follow the stream.

use std::time::{Duration, Instant};

use lakebed_lake_table::{Error, Mirror};

use crate::export::Export;
use crate::fault::Fault;
use crate::shared::Shared;
use crate::table::{Phase, Table};

const INTERVAL: Duration = Duration::from_secs(2);

/// The lake side of a halted table, whose snapshots must still expire.
pub(crate) enum Resting {
    Closed,
    Open(Box<Mirror>),
    /// It is no longer this job's to write.
    Foreign,
}

/// What this run's erasure has removed from a table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Erased {
    Nothing,
    /// The last snapshot of a halted table may still have rows that Postgres has deleted.
    History,
    All,
}

impl Table {
    /// Whether an erasure can get no further without the user.
    fn blocks_erasure(&self) -> bool {
        self.erased == Erased::History && self.is_stopped()
    }
}

impl Export {
    /// The last refresh request that is served. One that asks for an erasure is served only after it.
    pub fn served(&self) -> u64 {
        self.erasure
            .map_or(self.refreshed, |request| self.refreshed.min(request - 1))
    }

    /// An erasure starts when the lake has the deletes that preceded its request.
    fn is_erasing(&self) -> bool {
        self.erasure.is_some_and(|request| self.refreshed >= request)
    }

    /// Why the erasure cannot finish, once it has done all that it can.
    pub fn erasure_error(&self) -> Option<String> {
        let mut rest = self.tables.iter().filter(|table| table.erased < Erased::All);
        let first = rest.next().filter(|table| table.blocks_erasure())?;
        rest.all(Table::blocks_erasure).then(|| {
            format!(
                "the erasure is incomplete because table {} has stopped and keeps its last snapshot; correct its error or \
                 delete its directory, and erase again",
                first.name
            )
        })
    }

    pub async fn maintain_if_due(&mut self) -> anyhow::Result<()> {
        if (self.is_erasing() && self.erasure_error().is_none()) || self.maintained.elapsed() >= INTERVAL {
            self.maintain().await?;
        }
        Ok(())
    }

    pub async fn maintain(&mut self) -> anyhow::Result<()> {
        let (is_erasing, is_blocked) = (self.is_erasing(), self.blocked.is_some());
        for table in &mut self.tables {
            let result = maintain(table, &self.shared, is_erasing, is_blocked).await;
            match result {
                Err(Error::Foreign(_)) if !table.is_following() => table.resting = Resting::Foreign,
                result => table.settle(&self.shared, result.map_err(Fault::from))?,
            }
        }
        if is_erasing && self.tables.iter().all(|table| table.erased == Erased::All) {
            self.erasure = None;
        }
        self.maintained = Instant::now();
        Ok(())
    }
}

async fn maintain(
    table: &mut Table,
    shared: &Shared,
    is_erasing: bool,
    is_blocked: bool,
) -> Result<(), Error> {
    let has_failed = table.is_stopped() || is_blocked;
    let rests = matches!(table.phase, Phase::Halted(_)) && (has_failed || table.obstacle.is_some());
    // Opening a table without snapshots deletes the files of its failed copy.
    let is_empty = table.visible.location.is_some() && table.visible.committed_unix_ms.is_none();
    if rests && (is_empty || table.visible.lsn.is_some()) && matches!(table.resting, Resting::Closed) {
        table.resting = Resting::Open(Box::new(Mirror::open(&shared.lake, &table.name).await?));
    }
    let (mirror, goal) = match (&mut table.phase, &mut table.resting) {
        (Phase::Following(follower), _) => (&mut follower.mirror, Erased::All),
        (Phase::Halted(_), Resting::Open(mirror)) => match mirror.committed_unix_ms() {
            Some(_) => (mirror.as_mut(), Erased::History),
            None => (mirror.as_mut(), Erased::All),
        },
        _ => {
            if is_erasing && has_failed {
                table.erased = table.erased.max(Erased::History);
            }
            return Ok(());
        }
    };
    let has_work = is_erasing && table.erased < goal;
    if has_work && !mirror.is_purging() {
        mirror.start_purge();
    }
    let maintained = mirror.maintain().await;
    for warning in mirror.take_warnings() {
        tracing::error!(job = shared.job.name, table = %table.name, "{warning}");
        table.warning = Some(warning);
    }
    maintained?;
    if has_work && !mirror.is_purging() {
        table.erased = goal;
    }
    mirror.holders().clone_into(&mut table.holders);
    Ok(())
}
