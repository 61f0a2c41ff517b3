//! One replication stream: it routes changes to tables, and commits and confirms between transactions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use lakebed_lake_spec::State;
use lakebed_pgwire::replication::{self, Walsender};
use tokio::time::timeout;

use crate::export::{Export, PARALLEL_TABLES, TICK};
use crate::fault::Reconnect;
use crate::feed::Feed;
use crate::ledger::Halt;
use crate::pgoutput::{self, Begin, Message, Relation};
use crate::setup;
use crate::shape::{Event, PREFIX};
use crate::shared::Shared;
use crate::table::{Phase, Table};
use crate::wire::{Connection, Frames, ServerError};

/// The end of the WAL is looked up when transactions arrive this late, because the stream does not report it.
const LATE_MICROS: i64 = 2_000_000;
/// The limit for a question on a second connection.
const QUESTION_TIME: Duration = Duration::from_secs(30);
/// The most that a slow checkpoint postpones the next one.
const MAX_READING: Duration = Duration::from_secs(30);
/// Memory for a value besides its text.
const VALUE_BYTES: usize = 16;

/// Why a stream ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Postgres stopped after all its WAL was confirmed.
    Drained,
    /// A table that was copied needs changes that have already passed.
    Rewind,
}

pub(crate) struct Stream<'a> {
    export: &'a mut Export,
    shared: Arc<Shared>,
    feed: Feed,
    relations: HashMap<u32, Arc<Relation>>,
    /// The indexes of the tables that contain a relation.
    routes: HashMap<u32, Vec<usize>>,
    transaction: Option<Begin>,
    /// All transactions before it have been received.
    received: u64,
    /// Changes that are not yet with their mirrors.
    buffered_bytes: usize,
    /// A refresh request, and the LSN that serves it.
    refresh: Option<(u64, u64)>,
    /// Postgres waits for a confirmation.
    is_urgent: bool,
    is_late: bool,
    /// A message with the triggers' prefix had a wrong signature: it was forged, or their key has changed.
    has_unsigned_message: bool,
    /// When the last checkpoint began, and how long it took with the maintenance after it.
    checkpointed: Option<(Instant, Duration)>,
    looked: Instant,
}

impl Stream<'_> {
    pub async fn follow(export: &mut Export, connection: Connection) -> anyhow::Result<End> {
        let (shared, received) = (export.shared.clone(), export.ledger.confirmed);
        export.committed = received;
        let mut stream = Stream {
            feed: Feed::start(connection, &shared.slot(), received).await?,
            relations: HashMap::new(),
            routes: HashMap::new(),
            transaction: None,
            buffered_bytes: 0,
            refresh: None,
            is_urgent: false,
            is_late: false,
            has_unsigned_message: false,
            checkpointed: None,
            looked: Instant::now(),
            export,
            shared,
            received,
        };
        stream.route();
        let end = stream.run().await;
        stream.feed.close().await;
        end
    }

    async fn run(&mut self) -> anyhow::Result<End> {
        loop {
            let chunks = timeout(TICK, self.feed.next()).await.unwrap_or(Ok(Vec::new()))?;
            for chunk in chunks {
                for (tag, body) in Frames(&chunk) {
                    match tag {
                        b'd' => self.receive(replication::parse(chunk.slice_ref(body))?).await?,
                        b'E' => return Err(self.failure(ServerError::parse(body))),
                        b'C' => return self.end(),
                        _ => {}
                    }
                    // Under load, a read rarely ends between transactions.
                    if self.transaction.is_none()
                        && let Some(end) = self.look().await?
                    {
                        return Ok(end);
                    }
                }
            }
            if let Some(end) = self.look().await? {
                return Ok(end);
            }
        }
    }

    fn end(&mut self) -> anyhow::Result<End> {
        if self.transaction.is_some() || self.received > self.export.ledger.confirmed {
            return Err(Reconnect("Postgres ended the replication stream early".to_owned()).into());
        }
        self.export.oldest_unix_micros = None;
        self.export.wal_end = self.received;
        Ok(End::Drained)
    }

    /// Decoding the same WAL would repeat some errors for ever: a failing row filter, a missing publication or segment.
    fn failure(&mut self, error: ServerError) -> anyhow::Error {
        if error.code.starts_with("22") || matches!(error.code.as_str(), "42704" | "58P01") {
            self.export.distrust =
                Some("Postgres could not decode a change, for example because a row filter failed");
            return Reconnect(error.to_string()).into();
        }
        anyhow::Error::new(error).context("the replication stream failed")
    }

    fn route(&mut self) {
        self.routes.clear();
        for (index, table) in self.export.tables.iter_mut().enumerate() {
            for leaf in table
                .follower()
                .iter()
                .flat_map(|follower| &follower.bookmark.shape.leaves)
            {
                self.routes.entry(*leaf).or_default().push(index);
            }
        }
    }

    async fn receive(&mut self, message: Walsender) -> anyhow::Result<()> {
        let (bytes, sent_unix_micros) = match message {
            Walsender::Keepalive {
                server_end, reply, ..
            } => {
                self.is_urgent |= reply;
                if self.transaction.is_none() {
                    self.reach(server_end.0);
                }
                return Ok(());
            }
            Walsender::Wal {
                bytes,
                sent_unix_micros,
                ..
            } => (bytes, sent_unix_micros),
        };
        match (pgoutput::parse(&bytes)?, self.transaction) {
            (Message::Begin(begin), None) => {
                self.transaction = Some(begin);
                self.is_late = sent_unix_micros.saturating_sub(begin.commit_unix_micros) > LATE_MICROS;
                self.export
                    .oldest_unix_micros
                    .get_or_insert(begin.commit_unix_micros);
                self.export.wal_end = self.export.wal_end.max(begin.commit_lsn);
            }
            (Message::Commit(end), Some(_)) => {
                self.transaction = None;
                self.reach(end);
            }
            (Message::Relation(relation), _) => drop(self.relations.insert(relation.oid, Arc::new(relation))),
            (Message::Change(oid, change), Some(begin)) => {
                let relation = self
                    .relations
                    .get(&oid)
                    .context("Postgres sent a change before its relation")?;
                for index in self.routes.get(&oid).map_or(&[][..], Vec::as_slice) {
                    let table = &mut self.export.tables[*index];
                    if let Some(follower) = table.follower_before(begin.commit_lsn) {
                        let result = follower.apply(relation, &change);
                        table.settle(&self.shared, result)?;
                        self.buffered_bytes += bytes.len() + VALUE_BYTES * relation.columns.len();
                    }
                }
                if self.buffered_bytes >= self.shared.batch_bytes() {
                    Box::pin(self.flush()).await?;
                }
            }
            (Message::Truncate(oids), Some(begin)) => Box::pin(self.truncate(&oids, begin)).await?,
            (Message::Logical { prefix, content }, Some(begin)) if prefix == PREFIX => {
                match Event::verified(content, &self.export.key, begin.xid) {
                    Some(event) => Box::pin(self.observe(&event, begin)).await?,
                    None => self.has_unsigned_message = true,
                }
            }
            (Message::Logical { .. } | Message::Name, _) => {}
            _ => anyhow::bail!("Postgres sent a pgoutput message out of order"),
        }
        Ok(())
    }

    fn reach(&mut self, lsn: u64) {
        self.received = self.received.max(lsn);
        self.export.wal_end = self.export.wal_end.max(lsn);
    }

    async fn truncate(&mut self, oids: &[u32], begin: Begin) -> anyhow::Result<()> {
        for table in &mut self.export.tables {
            if let Some(follower) = table.follower_before(begin.commit_lsn) {
                let result = follower.truncate(&self.shared, oids).await;
                table.settle(&self.shared, result)?;
            }
        }
        Ok(())
    }

    async fn observe(&mut self, event: &Event, begin: Begin) -> anyhow::Result<()> {
        for table in &mut self.export.tables {
            if let Some(follower) = table.follower_before(begin.commit_lsn) {
                let result = follower.observe(&self.shared, event).await;
                table.settle(&self.shared, result)?;
            }
            if event.named.contains(&table.name) {
                table.has_appeared = true;
                if matches!(table.phase, Phase::Halted(Halt::Missing)) {
                    table.copy_again("it was created again");
                }
            }
        }
        self.route();
        Ok(())
    }

    /// Passes the buffered changes to the mirrors, and keeps the sum of their buffers within the job's memory.
    async fn flush(&mut self) -> anyhow::Result<()> {
        let mut sizes = Vec::new();
        for (index, table) in self.export.tables.iter_mut().enumerate() {
            if let Some(follower) = table.follower() {
                let result = follower.flush(&self.shared).await;
                sizes.push((follower.mirror.buffered_bytes(), index));
                table.settle(&self.shared, result)?;
            }
        }
        self.buffered_bytes = 0;
        // A copy has a mirror of its own.
        let limit = self.shared.job.memory_bytes / if self.export.copy.is_some() { 4 } else { 2 };
        let mut total: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
        sizes.sort_unstable();
        while total > limit
            && let Some((bytes, index)) = sizes.pop()
        {
            let table = &mut self.export.tables[index];
            if let Some(follower) = table.follower() {
                let result = follower.mirror.flush().await;
                table.settle(&self.shared, result.map_err(Into::into))?;
            }
            total -= bytes;
        }
        Ok(())
    }

    /// Reports progress, and between transactions does whatever is due.
    async fn look(&mut self) -> anyhow::Result<Option<End>> {
        let is_between = self.transaction.is_none();
        if !is_between {
            // It does not count as a look, or a busy stream might never have one between transactions.
            if self.looked.elapsed() >= 5 * TICK {
                self.looked = Instant::now() - TICK;
                self.export.report(State::Following);
            }
            return Ok(None);
        }
        if !self.is_urgent && self.looked.elapsed() < TICK {
            return Ok(None);
        }
        let end = Box::pin(self.work()).await;
        // Afterwards, or slow work would be due again after one transaction.
        self.looked = Instant::now();
        end
    }

    async fn work(&mut self) -> anyhow::Result<Option<End>> {
        let is_urgent = std::mem::take(&mut self.is_urgent);
        let requested = self.export.retry_stopped();
        if !is_urgent && requested > self.refresh.map_or(self.export.refreshed, |(request, _)| request) {
            // The message's commit flushes the WAL of asynchronous commits before it.
            let lsn = self
                .ask("select pg_logical_emit_message(true, 'lakebed_refresh', '') - '0/0'")
                .await?;
            self.refresh = Some((requested, lsn));
        }
        // Before a checkpoint resets it, the lag is at its true value.
        self.export.report(State::Following);
        let has_copied = self.export.copy.as_ref().is_some_and(|copy| copy.is_finished());
        let wants_copy = self.export.wants_copy();
        if is_urgent || has_copied || wants_copy || self.is_checkpoint_due() {
            let began = Instant::now();
            self.checkpoint().await?;
            if !is_urgent {
                self.export.maintain().await?;
                self.measure_lag().await;
            }
            self.checkpointed = Some((began, began.elapsed()));
        } else {
            self.export.maintain_if_due().await?;
        }
        if has_copied && self.export.finish_copy().await? {
            return Ok(Some(End::Rewind));
        }
        if wants_copy && !is_urgent {
            self.export.start_copy();
        }
        if let Some((request, lsn)) = self.refresh
            && self.export.committed >= lsn
            && !self.export.tables.iter().any(Table::lacks_copy)
        {
            (self.export.refreshed, self.refresh) = (request, None);
        }
        Ok(None)
    }

    fn is_checkpoint_due(&self) -> bool {
        let (export, spec) = (&*self.export, &self.shared.spec);
        let interval = Duration::from_millis(spec.commit_interval_ms);
        // After a copy that failed, the ledger is behind the tables.
        let done = if export.copy.is_some() {
            export.committed
        } else {
            export.ledger.confirmed
        };
        // The stream gets as much time as the checkpoint took. Otherwise a backlog would reach a slow store in tiny commits.
        let is_time = |(began, took): (Instant, Duration)| {
            began.elapsed() >= interval.max(took + took.min(MAX_READING))
        };
        self.received > done
            && (self.checkpointed.is_none_or(is_time)
                || self.received - done >= spec.max_wal_bytes / 4
                || self
                    .refresh
                    .is_some_and(|(_, lsn)| export.committed < lsn && lsn <= self.received))
    }

    /// Commits every table that has changes, then records the LSN, then confirms it.
    async fn checkpoint(&mut self) -> anyhow::Result<()> {
        assert!(self.transaction.is_none(), "a commit contains whole transactions");
        if std::mem::take(&mut self.has_unsigned_message) {
            self.ask("select 0").await?;
        }
        let (shared, lsn) = (&*self.shared, self.received);
        let mut commits = Vec::new();
        for table in &mut self.export.tables {
            if table.follower().is_some_and(|follower| follower.has_changes()) {
                commits.push(commit(table, shared, lsn));
            } else {
                table.reach(lsn);
            }
        }
        while !commits.is_empty() {
            try_join_all(commits.split_off(commits.len().saturating_sub(PARALLEL_TABLES))).await?;
        }
        drop(commits);
        (self.export.committed, self.export.oldest_unix_micros) = (lsn, None);
        self.export.failures = 0;
        if self.export.copy.is_none() {
            self.export.record(lsn, None).await?;
            self.feed.confirm(lsn);
        }
        // A commit leaves the newest index entries in memory, so small commits add up too.
        self.flush().await
    }

    async fn measure_lag(&mut self) {
        if std::mem::take(&mut self.is_late)
            && let Ok(end) = self.ask("select pg_current_wal_flush_lsn() - '0/0'").await
        {
            self.export.wal_end = self.export.wal_end.max(end);
        }
    }

    /// Gets a number over a second connection, after checking that the job's triggers and publication are unchanged.
    async fn ask(&mut self, sql: &str) -> anyhow::Result<u64> {
        let (shared, ledger) = (&*self.shared, &self.export.ledger);
        let question = async {
            let connection = shared.peek().await?;
            let mut connection = connection.ok_or_else(|| Reconnect("Postgres is stopping".to_owned()))?;
            let found = setup::installation(&mut connection, &shared.slot()).await?;
            ensure!(
                connection.timeline == ledger.epoch.timeline
                    && found.is_some_and(|found| found.fingerprint == ledger.installation),
                Reconnect("the export's publication or triggers were changed".to_owned())
            );
            let number: u64 = connection.json(sql).await?;
            connection.close().await;
            anyhow::Ok(number)
        };
        let answer = timeout(QUESTION_TIME, question).await;
        answer.map_err(|_| Reconnect(format!("Postgres did not answer within {QUESTION_TIME:?}")))?
    }
}

async fn commit(table: &mut Table, shared: &Shared, lsn: u64) -> anyhow::Result<()> {
    if let Some(follower) = table.follower() {
        let result = follower.commit(shared, lsn).await;
        table.settle(shared, result)?;
    }
    table.reach(lsn);
    Ok(())
}
