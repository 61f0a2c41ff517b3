//! The loop of one shard: flush when the policy says so, then do what the planner says until it has nothing more.

use std::convert::Infallible;
use std::time::Duration;

use lakebed_layer::{
    Compaction, DeadBytes, Edit, Job, Joined, LayerDesc, LayerId, LayerKind, LayerMap, MapError, PageRange,
    Partition, PartitionJob, Plan, ReadPoints, Replayed, Revision, Superseded, Unflushed, next_compaction,
    plan,
};
use lakebed_types::Lsn;

use crate::clock::{Clock, TICK};
use crate::compactor::Compactor;
use crate::ledger::Ledger;
use crate::table::{ALL_PAGES, Retained, extents};
use crate::{Period, Scenario};

/// More compactions after one flush mean that the planner is in a loop.
const MOST_STEPS: u32 = 100_000;
/// Commit times and relation sizes take a byte of metadata for so many bytes of WAL.
const WAL_PER_METADATA: u64 = 1000;

pub(crate) struct Shard<'a> {
    scenario: &'a Scenario,
    compactor: Compactor<'a>,
    ledger: Ledger,
    map: LayerMap,
    dead: DeadBytes,
    retained: Retained,
    now: f64,
    flushed: f64,
}

impl<'a> Shard<'a> {
    /// Begins with compacted tables and no history.
    pub fn new(scenario: &'a Scenario, end: f64) -> Self {
        let mut shard = Shard {
            scenario,
            compactor: Compactor::new(scenario, Clock::new(scenario, end)),
            ledger: Ledger::new(scenario.shards, scenario.disk_bytes),
            map: LayerMap::default(),
            dead: DeadBytes::default(),
            retained: scenario.retained(0.0),
            now: 0.0,
            flushed: 0.0,
        };
        let (pages, of) = shard.map.partitions().next().expect("a map has a partition");
        let (of, through) = (of.clone(), shard.lsn(0.0));
        shard.merge(&PartitionJob {
            pages,
            of,
            through,
            inputs: Vec::new(),
            reclaims: None,
            read_often: false,
        });
        shard.ledger.end_period(&shard.map);
        shard
    }

    fn lsn(&self, time: f64) -> Lsn {
        self.compactor.clock.lsn(time)
    }

    pub fn run_until(&mut self, end: f64) -> Period {
        while self.now < end {
            self.now += TICK;
            let lsns = (self.lsn(self.flushed), self.lsn(self.now));
            let mut unflushed = Unflushed::default();
            unflushed.wal_bytes = lsns.1.0 - lsns.0.0;
            unflushed.table_bytes = unflushed.wal_bytes / u64::from(self.scenario.shards);
            unflushed.age = Duration::from_secs_f64(self.now - self.flushed);
            if self.scenario.flush.due_in(&unflushed) == Some(Duration::ZERO) {
                self.ledger.flush(unflushed.wal_bytes);
                self.flush(lsns);
                self.advance_horizon();
                self.compact();
            }
        }
        self.ledger.end_period(&self.map)
    }

    fn flush(&mut self, lsns: (Lsn, Lsn)) {
        self.flushed = self.now;
        self.compactor.flushes.push(self.now);
        let mut new = self
            .compactor
            .level0(lsns, [(ALL_PAGES, Lsn(0))], f64::INFINITY, |_, _| false);
        new.push(self.metadata(lsns));
        self.commit(self.map.apply(&Edit::Flush(new.clone())), &new);
    }

    fn metadata(&mut self, (first, last): (Lsn, Lsn)) -> LayerDesc {
        let wal = last
            .0
            .saturating_sub(first.max(self.lsn(self.retained.horizon)).0);
        let bytes = wal / WAL_PER_METADATA / u64::from(self.scenario.shards);
        self.compactor
            .describe(LayerKind::Catalogue, (first, last), bytes)
    }

    fn advance_horizon(&mut self) {
        let before = std::mem::replace(&mut self.retained, self.scenario.retained(self.now)).horizon;
        self.dead.forget_all_but(&self.map);
        for extent in extents(&self.scenario.tables, ALL_PAGES, self.now) {
            let (dropped, pages) = (extent.table.dropped, extent.range());
            if before < dropped && dropped <= self.retained.horizon {
                for desc in self.map.passed_by(self.lsn(dropped), &pages) {
                    self.dead.add(desc.id, self.compactor.bytes_of(desc, pages));
                }
            }
        }
    }

    fn compact(&mut self) {
        let points = self.retained.points.iter().map(|point| self.lsn(*point));
        let points = ReadPoints::new(points.map(|lsn| (lsn, lsn))).and_since(self.lsn(self.retained.horizon));
        for _ in 0..MOST_STEPS {
            let (policy, known) = (&self.scenario.plan, (&self.dead, &Replayed::default()));
            let next = match self.now <= self.scenario.released_planner_until {
                true => plan(&self.map, &points, policy, known).map(Compaction::Run),
                false => next_compaction(&self.map, &points, policy, known),
            };
            match next {
                Some(next) => self.run(next),
                None => return,
            }
        }
        panic!("compaction does not end at second {}", self.now);
    }

    fn run(&mut self, compaction: Compaction) {
        match compaction {
            Compaction::Revise(revision) => self.revise(&revision),
            Compaction::Rewrite(job) => {
                self.read(&job.inputs, job.pages);
                let revision = self.compactor.rewrite(&self.map, &job, &self.retained);
                self.revise(&revision);
            }
            Compaction::Absorb(job) => {
                let is_changed =
                    |pages, partition: &Partition| Ok::<_, Infallible>(self.is_changed(pages, partition));
                match job.skip_unchanged(&self.map, is_changed) {
                    Ok(Some(revision)) => self.revise(&revision),
                    Ok(None) => self.merge(&job),
                }
            }
            Compaction::Run(Plan::Merge(Job::Partition(job))) => self.merge(&job),
            Compaction::Run(Plan::Merge(Job::Level0(of))) => {
                self.read(&of.inputs, ALL_PAGES);
                let ranges = self
                    .map
                    .partitions()
                    .map(|(range, partition)| (range, partition.through));
                let inputs = of.inputs.iter().filter_map(|id| self.map.get(*id));
                let (bytes, limit) = (
                    inputs.map(|desc| desc.bytes).sum(),
                    self.scenario.plan.layer_bytes,
                );
                let is_released = self.now <= self.scenario.released_planner_until;
                let with = self
                    .compactor
                    .level0(of.lsns, ranges, limit as f64, |page, next| {
                        !is_released && of.cuts_between((page, next), bytes, limit)
                    });
                let new = with.clone();
                self.commit(self.map.apply(&Edit::Join(Box::new(Joined { of, with }))), &new);
            }
            Compaction::Run(Plan::Catalogue(replaced)) => {
                let first = self.map.get(replaced[0]).expect("an input is in the map").first;
                let with = self.metadata((first, self.lsn(self.flushed)));
                self.commit(self.map.apply(&Edit::Catalogue { replaced, with }), &[with]);
            }
            other => panic!("the simulation cannot run {other:?}"),
        }
    }

    /// Errs on the side of a change: any table that is updated at all counts.
    fn is_changed(&self, pages: PageRange, partition: &Partition) -> bool {
        let during = self.compactor.clock.time(partition.through)..self.flushed;
        extents(&self.scenario.tables, pages, during.end).any(|extent| {
            let dropped = extent.table.dropped;
            extent.changed(&during).is_some() || during.start < dropped && dropped <= during.end
        })
    }

    fn read(&mut self, inputs: &[LayerId], pages: PageRange) {
        for desc in inputs.iter().filter_map(|id| self.map.get(*id)) {
            self.ledger.read(desc.id, self.compactor.bytes_of(desc, pages));
        }
    }

    fn merge(&mut self, job: &PartitionJob) {
        self.read(&job.inputs, job.pages);
        for merged in self.compactor.partition(&self.map, job, &self.retained) {
            let new: Vec<LayerDesc> = merged.current.into_iter().chain(merged.history).collect();
            self.commit(self.map.apply(&Edit::Merge(Box::new(merged))), &new);
        }
    }

    fn revise(&mut self, revision: &Revision) {
        self.commit(revision.apply(&self.map), revision.new_layers());
    }

    fn commit(&mut self, applied: Result<(LayerMap, Vec<LayerId>), MapError>, new: &[LayerDesc]) {
        let (map, gone) = applied.expect("the planner's change fits the map");
        self.map = map;
        self.ledger.commit(new, &gone);
        let horizon = Some(self.lsn(self.retained.horizon));
        for desc in new {
            let most = match self.map.superseded(desc.id).and_then(Superseded::until) > horizon {
                true => &mut self.ledger.period.history_writes,
                false => &mut self.ledger.period.pinned_writes,
            };
            *most = self.compactor.writes([desc.id]).max(*most);
        }
        self.compactor.forget(&gone);
    }
}
