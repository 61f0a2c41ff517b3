//! A healthy store is clean; whatever is wrong is said to be what it is; and nothing that anybody refers to is deleted.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_crypto::{Access, Keyring, TenantKey};
use lakebed_layer::{ImagePolicy, PlanPolicy, ValueKind};
use lakebed_pageserver::manifest::{Cluster, Place, claim};
use lakebed_pageserver::timeline::{Changes, Identity, Storage, Thresholds, Timeline};
use lakebed_safekeeper::backup::objects::{WalObject, directory};
use lakebed_scrub::{Kind, Options, Report, State, scrub, scrub_with_keyring};
use lakebed_types::{
    ForkNumber, Generation, Lsn, NodeId, PageKey, PgVersion, RelTag, ShardCount, ShardIdentity, TenantId,
    Term, TimelineId,
};
use lakebed_walframe::build::Cut;
use lakebed_walframe::{Header, ObjectBuilder};

const TENANT: TenantId = TenantId([1; 16]);
const MAIN: TimelineId = TimelineId([2; 16]);
const BRANCH: TimelineId = TimelineId([3; 16]);
/// Blocks that each flush writes.
const BLOCKS: u32 = 8;

struct World {
    dir: tempfile::TempDir,
    store: BlobStore,
}

fn shard() -> ShardIdentity {
    ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap()
}

fn key(block: u32) -> PageKey {
    let rel = RelTag {
        spcnode: 1663,
        dbnode: 5,
        relnode: 1,
        fork: ForkNumber::Main,
    };
    PageKey::Rel { rel, block }
}

fn image(block: u32, lsn: Lsn) -> Bytes {
    let byte = |at: u64| (at.wrapping_mul(lsn.0 * 64 + u64::from(block) + 1) >> 3) as u8;
    (0..8192).map(byte).collect()
}

fn options() -> Options {
    Options {
        tenant: None,
        deep: true,
        delete_orphans: false,
        grace: Duration::from_secs(3600),
    }
}

/// One round: every block gets another image.
async fn write(timeline: &Arc<Timeline>) {
    let lsn = Lsn(timeline.last_record().0 + 64);
    let mut changes = Changes::default();
    for block in 0..BLOCKS {
        let body = image(block, lsn);
        changes.value(key(block), lsn, ValueKind::Image, |out| {
            out.extend_from_slice(&body)
        });
    }
    timeline.publish(changes, lsn);
    timeline.flush().await.unwrap();
}

impl World {
    fn new() -> World {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&format!("file://{}", dir.path().join("store").display())).unwrap();
        World { dir, store }
    }

    fn storage(&self, name: &str, rewind_seconds: u64) -> Storage {
        Storage {
            directory: self.dir.path().join(name),
            disk: Arc::default(),
            store: self.store.clone(),
            thresholds: Thresholds {
                images: ImagePolicy::default(),
                plan: PlanPolicy {
                    level0: 2,
                    rewrite: 8,
                    layer_bytes: 60_000,
                    history: 2,
                    waste: 8,
                    replayed: 0,
                    catalogue: 3,
                },
                rewind_seconds,
                ..Thresholds::of_size(1 << 20)
            },
            managers: Default::default(),
        }
    }

    fn identity(&self, timeline: TimelineId, start: Lsn) -> Identity {
        Identity {
            tenant: TENANT,
            timeline,
            shard: shard(),
            generation: Generation(1),
            cluster: Cluster {
                system_identifier: 7,
                postgres_major: PgVersion::V15,
                wal_segment_bytes: 1 << 24,
                data_checksums: false,
            },
            start,
            consistent: start,
        }
    }

    /// A timeline with a branch, and WAL.
    async fn healthy(&self) -> Arc<Timeline> {
        let main = Timeline::create(self.identity(MAIN, Lsn(0x1000)), None, self.storage("main", 3600));
        for _ in 0..5 {
            write(&main).await;
        }
        main.compact().await.unwrap();
        let at = main.last_record();
        main.add_branch(BRANCH, at).await.unwrap();
        let branch = Timeline::create(
            self.identity(BRANCH, at),
            Some((main.clone(), at)),
            self.storage("branch", 3600),
        );
        branch.flush().await.unwrap();
        write(&branch).await;
        main.remember_recent(Vec::new()).await;
        for (begin, end) in [(0x1000, 0x9000), (0x9000, 0xA000)] {
            self.wal(begin, end).await;
        }
        main
    }

    async fn wal(&self, begin: u64, end: u64) {
        let object = WalObject {
            begin: Lsn(begin),
            end: Lsn(end),
            term: Term(1),
            node: NodeId(1),
            whole: false,
        };
        let header = Header {
            pg_version: PgVersion::V15,
            segment_bytes: 1 << 24,
            system_id: 7,
            begin: object.begin,
            end: object.end,
        };

        let mut builder = ObjectBuilder::new(header);
        for from in (begin..end).step_by(4096) {
            let to = end.min(from + 4096);
            let cut = Cut {
                range: Lsn(from)..Lsn(to),
                inside_record: false,
            };
            builder.frame(&cut, &vec![begin as u8; (to - from) as usize]);
        }
        let path = format!("{}/{}", directory(TENANT, MAIN), object.name());
        self.store
            .put_if_absent(&path, builder.finish(&[]).into())
            .await
            .unwrap();
    }

    fn of_timeline(&self, timeline: TimelineId, kind: &str) -> Vec<PathBuf> {
        let tenant = self.dir.path().join("store/tenants").join(TENANT.to_string());
        let timelines = tenant.join("shards/0-1/timelines");
        files(&timelines.join(timeline.to_string()).join(kind))
    }

    fn wal_files(&self) -> Vec<PathBuf> {
        files(&self.dir.path().join("store").join(directory(TENANT, MAIN)))
    }

    /// Files of layers that the timeline has now.
    fn named(&self, timeline: &Timeline) -> Vec<PathBuf> {
        let map = timeline.layer_map();
        let names: BTreeSet<String> = map.layers().map(|desc| desc.id.to_string()).collect();
        let mut files = self.of_timeline(timeline.identity.timeline, "layers");
        files.retain(|path| names.contains(&*path.file_name().unwrap().to_string_lossy()));
        files
    }

    async fn report(&self, options: &Options) -> Report {
        scrub(&self.store, options).await.unwrap()
    }
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    files
}

/// Makes an object look as if it had been written so long ago.
fn age(path: &Path, seconds: u64) {
    let then = SystemTime::now() - Duration::from_secs(seconds);
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_modified(then).unwrap();
}

fn kinds(report: &Report) -> Vec<(Kind, String)> {
    let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let findings = report.findings.iter();
    let mut kinds: Vec<_> = findings
        .map(|finding| (finding.kind, name(&finding.path)))
        .collect();
    kinds.sort();
    kinds
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_store_is_clean() {
    let world = World::new();
    world.healthy().await;
    let report = world.report(&options()).await;
    assert!(report.is_clean() && report.leftovers.is_empty(), "{report:?}");
    assert_eq!((report.timelines, report.wal_objects), (2, 2));
    assert!(report.layers > 3 && report.manifests > 6, "{report:?}");
    assert!(report.checked_bytes > 100_000, "{report:?}");
    let of_another = Options {
        tenant: Some(TenantId([9; 16])),
        ..options()
    };
    assert_eq!(world.report(&of_another).await.objects, 0);
}

/// Each of these alone is found, and is told as what it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_wrong_is_told_as_what_it_is() {
    let world = World::new();
    let main = world.healthy().await;
    let layer = world.named(&main).pop().unwrap();
    let manifest = world.of_timeline(MAIN, "manifests").pop().unwrap();
    let wal = world.wal_files()[0].clone();
    let quick = Options {
        deep: false,
        ..options()
    };
    type Change = fn(&mut Vec<u8>);
    let flip: Change = |bytes| {
        let at = bytes.len() / 2;
        bytes[at] ^= 4;
    };
    let cut: Change = |bytes| bytes.truncate(bytes.len() - 7);
    let cases: [(&Path, Change, Kind, bool); 6] = [
        (&layer, flip, Kind::Damaged, false),
        (&layer, cut, Kind::WrongSize, true),
        (&manifest, flip, Kind::Damaged, true),
        (&manifest, cut, Kind::Damaged, true),
        (&wal, flip, Kind::Damaged, false),
        (&wal, cut, Kind::Damaged, true),
    ];
    for (path, change, kind, told_quickly) in cases {
        let whole = fs::read(path).unwrap();
        let mut bytes = whole.clone();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
        let expected = [(kind, name(path))];
        assert_eq!(kinds(&world.report(&options()).await), expected);
        assert_eq!(
            !world.report(&quick).await.is_clean(),
            told_quickly,
            "{}",
            path.display()
        );
        fs::write(path, whole).unwrap();
    }
    // Gone: a layer, WAL in the middle, the parent of a branch.
    for (path, expected) in [
        (&layer, (Kind::Missing, name(&layer))),
        (&wal, (Kind::Gap, MAIN.to_string())),
    ] {
        if expected.0 == Kind::Gap {
            world.wal(0x800, 0x1000).await;
        }
        let aside = world.dir.path().join("aside");
        fs::rename(path, &aside).unwrap();
        assert_eq!(kinds(&world.report(&quick).await), [expected]);
        fs::rename(&aside, path).unwrap();
    }
    for path in world.of_timeline(MAIN, "manifests") {
        fs::remove_file(path).unwrap();
    }
    let report = world.report(&quick).await;
    assert_eq!(kinds(&report), [(Kind::NoParent, BRANCH.to_string())]);
    // Its layers may be of an import that runs.
    assert!(report.leftovers_of(State::Unfinished).count() > 3);
    let deleting = Options {
        delete_orphans: true,
        grace: Duration::ZERO,
        ..options()
    };
    let before = world.of_timeline(MAIN, "layers");
    world.report(&deleting).await;
    assert_eq!(
        world.of_timeline(MAIN, "layers"),
        before,
        "without a manifest nothing goes"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_go_on_proof_alone() {
    let world = World::new();
    let main = world.healthy().await;
    let layer = world.named(&main).pop().unwrap();
    // Of the present owner: one that it stores just now, one that it gave up long ago; of an owner before; and something else.
    let other = |name: &str| layer.with_file_name(name);
    let (young, old, of_before) = (other("1-ffff01"), other("1-ffff02"), other("0-1"));
    for path in [&young, &old, &of_before] {
        fs::copy(&layer, path).unwrap();
    }
    age(&old, 100_000);
    age(&of_before, 100_000);
    let foreign = world.dir.path().join("store/readme");
    fs::write(&foreign, "what is this?").unwrap();
    let expected = |state, deleting| {
        let report: &Report = deleting;
        let mut names: Vec<String> = report
            .leftovers_of(state)
            .map(|leftover| name(Path::new(&leftover.path)))
            .collect();
        names.sort();
        names
    };
    let report = world.report(&options()).await;
    assert!(report.findings.is_empty() && !report.is_clean());
    assert_eq!(expected(State::Orphan, &report), [name(&of_before), name(&old)]);
    assert_eq!(expected(State::Unfinished, &report), [name(&young)]);
    assert_eq!(expected(State::Unknown, &report), ["readme"]);
    let deleting = Options {
        delete_orphans: true,
        ..options()
    };
    // With a manifest that cannot be read there is no proof.
    let manifest = world.of_timeline(MAIN, "manifests")[0].clone();
    let whole = fs::read(&manifest).unwrap();
    fs::write(&manifest, &whole[..20]).unwrap();
    let report = world.report(&deleting).await;
    assert_eq!(expected(State::Deleted, &report), [""; 0]);
    assert_eq!(report.leftovers_of(State::Orphan).count(), 0);
    fs::write(&manifest, whole).unwrap();

    let report = world.report(&deleting).await;
    assert_eq!(expected(State::Deleted, &report), [name(&of_before), name(&old)]);
    assert!(report.is_clean(), "{report:?}");
    assert!(young.exists() && foreign.exists() && !old.exists() && !of_before.exists());
    let report = world.report(&options()).await;
    assert!(report.is_clean() && report.leftovers.len() == 2, "{report:?}");
    // Nothing is left of the look at the clock.
    assert!(
        files(&world.dir.path().join("store"))
            .iter()
            .all(|path| name(path) != "scrub" || files(path).is_empty())
    );
}

/// A store under load: manifests and layers come and go while orphans are looked for and deleted, again and again, with no grace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_that_is_named_goes_under_load() {
    let world = Arc::new(World::new());
    let main = Timeline::create(world.identity(MAIN, Lsn(0x1000)), None, world.storage("main", 0));
    write(&main).await;
    let done = Arc::new(AtomicBool::new(false));
    let scrubs = tokio::spawn({
        let (world, done) = (world.clone(), done.clone());
        async move {
            let deleting = Options {
                deep: false,
                delete_orphans: true,
                grace: Duration::ZERO,
                ..options()
            };
            let (mut looks, mut deleted) = (0, 0);
            while !done.load(Ordering::Relaxed) || looks < 3 {
                match scrub(&world.store, &deleting).await {
                    Ok(report) => {
                        assert!(report.findings.is_empty(), "{report:?}");
                        deleted += report.leftovers_of(State::Deleted).count();
                        looks += 1;
                    }
                    // Busier than it can be looked at.
                    Err(lakebed_scrub::ScrubError::Restless(_)) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            (looks, deleted)
        }
    });
    for round in 0..60u64 {
        write(&main).await;
        main.compact().await.unwrap();
        main.sweep().await.unwrap();
        // What an owner before left.
        let left = world
            .named(&main)
            .pop()
            .unwrap()
            .with_file_name(format!("0-{round:x}"));
        fs::write(&left, "left behind").unwrap();
        age(&left, 100_000);
    }
    done.store(true, Ordering::Relaxed);
    let (looks, deleted) = scrubs.await.unwrap();
    println!("{looks} looks, {deleted} orphans deleted");
    let named = main.layer_map().layers().count();
    assert_eq!(world.named(&main).len(), named);
    assert!(deleted > 0, "{looks} looks");
    // From object storage alone it is all there.
    let place = Place::new(&world.store, TENANT, shard(), MAIN);
    let generation = Generation(2);
    let claimed = claim(&place, generation).await.unwrap().unwrap();
    let identity = Identity {
        generation,
        ..main.identity.clone()
    };
    let next = Timeline::open(identity, None, world.storage("next", 0), claimed)
        .await
        .unwrap();
    let lsn = main.last_record();
    for block in 0..BLOCKS {
        for lsn in [Lsn(0x1000 + 64), Lsn(0x1000 + 64 * 30), lsn] {
            let page = next.obtaining(|| next.page(&key(block), lsn)).await.unwrap();
            assert!(page[..] == image(block, lsn)[..], "block {block} at {lsn}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_tenant_is_checked_with_its_key_and_reported_without() {
    let world = World::new();
    let main = world.healthy().await;
    let (keyring, key) = (Keyring::default(), TenantKey::generate());
    let access = Access::Encrypted { key, required: true };
    keyring.set(TENANT, Ok(access.clone()));
    let found = async |deep, keyring: &Keyring| {
        let options = Options { deep, ..options() };
        kinds(&scrub_with_keyring(&world.store, &options, keyring).await.unwrap())
    };
    let (main_layers, branch_layers) = (
        world.of_timeline(MAIN, "layers"),
        world.of_timeline(BRANCH, "layers"),
    );
    let objects = [main_layers, branch_layers, world.wal_files()].concat();
    let plaintext = found(false, &keyring).await;
    assert_eq!(plaintext.len(), objects.len());
    assert!(plaintext.iter().all(|(kind, _)| *kind == Kind::NotEncrypted));

    for path in &objects {
        let place = path.strip_prefix(world.dir.path().join("store")).unwrap();
        let place = place.to_str().unwrap().as_bytes();
        fs::write(path, access.seal(place, fs::read(path).unwrap())).unwrap();
    }
    assert_eq!(found(false, &keyring).await, []);
    assert_eq!(found(true, &keyring).await, []);
    let unchecked = [MAIN.to_string(), "layers".to_owned(), "layers".to_owned()];
    assert_eq!(
        found(true, &Keyring::default()).await,
        unchecked.map(|name| (Kind::NoKey, name))
    );

    for path in [world.named(&main).pop().unwrap(), world.wal_files().remove(0)] {
        let whole = fs::read(&path).unwrap();
        let mut altered = whole.clone();
        altered[whole.len() / 2] ^= 4;
        fs::write(&path, altered).unwrap();
        assert_eq!(found(true, &keyring).await, [(Kind::Damaged, name(&path))]);
        fs::write(&path, whole).unwrap();
    }
}

#[tokio::test]
async fn objects_of_unknown_branches_are_reported_and_deleted_only_after_a_proven_purge() {
    use lakebed_storage_format::{control, paths};

    let world = World::new();
    let fixture = include_bytes!("../../../../tests/fixtures/controller-state-3.json");
    let before = lakebed_placement::State::decode(fixture).unwrap();
    let mut after = before.clone();
    let (tenant, found) = before.tenants.iter().next().unwrap();
    let (timeline, shard) = (
        *found.timelines.keys().next().unwrap(),
        found.shards_in_force().next().unwrap().0,
    );
    after.tenants.clear();
    let back_up = async |epoch, revision, state: &lakebed_placement::State| {
        let (path, object) = (
            control::path("c", epoch, revision),
            control::seal(&state.encode().unwrap()),
        );
        world.store.put(&path, object.into()).await.unwrap();
    };
    let late = format!("{}/recent", paths::timeline(*tenant, shard, timeline));
    world.store.put(&late, Bytes::new()).await.unwrap();
    let file = world.dir.path().join("store").join(late);
    age(&file, 7200);
    let states = async |delete_orphans| {
        let report = world
            .report(&Options {
                delete_orphans,
                ..options()
            })
            .await;
        Vec::from_iter(report.leftovers.iter().map(|leftover| leftover.state))
    };
    assert_eq!(states(true).await, [], "there is no backup");
    back_up(0, 1, &before).await;
    assert_eq!(states(true).await, []);
    back_up(1, 2, &after).await;
    assert_eq!(
        states(true).await,
        [State::Unfinished],
        "a recovery has left it out"
    );
    back_up(1, 1, &before).await;
    assert_eq!(states(false).await, [State::Orphan]);
    assert!(file.exists());
    assert_eq!(states(true).await, [State::Deleted]);
    assert!(!file.exists());
}

#[tokio::test]
async fn unknown_directories_are_deleted_only_if_the_current_state_can_never_use_them() {
    use lakebed_placement::recovery::aftermath;
    use lakebed_scrub::{UnknownError, delete_unknown};
    use lakebed_storage_format::{control, paths};

    let store = BlobStore::open("memory:").unwrap();
    let fixture = include_bytes!("../../../../tests/fixtures/controller-state-3.json");
    let mut state = lakebed_placement::State::decode(fixture).unwrap();
    let (&tenant, found) = state.tenants.iter_mut().next().unwrap();
    (found.shards, found.split, found.former) = (vec![found.shards[0]; 2], Vec::new(), Vec::new());
    let (&known, timeline) = found.timelines.iter().next().unwrap();
    let (timeline, new, late) = (timeline.clone(), TimelineId([0x77; 16]), TimelineId([0x88; 16]));
    let objects = [(2, known), (2, new), (4, known), (1, known), (2, late)].map(|(count, id)| {
        let shard = ShardIdentity::new(0, ShardCount::new(count).unwrap()).unwrap();
        format!("{}/recent", paths::timeline(tenant, shard, id))
    });
    for path in &objects {
        store.put(path, Bytes::new()).await.unwrap();
    }
    let back_up = async |cluster, revision, state: &lakebed_placement::State| {
        let object = control::seal(&state.encode().unwrap());
        store
            .put(&control::path(cluster, 1, revision), object.into())
            .await
            .unwrap();
    };
    let is_safekeeper_up = std::cell::Cell::new(false);
    let scan = async || scrub(&store, &options()).await.unwrap();
    let delete = async |mut report, (epoch, revision), tenant| {
        let options = Options {
            tenant,
            grace: Duration::ZERO,
            ..options()
        };
        let current = lakebed_placement::StateVersion {
            cluster: "c".to_owned(),
            epoch,
            revision,
        };
        let discard = async |_, (_, timeline)| {
            assert_eq!(timeline, late);
            if is_safekeeper_up.get() {
                Ok(())
            } else {
                Err("down".to_owned())
            }
        };
        delete_unknown(&store, &options, &current, &mut report, discard).await?;
        Ok(BTreeSet::from_iter(store.list("tenants").await.unwrap()))
    };
    let kept = BTreeSet::from_iter(objects[..3].to_vec());

    back_up("c", 1, &state).await;
    for other in [(1, 2), (0, 1)] {
        assert!(matches!(
            delete(scan().await, other, None).await,
            Err(UnknownError::NoBackup)
        ));
    }
    let before_the_branch = scan().await;
    state
        .tenants
        .get_mut(&tenant)
        .unwrap()
        .timelines
        .insert(new, timeline);
    back_up("c", 2, &state).await;
    assert_eq!(delete(before_the_branch, (1, 2), None).await.unwrap(), kept);

    let wal = format!("{}/{1}-{1}-{1}-{1}-p", directory(tenant, late), "0".repeat(16));
    store.put(&wal, Bytes::new()).await.unwrap();
    assert!(delete(scan().await, (1, 2), None).await.unwrap().contains(&wal));
    is_safekeeper_up.set(true);
    assert_eq!(delete(scan().await, (1, 2), None).await.unwrap(), kept);

    // A recovery begins an epoch, in which no older backup has the tenant.
    store.delete_below("control").await.unwrap();
    aftermath::leave_out(&mut state, &[tenant].into());
    back_up("c", 3, &state).await;
    assert_eq!(delete(scan().await, (1, 3), Some(tenant)).await.unwrap(), kept);
    state.leases.clear();
    aftermath::hold(&mut state, i64::MAX);
    back_up("c", 4, &state).await;
    assert!(matches!(
        delete(scan().await, (1, 4), Some(tenant)).await,
        Err(UnknownError::Held)
    ));

    state.leases.clear();
    back_up("c", 5, &state).await;
    assert_eq!(delete(scan().await, (1, 5), None).await.unwrap(), kept);
    back_up("d", 1, &state).await;
    assert_eq!(delete(scan().await, (1, 5), Some(tenant)).await.unwrap(), kept);
    store.delete_below("control/d").await.unwrap();
    assert!(
        delete(scan().await, (1, 5), Some(tenant))
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn abandoned_uploads_of_this_tier_are_orphans() {
    let world = World::new();
    let layers = format!("tenants/{TENANT}/shards/0-1/timelines/{MAIN}/layers");
    for (path, age_s, states) in [
        (format!("{layers}/1-2#1"), 7200, [State::Orphan, State::Deleted]),
        (
            format!("epochs/0000000000000002/{layers}/1-2#1"),
            7200,
            [State::Orphan, State::Deleted],
        ),
        (
            "control/c/pulse#1".to_owned(),
            7200,
            [State::Orphan, State::Deleted],
        ),
        (format!("{layers}/1-3#1"), 0, [State::Unfinished; 2]),
        ("notes#1".to_owned(), 7200, [State::Unknown; 2]),
    ] {
        let file = world.dir.path().join("store").join(&path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let written = SystemTime::now() - Duration::from_secs(age_s);
        fs::File::create(&file).unwrap().set_modified(written).unwrap();
        for (delete_orphans, state) in [false, true].into_iter().zip(states) {
            let options = Options {
                delete_orphans,
                ..options()
            };
            let report = scrub(&world.store, &options).await.unwrap();
            assert!(
                report.leftovers_of(state).any(|found| found.path == path),
                "{report:?}"
            );
            assert_eq!(file.exists(), state != State::Deleted);
        }
    }
}

#[tokio::test]
async fn a_late_upload_to_a_purged_branch_is_not_damage() {
    use lakebed_storage_format::{control, paths};

    let fixture = include_bytes!("../../../../tests/fixtures/controller-state-3.json");
    let state = lakebed_placement::State::decode(fixture).unwrap();
    let (&tenant, found) = state.tenants.iter().next().unwrap();
    let (live, unknown) = (*found.timelines.keys().next().unwrap(), TimelineId([0x77; 16]));
    for (case, tenant, timeline, seconds, findings) in [
        ("purged", tenant, unknown, 600, 0),
        ("perhaps newer than the backup", tenant, unknown, 0, 1),
        ("held", tenant, unknown, 600, 1),
        ("live", tenant, live, 600, 1),
        ("perhaps not recovered", TenantId([0x77; 16]), unknown, 600, 1),
    ] {
        let (world, mut state) = (World::new(), state.clone());
        if case == "held" {
            lakebed_placement::recovery::aftermath::hold(&mut state, i64::MAX);
        }
        let backup = control::seal(&state.encode().unwrap());
        world
            .store
            .put(&control::path("c", 0, 1), backup.into())
            .await
            .unwrap();
        let manifest = format!(
            "{}/manifests/{1:016}-{1:016}",
            paths::timeline(tenant, shard(), timeline),
            2
        );
        world.store.put(&manifest, "unreadable".into()).await.unwrap();
        age(&world.dir.path().join("store").join(manifest), seconds);
        let report = world.report(&options()).await;
        assert_eq!(report.findings.len(), findings, "{case}: {report:?}");
        assert!(timeline == live || !report.leftovers.is_empty(), "{case}");
    }
}
