//! Explains requests that wait: for which pageserver, and with what error.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lakebed_control_client::branch::ShardAddress;
use tokio::sync::watch;
use tokio::time::Instant;

/// A request is explained each time it has waited this much longer. An older error is no longer given as the cause.
const INTERVAL: Duration = Duration::from_secs(5);

/// See the module header; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Delays {
    shards: watch::Receiver<Vec<ShardAddress>>,
    /// The latest error of each shard, by index.
    errors: Arc<Mutex<BTreeMap<u8, (Instant, String)>>>,
    latest: watch::Sender<String>,
}

impl Delays {
    pub(crate) fn new(shards: watch::Receiver<Vec<ShardAddress>>) -> Delays {
        Delays {
            shards,
            errors: Arc::default(),
            latest: watch::Sender::default(),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<String> {
        self.latest.subscribe()
    }

    pub(crate) fn failed(&self, shard: u8, error: String) {
        let mut errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
        errors.insert(shard, (Instant::now(), error));
    }

    /// Runs a request. `shard` returns the one that it currently waits for.
    pub(crate) async fn explain<T>(
        &self,
        what: &str,
        shard: impl Fn() -> u8,
        request: impl Future<Output = T>,
    ) -> T {
        let (began, mut request) = (Instant::now(), pin!(request));
        loop {
            if let Ok(response) = tokio::time::timeout(INTERVAL, &mut request).await {
                return response;
            }
            let (shard, seconds) = (shard(), began.elapsed().as_secs());
            let owner = self.owner(shard);
            let errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
            let error = errors.get(&shard).filter(|(at, _)| at.elapsed() <= INTERVAL);
            let cause = error.map_or("it does not respond", |(_, error)| error);
            self.latest.send_replace(format!(
                "a request ({what}) has waited {seconds} s for {owner}: {cause}"
            ));
        }
    }

    /// Names a shard and its pageserver.
    pub(crate) fn owner(&self, shard: u8) -> String {
        match self.shards.borrow().get(usize::from(shard)) {
            Some(owner) => format!("shard {shard} on pageserver {}", owner.address),
            None => format!("shard {shard}"),
        }
    }
}
