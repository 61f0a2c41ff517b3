//! One process's connection to the shared store. Each request waits until the simulation lets it through.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use lakebed_blobstore::{BlobStore, Limits, paths};
use lakebed_types::Epoch;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::Mutant;

#[derive(Clone, Debug)]
pub struct Connection {
    objects: Arc<InMemory>,
    may_pass: Arc<AtomicBool>,
    mutant: Option<Mutant>,
    copies: Arc<Mutex<Copies>>,
}

#[derive(Debug, Default)]
struct Copies {
    /// Target and source of each.
    made: Vec<(Path, Path)>,
    /// The number of the copy that fails silently, and whether it leaves an empty object.
    spoiled: Option<(u64, bool)>,
}

impl Connection {
    pub fn new(objects: &Arc<InMemory>, mutant: Option<Mutant>) -> Connection {
        Connection {
            objects: objects.clone(),
            may_pass: Arc::default(),
            mutant,
            copies: Arc::default(),
        }
    }

    pub fn store(&self) -> BlobStore {
        let never = Duration::from_secs(86_400);
        let limits = Limits {
            deadline: never,
            attempt: never,
            // No timer fires while the processes are polled by hand.
            attempts: 1,
            ..Limits::default()
        };
        BlobStore::over(Arc::new(self.clone()), limits)
    }

    /// Has one copy fail behind a successful response.
    pub fn spoil_copy(&self, number: u64, leaves_empty: bool) {
        self.copies.lock().unwrap().spoiled = Some((number, leaves_empty));
    }

    /// Lets one request through.
    pub fn open(&self) {
        self.may_pass.store(true, Ordering::Relaxed);
    }

    async fn pass(&self) {
        std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            match self.may_pass.swap(false, Ordering::Relaxed) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Under `mutant`, a request about a path with `part` also reaches the later epochs, as if all shared one directory.
    async fn leaks(&self, mutant: Mutant, part: &str, path: &Path) -> Vec<(Epoch, Path)> {
        let (own, name) = paths::split_epoch(path.as_ref());
        if self.mutant != Some(mutant) || !name.contains(part) {
            return Vec::new();
        }
        let epochs = BlobStore::over(self.objects.clone(), Limits::default())
            .epochs()
            .await
            .unwrap();
        let later = epochs.into_iter().filter(|epoch| *epoch > own);
        later
            .map(|epoch| (epoch, paths::in_epoch(epoch, name).into()))
            .collect()
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("simulated")
    }
}

#[async_trait]
impl ObjectStore for Connection {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.pass().await;
        let mut leaks = self.leaks(Mutant::SharedWal, "/wal/", path).await;
        leaks.extend(self.leaks(Mutant::SharedManifests, "/layers/", path).await);
        // Without a manifest of the recovery's own, the old owner's next one would be the newest.
        for (epoch, path) in self.leaks(Mutant::SharedManifests, "/manifests/", path).await {
            if let Some((_, sequence)) = paths::parse_manifest(path.as_ref()) {
                let name = paths::manifest_name(epoch.first_generation(), sequence + 1);
                leaks.push((
                    epoch,
                    format!("{}/{name}", path.as_ref().rsplit_once('/').unwrap().0).into(),
                ));
            }
        }
        for (_, path) in leaks {
            self.objects.put(&path, payload.clone()).await?;
        }
        self.objects.put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.pass().await;
        let mut path = path.clone();
        if options.head
            && self.mutant == Some(Mutant::UncheckedCopy)
            && let Some((_, source)) = self
                .copies
                .lock()
                .unwrap()
                .made
                .iter()
                .find(|(target, _)| *target == path)
        {
            path = source.clone();
        }
        self.objects.get_opts(&path, options).await
    }

    fn delete_stream(&self, all: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |path: Path| {
            let this = this.clone();
            async move {
                this.pass().await;
                for (_, path) in this.leaks(Mutant::SharedDeletions, "/wal/", &path).await {
                    this.objects.delete(&path).await?;
                }
                this.objects.delete(&path).await.map(|()| path)
            }
        };
        all.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let list = async move {
            this.pass().await;
            this.objects.list(prefix.as_ref())
        };
        stream::once(list).flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.pass().await;
        let spoiled = {
            let mut copies = self.copies.lock().unwrap();
            copies.made.push((to.clone(), from.clone()));
            copies
                .spoiled
                .filter(|(number, _)| number + 1 == copies.made.len() as u64)
        };
        match spoiled {
            None => self.objects.copy_opts(from, to, options).await,
            Some((_, true)) => self.objects.put(to, PutPayload::new()).await.map(drop),
            Some((_, false)) => Ok(()),
        }
    }
}
