//! What a copy remembers of its source. It is a table in the copy, so that it moves with the feed and every branch inherits it.

use postgres_protocol::escape::escape_literal;

use crate::destination::Destination;
use crate::session::{Session, array};

/// The database under which rows about the whole server are stored.
pub(crate) const SERVER: &str = "";

/// What the names and values of some rows are.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// `id` and the follower's ID.
    Follower,
    /// A database and its slot, which is empty if it has no tables.
    Slot,
    /// An object and the hash of its definition.
    Definition,
    /// A materialized view, and the version on the source for which it was computed.
    View,
    /// A setting or membership that could not be copied, and why.
    Setting,
    /// `digest`, and that of the source's sequences once all their restarts were applied.
    Restarts,
    /// `marker`, and the source's LSN at which the copy was last proved complete.
    Proof,
    /// A row of [`crate::lockouts::access`], and the digest of the server's other definitions.
    Access,
    /// A row of [`crate::stand_ins::find`].
    StandIn,
}

fn key(kind: Kind, database: &str) -> String {
    let kind = match kind {
        Kind::Follower => "follower",
        Kind::Slot => "slot",
        Kind::Definition => "definition",
        Kind::View => "view",
        Kind::Setting => "setting",
        Kind::Restarts => "restarts",
        Kind::Proof => "proof",
        Kind::Access => "access",
        Kind::StandIn => "stand-in",
    };
    format!("'{kind}', {}", escape_literal(database))
}

pub(crate) struct State(pub(crate) Session);

impl State {
    pub(crate) async fn open(destination: &Destination) -> anyhow::Result<State> {
        destination.open("postgres").await.map(State)
    }

    /// Masked copies omit the schema `lakebed`. Publishing for the way back refuses a table without a replica identity.
    pub(crate) async fn create(&self) -> anyhow::Result<()> {
        self.0
            .execute(
                "create schema if not exists lakebed;
            create table lakebed.follow_state (kind text, database text, name text, value text);
            alter table lakebed.follow_state replica identity full",
            )
            .await?;
        self.0.execute(crate::ledger::CREATE).await
    }

    pub(crate) async fn remove(&self) -> anyhow::Result<()> {
        self.0
            .execute(
                "drop table lakebed.follow_state, lakebed.follow_slots;
            do $$ begin drop schema lakebed; exception when dependent_objects_still_exist then null; end $$",
            )
            .await
    }

    /// Whether a subscription has applied a commit from after this LSN of the source.
    pub(crate) async fn has_commits_after(&self, lsn: &str) -> anyhow::Result<bool> {
        let lsn = escape_literal(lsn);
        let later =
            format!("select exists (select from pg_replication_origin_status where remote_lsn > {lsn})");
        self.0.is_true(&later).await
    }

    pub(crate) async fn get(&self, kind: Kind, database: &str) -> anyhow::Result<Vec<[String; 2]>> {
        self.0
            .rows(&format!(
                "select name, value from lakebed.follow_state where (kind, database) = ({}) order by 1",
                key(kind, database)
            ))
            .await
    }

    pub(crate) async fn set(&self, kind: Kind, database: &str, rows: &[[String; 2]]) -> anyhow::Result<()> {
        let ([names, values], key) = (
            [0, 1].map(|column| array(rows.iter().map(|row| &row[column]))),
            key(kind, database),
        );
        self.0
            .execute(&format!(
                "delete from lakebed.follow_state where (kind, database) = ({key});
            insert into lakebed.follow_state select {key}, * from unnest({names}, {values})"
            ))
            .await
    }
}
