//! How far each slot may have advanced, and whether the sequences are up to date. It is a table in the copy.
//!
//! An acknowledgement is committed here before the source gets it. A slot that is further ahead was therefore moved by another
//! client, and Postgres would silently skip the commits in between.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use lakebed_types::Lsn;
use tokio::sync::Mutex;

use crate::destination::Destination;
use crate::follower::Broken;
use crate::session::Session;

pub(crate) const CREATE: &str = "create table lakebed.follow_slots
    (slot text primary key, database text, acknowledged pg_lsn, has_sequences bool default false)";

pub(crate) struct Ledger {
    destination: Destination,
    session: Mutex<Option<Session>>,
    /// Whether `has_sequences` may be set. No change reaches a subscription while it is locked.
    gate: Mutex<bool>,
}

/// The last acknowledgement of each slot.
pub(crate) struct Acknowledged(BTreeMap<String, Lsn>);

impl Acknowledged {
    /// `confirmed` must have been read on the source before this value was.
    pub(crate) fn check(&self, slot: &str, confirmed: Lsn) -> anyhow::Result<()> {
        let own = *self.0.get(slot).context("the slot is not this follower's")?;
        ensure!(
            confirmed <= own,
            Broken(format!(
                "another client has advanced, read or recreated slot {slot} on the source, so the commits between {own} and {confirmed} cannot arrive"
            ))
        );
        Ok(())
    }
}

impl Ledger {
    pub(crate) fn new(destination: Destination) -> Ledger {
        Ledger {
            destination,
            session: Mutex::default(),
            gate: Mutex::new(true),
        }
    }

    /// All statements share a session, so an abandoned one cannot overtake a later one.
    async fn rows<const N: usize>(&self, query: &str) -> anyhow::Result<Vec<[String; N]>> {
        let mut session = self.session.lock().await;
        if session.as_ref().is_none_or(|open| open.client.is_closed()) {
            *session = Some(self.destination.open("postgres").await?);
        }
        session.as_ref().context("no session")?.rows(query).await
    }

    pub(crate) async fn acknowledged(&self) -> anyhow::Result<Acknowledged> {
        let rows = self
            .rows("select slot, acknowledged from lakebed.follow_slots")
            .await?;
        let parsed = rows.into_iter().map(|[slot, lsn]| Ok((slot, lsn.parse()?)));
        parsed.collect::<anyhow::Result<_>>().map(Acknowledged)
    }

    /// `slot` has passed [`Acknowledged::check`] on the connection that acknowledges.
    pub(crate) async fn acknowledge(&self, slot: &str, lsn: Lsn) -> anyhow::Result<()> {
        let update = format!(
            "update lakebed.follow_slots set acknowledged = greatest(acknowledged, '{lsn}') where slot = '{slot}'"
        );
        self.rows::<0>(&update).await.map(drop)
    }

    /// Records that the sequences may be behind the rows.
    pub(crate) async fn distrust_sequences(&self) -> anyhow::Result<()> {
        self.rows::<0>("update lakebed.follow_slots set has_sequences = false")
            .await
            .map(drop)
    }

    /// To be called between receiving changes and passing them on.
    pub(crate) async fn admit_changes(&self) -> anyhow::Result<()> {
        let mut is_marked = self.gate.lock().await;
        if *is_marked {
            self.distrust_sequences().await?;
            *is_marked = false;
        }
        Ok(())
    }

    /// Holds back changes while `copy` copies the sequences, and returns an LSN of the copy at which they are ahead of every row.
    /// `None` if `copy` returns false.
    pub(crate) async fn with_sequences(
        &self,
        copy: impl Future<Output = anyhow::Result<bool>>,
    ) -> anyhow::Result<Option<Lsn>> {
        let mut is_marked = self.gate.lock().await;
        if !copy.await? {
            return Ok(None);
        }
        *is_marked = true;
        self.rows::<0>("update lakebed.follow_slots set has_sequences = true")
            .await?;
        let mut end = self
            .rows("select pg_logical_emit_message(true, 'lakebed', 'sequences')")
            .await?;
        let [lsn] = end.pop().context("Postgres returned no row")?;
        Ok(Some(lsn.parse()?))
    }
}
