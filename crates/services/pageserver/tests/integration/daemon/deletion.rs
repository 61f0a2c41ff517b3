//! A timeline that is given up leaves nothing behind, and goes only when nothing needs it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lakebed_blobstore::{BlobStore, paths};
use lakebed_pageserver::daemon::Managers;
use lakebed_pageserver::import::Circumstances;
use lakebed_pageserver::manifest::{Cluster, Parent, Place};
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Attachment, Node, NodeError, TimelineSpec};
use lakebed_pageserver::timeline::Changes;
use lakebed_pageserver::timeline::history::Kept;
use lakebed_types::{Generation, Lsn, ShardIdentity, TenantId, TimelineId};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::daemon::node::{TENANT, TIMELINE as ROOT, config, shard};

const CHILD: TimelineId = TimelineId([3; 16]);

fn key() -> (TenantId, ShardIdentity) {
    (TENANT, shard())
}

pub fn node(directory: &Path, store: &BlobStore) -> Arc<Node> {
    std::fs::create_dir_all(directory).unwrap();
    let metrics = Metrics::register(&mut Registry::default());
    let stop = CancellationToken::new();
    Node::new(
        config(directory),
        Managers::default(),
        store.clone(),
        metrics,
        stop,
    )
}

pub fn spec(timeline: TimelineId, parent: Option<Parent>, cluster: Cluster) -> TimelineSpec {
    TimelineSpec {
        timeline,
        parent,
        cluster,
        safekeepers: Vec::new(),
        kept: Kept::default(),
        images: lakebed_types::ImageBounds::default(),
    }
}

async fn attach(node: &Arc<Node>, generation: u64, timelines: Vec<TimelineSpec>) {
    let (tenant, shard) = key();
    let attachment = Attachment {
        tenant,
        shard,
        generation: Generation(generation),
        timelines,
        retired: false,
    };
    node.attach(attachment).await.unwrap();
}

async fn objects(store: &BlobStore, timeline: TimelineId) -> usize {
    let listed = store.list(&paths::timeline(TENANT, key().1, timeline)).await;
    listed.unwrap().len()
}

async fn branches(node: &Node, store: &BlobStore) -> Vec<(TimelineId, Lsn)> {
    let place = Place::new(store, TENANT, key().1, ROOT);
    let manifest = place.latest(Generation(9)).await.unwrap().unwrap();
    let known = node.timeline(TENANT, key().1, ROOT).unwrap().kept_history();
    assert_eq!(known.branches, manifest.branches);
    manifest.branches.into_iter().collect()
}

#[tokio::test]
async fn a_timeline_goes_with_its_objects_once_nothing_branches_from_it() {
    let home = tempfile::tempdir().unwrap();
    let store = BlobStore::open("memory:").unwrap();
    let cluster = lakebed_pgtest::Cluster::init();
    let first = node(&home.path().join("1"), &store);
    let data = cluster.data_dir();
    let imported = first.import(key(), Generation(1), ROOT, &data, Circumstances::default());
    let taken = imported.await.unwrap();
    let at = Parent {
        timeline: ROOT,
        lsn: taken.start,
    };
    let root = || spec(ROOT, None, taken.cluster);
    let child = || spec(CHILD, Some(at), taken.cluster);
    attach(&first, 1, vec![root(), child()]).await;
    assert_eq!(branches(&first, &store).await, [(CHILD, at.lsn)]);

    let refused = first.delete_timeline(key(), Generation(1), ROOT).await;
    let hangs = matches!(&refused, Err(NodeError::HasBranch { child, .. }) if *child == CHILD);
    assert!(hangs, "{refused:?}");
    let refused = first.delete_timeline(key(), Generation(2), CHILD).await;
    assert!(
        matches!(refused, Err(NodeError::StaleGeneration { .. })),
        "{refused:?}"
    );

    // After a restart the child is not attached any more, since it is being deleted; its parent remembers it.
    let second = node(&home.path().join("2"), &store);
    attach(&second, 2, vec![root()]).await;
    let refused = second.delete_timeline(key(), Generation(2), ROOT).await;
    assert!(matches!(refused, Err(NodeError::HasBranch { .. })), "{refused:?}");
    // The owner before deletes nothing.
    let served = first.timeline(TENANT, key().1, CHILD).unwrap();
    attach(&second, 2, vec![root(), child()]).await;
    let refused = first.delete_timeline(key(), Generation(1), CHILD).await;
    assert!(matches!(refused, Err(NodeError::Timeline(_))), "{refused:?}");
    assert!(objects(&store, CHILD).await > 0);
    assert!(
        served.check_kept(at.lsn).is_err(),
        "it is not read any more either way"
    );
    // What it stores after the deletion is another matter.
    first.stop().await;

    second.delete_timeline(key(), Generation(2), CHILD).await.unwrap();
    assert_eq!(objects(&store, CHILD).await, 0);
    assert_eq!(branches(&second, &store).await, []);
    // A repeat, as after a lost answer.
    second.delete_timeline(key(), Generation(2), CHILD).await.unwrap();
    second.delete_timeline(key(), Generation(2), ROOT).await.unwrap();
    assert_eq!(objects(&store, ROOT).await, 0);
    assert!(second.timelines().is_empty());
}

#[tokio::test]
async fn an_import_is_refused_after_its_deletion_and_after_other_data() {
    let (family, other) = (Family::new().await, lakebed_pgtest::Cluster::init());
    let (data, [purged, new]) = (other.data_dir(), [4, 5].map(|byte| TimelineId([byte; 16])));
    let import = |timeline| {
        family
            .node
            .import(key(), Generation(1), timeline, &data, Circumstances::default())
    };
    family
        .node
        .delete_timeline(key(), Generation(1), purged)
        .await
        .unwrap();
    let mut accepted = Vec::new();
    for timeline in [purged, ROOT, new, new] {
        accepted.push(import(timeline).await.is_ok());
    }
    assert_eq!(
        (accepted, objects(&family.store, purged).await),
        (vec![false, false, true, true], 0)
    );
}

/// A root with a branch, attached at the first generation.
pub struct Family {
    pub home: tempfile::TempDir,
    pub store: BlobStore,
    pub node: Arc<Node>,
    pub timelines: Vec<TimelineSpec>,
}

impl Family {
    pub async fn new() -> Family {
        let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
        let node = node(&home.path().join("1"), &store);
        let cluster = lakebed_pgtest::Cluster::init();
        let data = cluster.data_dir();
        let imported = node.import(key(), Generation(1), ROOT, &data, Circumstances::default());
        let taken = imported.await.unwrap();
        let at = Parent {
            timeline: ROOT,
            lsn: taken.start,
        };
        let timelines = vec![
            spec(ROOT, None, taken.cluster),
            spec(CHILD, Some(at), taken.cluster),
        ];
        attach(&node, 1, timelines.clone()).await;
        Family {
            home,
            store,
            node,
            timelines,
        }
    }
}

/// As after a power cut, when the disk has an old list of what is attached.
#[tokio::test]
async fn a_deleted_branch_does_not_come_back_with_an_old_list() {
    let family = Family::new().await;
    let (tenant, shard) = key();
    let list = serde_json::to_vec(&[Attachment {
        tenant,
        shard,
        generation: Generation(1),
        timelines: family.timelines.clone(),
        retired: false,
    }]);
    let deleted = family.node.delete_timeline(key(), Generation(1), CHILD).await;
    deleted.unwrap();
    // Its compaction would write manifests at the same generation as the next node.
    family.node.stop().await;
    let directory = family.home.path().join("2");
    let again = node(&directory, &family.store);
    std::fs::write(directory.join("attachments.json"), list.unwrap()).unwrap();
    again.resume(Duration::ZERO);
    let gone = again.find(TENANT, key().1, CHILD).await;
    assert!(matches!(gone, Err(NodeError::NoTimeline(CHILD))), "{gone:?}");
    assert_eq!(objects(&family.store, CHILD).await, 0);
    assert_eq!(branches(&again, &family.store).await, []);
    let deleted = again.delete_timeline(key(), Generation(1), ROOT).await;
    deleted.unwrap();
}

#[tokio::test]
async fn what_a_former_owner_stores_after_a_deletion_holds_up_nobody() {
    let family = Family::new().await;
    let next = node(&family.home.path().join("2"), &family.store);
    attach(&next, 2, family.timelines.clone()).await;
    next.delete_timeline(key(), Generation(2), CHILD).await.unwrap();
    // It was away, and finds nobody of a higher generation.
    let former = family.node.timeline(TENANT, key().1, CHILD).unwrap();
    former.publish(Changes::default(), Lsn(former.last_record().0 + 8));
    former.flush().await.unwrap();
    assert!(objects(&family.store, CHILD).await > 0);
    next.drop_shard(key(), Generation(2)).await.unwrap();
    assert_eq!(objects(&family.store, CHILD).await, 0);
}

/// A controller that steps down gives up its calls.
#[tokio::test]
async fn a_deletion_that_nobody_waits_for_any_more_comes_to_its_end() {
    let family = Family::new().await;
    let (node, store) = (&family.node, &family.store);
    {
        let mut deletion = std::pin::pin!(node.delete_timeline(key(), Generation(1), CHILD));
        let begun = futures::poll!(deletion.as_mut());
        assert!(begun.is_pending());
    }
    // Changes wait for each other.
    let refused = node.delete_timeline(key(), Generation(9), CHILD).await;
    assert!(
        matches!(refused, Err(NodeError::StaleGeneration { .. })),
        "{refused:?}"
    );
    assert_eq!(objects(store, CHILD).await, 0);
    assert_eq!(branches(node, store).await, []);
}

#[tokio::test]
async fn a_branch_keeps_its_settings_when_those_of_its_parent_change() {
    const SETTINGS: &str = "postgresql.auto.conf";
    const GRANDCHILD: TimelineId = TimelineId([4; 16]);
    let settings = |node: &Arc<Node>, timeline| {
        let timeline = node.timeline(TENANT, key().1, timeline).unwrap();
        timeline.catalogue(|catalogue| catalogue.file(SETTINGS, timeline.last_record()))
    };
    let put = async |node: &Arc<Node>, timeline, content: &'static str| {
        let timeline = node.timeline(TENANT, key().1, timeline).unwrap();
        let content = Some(Bytes::from(content));
        timeline.put_file(SETTINGS.to_owned(), content).unwrap();
        timeline.flush().await.unwrap();
    };
    let family = Family::new().await;
    let mut timelines = family.timelines.clone();
    let lsn = timelines[1].parent.unwrap().lsn;
    let at = Parent { timeline: CHILD, lsn };
    timelines.push(spec(GRANDCHILD, Some(at), timelines[0].cluster));
    attach(&family.node, 1, timelines.clone()).await;
    let before = settings(&family.node, CHILD);
    assert!(before.is_some());

    // No WAL comes in between, so everything is stored as of the branch point; and the branches need not be open.
    let alone = node(&family.home.path().join("2"), &family.store);
    attach(&alone, 2, timelines[..1].to_vec()).await;
    for content in ["work_mem = '1GB'", "work_mem = '2GB'"] {
        put(&alone, ROOT, content).await;
    }
    let next = node(&family.home.path().join("3"), &family.store);
    attach(&next, 3, timelines.clone()).await;
    assert_eq!(settings(&next, ROOT).as_deref(), Some(&b"work_mem = '2GB'"[..]));
    assert_eq!(settings(&next, CHILD), before);
    assert_eq!(settings(&next, GRANDCHILD), before);

    // What a branch changes is its own matter.
    put(&next, CHILD, "work_mem = '3GB'").await;
    let last = node(&family.home.path().join("4"), &family.store);
    attach(&last, 4, timelines).await;
    assert_eq!(settings(&last, CHILD).as_deref(), Some(&b"work_mem = '3GB'"[..]));
    assert_eq!(settings(&last, GRANDCHILD), before);

    // Once the branches are gone nothing is kept for them.
    for timeline in [GRANDCHILD, CHILD] {
        last.delete_timeline(key(), Generation(4), timeline)
            .await
            .unwrap();
    }
    let root = last.timeline(TENANT, key().1, ROOT).unwrap();
    let kept = root.catalogue(|catalogue| catalogue.files_below(".lakebed/branch/", Lsn::MAX).count());
    assert_eq!(kept, 0);
}

#[tokio::test]
async fn a_late_creation_does_not_bring_back_a_deleted_branch() {
    use lakebed_proto::fence::{issued, request};
    use lakebed_proto::v1::pageserver_server::Pageserver;
    use lakebed_proto::{convert, v1};

    let family = Family::new().await;
    let service = lakebed_pageserver::service::PageService::new(family.node.clone());
    let (shard, child) = (Some(convert::shard_ref(TENANT, key().1)), &family.timelines[1]);
    let creation = v1::CreatePageserverTimelineRequest {
        shard: shard.clone(),
        generation: 1,
        timeline: Some(v1::PageserverTimeline {
            timeline: CHILD.0.to_vec().into(),
            parent: ROOT.0.to_vec().into(),
            branch_lsn: child.parent.unwrap().lsn.0,
            cluster: Some(v1::ClusterIdentity {
                system_identifier: child.cluster.system_identifier,
                postgres_major: 15,
                wal_segment_bytes: child.cluster.wal_segment_bytes,
                data_checksums: false,
            }),
            ..Default::default()
        }),
    };
    let deletion = v1::DeletePageserverTimelineRequest {
        shard,
        generation: 1,
        timeline: CHILD.0.to_vec().into(),
    };
    let create = |token| service.create_timeline(request(creation.clone(), token));
    let delete = |token| service.delete_timeline(request(deletion.clone(), token));

    let first = issued(&create(Default::default()).await.unwrap_err()).unwrap();
    create(first).await.unwrap();
    let second = issued(&delete(Default::default()).await.unwrap_err()).unwrap();
    delete(second).await.unwrap();
    assert!(issued(&create(first).await.unwrap_err()).is_some());
    assert_eq!(objects(&family.store, CHILD).await, 0);
    assert_eq!(branches(&family.node, &family.store).await, []);
}

/// As when a split copies the parent before a detach, and the branch after it.
#[tokio::test]
async fn a_detached_branch_that_its_former_parent_still_names_does_not_block_it() {
    let Family {
        home,
        store,
        node: first,
        mut timelines,
    } = Family::new().await;
    let root = Place::new(&store, TENANT, shard(), ROOT);
    let before = root.latest(Generation(1)).await.unwrap().unwrap();
    while !first.detach_timeline(key(), Generation(1), CHILD).unwrap().done {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    first.stop().await;
    root.write((Generation(2), 1), &before).await.unwrap();

    let next = node(&home.path().join("2"), &store);
    timelines[1].parent = None;
    attach(&next, 3, timelines.split_off(1)).await;
    next.delete_timeline(key(), Generation(3), ROOT).await.unwrap();
    assert_eq!(objects(&store, ROOT).await, 0);
    let child = next.timeline(TENANT, shard(), CHILD).unwrap();
    child.obtaining(|| child.control(before.start)).await.unwrap();
}

#[tokio::test]
async fn partial_uploads_are_deleted_with_their_timeline_or_shard() {
    let home = tempfile::tempdir().unwrap();
    let objects = home.path().join("objects");
    let store = BlobStore::open(&format!("file://{}", objects.display())).unwrap();
    let files = [
        (CHILD, "layers/1-2#1"),
        (CHILD, "recent#2"),
        (ROOT, "layers/1-2#1"),
    ]
    .map(|(timeline, name)| {
        let file = objects
            .join(paths::timeline(TENANT, shard(), timeline))
            .join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "rows").unwrap();
        file
    });
    let left = || files.each_ref().map(|file| file.exists());
    let node = node(&home.path().join("node"), &store);
    attach(&node, 1, Vec::new()).await;
    node.delete_timeline(key(), Generation(1), CHILD).await.unwrap();
    assert_eq!(left(), [false, false, true]);
    node.drop_shard(key(), Generation(1)).await.unwrap();
    assert_eq!(left(), [false; 3]);
}
