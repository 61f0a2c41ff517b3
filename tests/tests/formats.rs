//! Golden fixtures: bytes that a released version stored must keep their meaning. `docs/internals/formats.md` lists them.
//!
//! Binary formats are decoded and compared with known values, and must be written again byte for byte. JSON formats may gain
//! fields, but must keep every value of the fixture through decoding and encoding.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lakebed_blobstore::paths::parse_manifest;
use lakebed_controller::raft_node::{log_file::LogFile, snapshot_file};
use lakebed_controller::registration::stored_incarnation;
use lakebed_ingest::{ControlState, SlruDelta};
use lakebed_pageserver::catalogue::{self, Encoded, Entry};
use lakebed_pageserver::manifest::{self, Manifest, Object};
use lakebed_placement::{Stamped, State};
use lakebed_safekeeper::{control_file, data_dir::DataDir, durable_file, flush_mark};
use lakebed_storage_format::control;
use lakebed_types::{ForkNumber, Lsn, RelTag, SlruKind};
use lakebed_wal::control::Checkpoint;
use serde_json::Value;
use tempfile::{TempDir, tempdir};

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}

fn read(name: &str) -> Vec<u8> {
    fs::read(path(name)).unwrap_or_else(|error| panic!("fixture {name}: {error}"))
}

/// Reads a fixture, which must equal what the current code writes.
fn golden(name: &str, written: &[u8]) -> Vec<u8> {
    let stored = read(name);
    assert_eq!(stored, written, "{name} changed: add a format version");
    stored
}

/// A writable copy of a fixture directory.
fn copy(name: &str) -> TempDir {
    let copy = tempdir().unwrap();
    for file in fs::read_dir(path(name)).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    copy
}

fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap()
}

fn assert_keeps(now: &Value, stored: &Value, at: &str) {
    match (now, stored) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                assert_keeps(&now[key], value, &format!("{at}.{key}"));
            }
        }
        (Value::Array(now), Value::Array(stored)) if now.len() == stored.len() => {
            for (now, stored) in now.iter().zip(stored) {
                assert_keeps(now, stored, at);
            }
        }
        _ => assert_eq!(now, stored, "{at}"),
    }
}

/// Resolves every manifest of a fixture directory, oldest first.
fn manifests(name: &str) -> Vec<Manifest> {
    let mut objects = BTreeMap::new();
    for file in fs::read_dir(path(name)).unwrap().map(Result::unwrap) {
        let (name, bytes) = (
            file.file_name().into_string().unwrap(),
            fs::read(file.path()).unwrap(),
        );
        let (object, stored) = (manifest::parse(&name, &bytes).unwrap(), json(&bytes[9..]));
        let (now, stored) = match &object {
            Object::Whole(whole) => (serde_json::to_value(whole), &stored),
            Object::Following(following) => (serde_json::to_value(&following.change), &stored["change"]),
        };
        assert_keeps(&now.unwrap(), stored, &name);
        objects.insert(parse_manifest(&name).unwrap(), object);
    }
    let resolve = |version: &_| manifest::resolve(name, *version, &objects).unwrap();
    objects.keys().map(resolve).collect()
}

#[test]
fn manifest_4() {
    let all = manifests("manifest-4");
    let layers: Vec<_> = all.iter().map(|manifest| manifest.map.layers().count()).collect();
    assert_eq!(layers, [2, 2, 4, 6, 8, 8, 10]);
    assert_eq!(all[6].disk_consistent, Lsn(0x1AA_64D8));
    assert!(all[6].branches.values().eq([&Lsn(0x19F_26B8)]));
}

/// The second object is a difference from the first; the third is the same manifest stored whole.
#[test]
fn manifest_4_after_compaction() {
    let all = manifests("manifest-4-compacted");
    assert_ne!(all[0], all[1]);
    assert_eq!(all[1], all[2]);
}

#[test]
fn manifest_5() {
    let upgrade = manifests("manifest-5").remove(0);
    assert_eq!(upgrade.format, manifest::UPGRADE_FORMAT);
    assert_eq!(upgrade.parent.map(|parent| parent.lsn), Some(upgrade.start));
    assert!(upgrade.start < upgrade.consistent);
    golden(
        "manifest-5/0000000000000001-0000000000000001",
        &lakebed_storage_format::manifest::encode("", &upgrade).unwrap(),
    );
}

#[test]
fn manifest_6() {
    let trimmed = manifests("manifest-6").remove(0);
    assert_eq!(trimmed.format, manifest::TRIM_FORMAT);
    assert_eq!(trimmed.map.trimmed(), Some(trimmed.consistent));
    golden(
        "manifest-6/0000000000000001-0000000000000001",
        &lakebed_storage_format::manifest::encode("", &trimmed).unwrap(),
    );
    let mut lower = trimmed.clone();
    std::sync::Arc::make_mut(&mut lower.map).mark_trimmed(trimmed.start);
    assert_eq!(
        manifest::change::Change::between(&trimmed, &lower),
        None,
        "a difference cannot express it"
    );
}

#[test]
fn controller_commands_3() {
    let lines = String::from_utf8(read("controller-commands-3.jsonl")).unwrap();
    assert_eq!(lines.lines().count(), 32);
    for line in lines.lines().map(str::as_bytes) {
        let now = Stamped::decode(line).unwrap().encode().unwrap();
        assert_keeps(&json(&now)[1], &json(line)[1], "command");
    }
}

#[test]
fn controller_state_3() {
    let stored = read("controller-state-3.json");
    let now = State::decode(&stored).unwrap().encode().unwrap();
    assert_keeps(&json(&now)[1], &json(&stored)[1], "state");
}

#[test]
fn raft_snapshot_1() {
    let snapshot = snapshot_file::read(&path("raft-snapshot-1")).unwrap().unwrap();
    let metadata = snapshot.get_metadata();
    let members = metadata.get_conf_state();
    assert_eq!((metadata.index, metadata.term, members.auto_leave), (41, 7, true));
    assert_eq!((&members.voters, &members.learners), (&vec![1, 2], &vec![3]));
    assert_eq!(
        (&members.voters_outgoing, &members.learners_next),
        (&vec![1, 4], &vec![4])
    );
    assert_eq!(snapshot.data[..], read("controller-state-3.json"));
    let home = tempdir().unwrap();
    let file = home.path().join("snapshot");
    snapshot_file::write(&file, &snapshot).unwrap();
    golden("raft-snapshot-1", &fs::read(file).unwrap());
}

/// A restart replays the log, so the commands must also keep their effect.
#[test]
fn raft_log_1() {
    let home = tempdir().unwrap();
    let file = home.path().join("log");
    fs::write(&file, read("raft-log-1")).unwrap();
    let (_, log) = LogFile::open(&file).unwrap();
    assert_eq!(log.cut_bytes, 0);
    let mut state = State::default();
    for entry in log.entries.iter().filter(|entry| !entry.data.is_empty()) {
        state.apply(&Stamped::decode(&entry.data).unwrap()).unwrap();
    }
    let stored = json(&read("raft-log-1-replayed.json"));
    assert_keeps(&json(&state.encode().unwrap())[1], &stored[1], "state");
}

#[test]
fn catalogue_1() {
    let rel = RelTag {
        spcnode: 1663,
        dbnode: 5,
        relnode: 16384,
        fork: ForkNumber::Main,
    };
    let entries = [
        Entry::Size(rel, 7),
        Entry::Dropped(rel),
        Entry::Reset(rel, 4),
        Entry::DatabaseCopied {
            to: (1663, 7),
            from: (1664, 1),
        },
        Entry::DatabaseGone((1663, 7)),
        Entry::File("global/pg_filenode.map".to_owned(), Some("content".into())),
        Entry::File("pg_twophase/000002E1".to_owned(), None),
        Entry::SlruPage(SlruKind::MultiXactMembers, 12, true),
        Entry::Time(-5),
    ];
    let mut entries: Vec<_> = (1..).map(Lsn).zip(entries).collect();
    let mut encoded = Encoded::of(&entries);
    let sizes = [
        (Lsn(80), Some(300)),
        (Lsn(88), Some(301)),
        (Lsn(9000), None),
        (Lsn(9008), Some(0)),
    ];
    encoded.add_sizes(rel, sizes.into_iter());
    entries.extend(sizes.map(|(lsn, size)| {
        (
            lsn,
            size.map_or(Entry::Dropped(rel), |size| Entry::Size(rel, size)),
        )
    }));
    let stored = golden("catalogue-1", &encoded.to_sections().concat());
    let mut found = Vec::new();
    catalogue::read(vec![stored.into()], |lsn, entry| found.push((lsn, entry))).unwrap();
    assert_eq!(found, entries);
}

#[test]
fn control_state_1_and_2() {
    let state = ControlState::from_checkpoint(&Checkpoint {
        redo: Lsn(0x1_0000_0028),
        timeline: 3,
        previous_timeline: 2,
        full_page_writes: true,
        wal_level: 1,
        next_xid: 0x2_0000_0400,
        next_oid: 24576,
        next_multi: 11,
        next_multi_offset: 12,
        oldest_xid: 716,
        oldest_xid_db: 5,
        oldest_multi: 6,
        oldest_multi_db: 4,
        time: 1_700_000_000,
        oldest_commit_ts_xid: 800,
        newest_commit_ts_xid: 900,
        oldest_active_xid: 1000,
    });
    let stored = golden("control-state-1", &state.encode());
    assert_eq!(ControlState::decode(&stored).unwrap(), state);

    let mut whole = state.to_whole_checkpoint();
    (whole.member_epoch, whole.logical_decoding) = (7, true);
    let state = ControlState::from_whole_checkpoint(&whole);
    let stored = golden("control-state-2", &state.encode());
    assert_eq!(ControlState::decode(&stored).unwrap(), state);
}

#[test]
fn slru_deltas_1() {
    let deltas = [
        SlruDelta::ZeroPage,
        SlruDelta::ClogSetStatus {
            status: 2,
            slots: vec![3, 700].into(),
        },
        SlruDelta::CommitTsSet {
            pg_time: 123_456_789,
            origin: 9,
            slots: vec![4, 500].into(),
        },
        SlruDelta::MultiOffsetsSet {
            entries: vec![(5, 70_000), (6, 70_002)],
        },
        SlruDelta::MembersSet {
            first_slot: 8,
            members: vec![(900, 1), (901, 5)],
        },
    ];
    for (tag, delta) in (1..).zip(deltas) {
        let stored = golden(&format!("slru-delta-1/{tag}"), &delta.encode());
        assert_eq!(SlruDelta::decode(&stored).unwrap(), delta);
    }
}

#[test]
fn safekeeper_control_file_2() {
    let home = copy("safekeeper-control-2");
    let state = control_file::load(home.path()).unwrap();
    assert_eq!(
        (state.timeline_start, state.segment_bytes),
        (Lsn(0x150_0790), 16 << 20)
    );
    assert_eq!((state.backup, state.commit), (Lsn(0x19E_03D0), Lsn(0x1AA_4E10)));
    assert!(state.membership.old.iter().map(|node| node.0).eq([1, 2, 3]));
    let (version, payload) = durable_file::read(&home.path().join("control")).unwrap().unwrap();
    assert_eq!((version, &payload[8..]), (2, &control_file::encode(&state)[..]));
}

#[test]
fn safekeeper_directory_1() {
    let home = copy("safekeeper-directory-1");
    assert!(DataDir::open(home.path(), 1).is_err(), "it belongs to node 2");
    DataDir::open(home.path(), 2).unwrap();
    assert_eq!(
        stored_incarnation(&home.path().join("incarnation")).unwrap(),
        0x8230_0647_0d9e_5f5e
    );
}

#[test]
fn flush_mark_1() {
    let (end, durable) = (Lsn(0x10_0400), Lsn(0x10_0200));
    let mut segment = vec![1; 0x400];
    segment.extend(golden("flush-mark-1", &flush_mark::encode(end, durable)));
    segment.resize(1 << 20, 0);
    let home = tempdir().unwrap();
    fs::write(home.path().join("000000010000000000000001"), segment).unwrap();
    assert_eq!(
        flush_mark::find(home.path(), 1 << 20, end).unwrap(),
        Some(durable)
    );
}

#[test]
fn controller_commands_4() {
    let lines = String::from_utf8(read("controller-commands-4.jsonl")).unwrap();
    assert_eq!(lines.lines().count(), 26);
    for line in lines.lines().map(str::as_bytes) {
        assert_eq!(Stamped::decode(line).unwrap().encode().unwrap(), line);
    }
}

#[test]
fn controller_state_4_and_its_backup() {
    let stored = read("controller-state-4.json");
    golden(
        "controller-state-4.json",
        &State::decode(&stored).unwrap().encode().unwrap(),
    );
    let backup = golden("control-backup-1", &control::seal(&stored));
    assert_eq!(control::open(&backup), Ok(&stored[..]));
}

#[test]
fn controller_endpoints_4() {
    use lakebed_placement::endpoint::{Endpoint, EndpointName};
    let stored = read("controller-endpoints-4.json");
    let endpoints: std::collections::BTreeMap<EndpointName, Endpoint> =
        serde_json::from_slice(&stored).unwrap();
    assert_eq!(serde_json::to_vec(&endpoints).unwrap(), stored);
}

#[test]
fn controller_encryption_4() {
    let stored = read("controller-encryption-4.json");
    let encryption: lakebed_placement::encryption::Encryption = serde_json::from_slice(&stored).unwrap();
    assert_eq!(serde_json::to_vec(&encryption).unwrap(), stored);
    let lines = String::from_utf8(read("controller-encryption-4.jsonl")).unwrap();
    assert_eq!(lines.lines().count(), 6);
    for line in lines.lines().map(str::as_bytes) {
        assert_eq!(Stamped::decode(line).unwrap().encode().unwrap(), line);
    }
}

#[test]
fn controller_lake_4() {
    let lake: lakebed_placement::lake::Lake =
        serde_json::from_slice(&read("controller-lake-4.json")).unwrap();
    golden("controller-lake-4.json", &serde_json::to_vec(&lake).unwrap());
    let lines = String::from_utf8(read("controller-lake-4.jsonl")).unwrap();
    assert_eq!(lines.lines().count(), 12);
    for line in lines.lines().map(str::as_bytes) {
        assert_eq!(Stamped::decode(line).unwrap().encode().unwrap(), line);
    }
}

#[test]
fn up_directory_2() {
    let layout = lakebed_agent::layout::read(&path("up-directory-2")).unwrap();
    assert_eq!(layout.controllers().len(), 3);
    golden(
        "up-directory-2/lakebed.json",
        &serde_json::to_vec_pretty(&layout).unwrap(),
    );
}

#[test]
fn controller_access_4() {
    use lakebed_placement::Change;
    use lakebed_placement::access::{AuditLog, Tokens};
    use serde_json::{from_value, to_value};
    let lines = String::from_utf8(read("controller-access-4.jsonl")).unwrap();
    assert_eq!(lines.lines().count(), 7);
    for line in lines.lines().map(|line| json(line.as_bytes())) {
        let stored = line[1].clone();
        let again = match line[0].as_str().unwrap() {
            "tokens" => to_value(from_value::<Tokens>(stored).unwrap()),
            "audit" => to_value(from_value::<AuditLog>(stored).unwrap()),
            _ => to_value(from_value::<Change>(stored).unwrap()),
        };
        assert_eq!(again.unwrap(), line[1]);
    }
}

#[test]
fn trust_1() {
    let stored = read("trust-1.json");
    assert_eq!(
        lakebed_auth::token::Trust::decode(&stored).unwrap().encode(),
        stored
    );
}

#[test]
fn recovery_record_1_with_controller_state_and_commands_5() {
    use lakebed_placement::recovery::{aftermath, relocation};
    use lakebed_storage_format::recovery::Record;

    let record = Record::decode("record", &read("recovery-record-1"))
        .unwrap()
        .unwrap();
    golden("recovery-record-1", &record.encode());
    let mut state = State::decode(record.state.as_bytes()).unwrap();
    assert_eq!(
        (state.format(), &state.encode().unwrap()[..]),
        (5, record.state.as_bytes())
    );
    assert_eq!(
        relocation::layer_epoch(state.find_tenant("acme").unwrap().1),
        record.epoch
    );
    assert!(aftermath::held_until(&state, 0).is_some());
    assert_eq!(
        aftermath::left_out(&state)
            .map(|(_, name)| name)
            .collect::<Vec<_>>(),
        ["other"]
    );
    for line in String::from_utf8(read("controller-commands-5.jsonl"))
        .unwrap()
        .lines()
    {
        let command = Stamped::decode(line.as_bytes()).unwrap();
        assert_eq!(command.encode().unwrap(), line.as_bytes());
        state.apply(&command).unwrap();
    }
    assert!(state.find_tenant("other").is_some());
}

#[test]
fn store_layout_2() {
    use lakebed_storage_format::{paths, recovery};

    let epoch = lakebed_types::Epoch::of(lakebed_types::Generation(0x1_a003_0000_0007));
    assert_eq!(
        paths::in_epoch(epoch, "tenants/t"),
        "epochs/000000000000001a/tenants/t"
    );
    assert_eq!(
        recovery::claim_path("c", epoch),
        "control/c/claim-000000000000001a"
    );
    assert_eq!(
        recovery::outcome_path("c", epoch),
        "control/c/recovery-000000000000001a"
    );
    assert_eq!(recovery::hold_path("c", epoch), "holds/c-000000000000001a");
    assert_eq!(
        recovery::Scope::of_claim(b"tenants 00\n"),
        recovery::Scope::Tenants
    );
    assert_eq!(recovery::Record::decode("outcome", b"cancelled\n").unwrap(), None);
}
