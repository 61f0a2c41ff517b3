//! Resolves a read-only name to its readers, and keeps the answer for an outage of the controllers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use lakebed_proto::endpoint_policy::READ_ONLY_SUFFIX;
use lakebed_proto::v1;
use tokio::time::{Instant, sleep_until, timeout};

use crate::endpoint::{CACHED_AFTER, Endpoint, FRESH, RESOLVE_GAP, RESOLVE_TIMEOUT};
use crate::endpoints::Environment;
use crate::lock;
use crate::refusal::Failure;

/// `None`: it is no read-only name.
type Answer = Option<Arc<v1::ReaderGroup>>;

#[derive(Default)]
pub struct Cache {
    /// Held during a call to the controllers, so that clients share it.
    resolving: tokio::sync::Mutex<()>,
    /// With the time of its request.
    last: Mutex<Option<(Instant, Answer)>>,
    /// The index after that of the reader that was chosen last.
    pub(super) turn: Mutex<usize>,
}

impl Cache {
    pub fn has_readers(&self) -> bool {
        matches!(*lock(&self.last), Some((_, Some(_))))
    }
}

pub async fn find(environment: &Environment, named: &Endpoint) -> Result<Answer, Failure> {
    if !named.name.ends_with(READ_ONLY_SUFFIX) || named.link().is_some() {
        return Ok(None);
    }
    let cached = || {
        let last = lock(&named.group.last).clone().and_then(|(_, answer)| answer);
        named.has_route().then_some(last)
    };
    let limit = match cached() {
        Some(answer) if !environment.controllers_answer.load(Ordering::Relaxed) => return Ok(answer),
        Some(_) => CACHED_AFTER,
        None => RESOLVE_TIMEOUT,
    };
    let answer = timeout(limit, resolve(environment, named)).await.ok().flatten();
    answer
        .or_else(cached)
        .ok_or_else(|| Failure::Transient("no controller answers".to_owned()))
}

async fn resolve(environment: &Environment, named: &Endpoint) -> Option<Answer> {
    let (cache, called) = (&named.group, Instant::now());
    let _resolving = cache.resolving.lock().await;
    let last = lock(&cache.last).clone();
    if let Some((sent, answer)) = last {
        // New readers must be found at once.
        if sent > called || answer.is_some() && sent + FRESH > called {
            return Some(answer);
        }
        sleep_until(sent + RESOLVE_GAP).await;
    }
    let sent = Instant::now();
    let answer = environment
        .directory
        .resolve_readers(&named.name)
        .await
        .ok()?
        .map(Arc::new);
    *lock(&cache.last) = Some((sent, answer.clone()));
    Some(answer)
}
