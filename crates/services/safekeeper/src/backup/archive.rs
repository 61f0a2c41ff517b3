//! One timeline's WAL in object storage, to be read.
//!
//! Names sort by their first LSN, so a listing can start near the LSN of interest: only [`Archive::list`] costs more in a larger
//! archive. A reader keeps the object that it read last, and lists again if a part was replaced before it could be fetched.
//!
//! An encrypted tenant's objects have the same names. Each is a [`container`] that is bound to its path.

use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore, Listed, Listing, PAGE_OBJECTS, PartialUpload};
use lakebed_crypto::{CryptoError, Keyring, container};
use lakebed_quorum::acceptor::Durable;
use lakebed_types::{Lsn, TenantId, TimelineId};
use lakebed_walframe::Object;

use super::BackupError;
use super::objects::{WalObject, chain, directory, last_run_start};
use crate::storage::control_file::{self, ControlFileError};
use crate::storage::timeline_keys::TimelineKeys;

/// How far before an LSN to search for the start of the object that holds it. The first step suffices for 16 MiB segments; the
/// last exceeds the largest object, a 1 GiB segment plus a 1 GiB record.
const LOOK_BACK_BYTES: [u64; 3] = [48 << 20, 384 << 20, 3 << 30];
/// Page size of listings that need only a few segments and their parts.
const SHORT_PAGE_OBJECTS: usize = 100;
/// Limit on the listings of [`Archive::list_confirmed`].
const MAX_LISTINGS: usize = 8;

/// See the module header.
#[derive(Clone, Debug)]
pub struct Archive {
    store: BlobStore,
    directory: String,
    keys: TimelineKeys,
}

impl Archive {
    /// The WAL of a timeline in this store.
    pub fn new(store: BlobStore, (tenant, timeline): (TenantId, TimelineId)) -> Archive {
        Archive {
            store,
            directory: directory(tenant, timeline),
            keys: TimelineKeys::new(Keyring::default(), (tenant, timeline)),
        }
    }

    /// Decrypts objects with the tenant's key from `keyring`.
    #[must_use]
    pub fn with_keyring(self, keyring: Keyring) -> Archive {
        let keys = TimelineKeys::new(keyring, self.keys.name());
        self.with_keys(keys)
    }

    pub(crate) fn with_keys(mut self, keys: TimelineKeys) -> Archive {
        self.keys = keys;
        self
    }

    pub(super) fn keys(&self) -> &TimelineKeys {
        &self.keys
    }

    /// What to store as `object`: `plain`, encrypted if the tenant is.
    pub(super) fn seal(&self, object: &WalObject, plain: Bytes) -> Result<Bytes, BackupError> {
        Ok(self.keys.access()?.seal(self.path(object).as_bytes(), plain))
    }

    /// The encrypted replacement of a plaintext object; `None` if it is encrypted already or was deleted.
    pub(crate) async fn encrypted_copy(&self, object: &WalObject) -> Result<Option<Bytes>, BackupError> {
        let path = self.path(object);
        let plaintext = |read: Result<Bytes, BlobError>| match read {
            Ok(bytes) => Ok(Some(bytes).filter(|bytes| !container::is_sealed(bytes))),
            Err(BlobError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        };
        if plaintext(
            self.store
                .get_range(&path, 0..container::MAGIC.len() as u64)
                .await,
        )?
        .is_none()
        {
            return Ok(None);
        }
        // Another member may have replaced it since.
        let Some(plain) = plaintext(self.store.get(&path).await)? else {
            return Ok(None);
        };
        // Encrypting it would turn an object that must be refused into an authentic one.
        let accepted = self.keys.access()?.key_to_read(false).map(drop);
        accepted.map_err(|source| BackupError::Crypto { path, source })?;
        self.seal(object, plain).map(Some)
    }

    /// The store.
    pub fn store(&self) -> &BlobStore {
        &self.store
    }

    /// Where an object is.
    pub fn path(&self, object: &WalObject) -> String {
        format!("{}/{}", self.directory, object.name())
    }

    /// All objects with the times at which they were written, in seconds since 1970.
    ///
    /// # Errors
    /// Object storage.
    pub async fn list(&self) -> Result<Vec<(WalObject, i64)>, BackupError> {
        let listed = self.store.list_objects(&self.directory).await?;
        Ok(parse(&listed).collect())
    }

    /// All objects, for a caller that concludes from them where the WAL begins and ends, while an uploader may be running.
    ///
    /// # Errors
    /// Object storage, or [`BackupError::Gap`] if no two listings in a row agree.
    pub async fn list_confirmed(&self) -> Result<Vec<WalObject>, BackupError> {
        confirmed(|| async { Ok(self.list().await?.into_iter().map(|(object, _)| object).collect()) }).await
    }

    /// The first page of [`Archive::list`].
    pub(super) async fn oldest(&self) -> Result<Vec<(WalObject, i64)>, BackupError> {
        let mut listing = self.store.listing(&self.directory, "", PAGE_OBJECTS);
        Ok(parse(&listing.next_page().await?.unwrap_or_default()).collect())
    }

    /// The uploads that are running, or that crashes have left.
    pub(crate) async fn partial_uploads(&self) -> Result<Vec<PartialUpload>, BlobError> {
        match self.store.local_directory() {
            Some(_) => PartialUpload::list(&self.store, &self.directory).await,
            // An object is a single request there, which leaves nothing.
            None => Ok(Vec::new()),
        }
    }

    /// Deletes what crashes have left of objects that end at or before `end`.
    pub(super) async fn abort_uploads(&self, end: Lsn) -> Result<(), BlobError> {
        for upload in self.partial_uploads().await? {
            if WalObject::parse(&upload.path).is_some_and(|object| object.end <= end) {
                upload.abort(&self.store).await?;
            }
        }
        Ok(())
    }

    /// The objects that hold WAL between `from` and `to`, and a few earlier ones.
    pub(super) async fn around(&self, from: Lsn, to: Lsn) -> Result<Vec<WalObject>, BackupError> {
        let mut objects = Vec::new();
        for bytes in LOOK_BACK_BYTES {
            let start = from.0.saturating_sub(bytes);
            objects = self.beginning_between(Lsn(start), to).await?;
            if start == 0 || objects.iter().any(|object| object.whole && object.begin <= from) {
                break;
            }
        }
        Ok(objects)
    }

    /// Lists the objects that begin at or after `from`.
    pub(super) fn listing_from(&self, from: Lsn) -> Listing<'_> {
        let after = format!("{}/{:016x}", self.directory, from.0);
        self.store.listing(&self.directory, &after, SHORT_PAGE_OBJECTS)
    }

    async fn beginning_between(&self, from: Lsn, to: Lsn) -> Result<Vec<WalObject>, BackupError> {
        let mut listing = self.listing_from(from);
        let mut objects = Vec::new();
        while let Some(page) = listing.next_page().await? {
            for (object, _) in parse(&page) {
                if object.begin > to {
                    return Ok(objects);
                }
                objects.push(object);
            }
        }
        Ok(objects)
    }

    /// Fetches an object and checks it.
    ///
    /// # Errors
    /// Object storage, or what it returned.
    pub async fn fetch(&self, object: &WalObject) -> Result<Object, BackupError> {
        let path = self.path(object);
        let stored = self.store.get(&path).await?;
        let bytes = match self.keys.access()?.open(path.as_bytes(), stored) {
            Ok(bytes) => bytes,
            Err(CryptoError::Key(error)) => return Err(error.into()),
            Err(source) => return Err(BackupError::Crypto { path, source }),
        };
        let damaged = |source| BackupError::Frame {
            path: path.clone(),
            source,
        };
        let opened = Object::open(bytes).map_err(damaged)?;
        if (opened.header.begin, opened.header.end) != (object.begin, object.end) {
            return Err(damaged(lakebed_walframe::FrameError::Damaged(
                "its name says another range",
            )));
        }
        Ok(opened)
    }

    /// Reads from `at` on: the rest of the frame that holds it. Its first byte is `at`.
    ///
    /// # Errors
    /// [`BackupError::Gap`] when object storage does not have it; object storage, or what it returned.
    pub async fn read(&self, reader: &mut Reader, at: Lsn) -> Result<Bytes, BackupError> {
        // The reader may hold an object that was decrypted before a revocation.
        self.keys.access()?;
        if !reader.holds(at) {
            reader.object = Some(self.object_at(at).await?);
        }
        let Some((name, object)) = &reader.object else {
            return Err(gap(at, "nothing"));
        };
        let entry = object.index.frames(at, Lsn(at.0 + 1)).first().copied();
        let entry = entry.ok_or_else(|| gap(at, &name.name()))?;
        let frame = object.frame(&entry).map_err(|source| BackupError::Frame {
            path: self.path(name),
            source,
        })?;
        let skip = at.0.checked_sub(frame.header.begin.0).map(|skip| skip as usize);
        let rest = skip
            .and_then(|skip| frame.wal.get(skip..))
            .filter(|rest| !rest.is_empty());
        rest.map(Bytes::copy_from_slice)
            .ok_or_else(|| gap(at, &name.name()))
    }

    /// What the writer of the object that holds the WAL at `at` knew about the timeline, and where that object ends.
    ///
    /// # Errors
    /// As [`Archive::read`].
    pub async fn state_at(&self, reader: &mut Reader, at: Lsn) -> Result<(Durable, Lsn), BackupError> {
        if !reader.holds(at) {
            reader.object = Some(self.object_at(at).await?);
        }
        let Some((name, object)) = &reader.object else {
            return Err(gap(at, "nothing"));
        };
        let state = control_file::decode(&object.index.state);
        let state = state.ok_or(ControlFileError::Damaged("the state that came with an object"))?;
        Ok((state, name.end))
    }

    async fn object_at(&self, at: Lsn) -> Result<(WalObject, Object), BackupError> {
        for last in [false, true] {
            let objects = self.around(at, at).await?;
            let Some(found) = chain(at, objects.iter()).first().copied() else {
                // A listing may miss both a part and the object that replaces it.
                if last {
                    return Err(self.explain_gap(at).await?);
                }
                continue;
            };
            match self.fetch(&found).await {
                Ok(object) => return Ok((found, object)),
                Err(BackupError::Blob(BlobError::NotFound(_))) if !last => {}
                Err(error) => return Err(error),
            }
        }
        Err(gap(at, "objects that were replaced during the read; retry"))
    }

    async fn explain_gap(&self, at: Lsn) -> Result<BackupError, BackupError> {
        let why = match self.oldest().await?.first() {
            None => "no WAL of this timeline is archived".to_owned(),
            Some((oldest, _)) if at < oldest.begin => format!(
                "the archive begins at {}; older WAL expires after retention_s, once it is outside the retained history",
                oldest.begin
            ),
            Some(_) => "it has not been uploaded yet, or an object is missing; `lakebed scrub` reports gaps"
                .to_owned(),
        };
        Ok(BackupError::Gap { at, why })
    }

    /// Where a decoder can begin that is to find the last boundary at or below `at`: the start of the frame that holds
    /// the byte before.
    ///
    /// # Errors
    /// As [`Archive::read`].
    pub async fn boundary_before(&self, reader: &mut Reader, at: Lsn) -> Result<Lsn, BackupError> {
        let before = Lsn(at.0.saturating_sub(1));
        if !reader.holds(before) {
            reader.object = Some(self.object_at(before).await?);
        }
        let Some((name, object)) = &reader.object else {
            return Err(gap(at, "nothing"));
        };
        // Back over the pieces of a record that is longer than a frame.
        for entry in object.index.frames(name.begin, at).iter().rev() {
            let frame = object.frame(entry).map_err(|source| BackupError::Frame {
                path: self.path(name),
                source,
            })?;
            if !frame.header.inside_record {
                return Ok(frame.header.begin);
            }
        }
        Err(gap(at, &name.name()))
    }
}

/// What a reader of an [`Archive`] read last.
#[derive(Debug, Default)]
pub struct Reader {
    object: Option<(WalObject, Object)>,
}

impl Reader {
    fn holds(&self, at: Lsn) -> bool {
        self.object
            .as_ref()
            .is_some_and(|(object, _)| (object.begin..object.end).contains(&at))
    }
}

/// A listing is not atomic: it misses both some parts and their replacement if that is stored under a name that it has passed.
/// That looks like a gap or an earlier end. The next listing has the replacement, so it cannot miss the same WAL.
async fn confirmed<F>(mut list: impl FnMut() -> F) -> Result<Vec<WalObject>, BackupError>
where
    F: Future<Output = Result<Vec<WalObject>, BackupError>>,
{
    let end = |objects: &[WalObject]| objects.iter().map(|object| object.end).max();
    let mut before = list().await?;
    for _ in 1..MAX_LISTINGS {
        let now = list().await?;
        if last_run_start(&now) == last_run_start(&before) && end(&now) >= end(&before) {
            return Ok(now);
        }
        before = now;
    }
    let start = last_run_start(&before).unwrap_or(Lsn::INVALID);
    Err(gap(start, "changed during every listing; retry"))
}

pub(super) fn parse(listed: &[Listed]) -> impl Iterator<Item = (WalObject, i64)> {
    listed
        .iter()
        .filter_map(|entry| Some((WalObject::parse(&entry.path)?, entry.written_unix_s)))
}

fn gap(at: Lsn, why: &str) -> BackupError {
    BackupError::Gap {
        at,
        why: format!("it has {why}"),
    }
}

/// What objects reach over, in words.
pub(super) fn reach(objects: &[WalObject]) -> String {
    let (begin, end) = (
        objects.iter().map(|object| object.begin).min(),
        objects.iter().map(|object| object.end).max(),
    );
    match (begin, end) {
        (Some(begin), Some(end)) => format!("{} objects between {begin} and {end}", objects.len()),
        _ => "no WAL of this timeline".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Ranges = &'static [(u64, u64)];

    /// The store answers with these listings in a cycle.
    async fn choose(listings: &[Ranges]) -> Option<Vec<(u64, u64)>> {
        let object = |&(begin, end): &(u64, u64)| WalObject {
            begin: Lsn(begin),
            end: Lsn(end),
            term: Default::default(),
            node: Default::default(),
            whole: false,
        };
        let mut listings = listings.iter().cycle();
        let list = || std::future::ready(Ok(listings.next().unwrap().iter().map(object).collect()));
        let chosen = confirmed(list).await.ok()?;
        Some(
            chosen
                .iter()
                .map(|object| (object.begin.0, object.end.0))
                .collect(),
        )
    }

    #[tokio::test]
    async fn partial_uploads_expire_with_their_wal() {
        let home = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&format!("file://{}", home.path().display())).unwrap();
        let archive = Archive::new(store, (TenantId([1; 16]), TimelineId([2; 16])));
        let directory = home.path().join(&archive.directory);
        std::fs::create_dir_all(&directory).unwrap();
        let files =
            [8, 16].map(|end| directory.join(format!("{0:016x}-{end:016x}-{0:016x}-{0:016x}-w#1", 1)));
        files.iter().for_each(|file| std::fs::write(file, "WAL").unwrap());
        archive.abort_uploads(Lsn(8)).await.unwrap();
        assert_eq!(files.map(|file| file.exists()), [false, true]);
    }

    #[tokio::test]
    async fn a_listing_that_misses_replaced_parts_is_not_used() {
        let [parts, short, gap, replaced]: [Ranges; 4] =
            [&[(1, 2), (2, 3)], &[(1, 2)], &[(1, 2), (4, 5)], &[(1, 4), (4, 5)]];
        for torn in [short, gap] {
            assert_eq!(choose(&[torn, replaced, replaced]).await.unwrap(), replaced);
            assert_eq!(
                choose(&[parts, torn, replaced, replaced]).await.unwrap(),
                replaced
            );
        }
        assert_eq!(choose(&[gap]).await.unwrap(), gap, "a real gap");
        assert_eq!(choose(&[gap, replaced]).await, None);
    }
}
