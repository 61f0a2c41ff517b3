//! Encrypted tenants: no file has their data, a missing key only pauses them, and plaintext is replaced in the background.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lakebed_blobstore::{BlobStore, paths};
use lakebed_crypto::{Access, KeyError, Keyring, TenantKey, container};
use lakebed_layer::ValueKind;
use lakebed_pageserver::config::PageserverConfig;
use lakebed_pageserver::daemon::{Managers, Pageserver};
use lakebed_pageserver::manifest::Parent;
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Attachment, Node, TimelineSpec, wait_for};
use lakebed_pageserver::service::PageService;
use lakebed_pageserver::timeline::{Changes, Timeline, TimelineError};
use lakebed_pgtest::{Cluster, wait_until};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::pageserver_server::Pageserver as _;
use lakebed_proto::v1::{self, import_message::Message};
use lakebed_proto::{connect, convert};
use lakebed_types::{Generation, Lsn, PAGE_SIZE, PageKey, ShardCount, ShardIdentity, SlruKind, TimelineId};
use prometheus_client::registry::Registry;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::daemon::deletion::spec;
use crate::daemon::feed::safekeeper;
use crate::daemon::node::{TENANT, TIMELINE as ROOT, attach_to, config, import, shard};

const CHILD: TimelineId = TimelineId([3; 16]);
const PAGE: PageKey = PageKey::Slru {
    kind: SlruKind::Clog,
    page: 0,
};
const SETTINGS: &str = "postgresql.auto.conf";
/// Seeds of the markers.
const OLD_PAGE: u64 = 1;
const NEW_PAGE: u64 = 2;
const FILE: u64 = 3;

/// A page that does not compress, so that it appears in a plaintext layer as it is.
fn marker(seed: u64) -> Bytes {
    let mut state = seed;
    let mut next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    (0..PAGE_SIZE).map(|_| next()).collect()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}

fn has_marker(directory: &Path, seed: u64) -> bool {
    let marker = marker(seed).slice(4000..4032);
    let has = |content: Vec<u8>| {
        content
            .windows(32)
            .any(|part| part[0] == marker[0] && *part == marker[..])
    };
    files(directory).iter().any(|path| fs::read(path).is_ok_and(has))
}

fn attachment(shard: ShardIdentity, generation: u64, timelines: &[TimelineSpec]) -> Attachment {
    Attachment {
        tenant: TENANT,
        shard,
        generation: Generation(generation),
        timelines: timelines.to_vec(),
        retired: false,
    }
}

async fn write_page(timeline: &Arc<Timeline>, seed: u64) -> Lsn {
    let (lsn, mut changes) = (Lsn(timeline.last_record().0 + 64), Changes::default());
    changes.value(PAGE, lsn, ValueKind::Image, |out| {
        out.extend_from_slice(&marker(seed))
    });
    timeline.publish(changes, lsn);
    timeline.flush().await.unwrap();
    lsn
}

async fn read_page(timeline: &Timeline, lsn: Lsn) -> Result<Bytes, TimelineError> {
    let page = timeline.obtaining(|| timeline.page(&PAGE, lsn)).await?;
    Ok(Bytes::copy_from_slice(&page[..]))
}

/// A bucket and data directories below one directory. All nodes share the keyring.
struct World {
    home: tempfile::TempDir,
    store: BlobStore,
    keyring: Keyring,
    key: TenantKey,
}

/// A root with two versions of a page and a file, and a branch at the older version.
struct Tenant {
    node: Arc<Node>,
    root: Arc<Timeline>,
    specs: [TimelineSpec; 2],
    old: Lsn,
    new: Lsn,
}

impl World {
    fn new() -> World {
        let home = tempfile::tempdir().unwrap();
        World {
            store: BlobStore::open(&format!("file://{}/bucket", home.path().display())).unwrap(),
            home,
            keyring: Keyring::default(),
            key: TenantKey::generate(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn encrypt(&self, required: bool) {
        let key = self.key.clone();
        self.keyring.set(TENANT, Ok(Access::Encrypted { key, required }));
    }

    fn node(&self, name: &str) -> Arc<Node> {
        fs::create_dir_all(self.path(name)).unwrap();
        let config = PageserverConfig {
            idle_s: 1,
            ..config(&self.path(name))
        };
        let (metrics, stop) = (
            Metrics::register(&mut Registry::default()),
            CancellationToken::new(),
        );
        let (store, keyring) = (self.store.clone(), self.keyring.clone());
        let node = Node::with_keyring(config, Managers::default(), store, metrics, stop, keyring);
        node.keep_encrypted();
        node.keep_secondaries_warm();
        node
    }

    async fn tenant(&self) -> Tenant {
        let node = self.node("first");
        let cluster = import(&node, &Cluster::init().data_dir()).await.cluster;
        attach_to(&node, cluster, Vec::new()).await;
        let root = node.timeline(TENANT, shard(), ROOT).unwrap();
        root.put_file(SETTINGS.to_owned(), Some(marker(FILE))).unwrap();
        let old = write_page(&root, OLD_PAGE).await;
        let new = write_page(&root, NEW_PAGE).await;
        let at = Parent {
            timeline: ROOT,
            lsn: old,
        };
        let specs = [spec(ROOT, None, cluster), spec(CHILD, Some(at), cluster)];
        node.attach(attachment(shard(), 1, &specs)).await.unwrap();
        // Compaction leaves history, and obsolete layers that only older manifests name.
        wait_until("compaction", || {
            root.sizes().partitions > 0 && root.sizes().level0 < 4
        });
        Tenant {
            node,
            root,
            specs,
            old,
            new,
        }
    }

    /// A secondary that has the tenant's hot layers.
    async fn secondary(&self, tenant: &Tenant) -> Arc<Node> {
        read_page(&tenant.root, tenant.new).await.unwrap();
        tenant.root.remember_recent(Vec::new()).await;
        let node = self.node("secondary");
        node.set_secondaries(HashSet::from([(TENANT, shard())]));
        wait_until("the hot layers", || {
            let status = &node.secondaries()[0];
            status.local_layers > 0 && status.local_layers == status.hot_layers
        });
        node
    }

    fn assert_no_plaintext(&self) {
        for seed in [OLD_PAGE, NEW_PAGE, FILE] {
            assert!(!has_marker(self.home.path(), seed), "marker {seed}");
        }
        let mut layers = files(&self.path("bucket"));
        layers.retain(|path| path.parent().unwrap().ends_with(paths::LAYERS));
        assert!(!layers.is_empty());
        for path in layers {
            assert!(container::is_sealed(&fs::read(&path).unwrap()), "{path:?}");
        }
    }
}

impl Tenant {
    async fn assert_served_by(&self, node: &Node, shard: ShardIdentity) {
        let [root, child] = [ROOT, CHILD].map(|id| node.timeline(TENANT, shard, id).unwrap());
        assert_eq!(read_page(&root, self.new).await.unwrap(), marker(NEW_PAGE));
        assert_eq!(read_page(&root, self.old).await.unwrap(), marker(OLD_PAGE));
        assert_eq!(read_page(&child, self.old).await.unwrap(), marker(OLD_PAGE));
        let file = child.catalogue(|catalogue| catalogue.file(SETTINGS, self.old));
        assert_eq!(file, Some(marker(FILE)));
        let metrics = &node.disk.metrics;
        assert_eq!((metrics.repairs.get(), metrics.repair_failures.get()), (0, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_file_has_the_marker_through_compaction_split_and_detach() {
    split_and_detach(World::new()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_renamed_copies_of_a_split_are_encrypted() {
    let world = World::new();
    let interrupted = format!("scrub/deleting-tenants-{TENANT}-shards-0-2-pageserver-9-all");
    world.store.put(&interrupted, Bytes::new()).await.unwrap();
    split_and_detach(world).await;
}

async fn split_and_detach(world: World) {
    world.encrypt(true);
    let tenant = world.tenant().await;
    let secondary = world.secondary(&tenant).await;
    tenant.assert_served_by(&tenant.node, shard()).await;

    let half = ShardIdentity::new(0, ShardCount::new(2).unwrap()).unwrap();
    let (node, new, old) = (world.node("half"), (TENANT, half), (TENANT, shard()));
    while !node
        .fill_shard(new, Generation(2), old, vec![ROOT, CHILD])
        .await
        .unwrap()
        .done
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tenant.node.retire_shard(old, Generation(1)).await.unwrap();
    node.attach(attachment(half, 2, &tenant.specs)).await.unwrap();
    node.take_over(new, Generation(2), old).await.unwrap();
    tenant.assert_served_by(&node, half).await;

    wait_until("the detach", || {
        node.detach_timeline(new, Generation(2), CHILD).unwrap().done
    });
    for node in [&node, &tenant.node, &secondary] {
        node.stop().await;
    }
    let last = world.node("last");
    last.attach(attachment(half, 3, &tenant.specs)).await.unwrap();
    tenant.assert_served_by(&last, half).await;
    last.stop().await;
    world.assert_no_plaintext();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_existing_tenant_is_encrypted_in_the_background() {
    let world = World::new();
    let tenant = world.tenant().await;
    let secondary = world.secondary(&tenant).await;
    for seed in [OLD_PAGE, NEW_PAGE, FILE] {
        assert!(has_marker(&world.path("first"), seed) && has_marker(&world.path("bucket"), seed));
    }
    assert!(has_marker(&world.path("secondary"), NEW_PAGE));
    assert!(tenant.node.plaintext_remaining(TENANT).await.is_err());
    let originals = files(&world.path("bucket")).into_iter();
    let originals = originals.filter(|path| path.parent().unwrap().ends_with(paths::LAYERS));
    let originals: Vec<_> = originals.map(|path| (fs::read(&path).unwrap(), path)).collect();
    assert!(originals.len() > tenant.root.sizes().layers, "some are obsolete");
    let (content, layer) = &originals[0];
    fs::write(format!("{}#7", layer.display()), content).unwrap(); // What a crash leaves of an upload.

    world.encrypt(false);
    assert!(tenant.node.plaintext_remaining(TENANT).await.unwrap() > 0);
    let finished = async {
        for node in [&tenant.node, &secondary] {
            while node.plaintext_remaining(TENANT).await.unwrap() > 0 {
                tenant.assert_served_by(&tenant.node, shard()).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(90), finished)
        .await
        .unwrap();
    assert!(!tenant.root.local_layers().is_empty(), "the cache stays warm");
    world.encrypt(true);
    tenant.assert_served_by(&tenant.node, shard()).await;
    tenant.node.stop().await;
    secondary
        .attach(attachment(shard(), 2, &tenant.specs))
        .await
        .unwrap();
    tenant.assert_served_by(&secondary, shard()).await;
    secondary.stop().await;
    world.assert_no_plaintext();

    for (content, path) in originals {
        fs::write(path, content).unwrap();
    }
    let downgraded = world
        .node("last")
        .attach(attachment(shard(), 3, &tenant.specs))
        .await;
    let error = downgraded.unwrap_err().to_string();
    assert!(error.contains("requires encryption"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_timelines_are_encrypted_too() {
    let world = World::new();
    let node = world.tenant().await.node;
    node.keep_disk_within_bounds();
    node.close_idle_timelines(0);
    wait_until("both timelines to close", || node.timelines().is_empty());
    world.encrypt(false);
    let finished = async {
        while node.plaintext_remaining(TENANT).await.unwrap() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), finished)
        .await
        .unwrap();
    node.stop().await;
    for place in ["first", "bucket"] {
        assert!(
            [OLD_PAGE, NEW_PAGE, FILE]
                .iter()
                .all(|seed| !has_marker(&world.path(place), *seed))
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_key_pauses_the_tenant_and_is_not_corruption() {
    let world = World::new();
    world.encrypt(true);
    let tenant = world.tenant().await;
    let (node, root) = (&tenant.node, &tenant.root);
    let cached = || {
        root.page_with(&node.pages, &PAGE, tenant.new)
            .map(|(page, _)| page)
    };
    for _ in 0..3 {
        root.obtaining(cached).await.unwrap();
    }
    world
        .keyring
        .set(TENANT, Err(KeyError::Revoked("disabled".to_owned())));
    let error = cached().unwrap_err();
    assert!(
        error.may_pass() && error.to_string().contains("revoked"),
        "{error}"
    );
    let request = v1::GetConfigurationRequest {
        timeline: Some(convert::timeline_ref(TENANT, ROOT)),
        with_files: true,
    };
    let service = PageService::new(node.clone());
    let refused = service
        .get_configuration(tonic::Request::new(request))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");

    let end = Lsn(tenant.new.0 + 1024);
    let address = safekeeper::with_record(tenant.new, end, 512).await;
    attach_to(node, tenant.specs[0].cluster, vec![address]).await;
    wait_until("the feed to wake", || !root.is_dormant());
    assert!(wait_for(root, end, Duration::from_millis(300)).await.is_err());
    world.encrypt(true);
    wait_until("ingest to resume", || root.last_record() == end);
    assert_eq!(root.stopped(), None);
    tenant.assert_served_by(node, shard()).await;
    node.stop().await;

    // After a restart the keyring may not know the tenant yet.
    world.keyring.set(TENANT, Ok(Access::Plain));
    let elsewhere = world.node("other");
    let refused = elsewhere.attach(attachment(shard(), 1, &tenant.specs)).await;
    assert!(refused.unwrap_err().to_string().contains("given no key"));
    assert_eq!(elsewhere.disk.metrics.repair_failures.get(), 0);
    let again = world.node("first");
    again.resume(Duration::ZERO);
    wait_until("the first attempt", || again.still_opening() == 0);
    assert!(again.timelines().is_empty());
    world.encrypt(true);
    wait_until("the timelines to open", || again.timelines().len() == 2);
    tenant.assert_served_by(&again, shard()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_altered_file_is_repaired_and_an_object_of_another_place_is_refused() {
    let world = World::new();
    world.encrypt(true);
    let tenant = world.tenant().await;
    tenant.node.stop().await;
    for path in files(&world.path("first/shards")) {
        let mut content = fs::read(&path).unwrap();
        // Large layers still open, and fail when a block is read; small ones fail to open.
        for at in (5000..content.len().saturating_sub(5000)).step_by(4096) {
            content[at] ^= 1;
        }
        if content.len() < 20_000 {
            content[container::HEADER_BYTES] ^= 1;
        }
        fs::write(path, content).unwrap();
    }
    let node = world.node("first");
    node.attach(attachment(shard(), 2, &tenant.specs)).await.unwrap();
    let root = node.timeline(TENANT, shard(), ROOT).unwrap();
    assert_eq!(read_page(&root, tenant.new).await.unwrap(), marker(NEW_PAGE));
    assert!(node.disk.metrics.repairs.get() > 0);
    node.stop().await;

    // The same names and the same tenant key, under another timeline.
    let other = TimelineId([9; 16]);
    let directory = |id| world.path("bucket").join(paths::timeline(TENANT, shard(), id));
    fs::rename(directory(ROOT), directory(other)).unwrap();
    let moved = [spec(other, None, tenant.specs[0].cluster)];
    let refused = world.node("last").attach(attachment(shard(), 3, &moved)).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("cannot unwrap the data key"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_waits_on_disk_encrypted() {
    let cluster = Cluster::init();
    let data = cluster.data_dir();
    fs::write(data.join(SETTINGS), marker(FILE)).unwrap();
    // The databases would only make it slower.
    let mut sent = files(&data);
    sent.retain(|path| !path.starts_with(data.join("base")));
    for encrypted in [false, true] {
        let (world, stop) = (World::new(), CancellationToken::new());
        if encrypted {
            world.encrypt(true);
        }
        let (config, keyring, mut registry) = (
            config(&world.path("node")),
            world.keyring.clone(),
            Registry::default(),
        );
        let server =
            Pageserver::start_with_keyring(config, Managers::default(), keyring, &mut registry, stop.clone());
        let server = server.await.unwrap();
        let (node, address) = (server.node(), server.address().unwrap().to_string());
        let served = tokio::spawn(server.serve());
        let mut client = PageserverClient::new(connect(&address).await.unwrap());
        let (messages, receiver) = tokio::sync::mpsc::channel(4);
        let imported =
            tokio::spawn(async move { client.import_timeline(ReceiverStream::new(receiver)).await });
        let send = |message| {
            messages.send(v1::ImportMessage {
                message: Some(message),
            })
        };
        let start = v1::ImportStart {
            shard: Some(convert::shard_ref(TENANT, shard())),
            generation: 1,
            timeline: ROOT.0.to_vec().into(),
        };
        send(Message::Start(start)).await.unwrap();
        for path in &sent {
            let content = fs::read(path).unwrap();
            let chunk = |offset: usize, piece: &[u8]| v1::FileChunk {
                path: path.strip_prefix(&data).unwrap().to_str().unwrap().to_owned(),
                offset: offset as u64,
                data: Bytes::copy_from_slice(piece),
                file_bytes: content.len() as u64,
                last: piece.is_empty(),
                ..Default::default()
            };
            for (index, piece) in content.chunks(1 << 16).enumerate() {
                if piece.iter().any(|byte| *byte != 0) {
                    send(Message::Chunk(chunk(index << 16, piece))).await.unwrap();
                }
            }
            send(Message::Chunk(chunk(content.len(), &[]))).await.unwrap();
        }
        let is_spooled = |path: &PathBuf| {
            path.ends_with(SETTINGS) && fs::metadata(path).is_ok_and(|file| file.len() == PAGE_SIZE as u64)
        };
        wait_until("the spool", || files(world.home.path()).iter().any(is_spooled));
        assert_eq!(has_marker(world.home.path(), FILE), !encrypted);
        drop(messages);
        let identity = imported.await.unwrap().unwrap().into_inner().cluster.unwrap();
        let identity = lakebed_pageserver::manifest::Cluster {
            system_identifier: identity.system_identifier,
            postgres_major: identity.postgres_major.try_into().unwrap(),
            wal_segment_bytes: identity.wal_segment_bytes,
            data_checksums: identity.data_checksums,
        };
        attach_to(&node, identity, Vec::new()).await;
        let root = node.timeline(TENANT, shard(), ROOT).unwrap();
        let lsn = root.last_record();
        assert_eq!(
            root.catalogue(|catalogue| catalogue.file(SETTINGS, lsn)),
            Some(marker(FILE))
        );
        assert_eq!(
            read_page(&root, lsn).await.unwrap(),
            fs::read(data.join("pg_xact/0000")).unwrap()
        );
        stop.cancel();
        served.await.unwrap().unwrap();
    }
}
