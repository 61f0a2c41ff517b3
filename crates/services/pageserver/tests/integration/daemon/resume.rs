//! A pageserver that starts anew serves what it has opened while it opens the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use lakebed_blobstore::{BlobStore, Limits, paths};
use lakebed_pageserver::manifest::{Parent, Place};
use lakebed_pageserver::node::{Attachment, NodeError};
use lakebed_pgtest::wait_until;
use lakebed_s3test::{CREDENTIALS, Fault, FaultyProxy, S3Server};
use lakebed_types::{Generation, TimelineId};

use crate::daemon::deletion::{Family, node, spec};
use crate::daemon::node::{TENANT, TIMELINE as ROOT, import, shard};

const CHILD: TimelineId = TimelineId([3; 16]);

fn open(endpoint: &str) -> BlobStore {
    let credentials = CREDENTIALS.map(|(key, value)| (key.to_owned(), value.to_owned()));
    // Requests are held up for as long as the test wants.
    let limits = Limits {
        attempts: 1000,
        ..Limits::default()
    };
    BlobStore::open_as(&S3Server::store(endpoint, "resume"), limits, credentials).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_asks_for_a_timeline_waits_for_no_other() {
    let (server, home) = (S3Server::start(), tempfile::tempdir().unwrap());
    let proxy = FaultyProxy::start(&server.address);
    let former = node(&home.path().join("1"), &open(&server.address));
    let cluster = lakebed_pgtest::Cluster::init();
    let taken = import(&former, &cluster.data_dir()).await;
    let at = Parent {
        timeline: ROOT,
        lsn: taken.start,
    };
    let attachment = Attachment {
        tenant: TENANT,
        shard: shard(),
        generation: Generation(1),
        timelines: vec![
            spec(CHILD, Some(at), taken.cluster),
            spec(ROOT, None, taken.cluster),
        ],
        retired: false,
    };
    former.attach(attachment.clone()).await.unwrap();
    former.stop().await;
    // With these copies, opening the child would need no request.
    std::fs::remove_dir_all(home.path().join("1/manifests")).unwrap();

    let held = Arc::new(AtomicBool::new(true));
    let (hold, child) = (held.clone(), CHILD.to_string());
    proxy.set(
        move |seen| match hold.load(Ordering::SeqCst) && seen.target.contains(&child) {
            true => Fault::Unavailable,
            false => Fault::None,
        },
    );
    let directory = home.path().join("1");
    let again = node(&directory, &open(&proxy.address));
    again.resume(Duration::ZERO);
    let root = again.find(TENANT, shard(), ROOT).await.unwrap();
    assert_eq!(root.identity.start, taken.start);
    assert_eq!(again.still_opening(), 1);
    let mut asked = Box::pin(again.catalogue_of(TENANT, CHILD));
    assert!((&mut asked).now_or_never().is_none(), "it waits");
    let mut changed = Box::pin(again.delete_timeline((TENANT, shard()), Generation(1), CHILD));
    assert!(
        (&mut changed).now_or_never().is_none(),
        "so does who changes the shard"
    );

    // Should the process end now, the next one still knows of both.
    let other = Attachment {
        tenant: lakebed_types::TenantId([9; 16]),
        timelines: Vec::new(),
        ..attachment
    };
    again.attach(other).await.unwrap();
    let list = std::fs::read(directory.join("attachments.json")).unwrap();
    let list: Vec<Attachment> = serde_json::from_slice(&list).unwrap();
    let mut listed: Vec<_> = list.iter().map(|shard| shard.timelines.len()).collect();
    listed.sort_unstable();
    assert_eq!(listed, [0, 2]);

    held.store(false, Ordering::SeqCst);
    assert_eq!(asked.await.unwrap().identity.timeline, CHILD);
    changed.await.unwrap();
    wait_until("everything to be open", || again.still_opening() == 0);
    assert!(again.find(TENANT, shard(), CHILD).await.is_err(), "deleted");
    again.stop().await;
}

#[tokio::test]
async fn a_branch_that_cannot_be_opened_holds_up_no_other() {
    const OTHER: TimelineId = TimelineId([5; 16]);
    let Family {
        home,
        store,
        node: former,
        mut timelines,
    } = Family::new().await;
    timelines.push(spec(OTHER, timelines[1].parent, timelines[0].cluster));
    let attachment = |generation| Attachment {
        tenant: TENANT,
        shard: shard(),
        generation: Generation(generation),
        timelines: timelines.clone(),
        retired: false,
    };
    former.attach(attachment(1)).await.unwrap();
    former.stop().await;
    let objects = store
        .list(&paths::timeline(TENANT, shard(), CHILD))
        .await
        .unwrap();
    for object in objects {
        store.put(&object, Bytes::from("no manifest")).await.unwrap();
    }
    let directory = home.path().join("2");
    let next = node(&directory, &store);
    let refused = next.attach(attachment(2)).await;
    let Err(NodeError::NotOpened(errors)) = &refused else {
        panic!("{refused:?}");
    };
    assert!(matches!(errors[..], [(CHILD, _)]), "{refused:?}");
    for timeline in [ROOT, OTHER] {
        next.timeline(TENANT, shard(), timeline).unwrap();
    }
    assert!(next.timeline(TENANT, shard(), CHILD).is_err());
    // It is tried again after a restart, too.
    next.stop().await;
    let list = std::fs::read(directory.join("attachments.json")).unwrap();
    let list: Vec<Attachment> = serde_json::from_slice(&list).unwrap();
    assert_eq!(list[0].timelines.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_is_read_opens_before_idle_ones() {
    const GRANDCHILD: TimelineId = TimelineId([4; 16]);
    let (server, home) = (S3Server::start(), tempfile::tempdir().unwrap());
    let proxy = FaultyProxy::start(&server.address);
    let former = node(&home.path().join("1"), &open(&server.address));
    let taken = import(&former, &lakebed_pgtest::Cluster::init().data_dir()).await;
    let branch = |timeline, parent| {
        let at = Parent {
            timeline: parent,
            lsn: taken.start,
        };
        spec(timeline, Some(at), taken.cluster)
    };
    // More than are opened at a time, and all before the one that is read.
    let idle: Vec<_> = (100..120).map(|number| TimelineId([number; 16])).collect();
    let mut timelines = vec![spec(ROOT, None, taken.cluster)];
    timelines.extend(idle.iter().map(|timeline| branch(*timeline, ROOT)));
    timelines.extend([branch(CHILD, ROOT), branch(GRANDCHILD, CHILD)]);
    let attachment = |generation| Attachment {
        tenant: TENANT,
        shard: shard(),
        generation: Generation(generation),
        timelines: timelines.clone(),
        retired: false,
    };
    former.attach(attachment(1)).await.unwrap();
    // A branch that was never written would open without a request.
    for timeline in &idle {
        let timeline = former.timeline(TENANT, shard(), *timeline).unwrap();
        timeline
            .put_file("file".to_owned(), Some(Bytes::from("x")))
            .unwrap();
    }
    former.stop().await;

    let held: Vec<_> = idle.iter().map(ToString::to_string).collect();
    proxy.set(
        move |seen| match held.iter().any(|name| seen.target.contains(name)) {
            true => Fault::Silent,
            false => Fault::None,
        },
    );
    let next = node(&home.path().join("2"), &open(&proxy.address));
    let (attaching, attachment) = (next.clone(), attachment(2));
    let attach = tokio::spawn(async move { attaching.attach(attachment).await });
    wait_until("the root to be open", || {
        next.timeline(TENANT, shard(), ROOT).is_ok()
    });
    next.find(TENANT, shard(), GRANDCHILD).await.unwrap();
    assert_eq!(next.still_opening(), idle.len());
    attach.abort();
}

#[tokio::test]
async fn an_invalid_manifest_is_named_and_not_copied() {
    let family = Family::new().await;
    let place = Place::new(&family.store, TENANT, shard(), CHILD);
    let mut manifest = place.latest(Generation(1)).await.unwrap().unwrap();
    manifest.horizon.0 += 8;
    place.write((Generation(1), 99), &manifest).await.unwrap();
    let attachment = Attachment {
        tenant: TENANT,
        shard: shard(),
        generation: Generation(2),
        timelines: family.timelines,
        retired: false,
    };
    let error = family
        .node
        .attach(attachment.clone())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(&paths::manifest_name(Generation(1), 99)),
        "{error}"
    );
    place.delete(&[(Generation(1), 99)]).await.unwrap();
    family.node.attach(attachment).await.unwrap();
}
