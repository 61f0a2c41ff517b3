//! The lease of the LSN at which this compute reads its pages.
//!
//! A compute reads at the LSN at which it booted, or at a later one, possibly for longer than history is kept. So before
//! it reads anything it takes a lease of that LSN from every shard, and renews it while it runs. Controllers have no part in
//! that. A shard that was out of reach for longer than the lease may have given up what was kept for it: it refuses, and the
//! compute ends; it could read no page any more, and a new one boots at the branch's end.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::{join_all, try_join_all};
use lakebed_control_client::branch::{Branch, ShardAddress};
use lakebed_control_client::unanswered::Unanswered;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_transport::Backoff;
use lakebed_types::{Lsn, Term};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::owner::{responded_with, unless_moved};
use crate::pages::Placement;

/// How long all shards may take to grant it at the start.
const START: Duration = Duration::from_secs(120);
/// How long one answer may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// Pause before a shard that did not answer is asked again.
const RETRY: Duration = Duration::from_millis(200);
/// The first such pause at a start, when a shard's new owner may be about to attach it.
const FIRST_RETRY: Duration = Duration::from_millis(25);
/// How often a start that waits for a shard asks whether it has moved, besides the periodic lookups.
const EXTRA_LOOKUPS: usize = 25;
/// How long it may take to give it back.
const RELEASE: Duration = Duration::from_secs(2);
/// It is renewed so often in its time.
const RENEWALS: u32 = 3;

/// Leases on all shards; see the module header.
#[derive(Clone, Debug)]
pub struct HistoryLease {
    branch: Arc<Branch>,
    at: Lsn,
    holder: String,
    shards: watch::Receiver<Vec<ShardAddress>>,
    stale: Arc<Notify>,
    lost: Arc<watch::Sender<Option<String>>>,
    /// Ends the renewals.
    ended: CancellationToken,
    duration: Duration,
}

/// The compute that holds a lease, as operators see it in the list of leases.
pub trait LeaseHolder {
    /// Port of its Postgres.
    fn pg_port(&self) -> u16;
}

impl HistoryLease {
    /// Takes the lease of `at` from every shard, and renews it until `stop`. A replica has term 0.
    ///
    /// # Errors
    /// A shard refuses, or one does not answer for two minutes ([`Unanswered`]).
    pub async fn take(
        branch: &Branch,
        (term, at): (Term, Lsn),
        holder: &impl LeaseHolder,
        placement: &Placement,
        stop: &CancellationToken,
    ) -> anyhow::Result<HistoryLease> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let role = match term.0 {
            0 => "replica".to_owned(),
            term => format!("compute of term {term}"),
        };
        let mut lease = HistoryLease {
            ended: stop.child_token(),
            duration: Duration::ZERO,
            branch: Arc::new(branch.clone()),
            at,
            holder: format!("{role} on {}, port {}", host.trim(), holder.pg_port()),
            shards: placement.shards.clone(),
            stale: placement.stale.clone(),
            lost: Arc::new(watch::Sender::new(None)),
        };
        lease.begin(branch.shards.len()).await?;
        Ok(lease)
    }

    /// Takes the lease of one more position for the same compute. [`HistoryLease::lost`] of either tells of both.
    ///
    /// # Errors
    /// As of [`HistoryLease::take`].
    pub async fn another(&self, at: Lsn, stop: &CancellationToken) -> anyhow::Result<HistoryLease> {
        let mut lease = HistoryLease {
            at,
            ended: stop.child_token(),
            ..self.clone()
        };
        let shards = self.shards.borrow().len();
        lease.begin(shards).await?;
        Ok(lease)
    }

    /// How long the shards keep it without a renewal.
    pub fn duration(&self) -> Duration {
        self.duration
    }

    async fn begin(&mut self, shards: usize) -> anyhow::Result<()> {
        let granted = try_join_all((0..shards).map(|index| self.first(index)));
        let granted = tokio::select! {
            granted = tokio::time::timeout(START, granted) => granted,
            never = self.look_for_moves() => match never {},
        };
        let granted = granted
            .with_context(|| format!("not every shard granted a lease of {}", self.at))
            .context(Unanswered)??;
        self.duration = granted.iter().copied().min().unwrap_or_default();
        let stop = &self.ended;
        for (index, time) in granted.into_iter().enumerate() {
            self.spawn_renewal(index, (time, time / RENEWALS), stop);
        }
        let (more, stopped) = (self.clone(), stop.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            more.take_of_more(shards, &stopped).await;
        }));
        Ok(())
    }

    /// A silent pageserver causes no error that would prompt a lookup.
    async fn look_for_moves(&self) -> std::convert::Infallible {
        for _ in 0..EXTRA_LOOKUPS {
            tokio::time::sleep(RETRY).await;
            self.stale.notify_one();
        }
        std::future::pending().await
    }

    fn spawn_renewal(&self, index: usize, (time, pause): (Duration, Duration), stop: &CancellationToken) {
        let lease = self.clone();
        let renew = async move { lease.renew(index, (time, pause)).await };
        tokio::spawn(stop.clone().run_until_cancelled_owned(renew));
    }

    /// When the tenant gets more shards, they are asked too. They give nothing up before a whole lease's time is over, since
    /// they begin with what the ones have that they are a part of.
    async fn take_of_more(&self, mut known: usize, stop: &CancellationToken) {
        let mut shards = self.shards.clone();
        while let Ok(now) = shards
            .wait_for(|shards| shards.len() > known)
            .await
            .map(|now| now.len())
        {
            for index in known..now {
                self.spawn_renewal(index, (START, Duration::ZERO), stop);
            }
            known = now;
        }
    }

    /// Whether every shard responds that it has ingested the WAL up to `lsn`. This renews the lease.
    pub async fn is_ingested(&self, lsn: Lsn) -> bool {
        let shards = self.shards.borrow().len();
        let responses = try_join_all((0..shards).map(|index| self.request(index, false))).await;
        // An older pageserver does not report it; reads then wait for it.
        let has = |response: &v1::LeaseHistoryResponse| {
            response.last_record_lsn >= lsn.0 || response.last_record_lsn == 0
        };
        responses.is_ok_and(|responses| responses.iter().all(has))
    }

    /// Returns when a shard has given up what was leased: why.
    pub async fn lost(&self) -> String {
        let mut lost = self.lost.subscribe();
        let found = lost.wait_for(Option::is_some).await;
        found.ok().and_then(|lost| lost.clone()).unwrap_or_default()
    }

    /// Gives it back, as far as shards answer. Otherwise it ends with its time.
    pub async fn release(&self) {
        self.ended.cancel();
        let shards = self.shards.borrow().len();
        let all = (0..shards).map(|index| self.ask(index, true));
        if tokio::time::timeout(RELEASE, join_all(all)).await.is_err() {
            tracing::info!("could not release the history lease on every shard; it will expire");
        }
    }

    /// What is leased, by whom, and whether it is lost, for status.
    pub fn status_json(&self) -> serde_json::Value {
        serde_json::json!({
            "lsn": self.at.to_string(),
            "holder": self.holder,
            "released": self.ended.is_cancelled(),
            "lost": *self.lost.borrow(),
        })
    }

    /// The first grant of a shard.
    async fn first(&self, index: usize) -> anyhow::Result<Duration> {
        let (mut backoff, mut complained) = (Backoff::new(FIRST_RETRY, RETRY), false);
        loop {
            match self.ask(index, false).await {
                Ok(time) => return Ok(time),
                Err(status) if is_final(&status) => bail!("shard {index}: {}", status.message()),
                Err(status) if !complained => {
                    let error = status.message();
                    tracing::warn!(
                        shard = index,
                        error,
                        "could not acquire the history lease; retrying"
                    );
                    complained = true;
                }
                Err(_) => {}
            }
            self.stale.notify_one();
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn renew(&self, index: usize, (mut time, mut pause): (Duration, Duration)) {
        let mut shards = self.shards.clone();
        loop {
            let before = shards.borrow_and_update().get(index).cloned();
            // A new owner is asked at once.
            let moved = shards.wait_for(|shards| shards.get(index) != before.as_ref());
            tokio::select! {
                moved = moved => if moved.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
            match self.ask(index, false).await {
                Ok(granted) => (time, pause) = (granted, granted / RENEWALS),
                Err(status) if is_final(&status) => {
                    let reason = format!("shard {index}: {}", status.message());
                    self.lost.send_replace(Some(reason));
                    return;
                }
                Err(status) => {
                    let error = status.message();
                    tracing::info!(
                        shard = index,
                        error,
                        "could not renew the history lease; retrying"
                    );
                    self.stale.notify_one();
                    pause = (time / (RENEWALS * 4)).clamp(RETRY, PATIENCE);
                }
            }
        }
    }

    /// Requests the lease from a shard's current owner, or releases it.
    async fn ask(&self, index: usize, release: bool) -> Result<Duration, Status> {
        let response = self.request(index, release).await?;
        Ok(Duration::from_millis(u64::from(response.duration_ms)))
    }

    async fn request(&self, index: usize, release: bool) -> Result<v1::LeaseHistoryResponse, Status> {
        loop {
            let owner = self.shards.borrow().get(index).cloned();
            let owner = owner.ok_or_else(|| Status::internal("no such shard"))?;
            if let Some(response) = unless_moved(&self.shards, &owner, self.ask_owner(&owner, release)).await
            {
                return response;
            }
        }
    }

    async fn ask_owner(
        &self,
        owner: &ShardAddress,
        release: bool,
    ) -> Result<v1::LeaseHistoryResponse, Status> {
        let ShardAddress { shard, address } = owner;
        let request = v1::LeaseHistoryRequest {
            shard: Some(convert::shard_ref(self.branch.tenant, *shard)),
            timeline: self.branch.timeline.0.to_vec().into(),
            lsn: self.at.0,
            holder: self.holder.clone(),
            release,
        };
        let asked = async {
            let channel = connect(address).await;
            let channel =
                channel.map_err(|error| Status::unavailable(format!("pageserver {address}: {error:?}")))?;
            PageserverClient::new(channel).lease_history(request).await
        };
        let answer = tokio::time::timeout(PATIENCE, asked).await;
        let answer = answer.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
        Ok(answer.into_inner())
    }
}

/// Whether asking again cannot help.
fn is_final(status: &Status) -> bool {
    let codes = [
        Code::OutOfRange,
        Code::InvalidArgument,
        Code::ResourceExhausted,
        Code::Unimplemented,
    ];
    responded_with(status, &codes)
}
