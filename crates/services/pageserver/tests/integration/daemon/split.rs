//! A shard that is split off, and what happens meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_pageserver::import::Circumstances;
use lakebed_pageserver::manifest::{Parent, Place};
use lakebed_pageserver::node::{Attachment, Node, NodeError, TimelineSpec};
use lakebed_pageserver::timeline::Changes;
use lakebed_types::{Generation, Lsn, PageKey, ShardCount, ShardIdentity, SlruKind, TimelineId};

use crate::daemon::deletion::{Family, node, spec};
use crate::daemon::node::{TENANT, TIMELINE as MAIN, shard};
use crate::timelines::model::faulty::Faulty;

const LATE: TimelineId = TimelineId([3; 16]);

fn half() -> ShardIdentity {
    ShardIdentity::new(0, ShardCount::new(2).unwrap()).unwrap()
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

async fn fill(node: &Arc<Node>, generation: u64, timelines: &[TimelineId]) {
    let (new, old) = ((TENANT, half()), (TENANT, shard()));
    let fill = || node.fill_shard(new, Generation(generation), old, timelines.to_vec());
    while !fill().await.unwrap().done {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// The branch is made after its parent was copied, so the copy of the branch begins where that of its parent has not been yet.
#[tokio::test]
async fn a_branch_that_was_made_during_a_split_waits_for_its_parent() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let old = node(&home.path().join("1"), &store);
    let cluster = lakebed_pgtest::Cluster::init();
    let data = cluster.data_dir();
    let imported = old.import(
        (TENANT, shard()),
        Generation(1),
        MAIN,
        &data,
        Circumstances::default(),
    );
    let taken = imported.await.unwrap();
    let main = spec(MAIN, None, taken.cluster);
    old.attach(attachment(shard(), 1, std::slice::from_ref(&main)))
        .await
        .unwrap();
    let new = node(&home.path().join("2"), &store);
    fill(&new, 2, &[MAIN]).await;

    let lsn = Lsn(taken.start.0 + 64);
    let written = old.timeline(TENANT, shard(), MAIN).unwrap();
    written.publish(Changes::default(), lsn);
    let at = Parent { timeline: MAIN, lsn };
    let timelines = [main, spec(LATE, Some(at), taken.cluster)];
    old.attach(attachment(shard(), 1, &timelines)).await.unwrap();
    // Its owner restarts.
    let new = node(&home.path().join("2"), &store);
    fill(&new, 2, &[MAIN, LATE]).await;

    let attached = new.attach(attachment(half(), 2, &timelines));
    let parent_goes_on = async {
        let parent = loop {
            match new.timeline(TENANT, half(), MAIN) {
                Ok(parent) => break parent,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        assert!(parent.last_record() < lsn);
        // Somebody waits for WAL.
        parent.complaint().await;
        let late = new.timeline(TENANT, half(), LATE);
        assert!(matches!(late, Err(NodeError::NoTimeline(LATE))), "{late:?}");
        parent.publish(Changes::default(), lsn);
    };
    let both = async { tokio::join!(attached, parent_goes_on) };
    let (attached, ()) = tokio::time::timeout(std::time::Duration::from_secs(60), both)
        .await
        .expect("the branch is opened once its parent is there, and asks for it");
    attached.unwrap();
    assert_eq!(new.timeline(TENANT, half(), LATE).unwrap().last_record(), lsn);
}

#[tokio::test]
async fn each_branch_has_its_own_settings_after_a_split() {
    const SETTINGS: &str = "postgresql.auto.conf";
    const HBA: &str = "pg_hba.conf";
    const CHILD: TimelineId = TimelineId([5; 16]);
    let Family {
        home,
        store,
        node: old,
        mut timelines,
    } = Family::new().await;
    let put = async |timeline, path: &str, content: Option<&'static str>| {
        let timeline = old.timeline(TENANT, shard(), timeline).unwrap();
        timeline
            .put_file(path.to_owned(), content.map(Bytes::from))
            .unwrap();
        timeline.flush().await.unwrap();
    };
    let lsn = timelines[1].parent.unwrap().lsn;
    let files = |node: &Arc<Node>, shard, timeline| {
        let timeline = node.timeline(TENANT, shard, timeline).unwrap();
        [SETTINGS, HBA].map(|path| timeline.catalogue(|catalogue| catalogue.file(path, lsn)))
    };
    let early = timelines[1].timeline;
    let before = files(&old, shard(), early);
    let new = node(&home.path().join("new"), &store);
    fill(&new, 2, &[MAIN, early]).await;

    // All as of the same LSN. One branch was there before, another one is made after the change.
    put(MAIN, SETTINGS, Some("work_mem = '1GB'")).await;
    put(MAIN, HBA, None).await;
    timelines.push(spec(CHILD, timelines[1].parent, timelines[0].cluster));
    old.attach(attachment(shard(), 1, &timelines)).await.unwrap();
    put(CHILD, HBA, Some("local all all trust")).await;
    let all = [MAIN, early, CHILD];
    let expected = all.map(|timeline| files(&old, shard(), timeline));
    // Who begins there later gets what there was then.
    let main = old.timeline(TENANT, shard(), MAIN).unwrap();
    main.publish(Changes::default(), Lsn(lsn.0 + 64));
    put(MAIN, SETTINGS, Some("work_mem = '2GB'")).await;
    assert_eq!(expected[1], before);
    assert!(expected[0] != before && expected[2] != expected[0]);

    old.retire_shard((TENANT, shard()), Generation(1)).await.unwrap();
    new.attach(attachment(half(), 2, &timelines)).await.unwrap();
    let main = new.timeline(TENANT, half(), MAIN).unwrap();
    main.publish(Changes::default(), Lsn(lsn.0 + 128));
    let taken_over = new.take_over((TENANT, half()), Generation(2), (TENANT, shard()));
    taken_over.await.unwrap();
    let next = node(&home.path().join("next"), &store);
    next.attach(attachment(half(), 3, &timelines)).await.unwrap();
    for node in [&new, &next] {
        assert_eq!(all.map(|timeline| files(node, half(), timeline)), expected);
        let main = node.timeline(TENANT, half(), MAIN).unwrap();
        let newest = main.catalogue(|catalogue| catalogue.file(SETTINGS, main.last_record()));
        assert_eq!(newest.as_deref(), Some(&b"work_mem = '2GB'"[..]));
    }
}

#[tokio::test]
async fn late_manifests_of_an_aborted_split_are_replaced() {
    let mut family = Family::new().await;
    let all = [MAIN, family.timelines[1].timeline];
    let new = node(&family.home.path().join("new"), &family.store);
    fill(&new, 2, &all).await;
    let mut late = Vec::new();
    for timeline in all {
        let place = Place::new(&family.store, TENANT, half(), timeline);
        late.push((place.latest(Generation(2)).await.unwrap().unwrap(), place));
    }
    new.drop_shard((TENANT, half()), Generation(3)).await.unwrap();
    // The root's names deleted layers, and the branch's will name a former parent.
    for (manifest, place) in &late {
        place.write((Generation(2), 1), manifest).await.unwrap();
    }
    while !family
        .node
        .detach_timeline((TENANT, shard()), Generation(1), all[1])
        .unwrap()
        .done
    {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    family.timelines[1].parent = None;

    fill(&new, 4, &all).await;
    new.attach(attachment(half(), 4, &family.timelines))
        .await
        .unwrap();
    for (manifest, place) in late {
        let timeline = new.timeline(TENANT, half(), place.timeline()).unwrap();
        timeline
            .obtaining(|| timeline.control(manifest.start))
            .await
            .unwrap();
        assert_eq!(place.list().await.unwrap()[0].0, (Generation(4), 1));
    }
}

/// To other nodes, a pageserver whose requests have stopped may be frozen in any of them.
#[tokio::test]
async fn a_split_is_repeated_safely_wherever_the_drop_of_the_last_was_interrupted() {
    let family = Family::new().await;
    family.node.stop().await;
    let mut marked = 0;
    for requests in 1.. {
        let objects = Arc::default();
        let frozen = Faulty::new(&objects, 0, None);
        let store = Faulty::new(&objects, 0, None).store();
        for path in family.store.list("tenants").await.unwrap() {
            store
                .put(&path, family.store.get(&path).await.unwrap())
                .await
                .unwrap();
        }
        let start = |name, store| node(&family.home.path().join(format!("{name}-{requests}")), store);
        let (new, to) = (start("new", &store), Place::new(&store, TENANT, half(), MAIN));
        new.turns.pause(true);
        fill(&new, 2, &[MAIN]).await;
        let aborted = store.list(to.directory()).await.unwrap();
        frozen.faults.lock().unwrap().dies_in = Some(requests);
        let (key, frozen) = ((TENANT, half()), frozen.store());
        let is_dropped = start("frozen", &frozen)
            .drop_shard(key, Generation(3))
            .await
            .is_ok();
        let is_empty = store.list(to.directory()).await.unwrap().is_empty();
        let may_delete = !store.list("scrub").await.unwrap().is_empty();
        assert!(!(is_dropped && may_delete));
        assert!(may_delete || is_empty || marked == 0, "after {requests} requests");
        marked += u32::from(may_delete);
        // Renaming is slow, and most of the requests change nothing.
        if may_delete && requests % 3 != 0 {
            continue;
        }
        if requests % 2 == 0 {
            start("restarted", &store)
                .drop_shard(key, Generation(3))
                .await
                .unwrap();
        }

        fill(&new, 4, &[MAIN]).await;
        let manifest = to.latest(Generation(4)).await.unwrap().unwrap();
        for desc in manifest.map.layers() {
            assert!(manifest.map.is_copy(desc.id));
            assert_eq!(
                desc.id.generation > Generation(1),
                may_delete,
                "after {requests} requests"
            );
        }
        if may_delete {
            store.delete_all(aborted).await.unwrap();
        }
        // A drop that begins now finds the new owner.
        start("thawed", &store)
            .drop_shard(key, Generation(3))
            .await
            .unwrap_err();
        new.attach(attachment(half(), 4, &family.timelines[..1]))
            .await
            .unwrap();
        let timeline = new.timeline(TENANT, half(), MAIN).unwrap();
        let (kind, page) = (SlruKind::Clog, 0);
        timeline
            .obtaining(|| timeline.page(&PageKey::Slru { kind, page }, manifest.start))
            .await
            .unwrap();
        new.stop().await;
        if is_dropped {
            break;
        }
    }
    assert!(marked > 5, "{marked}");
}
