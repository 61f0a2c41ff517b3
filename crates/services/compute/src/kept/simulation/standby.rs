//! A warmer's real cache and plan follow random WAL, with late and failed fetches and a changing budget. A primary then takes over.
//!
//! Every page that is left must equal the tier's. A mutant hides one kind of change from the warmer and the primary.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use lakebed_ingest::{CatalogueChange, Effects, StopChange};
use lakebed_redo::{PageBytes, checksum, page, redo_block, rmgr};
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_types::{ForkNumber, Lsn, PAGE_SIZE, PageKey, PgVersion, RelTag};
use lakebed_wal::record::{BlockImage, BlockRef, DecodedRecord, FIRST_CUSTOM_MANAGER, ImageCompression};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{STEPS, require};
use crate::kept::record::{Point, Record};
use crate::kept::rules::{self, MAX_REMAINDER_BYTES, Objection, Role, Start};
use crate::prewarm::list::{List, Used};
use crate::standby::cache::{Cache, Disk, Limits};
use crate::standby::changes::{self, Page, locate};
use crate::standby::plan::Plan;

const SEEDS: u64 = 100;
const LIMITS: Limits = Limits {
    pages: 24,
    files: 7,
    map_bytes: 48 << 10,
    dirty_pages: 3,
    wanted_pages: 8,
    deferred_bytes: 12 << 10,
};
/// Around the end of a segment.
const BLOCKS: Range<u32> = SEGMENT_BLOCKS - 3..SEGMENT_BLOCKS + 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Delta,
    Image,
    Extension,
    SavedPage,
    SavedSize,
    Truncation,
    Drop,
    DatabaseCopy,
    DatabaseCreation,
    DatabaseDrop,
}

const CHANGES: [Change; 10] = {
    use Change::*;
    [
        Delta,
        Image,
        Extension,
        SavedPage,
        SavedSize,
        Truncation,
        Drop,
        DatabaseCopy,
        DatabaseCreation,
        DatabaseDrop,
    ]
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutant {
    Misses(Change),
    SkipsRemainder,
    OmitsChecksums,
}

type Pages = BTreeMap<Page, Box<PageBytes>>;

impl Disk for Pages {
    fn read(&mut self, at: Page, page: &mut PageBytes) -> io::Result<()> {
        *page = *self[&at];
        // Bit rot.
        if page::lsn(page).0.is_multiple_of(17) && checksum::is_right(page, at.1) {
            page[PAGE_SIZE - 1] ^= 1;
        }
        Ok(())
    }

    fn write(&mut self, at: Page, page: &PageBytes) -> io::Result<()> {
        self.insert(at, Box::new(*page));
        Ok(())
    }

    fn punch(&mut self, first: Page, blocks: Range<u32>) -> io::Result<()> {
        self.retain(|at, _| locate(*at).0 != first || !blocks.contains(&locate(*at).1));
        Ok(())
    }

    fn remove(&mut self, first: Page) -> io::Result<()> {
        self.punch(first, 0..SEGMENT_BLOCKS)
    }
}

struct World {
    random: StdRng,
    mutant: Option<Mutant>,
    lsn: Lsn,
    tier: Pages,
}

impl World {
    fn any_page(&mut self) -> Page {
        let [dbnode, relnode] = [(); 2].map(|()| self.random.random_range(1..3));
        (
            RelTag {
                spcnode: 1663,
                dbnode,
                relnode,
                fork: ForkNumber::Main,
            },
            self.random.random_range(BLOCKS),
        )
    }

    fn new_page(&self) -> Box<PageBytes> {
        let mut page = Box::new([1; PAGE_SIZE]);
        page::set_lsn(&mut page, self.lsn);
        page
    }

    fn served(&self, at: Page) -> Option<Box<PageBytes>> {
        let mut page = self.tier.get(&at)?.clone();
        checksum::set(&mut page, at.1);
        Some(page)
    }

    /// Changes the tier, and returns the record.
    fn write(&mut self) -> (DecodedRecord<'static>, Effects) {
        self.lsn.0 += 8;
        let at = self.any_page();
        let change = match CHANGES
            .get(self.random.random_range(0..120))
            .copied()
            .unwrap_or(Change::Delta)
        {
            Change::Delta | Change::Extension if !self.tier.contains_key(&at) => Change::Image,
            change => change,
        };
        let (mut record, mut effects) = (DecodedRecord::empty(PgVersion::V15), Effects::default());
        (record.end, record.rmid) = (self.lsn, rmgr::GENERIC);
        let ((rel, block), new) = (at, self.new_page());
        match change {
            Change::Delta | Change::Image | Change::Extension => {
                let image = (change == Change::Image).then(|| BlockImage {
                    bytes: new.to_vec().into(),
                    compression: ImageCompression::None,
                    hole_offset: 0,
                    hole_length: 0,
                    apply: true,
                });
                let data = Some(vec![self.random.random(), 2, 1, 0, self.random.random()].into());
                record.blocks.push(BlockRef {
                    id: 0,
                    rel,
                    block,
                    will_init: false,
                    image,
                    data,
                });
                redo_block(&record, &record.blocks[0], self.tier.entry(at).or_insert(new)).unwrap();
                if change == Change::Extension {
                    record.rmid = FIRST_CUSTOM_MANAGER;
                }
            }
            Change::SavedPage => {
                effects.saved_page = Some((PageKey::Rel { rel, block }, new.to_vec().into()));
                self.tier.insert(at, new);
            }
            _ => effects.catalogue.push(self.remove(change, at)),
        }
        match self.mutant == Some(Mutant::Misses(change)) {
            true => (DecodedRecord::empty(PgVersion::V15), Effects::default()),
            false => (record, effects),
        }
    }

    fn remove(&mut self, change: Change, (rel, blocks): Page) -> CatalogueChange {
        let (db, tablespace) = (rel.dbnode, rel.spcnode);
        self.tier.retain(|(other, block), _| match change {
            Change::SavedSize | Change::Truncation => *other != rel || *block < blocks,
            Change::Drop => *other != rel,
            _ => other.dbnode != db,
        });
        match change {
            Change::SavedSize => CatalogueChange::CleanStop(StopChange::Size { rel, blocks }),
            Change::Truncation => CatalogueChange::RelationTruncated { rel, blocks },
            Change::Drop => CatalogueChange::RelationDropped { rel },
            Change::DatabaseCopy => {
                for ((rel, block), page) in self.tier.clone() {
                    self.tier.insert((RelTag { dbnode: db, ..rel }, block), page);
                }
                CatalogueChange::DatabaseCreatedByCopy {
                    source_db: 3 - db,
                    source_tablespace: tablespace,
                    db,
                    tablespace,
                }
            }
            Change::DatabaseCreation => CatalogueChange::DatabaseCreatedWalLog { db, tablespace },
            _ => CatalogueChange::DatabaseDropped {
                db,
                tablespaces: vec![1, tablespace],
            },
        }
    }

    fn list(&mut self) -> List {
        let mut used = Used::default();
        self.tier
            .keys()
            .filter(|_| self.random.random_ratio(3, 4))
            .for_each(|(rel, block)| used.add(*rel, *block));
        List::default().updated(used, 0, usize::MAX)
    }

    fn warm(&mut self) -> io::Result<Cache<Pages>> {
        let mut cache = Cache::new(Pages::new(), self.mutant != Some(Mutant::OmitsChecksums), LIMITS);
        let (mut plan, mut response) = (Plan::new(&self.list(), &cache), None);
        for _ in 0..self.random.random_range(0..STEPS) {
            match self.random.random_range(0..40) {
                0 => plan = Plan::new(&self.list(), &cache),
                1 => cache.is_behind = self.random.random_ratio(1, 6),
                2 => {
                    cache.limits.pages = self.random.random_range(0..2 * LIMITS.pages);
                    while plan.is_evicting() {
                        plan.evict(&mut cache)?;
                    }
                    if plan.is_outdated(&cache) {
                        plan = Plan::new(&self.list(), &cache);
                        while plan.is_evicting() {
                            plan.evict(&mut cache)?;
                        }
                    }
                }
                3..9 => match response.take() {
                    Some(_) if self.random.random_ratio(1, 8) => cache.receive(Vec::new())?,
                    Some(pages) => cache.receive(pages)?,
                    None => {
                        let pages = plan.request(&mut cache, 8).into_iter();
                        response = Some(pages.filter_map(|at| Some((at, self.served(at)?))).collect());
                    }
                },
                _ => {
                    let (record, effects) = self.write();
                    cache.apply(&record, &effects)?;
                }
            }
            assert!(cache.pages() <= cache.limits.pages);
        }
        Ok(cache)
    }
}

/// Returns the number of adopted pages.
fn run(seed: u64, mutant: Option<Mutant>) -> Result<usize, &'static str> {
    let mut world = World {
        random: StdRng::seed_from_u64(seed),
        mutant,
        lsn: Lsn(8),
        tier: Pages::new(),
    };
    (0..40).for_each(|_| drop(world.write()));
    let cache = world.warm().unwrap();
    let (count, (mut disk, segments)) = (cache.pages(), cache.finish().unwrap());
    assert!(disk.len() == count && segments.len() <= LIMITS.files);
    assert!(
        disk.keys()
            .map(|at| locate(*at))
            .all(|(first, block)| segments[&first].map.has(block))
    );
    for _ in 0..seed % 4 {
        let (record, effects) = world.write();
        for pages in changes::all(&record, &effects).filter(|_| mutant != Some(Mutant::SkipsRemainder)) {
            disk.retain(|at, _| !pages.contains(at));
        }
    }
    require(
        disk.iter()
            .all(|(at, page)| world.served(*at).as_ref() == Some(page)),
        "a wrong page was adopted",
    )?;
    Ok(disk.len())
}

#[test]
fn a_standbys_pages_equal_the_tiers() {
    let adopted: usize = (0..SEEDS)
        .map(|seed| run(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")))
        .sum();
    assert!(adopted as u64 > 5 * SEEDS, "{adopted}");
}

#[test]
fn every_mutant_is_caught() {
    for mutant in CHANGES
        .map(Mutant::Misses)
        .into_iter()
        .chain([Mutant::SkipsRemainder, Mutant::OmitsChecksums])
    {
        assert!(
            (0..SEEDS).any(|seed| run(seed, Some(mutant)).is_err()),
            "{mutant:?} survives"
        );
    }
}

#[test]
fn a_takeover_needs_the_warmers_history_and_a_short_remainder() {
    let role = Role {
        is_enabled: true,
        is_replica: false,
        encrypts_scratch: false,
    };
    let point = |lsn, epoch| Point {
        lsn,
        epoch,
        ..Point::default()
    };
    for (tail, now, wal, objection) in [
        ("ab", point(10, 0), "ab", None),
        ("ab", point(12, 0), "abcd", None),
        ("ab", point(12, 0), "cdab", Some(Objection::History)),
        ("", point(12, 0), "cd", Some(Objection::History)),
        ("ab", point(12, 1), "abcd", Some(Objection::Epoch)),
        ("ab", point(8, 0), "ab", Some(Objection::Remainder)),
        (
            "ab",
            point(11 + MAX_REMAINDER_BYTES, 0),
            "ab",
            Some(Objection::Remainder),
        ),
    ] {
        let record = Record {
            point: point(10, 0),
            stop_id: tail.into(),
            files: Vec::new(),
        };
        let start = Start {
            role,
            point: now,
            is_same_mount: true,
            wal: wal.as_bytes(),
        };
        assert_eq!(rules::against_taking_over(&record, &start).next(), objection);
    }
}
