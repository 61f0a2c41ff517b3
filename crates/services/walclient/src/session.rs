//! One connection to the server: checks that its WAL continues the branch's, then streams until something ends it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use bytes::Bytes;
use lakebed_control_client::Branch;
use lakebed_pgtls::connection::{Connection, ConnectionError};
use lakebed_pgwire::Backend;
use lakebed_pgwire::replication::{self, Walsender};
use lakebed_types::Lsn;
use tokio::time::Instant;

use crate::divergence::{Comparison, Probe, Verdict};
use crate::follow::{FollowError, Follower};
use crate::progress::{Phase, Progress};
use crate::server::{Server, UNDEFINED_FILE, WrongServer, identifier, is_named};
use crate::slot;
use crate::writer::Writer;

/// A status update goes to the server at least this often.
const STATUS: Duration = Duration::from_secs(1);
/// After this long without a word the server is asked for one, …
const ASK: Duration = Duration::from_secs(10);
/// … and given up after this long.
const SILENCE: Duration = Duration::from_secs(30);
/// SQLSTATE of a slot that cannot be used, now or later (`object_not_in_prerequisite_state`). One in use has another.
const UNUSABLE_SLOT: &str = "55000";

/// Whether this process has warned of `full_page_writes = off`.
static HAS_WARNED: AtomicBool = AtomicBool::new(false);

/// What ends the client: trying again does not help.
#[derive(Debug, thiserror::Error)]
pub enum Final {
    /// Another proposer has the branch.
    #[error(
        "fenced: another wal-client or a compute now writes to the branch (term {0}). A branch has one writer: run computes on child branches"
    )]
    Fenced(u64),
    /// Another cluster.
    #[error(
        "the server has the system identifier {found}, the branch is of {expected}: it is another cluster"
    )]
    OtherCluster {
        /// The server's.
        found: u64,
        /// The branch's.
        expected: u64,
    },
    /// It lost WAL.
    #[error(
        "the server's WAL ends at {found}, but the branch's at {expected}: the server lost WAL in a restore or failover, or a compute has written to the branch. The branch is intact; use a new tenant for this server"
    )]
    SetBack {
        /// The server's.
        found: Lsn,
        /// The quorum's.
        expected: Lsn,
    },
    /// The slot is gone, and with it WAL.
    #[error(
        "the server has removed WAL that the quorum lacks (from {0} on): the slot was dropped, or max_slot_wal_keep_size exceeded. Use a new tenant, which takes a new base backup"
    )]
    Removed(Lsn),
    /// The slot is there and of no use.
    #[error(
        "the replication slot {slot} cannot be used any more: {reason}. Drop it and start again: the client creates a \
         new one, and resumes if the server still has the WAL that the quorum lacks"
    )]
    UnusableSlot {
        /// Its name.
        slot: String,
        /// What the server said.
        reason: String,
    },
    /// The copied pages may have changes that the server lost.
    #[error(
        "the server was promoted at {0}, before the end of the base backup. Use a new tenant, which takes a new one"
    )]
    PromotedInBackup(Lsn),
    /// Its WAL is not the branch's.
    #[error(transparent)]
    Follow(#[from] FollowError),
}

/// What a session works with.
pub struct Session<'a> {
    pub connection: Connection,
    /// What this client calls itself.
    pub name: &'a str,
    /// Its slot.
    pub slot: &'a str,
    /// A follower's, with the server's address.
    pub guard: Option<(&'a slot::Guard, &'a crate::source::Address)>,
    /// The branch that it feeds, and the ancestors that it may read.
    pub lineage: &'a [Branch],
    pub progress: &'a Progress,
}

impl Session<'_> {
    /// Fails if the server's WAL is known not to continue the branch's at `end`, which is committed. Returns the server's
    /// timeline there, and whether the WAL before could be compared. If not, only the next record's back link can tell.
    pub async fn verify(&mut self, end: Lsn) -> anyhow::Result<(u32, bool)> {
        let server = Server::look(&mut self.connection).await?;
        check_identity(&server, &self.lineage[0])?;
        let history = server.history(&mut self.connection).await?;
        let backup = self.lineage[0].start..Lsn(self.progress.consistent.load(Ordering::Relaxed));
        // A backup may begin right at a promotion.
        if let Some(at) = history
            .promotions()
            .into_iter()
            .find(|at| backup.start < *at && *at < backup.end)
        {
            bail!(Final::PromotedInBackup(at));
        }
        self.progress.server_end.store(server.flush.0, Ordering::Relaxed);
        if server.flush < end {
            bail!(Final::SetBack {
                found: server.flush,
                expected: end
            });
        }
        let mut comparison = Comparison {
            lineage: self.lineage,
            connection: &mut self.connection,
            server,
            history: &history,
        };
        match comparison.probe(end).await?.1 {
            Verdict::Different | Verdict::Zeros => bail!(Final::Follow(FollowError::Diverged(end))),
            verdict => Ok((history.timeline_at(end), verdict == Verdict::Same)),
        }
    }

    /// Creates the slot unless it exists, and returns whether it did.
    pub async fn create_slot(&mut self) -> anyhow::Result<bool> {
        match (
            slot::restart_lsn(&mut self.connection, self.slot).await?,
            self.guard,
        ) {
            (Some(_), _) => Ok(false),
            (None, Some((guard, address))) => guard.create(address, self.slot).await,
            (None, None) => slot::create(&mut self.connection, self.slot).await,
        }
    }

    /// Streams until the server has shut down cleanly, and returns the end of its WAL, which is then on a quorum.
    ///
    /// # Errors
    /// Any other end. [`Final`] and [`WrongServer`] among the causes mean that the same server will fail again.
    pub async fn run(&mut self, writer: &mut Writer) -> anyhow::Result<Lsn> {
        let synchronous = is_named(
            &self.connection.show("synchronous_standby_names").await?,
            self.name,
        );
        self.progress.set_synchronous(synchronous);
        if self.connection.show("full_page_writes").await? == "off"
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "the server has full_page_writes = off. Indexes of extensions that rely on full page writes, such as \
                 RUM, will be unreadable on the branch, as on a standby: turn it on, or REINDEX them after the move"
            );
        }
        let start = writer.flush().await?;
        let (timeline, is_verified) = self.verify(start).await?;
        let branch = &self.lineage[0];
        let follower = Follower::new(branch.format(), start, writer.last_record(branch).await?);
        // A promoted standby lacks the slot.
        let created = self.create_slot().await?;
        self.progress.schema.fetch_max(start.0, Ordering::Relaxed);
        let command = format!(
            "START_REPLICATION SLOT {} PHYSICAL {start} TIMELINE {timeline}",
            identifier(self.slot)
        );
        let started = self.connection.stream(&command).await;
        started.map_err(|error| no_stream(error, self.slot, start))?;
        self.progress.enter(Phase::Streaming);
        let result = self.stream(writer, follower, is_verified).await;
        let is_final = result.as_ref().is_err_and(|error| error.is::<Final>());
        if created && is_final && writer.end() == start && writer.check().is_ok() {
            // Nobody will read the WAL that it retains.
            self.connection.end_stream().await?;
            slot::remove(&mut self.connection, self.slot).await?;
        }
        result
    }

    async fn stream(
        &mut self,
        writer: &mut Writer,
        mut follower: Follower,
        is_verified: bool,
    ) -> anyhow::Result<Lsn> {
        let mut status = tokio::time::interval(STATUS);
        status.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (start, mut heard, mut told) = (writer.end(), Instant::now(), Lsn::INVALID);
        loop {
            let (has_room, mut answer) = (writer.has_room(), false);
            if !has_room {
                // While it is not read, its silence means nothing.
                heard = Instant::now();
            }
            tokio::select! {
                biased;
                advanced = writer.advanced() => advanced?,
                _ = status.tick() => {
                    answer = true;
                    if heard.elapsed() > SILENCE {
                        bail!("no message from the server for {SILENCE:?}");
                    }
                }
                message = self.connection.receive(), if has_room => {
                    heard = Instant::now();
                    match message.map_err(|error| no_stream(error, self.slot, writer.end()))? {
                        Backend::CopyData(data) => answer = self.take(data, writer, &mut follower)?,
                        Backend::CopyDone => bail!("reached the end of a WAL timeline; continuing on the next one"),
                        Backend::CommandComplete if follower.shutdown().is_some() => return writer.flush().await,
                        Backend::CommandComplete => bail!("the server is shutting down"),
                        _ => bail!(ConnectionError::Unexpected("in a stream of WAL")),
                    }
                }
            }
            let committed = writer.committed();
            self.progress.positions(Lsn::INVALID, committed);
            // Nothing is confirmed before the server has shown that it has what the quorum has.
            let confirmed = if is_verified || committed > start {
                committed
            } else {
                Lsn::INVALID
            };
            if answer || confirmed > told {
                told = confirmed;
                let update = replication::status_update(confirmed, unix_micros(), heard.elapsed() > ASK);
                // A walsender that has finished takes no update, but its last message may still be unread.
                match self.connection.send_data(&update).await {
                    Err(ConnectionError::Io { .. }) if follower.shutdown().is_some() => {}
                    sent => sent?,
                }
            }
        }
    }

    /// Takes one message; true if the server wants an answer.
    fn take(&self, data: Bytes, writer: &Writer, follower: &mut Follower) -> anyhow::Result<bool> {
        let (server_end, reply) = match replication::parse(data)? {
            Walsender::Keepalive {
                server_end, reply, ..
            } => (server_end, reply),
            Walsender::Wal {
                begin,
                server_end,
                bytes,
                ..
            } => {
                self.progress
                    .received_bytes
                    .fetch_add(bytes.len() as u64, Ordering::Relaxed);
                if let Some(chunk) = follower.take(begin, bytes).map_err(Final::Follow)? {
                    self.progress
                        .schema
                        .fetch_max(follower.schema_lsn.0, Ordering::Relaxed);
                    writer.append(chunk);
                }
                (server_end, false)
            }
        };
        self.progress.heard();
        self.progress
            .server_end
            .fetch_max(server_end.0, Ordering::Relaxed);
        Ok(reply)
    }
}

/// Fails unless the server is of the cluster that the branch was copied from.
pub fn check_identity(server: &Server, branch: &Branch) -> anyhow::Result<()> {
    let (found, expected) = (server.format, branch.format());
    if found.system_identifier != expected.system_identifier {
        bail!(Final::OtherCluster {
            found: found.system_identifier,
            expected: expected.system_identifier
        });
    }
    if (found.version, found.segment_bytes) != (expected.version, expected.segment_bytes) {
        bail!(WrongServer(format!(
            "the server's WAL is {found:?}, the branch's {expected:?}"
        )));
    }
    Ok(())
}

/// Why the server does not stream, or no longer; `start` is where the quorum goes on.
fn no_stream(error: ConnectionError, slot: &str, start: Lsn) -> anyhow::Error {
    match error.code() {
        Some(UNDEFINED_FILE) => Final::Removed(start).into(),
        Some(UNUSABLE_SLOT) => {
            let (slot, reason) = (slot.to_owned(), error.to_string());
            Final::UnusableSlot { slot, reason }.into()
        }
        _ => error.into(),
    }
}

fn unix_micros() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use lakebed_pgwire::ServerError;

    use super::*;

    #[test]
    fn a_slot_that_is_lost_ends_the_client_and_one_in_use_is_waited_for() {
        for (code, is_final) in [
            ("58P01", true),
            ("55000", true),
            ("55006", false),
            ("57P01", false),
        ] {
            let said = ServerError {
                code: code.to_owned(),
                ..ServerError::default()
            };
            let error = no_stream(said.into(), "slot", Lsn(8));
            assert_eq!(error.is::<Final>(), is_final, "{code}: {error}");
        }
    }
}
