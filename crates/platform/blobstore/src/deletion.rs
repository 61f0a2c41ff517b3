//! Deletion of many objects.
//!
//! S3 deletes a batch with one request, but Google Cloud Storage takes one for each object. A batch may therefore need longer
//! than any attempt, so each attempt continues after the objects that the store has confirmed.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::StreamExt;
use object_store::path::Path;
use tokio::time::Instant;

use crate::{BlobError, BlobStore, PAGE_OBJECTS, cause};

pub(crate) const DELETE: &str = "delete";
/// An attempt starts requests for this fraction of its time. The rest lets them finish, so that none stays unresolved.
const STARTING_DIVISOR: u32 = 4;

impl BlobStore {
    /// Deletes objects, many with one request where the store can do that. Those that do not exist count as deleted.
    ///
    /// # Errors
    /// Timeout or failure of the store: some may be deleted. Repeat it.
    pub async fn delete_all(&self, paths: Vec<String>) -> Result<(), BlobError> {
        let mut left = paths.as_slice();
        while let Some(first) = left.first() {
            let batch = &left[..left.len().min(PAGE_OBJECTS)];
            let deleted = AtomicUsize::new(0);
            let result = self
                .run(DELETE, first, || self.delete_some(batch, &deleted))
                .await;
            let count = deleted.into_inner();
            // The limits on attempts and time restart after progress. A complete batch fails if the store's directory is gone.
            if count == 0 || count == batch.len() {
                result?;
            }
            left = &left[count..];
        }
        Ok(())
    }

    /// One attempt. `deleted` counts the paths at the start of `batch` that are done.
    async fn delete_some(&self, batch: &[String], deleted: &AtomicUsize) -> object_store::Result<()> {
        let rest = &batch[deleted.load(Ordering::Relaxed)..];
        let places: Vec<_> = rest.iter().map(|path| Path::from(path.as_str())).collect();
        let until = Instant::now() + self.limits.attempt / STARTING_DIVISOR;
        let places = places
            .into_iter()
            .enumerate()
            .take_while(move |(index, _)| *index == 0 || Instant::now() < until)
            .map(|(_, place)| Ok(place));
        // The results are in the order of the paths.
        let mut results = self.store.delete_stream(futures::stream::iter(places).boxed());
        while let Some(result) = results.next().await {
            match result {
                Err(error) if !cause::is_missing_object(&error) => return Err(error),
                _ => deleted.fetch_add(1, Ordering::Relaxed),
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;
    use crate::Limits;

    #[tokio::test(start_paused = true)]
    async fn a_batch_may_take_longer_than_a_deadline() {
        let config = ThrottleConfig {
            wait_delete_per_call: Duration::from_millis(250),
            ..ThrottleConfig::default()
        };
        let slow = ThrottledStore::new(InMemory::new(), config);
        let store = BlobStore::over(Arc::new(slow), Limits::default());
        let paths: Vec<_> = (0..1200).map(|number| format!("d/{number}")).collect();
        for path in &paths {
            store.put(path, "x".into()).await.unwrap();
        }
        let began = Instant::now();
        store.delete_all(paths).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 300, "each object is deleted once");
        assert_eq!(store.unresolved_deletions(), 0);
        assert_eq!(store.list("d").await.unwrap(), [""; 0]);
    }
}
