use lakebed_types::{PgVersion, ShardCount};

use super::*;

fn key(tenant: u8) -> ShardKey {
    let shard = ShardIdentity::new(0, ShardCount::new(1).unwrap());
    (TenantId([tenant; 16]), shard.unwrap())
}

fn spec(number: u128) -> TimelineSpec {
    TimelineSpec {
        timeline: TimelineId(number.to_be_bytes()),
        parent: None,
        cluster: Cluster {
            system_identifier: 7,
            postgres_major: PgVersion::V16,
            wal_segment_bytes: 1 << 24,
            data_checksums: false,
        },
        safekeepers: vec!["safekeeper:1".to_owned()],
        kept: Kept::default(),
        images: ImageBounds::default(),
    }
}

fn sorted(mut list: Vec<Attachment>) -> Vec<Attachment> {
    list.sort_by_key(|shard| shard.tenant);
    for shard in &mut list {
        shard.timelines.sort_by_key(|spec| spec.timeline);
    }
    list
}

#[tokio::test]
async fn a_change_of_a_long_list_writes_only_itself() {
    let (home, table) = (tempfile::tempdir().unwrap(), Arc::<ShardTable>::default());
    let file = AttachmentFile::new(home.path(), &table);
    let read = |name| std::fs::read(home.path().join(name)).unwrap_or_default();
    let save = async |tenant, changed| {
        file.save_part(key(tenant), changed).await.unwrap();
        assert_eq!(sorted(file.load()), sorted(table.attachments()));
    };
    let attach = async |tenant, generation, specs: &[TimelineSpec]| {
        table.claim(key(tenant), Generation(generation)).unwrap();
        save(tenant, table.list_unopened(key(tenant), specs)).await;
    };
    let many = Vec::from_iter((0..400).map(spec));
    attach(1, 1, &many).await;
    let list = read(ATTACHMENTS);
    assert!(
        table.list_unopened(key(1), &many).is_empty(),
        "a new leader repeats it"
    );

    attach(1, 1, &[spec(400)]).await;
    table
        .remove_timeline(key(1), Generation(1), spec(7).timeline)
        .unwrap();
    save(1, vec![spec(7).timeline]).await;
    attach(2, 1, &[spec(1), spec(2)]).await;
    attach(2, 2, &[spec(2)]).await;
    attach(3, 1, &[spec(1)]).await;
    let (before, journal) = (sorted(file.load()), read(JOURNAL));
    table.release(key(3), Generation(1));
    save(3, Vec::new()).await;
    assert!(read(ATTACHMENTS) == list && read(JOURNAL).len() < 4000);

    let whole = read(JOURNAL);
    std::fs::write(home.path().join(JOURNAL), &whole[..journal.len() + 20]).unwrap();
    assert_eq!(sorted(file.load()), before, "the last line is torn");

    // The journal outgrows the list, and one of the former list is ignored.
    std::fs::write(home.path().join(JOURNAL), whole).unwrap();
    attach(1, 2, &many).await;
    attach(2, 2, &[spec(3)]).await;
    assert!(read(JOURNAL).is_empty());
    std::fs::write(home.path().join(JOURNAL), journal).unwrap();
    assert_eq!(sorted(file.load()), sorted(table.attachments()));

    attach(2, 2, &[spec(4)]).await;
    file.close().await;
    let list = serde_json::from_slice(&read(ATTACHMENTS)).unwrap();
    assert_eq!(sorted(list), sorted(table.attachments()));
}

#[tokio::test]
async fn a_journal_has_no_gap_and_an_inherited_one_is_merged() {
    let (home, table) = (tempfile::tempdir().unwrap(), Arc::<ShardTable>::default());
    let file = AttachmentFile::new(home.path(), &table);
    let add = |specs: &[TimelineSpec]| table.list_unopened(key(1), specs);
    table.claim(key(1), Generation(1)).unwrap();
    add(&Vec::from_iter((0..400).map(spec)));
    file.save().await.unwrap();

    file.is_long.store(false, Ordering::Relaxed);
    assert!(!file.append(key(1), add(&[spec(400)]), true).await);
    file.is_long.store(true, Ordering::Relaxed);
    assert!(!file.append(key(1), add(&[spec(401)]), true).await);

    file.save().await.unwrap();
    assert!(file.append(key(1), add(&[spec(402)]), true).await);
    let next = AttachmentFile::new(home.path(), &table);
    assert_eq!(next.load()[0].timelines.len(), 403);
    next.close().await;
    assert!(!home.path().join(JOURNAL).exists());
}

#[test]
fn a_journal_of_version_1_is_read() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join(ATTACHMENTS), "[]").unwrap();
    std::fs::write(home.path().join(JOURNAL), include_bytes!("journal-1")).unwrap();
    let (tenant, shard) = key(1);
    let expected = Attachment {
        tenant,
        shard,
        generation: Generation(1),
        timelines: vec![spec(2)],
        retired: false,
    };
    assert_eq!(
        AttachmentFile::new(home.path(), &Arc::default()).load(),
        [expected]
    );
}
