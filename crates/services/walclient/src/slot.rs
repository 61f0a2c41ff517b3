//! The replication slot that retains the source's WAL.

use anyhow::{Context, ensure};
use lakebed_types::Lsn;
use tokio::sync::{mpsc, oneshot};

use crate::connection::Connection;
use crate::server::{UNDEFINED_OBJECT, identifier};
use crate::source::Address;

/// SQLSTATE of what exists already.
const DUPLICATE_OBJECT: &str = "42710";

/// Keeps a feed whose follower was deleted from creating the slot again, however long it was frozen or cut off.
///
/// The feed opens a connection that is named after the slot, then has its epoch confirmed, and creates the slot on that connection.
/// A deletion ends the epoch, then [those connections](end_creators), and then drops the slot.
#[derive(Clone, Debug)]
pub struct Guard(pub mpsc::Sender<oneshot::Sender<()>>);

impl Guard {
    /// As [`create`].
    pub async fn create(&self, address: &Address, slot: &str) -> anyhow::Result<bool> {
        let (mut connection, (confirm, confirmed)) =
            (address.open(&creator(slot)).await?, oneshot::channel());
        let _ = self.0.send(confirm).await;
        confirmed
            .await
            .context("no controller has confirmed that the slot is still wanted")?;
        let created = create(&mut connection, slot).await;
        connection.close().await;
        created
    }
}

/// The `application_name` of a [`Guard`]'s connection, within Postgres's limit.
fn creator(slot: &str) -> String {
    format!("creating {slot:.54}")
}

/// See [`Guard`].
pub async fn end_creators(address: &Address, name: &str, slot: &str) -> anyhow::Result<()> {
    let database = address.target.options.database.as_deref().unwrap_or("postgres");
    let mut session = address.open_sql(name, database).await?;
    let creators = format!(
        "from pg_catalog.pg_stat_activity where application_name = '{}'",
        creator(slot).replace('\'', "''")
    );
    session
        .query(&format!(
            "select count(pg_catalog.pg_terminate_backend(pid, 5000)) {creators}"
        ))
        .await?;
    let left = session.query(&format!("select count(*) {creators}")).await?;
    ensure!(left.text("count") == Some("0"), "a connection has not ended yet");
    session.close().await;
    Ok(())
}

/// Creates the slot unless it exists, and returns whether it did. A follower uses its [`Guard`] instead.
pub async fn create(connection: &mut Connection, slot: &str) -> anyhow::Result<bool> {
    let command = format!(
        "CREATE_REPLICATION_SLOT {} PHYSICAL RESERVE_WAL",
        identifier(slot)
    );
    match connection.query(&command).await {
        Ok(_) => {
            tracing::info!(slot, "replication slot created");
            Ok(true)
        }
        Err(error) if error.code() == Some(DUPLICATE_OBJECT) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("creating the replication slot {slot}")),
    }
}

/// From where the slot retains WAL. `None` if it is missing or invalidated.
pub async fn restart_lsn(connection: &mut Connection, slot: &str) -> anyhow::Result<Option<Lsn>> {
    let rows = connection
        .query(&format!("READ_REPLICATION_SLOT {}", identifier(slot)))
        .await?;
    Ok(rows.text("restart_lsn").and_then(|text| text.parse().ok()))
}

/// Drops the slot if it exists, once its walsender has exited.
pub async fn remove(connection: &mut Connection, slot: &str) -> anyhow::Result<()> {
    // Avoids an error in the server's log. It also fails for a logical slot, which cannot be ours.
    let rows = connection
        .query(&format!("READ_REPLICATION_SLOT {}", identifier(slot)))
        .await?;
    if rows.text("slot_type").is_none() {
        return Ok(());
    }
    match connection
        .query(&format!("DROP_REPLICATION_SLOT {} WAIT", identifier(slot)))
        .await
    {
        Err(error) if error.code() != Some(UNDEFINED_OBJECT) => {
            Err(error).with_context(|| format!("dropping the replication slot {slot}"))
        }
        _ => {
            tracing::info!(slot, "replication slot dropped");
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use lakebed_pgtest::Cluster;

    use super::*;

    #[tokio::test]
    async fn a_feed_creates_no_slot_without_a_confirmation_or_after_a_deletion() {
        let mut server = Cluster::init();
        server.start(&["fsync=off"]);
        let target = format!("host={} user=postgres", server.home().display());
        let address = Address {
            target: target.parse().unwrap(),
            options: None,
        };
        let (sender, mut requests) = mpsc::channel(1);
        let guard = Guard(sender);
        for (is_confirmed, is_deleted, slots) in [(false, false, "0"), (true, true, "0"), (true, false, "1")]
        {
            let controller = async {
                let request = requests.recv().await.unwrap();
                if is_deleted {
                    end_creators(&address, "test", "own").await.unwrap();
                }
                is_confirmed.then(|| request.send(()))
            };
            let (created, _) = tokio::join!(guard.create(&address, "own"), controller);
            assert_eq!(created.is_ok(), slots == "1");
            assert_eq!(server.sql("select count(*) from pg_replication_slots"), slots);
        }
    }
}
