//! The controllers' clock, random numbers, object store, proposers and probes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use lakebed_blobstore::{BlobError, BlobStore, Limits, Metrics};
use lakebed_control_client::{Named, backups};
use lakebed_controller::simulation::{Environment, Proposer};
use lakebed_placement::replicated::Replicated;
use lakebed_proto::health::ROUND;
use lakebed_proto::v1;
use lakebed_types::{Lsn, Term, TimelineId};
use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::throttle::ThrottledStore;
use rand::Rng;
use tokio::time::sleep;
use tonic::Status;

use crate::Mutant;
use crate::rules::Rule;
use crate::scale::lean::Unopposed;
use crate::sickness::LEADER;
use crate::site::{Site, site};
use crate::timelines::{self, ANY_TERM, Writer};

/// The address of the only store.
pub const STORE: &str = "memory:";

pub struct Simulated;

impl Environment for Simulated {
    fn unix_micros(&self) -> i64 {
        site(|s| s.log.unix_micros())
    }

    fn random(&self) -> std::io::Result<[u8; 16]> {
        Ok(site(|s| s.random.random()))
    }

    fn open_store(&self, _: &str) -> Result<BlobStore, BlobError> {
        // The pauses between attempts are not seeded.
        let limits = Limits {
            attempts: 1,
            ..Limits::default()
        };
        let store = BlobStore::over(site(|s| s.bucket.link.clone()), limits);
        site(|s| s.bucket.opened.push(store.metrics().clone()));
        Ok(store)
    }

    fn elect(
        &self,
        named: Named,
        floor: Option<Term>,
    ) -> BoxFuture<'static, anyhow::Result<Box<dyn Proposer>>> {
        Box::pin(async move {
            if site(|s| s.lean.is_some()) {
                return Ok(Box::new(Unopposed) as Box<dyn Proposer>);
            }
            let timeline = named.name.parse()?;
            // The votes may arrive after the leader has given up, or has been deposed.
            let writer = tokio::spawn(fence(timeline, floor)).await??;
            Ok(Box::new(Caretaker(writer)) as Box<dyn Proposer>)
        })
    }

    fn probe(&self, orders: v1::HealthOrders) -> BoxFuture<'static, v1::HealthReport> {
        Box::pin(sleep(ROUND).map(|()| site(|s| s.sickness.report(LEADER, orders))))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn audit(&self, difference: &dyn Fn() -> Option<String>) {
        if site(|s| s.lean.is_none())
            && let Some(detail) = difference()
        {
            site(|s| s.check(Rule::IncrementalPlansAreFull.broken(detail)));
        }
    }
}

async fn fence(timeline: TimelineId, floor: Option<Term>) -> Result<Writer, Status> {
    let (is_skipped, terms) = site(|s| match floor {
        Some(floor) if s.is(Mutant::FenceTakesAnyTerm) => (false, floor.0 + 1..=u64::MAX),
        Some(floor) => (s.is(Mutant::PromotionSkipsFence), floor.0 + 1..=floor.0 + 1),
        None => (s.is(Mutant::SwitchSkipsFence), ANY_TERM),
    });
    if floor.is_some() && site(|s| s.source.is_faulty && s.one_in(4)) {
        sleep(site(Site::long_delay)).await;
        site(|s| s.note("late fence"));
    }
    let mut writer = match is_skipped {
        true => site(|s| s.timelines[timeline].writer(timeline)),
        false => timelines::elect(timeline, terms).await?,
    };
    if site(|s| s.is(Mutant::HeadIsTakenFromProof)) {
        let claimed = site(|s| s.running(|it| it.concerns(timeline))?.kind.follow()?.end);
        writer.start = claimed.unwrap_or(writer.start);
    }
    Ok(writer)
}

struct Caretaker(Writer);

impl Proposer for Caretaker {
    fn start_lsn(&self) -> Lsn {
        self.0.start
    }

    fn told(&self) -> BoxFuture<'_, ()> {
        Box::pin(sleep(Duration::from_millis(10)))
    }

    fn has_lost(&self) -> bool {
        site(|s| s.timelines.has_fenced(&self.0))
    }
}

/// The object store of the controllers' backups.
pub struct Bucket {
    /// Without faults.
    pub direct: BlobStore,
    /// The counters of the controllers' handles.
    pub opened: Vec<Metrics>,
    link: Arc<ThrottledStore<Arc<dyn ObjectStore>>>,
}

impl Default for Bucket {
    fn default() -> Bucket {
        let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        Bucket {
            opened: Vec::new(),
            link: Arc::new(ThrottledStore::new(objects.clone(), Default::default())),
            direct: BlobStore::over(objects, Limits::default()),
        }
    }
}

impl Bucket {
    /// Sets how long the controllers' next requests take.
    pub fn delay(&self, time: Duration) {
        self.link.config_mut(|waits| {
            (waits.wait_get_per_call, waits.wait_put_per_call) = (time, time);
            (waits.wait_list_per_call, waits.wait_list_with_delimiter_per_call) = (time, time);
        });
    }
}

/// The newest backup of the cluster.
pub async fn backup() -> Option<Replicated> {
    let (store, own) = site(|s| (s.bucket.direct.clone(), s.log.truth().version().cloned()));
    let (own, all) = (own?, backups::list(&store).await.ok()?);
    let newest = all.iter().filter(|it| it.cluster == own.cluster).max()?;
    backups::read_whole(&store, newest).await.ok()
}
