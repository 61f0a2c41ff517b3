//! The replication slot that retains the source's WAL.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lakebed_pgtls::connection::Connection;
use lakebed_types::Lsn;
use tokio::sync::{mpsc, oneshot};

use crate::server::{UNDEFINED_OBJECT, identifier};
use crate::source::Address;

/// SQLSTATE of what exists already.
const DUPLICATE_OBJECT: &str = "42710";
/// The source ends the connection of a [`Guard`] that is silent for this long. Only progress depends on that.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL: Duration = Duration::from_millis(100);

/// Keeps a feed whose follower was deleted from creating the slot again, however long it was frozen or cut off.
///
/// The feed takes a lock on the source, then has its epoch confirmed, and creates the slot on the lock's connection. A deletion ends the
/// epoch, [waits for the lock](remove_finally), and then drops the slot. The lock is a temporary slot, which retains no WAL and needs no SQL.
#[derive(Clone, Debug)]
pub struct Guard(pub mpsc::Sender<oneshot::Sender<()>>);

impl Guard {
    /// As [`create`].
    pub async fn create(&self, address: &Address, slot: &str) -> anyhow::Result<bool> {
        let (mut address, lock) = (address.clone(), lock_name(slot));
        let timeout = format!(" -c idle_session_timeout={}", LOCK_TIMEOUT.as_millis());
        address.options.get_or_insert_default().push_str(&timeout);
        let mut connection = address.open(&lock).await?;
        // The source may have no room for the lock.
        if exists(&mut connection, slot).await? {
            connection.close().await;
            return Ok(false);
        }
        await_release(&mut connection, &lock).await?;
        let command = format!("CREATE_REPLICATION_SLOT {} TEMPORARY PHYSICAL", identifier(&lock));
        connection
            .query(&command)
            .await
            .with_context(|| format!("creating the temporary replication slot {lock}"))?;
        let (confirm, confirmed) = oneshot::channel();
        let _ = self.0.send(confirm).await;
        confirmed
            .await
            .context("no controller has confirmed that the slot is still wanted")?;
        let created = create(&mut connection, slot).await;
        connection.close().await;
        created
    }
}

/// Within Postgres's limit. Slots that share a lock only wait for each other.
fn lock_name(slot: &str) -> String {
    format!("creating_{slot:.54}")
}

async fn await_release(connection: &mut Connection, lock: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    while exists(connection, lock).await? {
        ensure!(
            began.elapsed() < 2 * LOCK_TIMEOUT,
            "a feed may still create its slot; end the session that holds the slot {lock}"
        );
        tokio::time::sleep(LOCK_POLL).await;
    }
    Ok(())
}

/// As [`remove`], but fails unless no [`Guard`] of an ended epoch can create the slot again.
pub async fn remove_finally(connection: &mut Connection, slot: &str) -> anyhow::Result<()> {
    let released = await_release(connection, &lock_name(slot)).await;
    remove(connection, slot).await.and(released)
}

/// Fails for a logical slot, which cannot be ours.
async fn exists(connection: &mut Connection, slot: &str) -> anyhow::Result<bool> {
    let command = format!("READ_REPLICATION_SLOT {}", identifier(slot));
    Ok(connection.query(&command).await?.text("slot_type").is_some())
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
    // Avoids an error in the server's log.
    if !exists(connection, slot).await? {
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
        let rules = "local all postgres trust\nlocal replication keeper trust\n";
        std::fs::write(server.data_dir().join("pg_hba.conf"), rules).unwrap();
        server.start(&["fsync=off"]);
        server.sql("create role keeper login replication");
        let target = format!("host={} user=keeper", server.home().display());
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
                // The feed is frozen after its confirmation, for the whole deletion.
                if is_deleted {
                    let mut connection = address.open("test").await.unwrap();
                    remove_finally(&mut connection, "own").await.unwrap();
                }
                is_confirmed.then(|| request.send(()))
            };
            let (created, _) = tokio::join!(guard.create(&address, "own"), controller);
            assert_eq!(created.is_ok(), slots == "1", "{created:?}");
            assert_eq!(
                server.sql("select count(restart_lsn) from pg_replication_slots"),
                slots
            );
        }
        drop(requests);
        assert!(!guard.create(&address, "own").await.unwrap());
    }
}
