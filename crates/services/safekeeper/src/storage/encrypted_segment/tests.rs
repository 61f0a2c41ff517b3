//! Encrypted timelines on disk, through the calls that their owner makes. Segments are small, so borders are frequent.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use lakebed_crypto::{KeyError, Keyring};
use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, NodeId, PgVersion, TenantId, Term, TimelineId};
use lakebed_wal::page::WalFormat;
use lakebed_wal::writer::WalWriter;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::scrub::heal::{self, Missing};
use crate::storage::data_dir::Name;
use crate::storage::recovery::{Boundary, Damage};
use crate::storage::wal_files::WalFiles;
use crate::storage::wal_store::WalStore;
use crate::timeline::{self, LoadError, Loaded};

const SEGMENT: u64 = 1 << 17;
const START: Lsn = Lsn(3 * SEGMENT + 20_000);
const NAME: Name = (TenantId([7; 16]), TimelineId([8; 16]));
const MARKER: &[u8] = b"a customer's secret ";
const NOOP: u8 = 0x20;
const SECTOR: usize = 512;
const FORMAT: WalFormat = WalFormat {
    version: PgVersion::V16,
    timeline: 1,
    system_identifier: 7,
    segment_bytes: SEGMENT as u32,
};

/// The segment files of a directory.
type Image = BTreeMap<PathBuf, Vec<u8>>;

fn encrypted(key: u8, required: bool) -> Result<Access, KeyError> {
    let key = TenantKey::from_bytes(&[key; 32]).unwrap();
    Ok(Access::Encrypted { key, required })
}

/// A timeline, and the WAL that it should have.
struct Rig {
    home: TempDir,
    keyring: Keyring,
    loaded: Option<Loaded>,
    wal: Vec<u8>,
    boundaries: Vec<Boundary>,
    rng: StdRng,
}

impl Rig {
    fn new(seed: u64, access: Result<Access, KeyError>) -> Rig {
        let state = Durable {
            term: Term(0),
            term_history: TermHistory::new(vec![(Term(0), START)]).unwrap(),
            membership: Membership {
                generation: Generation(1),
                old: BTreeSet::from([NodeId(1)]),
                new: None,
            },
            commit: START,
            truncate: START,
            backup: START,
            timeline_start: START,
            system_id: FORMAT.system_identifier,
            pg_version: FORMAT.version,
            segment_bytes: SEGMENT,
        };
        let mut rig = Rig {
            home: tempfile::tempdir().unwrap(),
            keyring: Keyring::default(),
            loaded: None,
            wal: Vec::new(),
            boundaries: vec![Boundary {
                lsn: START,
                record_start: Lsn::INVALID,
            }],
            rng: StdRng::seed_from_u64(seed),
        };
        rig.keyring.set(NAME.0, access);
        timeline::create(rig.home.path(), &state).unwrap();
        rig.restart().unwrap();
        rig
    }

    fn keys(&self) -> TimelineKeys {
        TimelineKeys::new(self.keyring.clone(), NAME)
    }

    fn files(&self) -> WalFiles {
        WalFiles::new(self.home.path(), FORMAT, START).with_keys(self.keys())
    }

    fn store(&mut self) -> &mut WalStore {
        self.loaded.as_mut().unwrap().disk.store()
    }

    fn end(&self) -> Lsn {
        Lsn(START.0 + self.wal.len() as u64)
    }

    /// Reads the timeline as a new process would, and returns where its WAL ends.
    fn restart(&mut self) -> Result<Lsn, LoadError> {
        self.loaded = None;
        self.loaded = Some(timeline::load_with(self.home.path(), &self.keys(), Lsn::INVALID)?);
        Ok(self.store().write_lsn())
    }

    fn damage(&mut self) -> Damage {
        self.restart().unwrap_err().into_damage().expect("corruption")
    }

    /// Appends a few records of at most `largest` bytes in one call, without a flush.
    fn append(&mut self, largest: usize) {
        let (begin, mut pieces) = (self.end(), Vec::new());
        for _ in 0..self.rng.random_range(1..4) {
            let last = *self.boundaries.last().unwrap();
            let mut writer = WalWriter::new(FORMAT, last.lsn, last.record_start);
            let record_start = writer.next_record();
            let mut data = MARKER.repeat(self.rng.random_range(1..=largest / MARKER.len()));
            data.extend(self.rng.random::<u64>().to_le_bytes());
            writer.xlog(NOOP, &data);
            let (_, bytes) = writer.take();
            self.wal.extend(&bytes);
            let lsn = self.end();
            self.boundaries.push(Boundary { lsn, record_start });
            pieces.push(bytes);
        }
        let pieces: Vec<&[u8]> = pieces.iter().map(Vec::as_slice).collect();
        self.store().append_all(begin, &pieces).unwrap();
    }

    fn commit(&mut self, largest: usize) {
        self.append(largest);
        self.store().flush().unwrap();
        self.store().after_flush(false).unwrap();
    }

    fn commit_until(&mut self, end: u64, largest: usize) {
        while self.end().0 < end {
            self.commit(largest);
        }
    }

    fn forget_after(&mut self, end: Lsn) {
        self.boundaries.retain(|boundary| boundary.lsn <= end);
        assert_eq!(self.boundaries.last().unwrap().lsn, end);
        self.wal.truncate((end.0 - START.0) as usize);
    }

    fn assert_wal(&self) {
        assert!(self.files().read(START, self.wal.len()).unwrap() == self.wal);
    }

    fn image(&self) -> Image {
        let paths = fs::read_dir(self.home.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let segments = paths.filter(|path| path.file_stem().unwrap().len() == 24);
        segments
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect()
    }

    fn has_marker(&self) -> bool {
        let paths = fs::read_dir(self.home.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .map(|path| fs::read(path).unwrap())
            .any(|bytes| bytes.windows(MARKER.len()).any(|window| window == MARKER))
    }

    fn restore(&self, image: &Image) {
        self.image()
            .keys()
            .for_each(|path| fs::remove_file(path).unwrap());
        image
            .iter()
            .for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    }

    /// A power cut: each sector that differs from `flushed` is written, not written or garbled. Bytes that were flushed stay.
    fn cut_power(&mut self, flushed: &Image) {
        let survival = [0.0, 0.5, 0.98, 1.0][self.rng.random_range(0..4)];
        for (path, mut bytes) in self.image() {
            // A file is durable before it gets its name.
            let created = bytes[..bytes.len().min(FIRST_ENTRY as usize)].to_vec();
            let mut old = flushed.get(&path).unwrap_or(&created).clone();
            old.resize(bytes.len(), 0);
            for (new, old) in bytes.chunks_mut(SECTOR).zip(old.chunks(SECTOR)) {
                if new != old && !self.rng.random_bool(survival) {
                    let garbled = self.rng.random_bool(0.3);
                    for (new, old) in new.iter_mut().zip(old).filter(|(new, old)| **new != **old) {
                        *new = if garbled { self.rng.random() } else { *old };
                    }
                }
            }
            fs::write(path, bytes).unwrap();
        }
    }

    /// The entries with WAL in the segment of `at`.
    fn entries(&self, at: Lsn) -> Vec<Entry> {
        let mut found = Vec::new();
        let entries = Entries::open(&self.files().place(at), false).unwrap().unwrap();
        let scanned = entries.scan(Lsn::INVALID, |entry, _| {
            found.extend(Some(entry).filter(|entry| entry.length > 0));
            ControlFlow::Continue(())
        });
        scanned.unwrap();
        found
    }

    fn edit(&self, at: Lsn, edit: impl FnOnce(&mut [u8])) {
        let path = self.files().place(at).encrypted;
        let mut bytes = fs::read(&path).unwrap();
        edit(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    /// Records the message of every data key and nonce on disk, and checks that each pair has only one.
    fn check_nonces(&self, used: &mut HashMap<Vec<u8>, Vec<u8>>) {
        for number in list(self.home.path(), SEGMENT, true).unwrap() {
            let at = Lsn(number * SEGMENT);
            let bytes = fs::read(self.files().place(at).encrypted).unwrap();
            for entry in self.entries(at) {
                let message = &bytes[entry.offset as usize..entry.next_offset() as usize];
                let pair = [&bytes[12..72], &entry.nonce].concat();
                let first = used.entry(pair).or_insert_with(|| message.to_vec());
                assert!(first == message, "a nonce was used twice");
            }
        }
    }

    /// Repairs a stopped timeline from a peer that has all the WAL.
    fn repair(&mut self, damage: &Damage) {
        let wal = &self.wal[(damage.after.lsn.0 - START.0) as usize..];
        heal::replace(&self.files(), damage.after, wal, Missing::Create).unwrap();
    }
}

#[test]
fn flushed_wal_survives_power_cuts_truncations_and_repairs_and_no_nonce_repeats() {
    let seeds = if lakebed_pgtest::is_full_run() { 48 } else { 8 };
    let (mut torn, mut used) = (0, HashMap::new());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut rig = Rig::new(seed, encrypted(1, true));
        rig.commit(100);
        for _ in 0..40 {
            let largest = [100, 3000, 50_000][rig.rng.random_range(0..3)];
            let recent = rig.boundaries.len().saturating_sub(rig.rng.random_range(1..8));
            let recent = rig.boundaries[recent].lsn;
            match rig.rng.random_range(0..8) {
                0 | 1 => {
                    let (flushed, image) = (rig.end(), rig.image());
                    rig.append(largest);
                    rig.append(largest);
                    rig.check_nonces(&mut used);
                    rig.cut_power(&image);
                    let end = rig.restart().unwrap();
                    assert!(flushed <= end && end <= rig.end());
                    torn += usize::from(end < rig.end());
                    rig.forget_after(end);
                }
                2 => {
                    rig.store().truncate(recent).unwrap();
                    rig.forget_after(recent);
                    if rig.rng.random() {
                        assert_eq!(rig.restart().unwrap(), recent, "truncated WAL came back");
                    }
                }
                3 if recent < rig.end() => {
                    let end = rig.end().min(rig.files().place(recent).range.end);
                    let wal = rig.files().read(recent, (end.0 - recent.0) as usize).unwrap();
                    rig.store().repair(recent, &wal).unwrap();
                }
                4 => rig.store().close_files(),
                _ => rig.commit(largest),
            }
            rig.assert_wal();
            rig.check_nonces(&mut used);
        }
        assert_eq!(rig.restart().unwrap(), rig.end());
        assert!(!rig.has_marker());
    }
    assert!(
        torn >= 10 && used.len() >= 200,
        "{torn} torn tails, {} nonces",
        used.len()
    );
}

#[test]
fn any_altered_field_of_flushed_wal_is_corruption_and_is_repaired() {
    let mut rig = Rig::new(1, encrypted(1, true));
    rig.commit_until(4 * SEGMENT + 40_000, 3000);
    let (image, end) = (rig.image(), rig.end());
    let last_segment = rig.entries(end);
    let entries = [
        rig.entries(START)[3],
        last_segment[0],
        *last_segment.last().unwrap(),
    ];
    for entry in entries {
        // Magic, checksum, the four fields, WAL and tag.
        for at in [0, 4, 8, 16, 24, 28, 40, 40 + entry.length] {
            rig.restore(&image);
            rig.edit(entry.begin, |bytes| bytes[entry.offset as usize + at] ^= 1);
            let refused = rig.files().read(entry.begin, 1).unwrap_err();
            assert!(matches!(refused, WalStoreError::Damaged { .. }), "{refused}");
            let damage = rig.damage();
            assert_eq!(damage.below, end, "byte {at} of {entry:?}");
            rig.repair(&damage);
            assert_eq!(rig.restart().unwrap(), end);
            rig.assert_wal();
        }
    }

    // One copy of the file header is enough, and the flush mark needs neither.
    rig.edit(end, |bytes| bytes[20] ^= 1);
    assert_eq!(rig.restart().unwrap(), end);
    rig.edit(end, |bytes| bytes[4096 + 20] ^= 1);
    let damage = rig.damage();
    assert_eq!(damage.below, end);
    rig.repair(&damage);
    assert_eq!(rig.restart().unwrap(), end);
    rig.assert_wal();
    assert!(!rig.has_marker());
}

#[test]
fn a_partial_repair_keeps_the_flush_mark() {
    let mut rig = Rig::new(2, encrypted(1, true));
    rig.commit_until(START.0 + 20_000, 1000);
    let entries = rig.entries(START);
    let (first, last) = (entries[1], *entries.last().unwrap());
    for entry in [first, last] {
        rig.edit(START, |bytes| bytes[entry.offset as usize + 50] ^= 1);
    }
    let damage = rig.damage();
    let wal = &rig.wal[(first.begin.0 - START.0) as usize..][..first.length];
    heal::replace(&rig.files(), damage.after, wal, Missing::Create).unwrap();
    let damage = rig.damage();
    assert_eq!((damage.after.lsn, damage.below), (last.begin, rig.end()));
}

#[test]
fn wal_is_bound_to_its_lsn_segment_and_timeline() {
    let mut rig = Rig::new(3, encrypted(1, true));
    rig.commit_until(5 * SEGMENT + 1000, 3000);
    let image = rig.image();
    let is_refused = |files: WalFiles, at| matches!(files.read(at, 1), Err(WalStoreError::Damaged { .. }));

    // An entry claims another LSN, with a correct checksum.
    let entries = rig.entries(START);
    let (entry, place) = (entries[0], rig.files().place(START));
    let moved = Entry {
        begin: entries[1].begin,
        ..entry
    };
    rig.edit(START, |bytes| {
        bytes[entry.offset as usize..][..ENTRY_HEADER_BYTES].copy_from_slice(&moved.encode(&place));
        bytes[entries[1].offset as usize] ^= 1;
    });
    assert!(is_refused(rig.files(), moved.begin));

    rig.restore(&image);
    let other = Lsn(4 * SEGMENT);
    fs::copy(&place.encrypted, rig.files().place(other).encrypted).unwrap();
    assert!(is_refused(rig.files(), other));
    assert_eq!(rig.damage().below, rig.end());

    let stranger = TenantId([9; 16]);
    rig.keyring.set(stranger, encrypted(1, true));
    for name in [(NAME.0, TimelineId([9; 16])), (stranger, NAME.1)] {
        let keys = TimelineKeys::new(rig.keyring.clone(), name);
        assert!(is_refused(rig.files().with_keys(keys), START));
    }
}

#[test]
fn without_the_right_key_nothing_is_read_written_or_taken_for_corrupt() {
    let mut rig = Rig::new(4, encrypted(1, true));
    rig.commit_until(4 * SEGMENT + 1000, 20_000);
    let (image, end) = (rig.image(), rig.end());
    let revoked = Err(KeyError::Revoked("disabled".to_owned()));
    for state in [revoked.clone(), Ok(Access::Plain)] {
        rig.keyring.set(NAME.0, state);
        assert!(rig.store().append(end, &[1; 8]).unwrap_err().needs_key());
    }
    for state in [revoked, Ok(Access::Plain), encrypted(2, true)] {
        rig.keyring.set(NAME.0, state);
        let error = rig.restart().unwrap_err();
        assert!(error.needs_key(), "{error}");
        assert!(heal::replace(&rig.files(), rig.boundaries[0], &rig.wal, Missing::Create).is_err());
        assert!(rig.image() == image);
    }
    rig.keyring.set(NAME.0, encrypted(1, true));
    assert_eq!(rig.restart().unwrap(), end);
}

#[test]
fn plaintext_is_encrypted_between_commits_and_crashes() {
    for seed in 0..6 {
        let mut rig = Rig::new(seed, Ok(Access::Plain));
        rig.commit_until(6 * SEGMENT, 30_000);
        // This allocates segments beyond the end of the WAL.
        rig.store().make_room().unwrap();
        assert!(rig.has_marker());
        rig.keyring.set(NAME.0, encrypted(1, false));
        loop {
            let before = rig.image();
            let left = rig.store().encrypt_next().unwrap();
            match rig.rng.random_range(0..5) {
                0 => {
                    // A crash before the plaintext was removed.
                    let mut both = before;
                    both.extend(rig.image());
                    rig.restore(&both);
                    assert_eq!(rig.restart().unwrap(), rig.end(), "seed {seed}");
                    rig.commit(3000);
                    continue;
                }
                1 => {
                    let end = rig.boundaries[rig.boundaries.len() - 2].lsn;
                    rig.store().truncate(end).unwrap();
                    rig.forget_after(end);
                }
                2 => rig.store().after_flush(false).unwrap(),
                _ => rig.commit(3000),
            }
            rig.assert_wal();
            if left == 0 {
                break;
            }
        }
        assert_eq!(list(rig.home.path(), SEGMENT, false).unwrap(), [0; 0]);
        assert!(!rig.has_marker());
        rig.keyring.set(NAME.0, encrypted(1, true));
        assert_eq!(rig.restart().unwrap(), rig.end());
        rig.assert_wal();
    }
}

#[test]
fn an_encrypted_copy_keeps_the_flush_mark_and_required_encryption_refuses_plaintext() {
    let mut rig = Rig::new(5, Ok(Access::Plain));
    rig.commit(1000);
    let image = rig.image();
    rig.keyring.set(NAME.0, encrypted(1, true));
    assert!(rig.store().encrypt_next().unwrap_err().needs_key());
    assert!(rig.restart().unwrap_err().needs_key());
    assert!(rig.image() == image);

    rig.keyring.set(NAME.0, encrypted(1, false));
    rig.restart().unwrap();
    assert_eq!(rig.store().encrypt_next().unwrap(), 0);
    rig.edit(START, |bytes| bytes[FIRST_ENTRY as usize + 50] ^= 1);
    assert_eq!(rig.damage().below, rig.end());
}

#[test]
fn old_segments_of_both_kinds_are_removed() {
    let mut rig = Rig::new(6, Ok(Access::Plain));
    rig.commit_until(4 * SEGMENT + 1, 20_000);
    rig.keyring.set(NAME.0, encrypted(1, false));
    rig.commit_until(5 * SEGMENT + 1, 20_000);
    let numbers = |rig: &Rig| [false, true].map(|kind| list(rig.home.path(), SEGMENT, kind).unwrap());
    assert_eq!(numbers(&rig), [vec![3], vec![4, 5]]);
    let end = rig.end();
    rig.store().remove_below(end).unwrap();
    rig.commit(100);
    assert_eq!(numbers(&rig), [vec![], vec![5]]);
    let kept = &rig.wal[(end.0 - START.0) as usize..];
    assert!(rig.files().read(end, kept.len()).unwrap() == kept);
}

#[test]
fn version_1_is_read_and_has_the_same_layout_as_new_files() {
    let mut rig = Rig::new(0, encrypted(1, true));
    let wal = b"first appendsecond, longer append";
    let end = Lsn(START.0 + wal.len() as u64);
    for (at, piece) in [(START, &wal[..12]), (Lsn(START.0 + 12), &wal[12..])] {
        rig.store().append(at, piece).unwrap();
        rig.store().flush().unwrap();
        rig.store().after_flush(false).unwrap();
    }
    let layout = |rig: &Rig| -> Vec<_> {
        let fields = |entry: Entry| (entry.offset, entry.begin, entry.durable, entry.length);
        rig.entries(START).into_iter().map(fields).collect()
    };
    let (written, path) = (layout(&rig), rig.files().place(START).encrypted);
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/encrypted-segment-1");
    fs::copy(fixture, path).unwrap();
    assert_eq!(rig.files().read(START, wal.len()).unwrap(), wal);
    assert_eq!(rig.files().encrypted_flush_mark(START).unwrap(), end);
    assert_eq!(written.len(), 2);
    assert_eq!(layout(&rig), written);
}
