//! Is all that object storage should have there, and right? And what is there that nobody needs?
//!
//! ```text
//! listing ──► names ──► of each timeline of a shard: `stored` (manifests, then layers) ──► `judge` ──► findings, leftovers
//!                   └─► of each timeline's WAL: `wal` ──► findings                            │
//!                                                                          `orphans`: deletion ◄┘
//! ```
//!
//! **References.** Every manifest that is there, of all generations, is read and checked; every layer that one of them names has
//! to be there with the size that it says, and, looked at *deeply*, with every block's checksum right and all parts agreeing.
//! A branch's parent has to be there, and to reach the branch point. WAL has to be a chain without a gap, each object with header,
//! index and footer that fit its name and size, and deeply, each frame. What looks lost is looked for again, since an owner
//! may just have deleted it, with the manifests that named it.
//!
//! **Leftovers** are layers that no manifest names, neither among those that it has nor among those that are gone (which the
//! owner deletes). A layer is an *orphan*, which nobody will ever name, on this proof:
//! 1. The timeline has a manifest, all its manifests were read, and none is damaged: one that cannot be read might name it.
//!    Without a manifest it may be an import that runs.
//! 2. The current manifest was stored after the layer, or is of a higher generation. An owner stores a layer and then the
//!    manifest that names it, one change at a time: a layer that the next manifest does not name is of a change that was given
//!    up, and its name is never used again. What an owner of a lower generation stores from now on, nobody reads.
//! 3. It is older than a grace time, by the store's own clock, and so much older than the current manifest, too, if they are
//!    of one generation: so clocks of a store's parts that differ do not matter.
//! 4. A listing after all that shows the same manifests.
//!
//! Only then, and only when it was asked for, it is deleted; what comes after cannot change the proof. All else is kept and told:
//! leftovers that are young, *unfinished* ones, names that are not known. Partial uploads are orphans after the grace time.
//!
//! **Purged timelines.** All their objects are orphans after the grace time, if the controllers' backups prove the purge (`unowned`).
//! Without that proof, [`delete_unknown`] needs the controllers.
#![forbid(unsafe_code)]

mod deep;
mod epochs;
mod judge;
mod keys;
mod names;
mod orphans;
mod report;
mod stored;
mod unknown;
mod unowned;
mod uploads;
mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use lakebed_blobstore::{BlobError, BlobStore, PAGE_OBJECTS, paths};
use lakebed_crypto::Keyring;
use lakebed_storage_format::control;
use lakebed_types::{Epoch, TenantId};

use names::{Directory, Name};
pub use report::{Finding, Kind, Leftover, Report, State};
use stored::Stored;
pub use unknown::{UnknownError, delete_unknown};
use unowned::Owners;

const NOT_IN_BACKUPS: &str = "the controllers' newest backup has no such branch or shard: it is new, \
                              was left out of a recovery, or was written after a purge or split; \
                              unless it is new, it may not have been checked for damage";

/// What is to be done.
#[derive(Clone, Debug)]
pub struct Options {
    /// Of this tenant alone.
    pub tenant: Option<TenantId>,
    /// Read every byte.
    pub deep: bool,
    /// Delete what is proven to be of no use.
    pub delete_orphans: bool,
    /// A leftover is younger than that.
    pub grace: Duration,
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// Object storage failed.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// A layer could not be put where it can be read.
    #[error("temporary files: {0}")]
    Scratch(#[from] std::io::Error),
    /// A timeline changes faster than it can be read.
    #[error("{0} changes faster than it can be read; run the scrub again under less write load")]
    Restless(String),
}

/// Looks at a store.
///
/// # Errors
/// See [`ScrubError`]. What is wrong with the data is in the report.
pub async fn scrub(store: &BlobStore, options: &Options) -> Result<Report, ScrubError> {
    scrub_with_keyring(store, options, &Keyring::default()).await
}

/// As [`scrub`], with the keys of encrypted tenants. References, sizes and orphans are checked without a key too.
///
/// # Errors
/// As [`scrub`].
pub async fn scrub_with_keyring(
    store: &BlobStore,
    options: &Options,
    keyring: &Keyring,
) -> Result<Report, ScrubError> {
    scrub_with_progress(store, options, keyring, &|_, _| {}).await
}

/// As [`scrub_with_keyring`]. Calls `on_progress` with the number of directories checked, and the number of all.
///
/// # Errors
/// As [`scrub`].
pub async fn scrub_with_progress(
    store: &BlobStore,
    options: &Options,
    keyring: &Keyring,
    on_progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<Report, ScrubError> {
    let mut report = Report::default();
    let control = store.list_objects(control::DIRECTORY).await?;
    let owners = Owners::read(store, &control, &mut report.findings).await?;
    let control = control.into_iter().map(|object| object.path).collect();
    let recoveries = epochs::Recoveries::read(store, control, &mut report.findings).await?;
    let clock = match options.delete_orphans {
        true => orphans::clock(store).await?,
        false => now(),
    };
    let epochs = store.epochs().await?;
    for &epoch in &epochs {
        let (store, first_finding, first_leftover) = (
            store.in_epoch(epoch),
            report.findings.len(),
            report.leftovers.len(),
        );
        let directories = list(
            &store,
            options,
            |path| recoveries.unused(epoch, path),
            (&owners, clock),
            &mut report,
        )
        .await?;
        check(
            &store,
            directories,
            options,
            keyring,
            clock,
            on_progress,
            &mut report,
        )
        .await?;
        let findings = report.findings[first_finding..]
            .iter_mut()
            .map(|finding| &mut finding.path);
        for path in findings.chain(
            report.leftovers[first_leftover..]
                .iter_mut()
                .map(|leftover| &mut leftover.path),
        ) {
            *path = store.full_path(path);
        }
    }
    report
        .leftovers
        .extend(uploads::check(store, &epochs, options, clock).await?);
    Ok(report)
}

/// The directories of one epoch that are in use.
struct Directories {
    timelines: BTreeSet<Directory>,
    wals: BTreeSet<String>,
}

async fn list(
    store: &BlobStore,
    options: &Options,
    unused: impl Fn(&str) -> Option<(String, &'static str)>,
    (owners, clock): (&Owners, i64),
    report: &mut Report,
) -> Result<Directories, ScrubError> {
    let prefix = options
        .tenant
        .map_or(String::new(), |tenant| format!("tenants/{tenant}"));
    let (mut timelines, mut wals) = (BTreeSet::new(), BTreeSet::new());
    let earlier = report.leftovers.len();
    let mut listing = store.listing(&prefix, "", PAGE_OBJECTS);
    while let Some(page) = listing.next_page().await? {
        let mut purged = Vec::new();
        for listed in page {
            if paths::split_epoch(&listed.path).0 != Epoch::ORIGINAL {
                continue;
            }
            report.objects += 1;
            report.bytes += listed.bytes;
            let (name, unused) = (names::parse(&listed.path), unused(&listed.path));
            let is_unused = unused.is_some();
            if !is_unused && name != Name::Unknown && owners.is_purged(&listed.path) {
                let age_s = age(clock, listed.written_unix_s);
                let state = match (age_s > options.grace.as_secs(), options.delete_orphans) {
                    (false, _) => State::Unfinished,
                    (true, false) => State::Orphan,
                    (true, true) => State::Deleted,
                };
                purged.extend((state == State::Deleted).then(|| listed.path.clone()));
                report.leftovers.push(Leftover {
                    path: listed.path,
                    bytes: listed.bytes,
                    age_s,
                    state,
                    why: "its branch was purged".to_owned(),
                });
                continue;
            }
            let unknown = || Some((owners.unknown(&listed.path)?.to_owned(), NOT_IN_BACKUPS));
            if let Some((path, why)) = unused.or_else(unknown) {
                match report.leftovers[earlier..]
                    .last_mut()
                    .filter(|last| last.path == path)
                {
                    Some(directory) => directory.bytes += listed.bytes,
                    None => report.leftovers.push(Leftover {
                        path,
                        bytes: listed.bytes,
                        age_s: age(now(), listed.written_unix_s),
                        state: State::Unfinished,
                        why: why.to_owned(),
                    }),
                }
            }
            match name {
                _ if is_unused => {}
                Name::OfTimeline(_) | Name::Wal(_) if owners.is_abandoned(&listed) => {}
                Name::OfTimeline(directory) => {
                    timelines.insert(directory);
                }
                Name::Wal(directory) => {
                    wals.insert(directory);
                }
                Name::Other => {}
                Name::Unknown => report.leftovers.push(Leftover {
                    path: listed.path,
                    bytes: listed.bytes,
                    age_s: age(now(), listed.written_unix_s),
                    state: State::Unknown,
                    why: "nothing of this tier has such a name".to_owned(),
                }),
            }
        }
        store.delete_all(purged).await?;
    }
    Ok(Directories { timelines, wals })
}

async fn check(
    store: &BlobStore,
    Directories { timelines, wals }: Directories,
    options: &Options,
    keyring: &Keyring,
    clock: i64,
    on_progress: &(dyn Fn(usize, usize) + Sync),
    report: &mut Report,
) -> Result<(), ScrubError> {
    let grace = i64::try_from(options.grace.as_secs()).unwrap_or(i64::MAX);
    let mut all: BTreeMap<Directory, Stored> = BTreeMap::new();
    let total = timelines.len() + wals.len();
    for directory in timelines {
        on_progress(all.len(), total);
        let mut stored = Stored::read(store, &directory).await?;
        let mut judged = judge::timeline(&directory, &stored, (clock, grace));
        if options.delete_orphans {
            (stored, judged) = orphans::delete(store, &directory, (stored, judged), (clock, grace)).await?;
        }
        let (mut findings, leftovers) = judged;
        stored.confirm(store, &mut findings).await?;
        for (id, bytes) in stored.named() {
            if let Some(plaintext) = stored.layers.get(&id).filter(|listed| listed.bytes == bytes)
                && let Err(error) = keys::key_for(keyring, &plaintext.path, false)
            {
                keys::report(&mut findings, &plaintext.path, &error);
            }
        }
        if options.deep {
            deep::layers(store, keyring, &directory, &stored, report, &mut findings).await?;
        }
        report.timelines += 1;
        report.manifests += stored.manifests.len();
        report.layers += stored.layers.len();
        report.findings.extend(findings);
        report.leftovers.extend(leftovers);
        all.insert(directory, stored);
    }
    for (directory, stored) in &all {
        report.findings.extend(judge::parent(directory, stored, &all));
    }
    for (done, directory) in (all.len()..).zip(wals) {
        on_progress(done, total);
        wal::look(store, keyring, &directory, options.deep, report).await?;
    }
    Ok(())
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs() as i64)
}

fn age(now: i64, written: i64) -> u64 {
    now.saturating_sub(written).max(0) as u64
}
