//! What a controller takes from outside its process, besides its Raft log, its gRPC calls and tokio's clock.
//!
//! Like that clock, it belongs to the thread, so that a [simulation](crate::adapters::simulation) can replace it.

use std::cell::Cell;
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use lakebed_blobstore::{BlobError, BlobStore, Limits, file_address};
use lakebed_control_client::Named;
use lakebed_control_client::health::Checks;
use lakebed_proposer::caretaker::Caretaker;
use lakebed_proto::v1;
use lakebed_types::{Lsn, Term};

/// See the module header.
pub trait Environment: Sync {
    /// The time of day.
    fn unix_micros(&self) -> i64;
    /// Random bytes.
    fn random(&self) -> io::Result<[u8; 16]>;
    /// The object store at an address.
    fn open_store(&self, address: &str) -> Result<BlobStore, BlobError>;
    /// The same, for objects that take minutes.
    fn open_patient_store(&self, address: &str) -> Result<BlobStore, BlobError> {
        self.open_store(address)
    }
    /// Wins a term of a timeline's safekeepers. With a `floor`, it stands only for the term after that.
    fn elect(
        &self,
        timeline: Named,
        floor: Option<Term>,
    ) -> BoxFuture<'static, anyhow::Result<Box<dyn Proposer>>>;
    /// One round of health checks.
    fn probe(&self, orders: v1::HealthOrders) -> BoxFuture<'static, v1::HealthReport>;
    /// Starts work that may block its thread.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);
    /// Offers to compare an incremental result with the full one. `difference` visits the whole state.
    fn audit(&self, _difference: &dyn Fn() -> Option<String>) {}
}

/// A proposer that has won its term and writes nothing. It disconnects when it is dropped.
pub trait Proposer: Send + Sync {
    /// The end of the WAL at its election.
    fn start_lsn(&self) -> Lsn;
    /// Waits until the safekeepers know what is committed.
    fn told(&self) -> BoxFuture<'_, ()>;
    /// Whether it has lost its term or its quorum.
    fn has_lost(&self) -> bool;
}

thread_local! {
    static SIMULATED: Cell<Option<&'static dyn Environment>> = const { Cell::new(None) };
}

/// Replaces the environment of this thread, or restores the real one.
pub fn simulate(environment: Option<&'static dyn Environment>) {
    SIMULATED.set(environment);
}

pub(crate) fn current() -> &'static dyn Environment {
    SIMULATED.get().unwrap_or(&Host)
}

/// The time of day, in microseconds since 1970.
pub(crate) fn unix_micros() -> i64 {
    current().unix_micros()
}

/// `None` if the work panics.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    current().spawn_blocking(Box::new(move || drop(sender.send(work()))));
    result.await.ok()
}

pub(crate) mod random {
    pub fn id() -> std::io::Result<[u8; 16]> {
        super::current().random()
    }

    pub fn number() -> std::io::Result<u64> {
        Ok(u128::from_le_bytes(id()?) as u64)
    }
}

struct Host;

impl Environment for Host {
    fn unix_micros(&self) -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
    }

    fn random(&self) -> io::Result<[u8; 16]> {
        lakebed_control_client::random::id()
    }

    fn open_store(&self, address: &str) -> Result<BlobStore, BlobError> {
        open_existing(address, Limits::default())
    }

    fn open_patient_store(&self, address: &str) -> Result<BlobStore, BlobError> {
        let limits = Limits {
            attempt: std::time::Duration::from_secs(120),
            deadline: std::time::Duration::from_secs(300),
            ..Default::default()
        };
        open_existing(address, limits)
    }

    fn elect(
        &self,
        timeline: Named,
        floor: Option<Term>,
    ) -> BoxFuture<'static, anyhow::Result<Box<dyn Proposer>>> {
        Box::pin(async move {
            let elected = match floor {
                Some(floor) => Caretaker::start_above(timeline, floor).await?,
                None => Caretaker::start_in_background(timeline).await?,
            };
            Ok(Box::new(elected) as Box<dyn Proposer>)
        })
    }

    fn probe(&self, orders: v1::HealthOrders) -> BoxFuture<'static, v1::HealthReport> {
        Box::pin(async move { Checks::default().round(&orders).await })
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// Opening would create a missing directory, and a backup in such a one is of no use.
fn open_existing(address: &str, limits: Limits) -> Result<BlobStore, BlobError> {
    if file_address::directory(address).is_some_and(|directory| !directory.is_dir()) {
        return Err(BlobError::Address {
            address: address.to_owned(),
            reason: "the nodes' directory does not exist on this host".to_owned(),
        });
    }
    BlobStore::open_with(address, limits)
}

impl Proposer for Caretaker {
    fn start_lsn(&self) -> Lsn {
        Caretaker::start_lsn(self)
    }

    fn told(&self) -> BoxFuture<'_, ()> {
        Box::pin(Caretaker::told(self))
    }

    fn has_lost(&self) -> bool {
        self.trouble().is_some()
    }
}
