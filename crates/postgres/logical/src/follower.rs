//! A complete copy while its subscriptions run: its lag, what it lacks, and the proof that it lacks nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use lakebed_types::Lsn;

use crate::copy::{Feed, omitted_settings};
use crate::definitions::{self, Definitions};
use crate::finding::{Finding, Severity, list};
use crate::quiescence::{self, IS_READ_ONLY};
use crate::session::{Session, array};
use crate::state::{Kind, SERVER, State};
use crate::{lockouts, sequences, slots, views, way_back};

/// The shortest interval between comparisons of the definitions.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// The interval is also this many times a comparison's duration, which limits the load on a source with a large catalog.
const COMPARISON_SHARE: u32 = 20;
/// How long one attempt to end, or to copy the sequences, waits for its marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
const REFRESH: &str = "take a new copy with `lakebed follow refresh`";

/// An error after which only a new copy helps.
#[derive(Debug)]
pub struct Broken(pub(crate) String);

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {REFRESH}", self.0)
    }
}

impl std::error::Error for Broken {}

/// The result of [`Follower::poll`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// The end of the source's WAL.
    pub source_lsn: u64,
    /// The source's commits up to here are durable in every database of the copy.
    pub applied_lsn: u64,
    /// The WAL that the slots retain on the source.
    pub retained_bytes: u64,
    /// The source's `max_slot_wal_keep_size`.
    pub retention_limit_bytes: Option<u64>,
    /// The copy has all changes from before this moment. It is never later than the last comparison of the definitions.
    pub current_as_of: Option<Instant>,
    /// An error means that the copy is not current, whatever the LSNs are.
    pub findings: Vec<Finding>,
}

/// The result of [`Follower::try_end`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum End {
    /// Writes have stopped at this LSN of the source, and the copy has all of them.
    Proved(Lsn),
    /// Not yet, for these reasons.
    Waiting(Vec<Finding>),
    /// The source has changes that will never arrive.
    Refused(Vec<Finding>),
}

/// A database, or the server's roles and databases.
#[derive(Default)]
struct Scope {
    /// Empty if nothing is published.
    slot: String,
    /// Of the definitions at the last comparison.
    digest: i128,
    changed: BTreeSet<String>,
    sequences: sequences::Values,
    /// The result of [`sequences::restarts`] when its digest last changed, or a sequence last moved back.
    restarts: (String, u64),
    /// The last digest that was stored as [`Kind::Restarts`].
    applied_restarts: String,
    /// The versions for which the materialized views were computed.
    views: Vec<[String; 2]>,
    /// Newer versions, and the LSN to apply before computing them.
    due_views: Option<(Vec<[String; 2]>, u64)>,
    /// The apply worker's count of errors, and its slot's LSN when that last rose.
    failure: Option<(u64, Option<u64>)>,
}

/// See the module header. After an error other than [`Broken`], resume again.
pub struct Follower<'a> {
    feed: &'a Feed,
    server: Session,
    state: State,
    scopes: BTreeMap<String, Scope>,
    omitted: Option<Finding>,
    /// The source has locked clients out, and changed nothing else of its roles and databases.
    lockout: Option<Finding>,
    next_comparison: Instant,
    /// The source's transactions at the last comparison.
    compared_at: String,
    /// The start of a comparison without differences, and the source's LSN then, until that is applied.
    awaited: Option<(Instant, u64)>,
    current_as_of: Option<Instant>,
}

impl<'a> Follower<'a> {
    /// Continues a complete copy.
    ///
    /// # Errors
    /// A server is unavailable, or the copy is [`Broken`].
    pub async fn resume(feed: &'a Feed) -> anyhow::Result<Follower<'a>> {
        if crate::followed(&feed.destination).await? != Some(feed.plan.id) {
            bail!(Broken(
                "the branch has no subscriptions to this source".to_owned()
            ));
        }
        let (server, state, mut scopes) = (
            feed.source.open_any().await?,
            State::open(&feed.destination).await?,
            BTreeMap::new(),
        );
        let mut slots = state.get(Kind::Slot, SERVER).await?;
        slots.push([SERVER.to_owned(), String::new()]);
        for [name, slot] in slots {
            let digest = definitions::digest(&state.get(Kind::Definition, &name).await?)?;
            let views = state.get(Kind::View, &name).await?;
            scopes.insert(
                name,
                Scope {
                    slot,
                    digest,
                    views,
                    ..Scope::default()
                },
            );
        }
        // A copy of release 0.3.0 lacks these rows.
        if state.get(Kind::Access, SERVER).await?.is_empty() {
            server.execute("begin isolation level repeatable read").await?;
            if Definitions::of_server(&feed.source, &server)
                .await?
                .digest(&server)
                .await?
                == scopes[SERVER].digest
            {
                state
                    .set(
                        Kind::Access,
                        SERVER,
                        &Definitions::access(&feed.source, &server).await?,
                    )
                    .await?;
            }
            server.execute("commit").await?;
        }
        let omitted = omitted_settings(&state.get(Kind::Setting, SERVER).await?);
        Ok(Follower {
            feed,
            server,
            state,
            scopes,
            omitted,
            lockout: None,
            next_comparison: Instant::now(),
            compared_at: String::new(),
            awaited: None,
            current_as_of: None,
        })
    }

    fn published(&self) -> Vec<String> {
        self.scopes
            .iter()
            .filter(|(_, scope)| !scope.slot.is_empty())
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Measures the lag. At intervals, it also compares the definitions and copies the sequences.
    ///
    /// # Errors
    /// As [`Follower::resume`].
    pub async fn poll(&mut self) -> anyhow::Result<Status> {
        let mut status = self.positions().await?;
        if Instant::now() >= self.next_comparison {
            self.compare().await?;
            self.drop_cancelled_way_back().await?;
        }
        status.findings.splice(..0, self.differences());
        for (name, scope) in &self.scopes {
            if let Some((due, _)) = &scope.due_views {
                let views = list(
                    due.iter()
                        .filter(|view| !scope.views.contains(view))
                        .map(|[view, _]| view),
                );
                let message = format!(
                    "in database {name}, the source has refreshed materialized views that the follower has yet to: {views}"
                );
                status
                    .findings
                    .push(Severity::Error.finding("materialized_views", message, ""));
            }
        }
        if let Some((at, _)) = self
            .awaited
            .take_if(|(_, lsn)| *lsn <= status.applied_lsn && status.findings.is_empty())
        {
            self.current_as_of = Some(at);
        }
        status.current_as_of = self.current_as_of;
        status
            .findings
            .extend(self.omitted.iter().chain(&self.lockout).cloned());
        Ok(status)
    }

    async fn positions(&mut self) -> anyhow::Result<Status> {
        let slots =
            "select slot_name, confirmed_flush_lsn - '0/0', restart_lsn - '0/0' from pg_replication_slots
            where wal_status <> 'lost' and to_jsonb(pg_replication_slots) ->> 'invalidation_reason' is null";
        let slots = self.server.rows::<3>(slots).await?;
        let acknowledged = self.feed.relay.ledger.acknowledged().await?;
        let workers = "select subname, received_lsn - '0/0', apply_error_count from pg_stat_subscription join pg_stat_subscription_stats using (subname)";
        let workers = self.state.0.rows::<3>(workers).await?;
        let [end, limit] = self.server.row("select pg_current_wal_flush_lsn() - '0/0', pg_size_bytes(current_setting('max_slot_wal_keep_size'))").await?;
        let end = end.parse()?;
        let mut status = Status {
            source_lsn: end,
            applied_lsn: end,
            retention_limit_bytes: limit.parse().ok(),
            ..Status::default()
        };
        for (name, scope) in self.scopes.iter_mut().filter(|(_, scope)| !scope.slot.is_empty()) {
            let Some([_, confirmed, restart]) = slots.iter().find(|[slot, ..]| *slot == scope.slot) else {
                bail!(Broken(format!(
                    "the source has lost the slot of database {name}: it was dropped, exceeded max_slot_wal_keep_size or did not survive a failover"
                )));
            };
            let confirmed = confirmed.parse()?;
            acknowledged.check(&scope.slot, Lsn(confirmed))?;
            let (digest, restarted_by) = &scope.restarts;
            if *digest != scope.applied_restarts && confirmed >= *restarted_by {
                self.state
                    .set(Kind::Restarts, name, &[["digest".to_owned(), digest.clone()]])
                    .await?;
                scope.applied_restarts.clone_from(digest);
            }
            status.applied_lsn = status.applied_lsn.min(confirmed);
            status.retained_bytes = status.retained_bytes.max(end.saturating_sub(restart.parse()?));
            let [_, received, errors] = workers
                .iter()
                .find(|[slot, ..]| *slot == scope.slot)
                .context("a subscription is missing")?;
            let errors = errors.parse()?;
            // A failing worker restarts, so only progress shows that it has recovered.
            let stuck_at = match scope.failure {
                Some((before, _)) if errors > before => Some(confirmed),
                known => known.and_then(|(_, at)| at),
            };
            let stuck_at = stuck_at.filter(|at| *at == confirmed && confirmed < end);
            scope.failure = Some((errors, stuck_at));
            if received.is_empty() || stuck_at.is_some() {
                let message = format!("the subscription of database {name} is not applying changes");
                let fix = format!(
                    "if that lasts, read Postgres's log in {} on the agent, or {REFRESH}",
                    self.feed.destination.directory.display()
                );
                status
                    .findings
                    .push(Severity::Error.finding("subscription", message, fix));
            }
        }
        Ok(status)
    }

    fn differences(&self) -> Vec<Finding> {
        let finding = |(name, scope): (&String, &Scope)| {
            let place = if name == SERVER {
                String::new()
            } else {
                format!("in database {name}, ")
            };
            Severity::Error.finding(
                "schema",
                format!(
                    "{place}the source has changes that do not replicate: {}",
                    list(&scope.changed)
                ),
                REFRESH,
            )
        };
        self.scopes
            .iter()
            .filter(|(_, scope)| !scope.changed.is_empty())
            .map(finding)
            .collect()
    }

    /// Compares the definitions now, and returns the differences.
    ///
    /// # Errors
    /// As [`Follower::resume`].
    pub async fn compare(&mut self) -> anyhow::Result<Vec<Finding>> {
        let (began, source, destination) = (Instant::now(), &self.feed.source, &self.feed.destination);
        // Every change of a catalog ends a transaction.
        let [transactions, lsn] = self
            .server
            .row("select pg_current_snapshot(), pg_current_wal_flush_lsn() - '0/0'")
            .await?;
        let existing = source.databases(&self.server).await?;
        for (name, scope) in &mut self.scopes {
            let opened;
            let (reader, definitions) = if name == SERVER {
                (&self.server, Definitions::of_server(source, &self.server).await?)
            } else if existing.contains(name) {
                opened = source.open(name).await?;
                (
                    &opened,
                    Definitions::of_database(source.scope.publication(&scope.slot)),
                )
            } else {
                continue;
            };
            if transactions != self.compared_at && !scope.slot.is_empty() {
                slots::withdraw_unsafe_tables(reader, &scope.slot).await?;
            }
            if transactions != self.compared_at && definitions.digest(reader).await? != scope.digest {
                let now = definitions.read(reader).await?;
                scope.changed = definitions::changed(&self.state.get(Kind::Definition, name).await?, &now);
                scope.digest = definitions::digest(&now)?;
                if name == SERVER {
                    let (before, now) = (
                        self.state.get(Kind::Access, SERVER).await?,
                        Definitions::access(source, reader).await?,
                    );
                    self.lockout = lockouts::alone(&before, &now, &mut scope.changed);
                }
            }
            if name == SERVER {
                continue;
            }
            let values = sequences::read(reader).await?;
            // In this order, it includes every restart that the values reflect.
            let restarts = sequences::restarts(reader).await?;
            let (mut writer, mut rewinds) = (None, false);
            if values != scope.sequences {
                rewinds = sequences::rewinds(writer.insert(destination.open(name).await?), &values).await?;
            }
            if rewinds {
                // As after a restart, rows that the source has deleted may still use the higher values.
                self.state.set(Kind::Restarts, name, &[]).await?;
                scope.applied_restarts.clear();
                // That of a cancelled promotion would vouch for these values.
                self.state.set(Kind::Proof, SERVER, &[]).await?;
            }
            if rewinds || restarts.0 != scope.restarts.0 {
                self.feed.relay.ledger.distrust_sequences().await?;
                scope.restarts = restarts;
            }
            if let Some(writer) = writer {
                sequences::write(&writer, &values, &scope.sequences).await?;
                scope.sequences = values;
            }
            let versions = views::versions(reader).await?;
            if scope.due_views.is_none() && versions.iter().any(|view| !scope.views.contains(view)) {
                scope.due_views = Some((
                    versions,
                    reader.number("select pg_current_wal_flush_lsn() - '0/0'").await?,
                ));
            }
        }
        self.compared_at = transactions;
        self.next_comparison = Instant::now() + COMPARISON_INTERVAL.max(began.elapsed() * COMPARISON_SHARE);
        let differences = self.differences();
        if differences.is_empty() {
            self.awaited.get_or_insert((began, lsn.parse()?));
        }
        Ok(differences)
    }

    /// Copies the sequences, and returns an LSN of the copy at which none lags behind the rows.
    ///
    /// `None` if a `TRUNCATE … RESTART IDENTITY` may have yet to be applied. Until then the source's values are too low for
    /// the old rows, and applying it undoes them.
    ///
    /// # Errors
    /// As [`Follower::resume`].
    pub async fn copy_sequences(&mut self) -> anyhow::Result<Option<Lsn>> {
        let (ledger, began, mut marker) = (&self.feed.relay.ledger, Instant::now(), 0);
        while began.elapsed() < MARKER_TIMEOUT {
            let applied = self.positions().await?.applied_lsn;
            if self.last_restart() <= applied {
                // A truncation may have undone an earlier write.
                self.scopes.values_mut().for_each(|scope| scope.sequences.clear());
                let copy = async {
                    self.compare().await?;
                    anyhow::Ok(self.last_restart() <= applied)
                };
                if let Some(lsn) = ledger.with_sequences(copy).await? {
                    // It records the restarts that this comparison was the first to see.
                    self.positions().await?;
                    return Ok(Some(lsn));
                }
            }
            if marker < self.last_restart() {
                marker = self.write_marker("sequences").await?;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(None)
    }

    /// An LSN of the source after every restart of a sequence up to the last comparison.
    fn last_restart(&self) -> u64 {
        self.scopes
            .values()
            .map(|scope| scope.restarts.1)
            .max()
            .unwrap_or(0)
    }

    /// Its commit also flushes earlier asynchronous commits. Every slot reads all WAL, so one marker serves all databases.
    async fn write_marker(&self, purpose: &str) -> anyhow::Result<u64> {
        let marker = format!(
            "set local synchronous_commit = local; select pg_logical_emit_message(true, 'lakebed', '{purpose}') - '0/0'"
        );
        self.server.number(&marker).await
    }

    /// Recomputes the materialized views that the source had refreshed by `applied_lsn`. That can take long.
    ///
    /// # Errors
    /// A refresh fails.
    pub async fn refresh_views(&mut self, applied_lsn: u64) -> anyhow::Result<()> {
        for (name, scope) in &mut self.scopes {
            if let Some((due, _)) = scope.due_views.clone().filter(|(_, lsn)| *lsn <= applied_lsn) {
                for view in &due {
                    if !scope.views.contains(view) {
                        views::refresh(&self.feed.destination, name, view).await?;
                    }
                }
                self.state.set(Kind::View, name, &due).await?;
                (scope.views, scope.due_views) = (due, None);
            }
        }
        Ok(())
    }

    /// Takes the stopped source's rows, and leaves only the views that it cannot read to be recomputed.
    async fn copy_views(&mut self) -> anyhow::Result<()> {
        for (name, scope) in self
            .scopes
            .iter_mut()
            .filter(|(_, scope)| !scope.views.is_empty())
        {
            let (reader, writer) = (
                self.feed.source.open(name).await?,
                self.feed.destination.open(name).await?,
            );
            for view in views::versions(&reader).await? {
                if views::copy(&reader, &writer, &view).await? && !scope.views.contains(&view) {
                    scope.views.push(view);
                }
            }
        }
        Ok(())
    }

    /// Takes the steps of [`Follower::try_end`] that a running source allows.
    ///
    /// # Errors
    /// The source is unavailable.
    pub async fn rehearse(&self, with_way_back: bool) -> anyhow::Result<Vec<Finding>> {
        let (mut findings, databases) = (Vec::from_iter(self.lockout.clone()), self.published());
        if let Err(error) = self.write_marker("rehearsal").await {
            let message =
                format!("the follower cannot write the marker that proves the source's end: {error:#}");
            findings.push(Severity::Error.finding(
                "marker",
                message,
                "let its role execute pg_logical_emit_message()",
            ));
        }
        if with_way_back {
            findings.extend(
                way_back::rehearse(self.feed, &databases)
                    .await
                    .unwrap_or_else(|error| {
                        let message = format!("the way back cannot be prepared: {error:#}");
                        vec![Severity::Error.finding(
                            "way_back",
                            message,
                            "correct that, or use --no-way-back",
                        )]
                    }),
            );
        }
        for (name, _) in self.scopes.iter().filter(|(_, scope)| !scope.views.is_empty()) {
            let size = "select pg_size_pretty(sum(pg_table_size(oid))) from pg_class where relkind = 'm'";
            let size = self.feed.source.open(name).await?.text(size).await?;
            let message = format!(
                "in database {name}, the outage includes comparing {size} of materialized views, and copying those that differ"
            );
            findings.push(Severity::Note.finding("materialized_views", message, ""));
        }
        findings.extend(quiescence::ignored(&self.server, &databases).await?);
        findings.extend(lockouts::of_follower(&self.server, &databases).await?);
        Ok(findings)
    }

    /// What could still write to the source, and how to stop it.
    ///
    /// # Errors
    /// The source is unavailable.
    pub async fn writers(&self) -> anyhow::Result<Vec<Finding>> {
        quiescence::writers(&self.server, &self.published()).await
    }

    /// Tries to prove that the source has stopped and the copy is complete. The copy can continue to follow afterwards.
    ///
    /// # Errors
    /// As [`Follower::resume`].
    pub async fn try_end(&mut self, with_way_back: bool) -> anyhow::Result<End> {
        let writers = self.writers().await?;
        if !writers.is_empty() {
            return Ok(End::Waiting(writers));
        }
        let (marker, began) = (self.write_marker("promotion").await?, Instant::now());
        self.scopes.values_mut().for_each(|scope| scope.due_views = None);
        let differences = self.compare().await?;
        if !differences.is_empty() {
            return Ok(End::Refused(differences));
        }
        loop {
            let mut status = self.positions().await?;
            if status.applied_lsn >= marker && status.findings.is_empty() {
                break;
            }
            if began.elapsed() > MARKER_TIMEOUT {
                let message = format!(
                    "{} bytes of the source's WAL have yet to be applied",
                    marker.saturating_sub(status.applied_lsn)
                );
                status.findings.push(Severity::Note.finding("lag", message, ""));
                return Ok(End::Waiting(status.findings));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // A truncation that was applied meanwhile has undone the comparison's values.
        for (name, scope) in self
            .scopes
            .iter()
            .filter(|(_, scope)| !scope.sequences.is_empty())
        {
            let writer = self.feed.destination.open(name).await?;
            sequences::write(&writer, &scope.sequences, &sequences::read(&writer).await?).await?;
        }
        self.copy_views().await?;
        self.refresh_views(u64::MAX).await?;
        match with_way_back {
            true => way_back::prepare(&self.feed.destination, &self.published()).await?,
            false => way_back::remove(&self.feed.destination, &self.published()).await?,
        }
        let mut writers = self.writers().await?;
        // A client that connects for each transaction can be absent at both checks.
        let marker = Lsn(marker);
        if self.state.has_commits_after(&marker.to_string()).await? {
            writers.push(Severity::Warning.finding(
                "writes",
                "the source still commits changes",
                "stop its applications",
            ));
        }
        if !writers.is_empty() {
            return Ok(End::Waiting(writers));
        }
        let proof = [["marker".to_owned(), marker.to_string()]];
        self.state.set(Kind::Proof, SERVER, &proof).await?;
        Ok(End::Proved(marker))
    }

    /// The slots of a promotion that was cancelled would retain the follower's WAL.
    async fn drop_cancelled_way_back(&self) -> anyhow::Result<()> {
        let databases = self.published();
        let exists = format!(
            "select exists (select from pg_replication_slots where {})",
            way_back::IS_OWN
        );
        let is_writable = format!(
            "select exists (select from pg_database d where datname = any({}) and not {IS_READ_ONLY})",
            array(&databases)
        );
        if self.state.0.is_true(&exists).await? && self.server.is_true(&is_writable).await? {
            way_back::remove(&self.feed.destination, &databases).await?;
        }
        Ok(())
    }
}
