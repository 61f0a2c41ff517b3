//! What every store must do, on the two that need no server. The same on S3, with faults: `tests/s3.rs`.

use futures::TryStreamExt;

use super::*;

pub(crate) async fn keeps_its_word(store: BlobStore) {
    let one = Bytes::from_static(b"one");
    for _ in 0..2 {
        store.put_if_absent("a/b/1", one.clone()).await.unwrap();
    }
    for other in ["two", "other"] {
        let lost = store.put_if_absent("a/b/1", Bytes::from(other)).await;
        assert!(matches!(lost, Err(BlobError::Exists(_))), "{lost:?}");
    }
    assert_eq!(store.get("a/b/1").await.unwrap(), "one");
    assert_eq!(store.get_range("a/b/1", 1..2).await.unwrap(), "n");
    assert_eq!(store.get_range("a/b/1", 1..9).await.unwrap(), "ne");
    store.put("a/b/2", Bytes::from("longer")).await.unwrap();
    store.put("a/b/2", Bytes::from("new")).await.unwrap();
    let mut listed = store.list_objects("a").await.unwrap();
    listed.sort_by(|a, b| a.path.cmp(&b.path));
    let found: Vec<_> = listed.iter().map(|o| (o.path.as_str(), o.bytes)).collect();
    assert_eq!(found, [("a/b/1", 3), ("a/b/2", 3)]);
    assert!(listed.iter().all(|object| object.written_unix_s > 1_500_000_000));
    for _ in 0..2 {
        store.copy("a/b/1", "c/1").await.unwrap();
    }
    let missing = store.copy("a/b/3", "c/3").await;
    assert!(matches!(missing, Err(BlobError::NotFound(_))), "{missing:?}");
    store.delete("a/b/1").await.unwrap();
    // It is none of the other's business.
    assert_eq!(store.get("c/1").await.unwrap(), "one");
    let names = ["a/b/1", "a/b/2", "never"].map(str::to_owned);
    store.delete_all(names.to_vec()).await.unwrap();
    assert!(matches!(store.get("a/b/1").await, Err(BlobError::NotFound(_))));
    assert_eq!(store.list("a").await.unwrap(), [""; 0]);
    store.delete_all(Vec::new()).await.unwrap();
    for path in ["n/1", "n/2", "n/2#1", "n/3/1", "f/1", "f/2"] {
        store.put(path, one.clone()).await.unwrap();
    }
    for (after, expected) in [
        ("n/3", &["n/3/1"][..]),
        ("n/3/1", &[]),
        ("n/4", &[]),
        ("m", &["n/1", "n/2", "n/2%231", "n/3/1"]),
        ("n/1", &["n/2", "n/2%231", "n/3/1"]),
        ("o", &[]),
        ("f/1", &["f/2"]),
        ("f/2", &[]),
        ("f/3", &[]),
        ("f/2/1", &[]),
    ] {
        let directory = if after.starts_with('f') { "f" } else { "n" };
        let mut behind: Vec<_> = store.list_after(directory, after).await.unwrap();
        behind.sort_by(|a, b| a.path.cmp(&b.path));
        let behind: Vec<_> = behind.iter().map(|object| object.path.as_str()).collect();
        assert_eq!(behind, expected, "after {after}");
    }
    assert_eq!(store.list_after("never", "never/1").await.unwrap(), []);
    for bytes in [5, parts::PART_BYTES, 2 * parts::PART_BYTES + 12_345] {
        large(&store, "l/1", bytes).await;
    }
    let failed = store.put_large("l/2", parts::PART_BYTES + 1, |range| match range.start {
        0 => Ok(Bytes::from(vec![0; (range.end - range.start) as usize])),
        _ => Err(std::io::ErrorKind::UnexpectedEof.into()),
    });
    let failed = failed.await;
    assert!(matches!(failed, Err(BlobError::Content { .. })), "{failed:?}");
    // What was given up is not there, and leaves nothing.
    assert_eq!(store.list("l").await.unwrap(), ["l/1"]);
}

/// Writes and reads an object in parts.
async fn large(store: &BlobStore, path: &str, bytes: u64) {
    let byte = |at: u64| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
    // The period is a prime, so that no two parts are equal.
    let period: Vec<u8> = (0..65_521).map(byte).collect();
    let expected = Bytes::from(period.repeat(bytes as usize / period.len() + 1)).slice(..bytes as usize);
    let source = expected.clone();
    let content = move |range: Range<u64>| Ok(source.slice(range.start as usize..range.end as usize));
    store.put_large(path, bytes, content).await.unwrap();
    assert_eq!(store.size(path).await.unwrap(), Some(bytes));
    let read: Vec<Bytes> = store.parts(path, bytes).try_collect().await.unwrap();
    assert!(read.iter().all(|part| part.len() as u64 <= parts::PART_BYTES));
    let read = read.concat();
    assert!(read == expected);
    assert_eq!(read.len() as u64, bytes);
    let too_long: Result<Vec<Bytes>, _> = store.parts(path, bytes + 1).try_collect().await;
    assert!(too_long.is_err(), "{too_long:?}");
}

#[tokio::test]
async fn a_directory_and_memory_do_what_a_store_must() {
    let dir = tempfile::tempdir().unwrap();
    keeps_its_word(BlobStore::open(&format!("file://{}", dir.path().display())).unwrap()).await;
    let left = std::fs::read_dir(dir.path().join("l")).unwrap();
    assert_eq!(left.count(), 1, "nothing lies beside the object");
    keeps_its_word(BlobStore::open("memory:").unwrap()).await;
}

#[tokio::test]
async fn one_of_many_writers_wins() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(&format!("file://{}", dir.path().display())).unwrap();
    let writers = (0..16u8).map(|writer| {
        let store = store.clone();
        async move {
            store
                .put_if_absent("x", Bytes::from(vec![writer; 9]))
                .await
                .is_ok()
        }
    });
    let won = futures::future::join_all(writers).await;
    assert_eq!(won.iter().filter(|won| **won).count(), 1);
}

#[tokio::test]
async fn a_directory_is_listed_in_order_without_unfinished_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(&file_address::of_directory(dir.path())).unwrap();
    let paths = ["a", "b-1", "b/1", "b/2", "b/3", "b0", "c/d/e"];
    for path in paths {
        store.put(path, Bytes::new()).await.unwrap();
    }
    std::fs::write(dir.path().join("b/4#1"), "").unwrap();
    let (mut listing, mut found) = (store.listing("", "a", 2), Vec::new());
    while let Some(page) = listing.next_page().await.unwrap() {
        assert!(page.len() <= 2);
        found.extend(page.into_iter().map(|object| object.path));
    }
    assert_eq!(found, paths[1..]);
}

/// The queue is several deadlines long.
#[tokio::test(start_paused = true)]
async fn every_operation_on_a_throttling_store_completes() {
    use rand::{Rng, SeedableRng};

    for status in [503, 429] {
        let store = BlobStore::open("memory:").unwrap();
        let random = Mutex::new(rand::rngs::StdRng::seed_from_u64(status));
        let request = || async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            match random.lock().unwrap().random_bool(0.4) {
                true => Err(object_store::Error::Generic {
                    store: "test",
                    source: format!("status code: {status}").into(),
                }),
                false => Ok(()),
            }
        };
        let began = Instant::now();
        futures::future::try_join_all((0..1000).map(|_| store.run("get", "a", request)))
            .await
            .unwrap();
        assert!(
            began.elapsed() > 2 * store.limits.deadline,
            "it did not slow down"
        );
    }
}

#[tokio::test]
async fn deleting_a_directory_deletes_its_partial_uploads() {
    let dir = tempfile::tempdir().unwrap();
    let root = BlobStore::open(&file_address::of_directory(dir.path())).unwrap();
    let store = root.in_epoch(lakebed_types::Epoch::new(2));
    let file = |path: &str| dir.path().join(store.full_path(path));
    for path in ["a/b/1", "ab/1"] {
        store.put(path, Bytes::new()).await.unwrap();
        std::fs::write(file(&format!("{path}#1")), "rows").unwrap();
    }
    store.delete_below("a").await.unwrap();
    assert_eq!(std::fs::read_dir(file("a/b")).unwrap().count(), 0);
    let left = PartialUpload::list(&store, "").await.unwrap();
    assert_eq!((format!("{left:?}").as_str(), left[0].bytes), ("[ab/1#1]", 4));
}

#[tokio::test]
async fn a_directory_that_is_gone_is_not_taken_for_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    let [root, aside] = ["objects", "aside"].map(|name| dir.path().join(name));
    let original = BlobStore::open(&file_address::of_directory(&root)).unwrap();
    let store = original.in_epoch(lakebed_types::Epoch::new(1));
    let refuses_all = async || {
        for result in [
            store.get("a/1").await.map(drop),
            store.size("a/1").await.map(drop),
            store.list("a").await.map(drop),
            original.list("").await.map(drop),
            store.put("a/2", Bytes::new()).await,
            store.put_if_absent("a/3", Bytes::new()).await.map(drop),
            store.list_after("a", "a/3").await.map(drop),
            store.delete("a/1").await,
            store.copy("a/1", "a/4").await,
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("directory is gone"), "{error}");
        }
    };
    store.put("a/1", Bytes::from("one")).await.unwrap();
    std::fs::rename(&root, &aside).unwrap();
    refuses_all().await;
    assert!(!root.exists());
    std::fs::rename(&aside, &root).unwrap();
    assert_eq!(store.get("a/1").await.unwrap(), "one");

    // As another process leaves it that has opened the store and written to it.
    std::fs::remove_dir_all(&root).unwrap();
    std::fs::create_dir_all(root.join(store.full_path("a"))).unwrap();
    refuses_all().await;
}

#[tokio::test]
async fn an_aborted_writer_cannot_publish_the_file_of_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(&file_address::of_directory(dir.path())).unwrap();
    let begin = |bytes: &[u8]| {
        staged::Staged::create(&store.directory.as_ref().unwrap().root, dir.path().join("a/1"))
            .unwrap()
            .append(bytes)
            .unwrap()
    };
    for publish in [staged::Staged::link, staged::Staged::replace] {
        let frozen = begin(b"first");
        store.delete_below("a").await.unwrap();
        let next = begin(b"sec");
        publish(frozen).unwrap_err();
        publish(next.append(b"ond").unwrap()).unwrap();
        assert_eq!(store.get("a/1").await.unwrap(), "second");
    }
}
