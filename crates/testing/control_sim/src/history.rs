//! Random branch operations against a model of each branch's rows over time.
//!
//! The model knows no timelines or LSNs: it copies rows and pasts between names. The [`Cluster`] has the real state machine, steps
//! and resolver.

mod cluster;

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::history::Unavailable;
use lakebed_placement::operation::{Effect, Kind, Upgrade};
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::records::snapshots::NewSnapshot;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command, Name};
use lakebed_types::{Lsn, TimelineId};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use cluster::{Cluster, Rows, SECOND, TENANT, safekeepers};

const STEPS: usize = 70;

/// The rows of a branch from each time on. None: the model makes no claim.
type Past = BTreeMap<i64, Option<Rows>>;

fn rows_at(past: &Past, time: i64) -> Option<Rows> {
    *past.range(..=time).next_back()?.1
}

struct Simulation {
    seed: u64,
    random: StdRng,
    cluster: Cluster,
    branches: BTreeMap<Name, Past>,
    deleted: BTreeMap<TimelineId, Past>,
    /// When each timeline was last switched to.
    switched: BTreeMap<TimelineId, i64>,
    /// Otherwise nothing is purged or detached, so only retention may shorten a history.
    is_destructive: bool,
    seen: BTreeSet<String>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let is_destructive = seed % 4 > 1;
        let cluster = Cluster::new(
            (seed % 2 == 1).then_some(150 * SECOND),
            if is_destructive { 80 * SECOND } else { 1 << 40 },
        );
        Simulation {
            seed,
            random: StdRng::seed_from_u64(seed),
            branches: [("main".parse().unwrap(), [(cluster.began, Some(0))].into())].into(),
            cluster,
            deleted: BTreeMap::new(),
            switched: BTreeMap::new(),
            is_destructive,
            seen: BTreeSet::new(),
        }
    }

    /// Often `main`, so that histories get long.
    fn any_branch(&mut self) -> Name {
        let main = self.branches.keys().find(|name| name.as_str() == "main");
        let main = main.filter(|_| self.random.random_bool(0.4));
        main.or(self.branches.keys().choose(&mut self.random))
            .unwrap()
            .clone()
    }

    /// The first that is free, so that names are reused.
    fn free_name(&self) -> Name {
        let names = ["main".to_owned()]
            .into_iter()
            .chain((0..).map(|number| format!("b{number}")));
        names
            .map(|name| name.parse().unwrap())
            .find(|name| !self.branches.contains_key(name))
            .unwrap()
    }

    /// Runs an operation that gives a branch other rows. Its backup keeps the past until then.
    fn replace(&mut self, name: &Name, kind: Kind, backup: Name, rows: Option<Rows>) -> Option<()> {
        let (previous, is_switch) = (self.cluster.timeline(name), kind.replacement().is_none());
        let is_lost = self.random.random_bool(0.1);
        let time = self.cluster.operate(name, kind, is_lost)?;
        match self.cluster.tenant().branches.contains_key(&backup) {
            true => self.branches.insert(backup, self.branches[name].clone()),
            false => self.deleted.insert(previous, self.branches[name].clone()),
        };
        if is_switch {
            self.switched.insert(self.cluster.timeline(name), time);
        }
        self.branches.get_mut(name)?.insert(time, rows);
        Some(())
    }

    /// One request. None if it was refused.
    fn step(&mut self) -> Option<&'static str> {
        let (name, other, free) = (self.any_branch(), self.any_branch(), self.free_name());
        let (tenant, timeline, now) = (TENANT, self.cluster.timeline(&name), self.cluster.now);
        let age = [0, 20 * SECOND, 100 * SECOND, now - self.cluster.began]
            .into_iter()
            .choose(&mut self.random)?;
        let time = now - self.random.random_range(0..=age);
        let (past, mut update) = (self.branches[&name].clone(), BranchUpdate::default());
        Some(match self.random.random_range(0..28) {
            0..9 => {
                let rows = self.cluster.write(timeline)?;
                self.branches.get_mut(&name)?.insert(self.cluster.now, Some(rows));
                "write"
            }
            9..12 => {
                let (parent, lsn) = self.cluster.resolve(timeline, time).ok()?;
                let create = Command::CreateBranch {
                    tenant,
                    name: free.clone(),
                    timeline: self.cluster.new_id(),
                    parent,
                    lsn,
                    last_record: Lsn(lsn.0 - 1),
                    safekeepers: None,
                    expires_unix_micros: None,
                };
                self.cluster
                    .apply(Effect::of(create))
                    .expect("a time that resolves can be branched");
                let mut inherited: Past = past.range(..=time).map(|(time, rows)| (*time, *rows)).collect();
                // Its parent has meanwhile become another branch, with that one's past.
                if self
                    .switched
                    .get(&parent)
                    .is_some_and(|at| *at > time || parent != timeline)
                {
                    inherited = [
                        (self.cluster.began, None),
                        (self.cluster.now, rows_at(&past, time)),
                    ]
                    .into();
                }
                self.branches.insert(free, inherited);
                "create"
            }
            12..16 => {
                let point = self.cluster.resolve(timeline, time).ok()?;
                let kind = Kind::Restore(self.cluster.replacement(point, &free));
                self.replace(&name, kind, free, rows_at(&past, time))?;
                "restore"
            }
            16..19 if other != name => {
                let source = self.cluster.timeline(&other);
                let mut new = self
                    .cluster
                    .replacement((source, self.cluster.head(source)), &free);
                new.discard = self.random.random();
                self.replace(
                    &name,
                    Kind::Reset(new),
                    free,
                    rows_at(&self.branches[&other], now),
                )?;
                self.cluster
                    .state()
                    .snapshot(source)
                    .map_or("reset", |_| "reset to a snapshot")
            }
            19 => {
                let lsn = self.cluster.head(timeline);
                let new = NewSnapshot {
                    name: free.clone(),
                    timeline: self.cluster.new_id(),
                    lsn,
                    last_record: Lsn(lsn.0 - 1),
                    safekeepers: safekeepers(),
                    scheduled: None,
                };
                let change = RecordChange::Snapshot(self.cluster.branch(&name), new);
                self.cluster.apply(Effect::Records(Box::new(change))).ok()?;
                self.branches.insert(free, past);
                "snapshot"
            }
            20 => {
                update.name = Some(free.clone());
                self.cluster.operate(&name, Kind::Rename(update), false)?;
                self.branches.remove(&name);
                self.branches.insert(free, past);
                "rename"
            }
            21 => {
                let mut upgrade = Upgrade::default();
                upgrade.keep_as = Some(free.clone());
                self.replace(
                    &name,
                    Kind::Upgrade(upgrade),
                    free,
                    rows_at(&past, now).map(cluster::upgraded),
                )?;
                "upgrade"
            }
            22 => {
                let (to, _) = self.cluster.tenant().children(timeline).last()?;
                let child = self.cluster.tenant().name_of(to)?.clone();
                let kind = Kind::Switch {
                    to,
                    keep_as: free.clone(),
                };
                self.replace(&name, kind, free, rows_at(&self.branches[&child], now))?;
                self.branches.remove(&child);
                "switch"
            }
            23 | 24 => {
                let (timeline, is_purged) = (
                    self.cluster.timeline(&other),
                    self.is_destructive && self.random.random(),
                );
                let purge_unix_micros = (!is_purged).then_some(now + self.cluster.grace);
                let delete = AncestryChange::Delete {
                    name: other.clone(),
                    purge_unix_micros,
                    keep_children: true,
                };
                self.cluster
                    .change(TableChange::Ancestry(tenant, timeline, delete))
                    .ok()?;
                self.deleted.insert(timeline, self.branches.remove(&other)?);
                self.cluster
                    .tenant()
                    .children(timeline)
                    .next()
                    .map_or("delete", |_| "delete with children")
            }
            25 => {
                let timeline = *self.deleted.keys().choose(&mut self.random)?;
                self.cluster
                    .apply(Effect::of(Change::UndeleteBranch {
                        tenant,
                        timeline,
                        name: free.clone(),
                    }))
                    .ok()?;
                self.branches.insert(free, self.deleted.remove(&timeline)?);
                "undelete"
            }
            26 => {
                self.cluster.expire(&name)?;
                self.deleted.insert(timeline, self.branches.remove(&name)?);
                "expire"
            }
            27 if self.is_destructive && self.random.random() => {
                self.cluster
                    .apply(Effect::of(Command::DetachBranch { tenant, name }))
                    .ok()?;
                "detach"
            }
            _ => {
                self.cluster.state().backup_of(timeline)?;
                self.cluster
                    .change(TableChange::Ancestry(tenant, timeline, AncestryChange::Flatten))
                    .ok()?;
                "flatten"
            }
        })
    }

    /// Reads every branch on both sides of each time at which the model or the resolver sees a change.
    fn check(&mut self) {
        let (cluster, seed) = (&self.cluster, self.seed);
        assert!(
            cluster.tenant().branches.keys().eq(self.branches.keys()),
            "seed {seed}"
        );
        for (name, past) in &self.branches {
            let timeline = cluster.timeline(name);
            let (history, since) = (cluster.history(timeline), cluster.since(timeline));
            assert_eq!(history.since(), Some(since), "seed {seed}");
            let (spans, periods) = (history.spans(), history.periods());
            let changes = past
                .keys()
                .copied()
                .chain(periods.iter().map(|period| period.from))
                .chain([since, cluster.now]);
            for time in changes.flat_map(|time| [time - 1, time]) {
                let (expected, found) = (rows_at(past, time), cluster.point(&history, time));
                let is_right = match found {
                    Ok(point) => {
                        time >= cluster.began && expected.is_none_or(|rows| rows == cluster.read(point))
                    }
                    Err(reason) => {
                        self.seen.insert(format!("{reason:?}"));
                        let is_promised = |(from, until): &(i64, Option<i64>)| {
                            *from <= time && until.is_none_or(|until| time < until)
                        };
                        reason != Unavailable::Unknown && !spans.iter().any(is_promised)
                    }
                };
                assert!(
                    is_right,
                    "seed {seed}: {name} at {time} is {found:?}, expected {expected:?}: {history:#?}"
                );
            }
            // Only its shard knows whether a purged parent had commits after its last branch point.
            let is_earliest = cluster
                .point(&history, since - 1)
                .ok()
                .is_none_or(|(id, _)| cluster.tenant().timelines[&id].is_retained());
            assert!(is_earliest, "seed {seed}: {name} can be read before {since}");
            let created = periods.iter().rfind(|period| !period.is_inherited).unwrap().from;
            let promised = cluster
                .window
                .map_or(cluster.began, |window| created.max(cluster.now - window));
            assert!(
                self.is_destructive || since <= promised,
                "seed {seed}: {name} begins at {since}, after {promised}"
            );
        }
    }
}

#[test]
fn every_time_gives_the_rows_that_clients_saw() {
    let seen = crate::tests::explore("LAKEBED_HISTORY_SEEDS", 24, |seed, is_verbose| {
        let mut simulation = Simulation::new(seed);
        for _ in 0..STEPS {
            let done = simulation.step();
            if is_verbose {
                println!("{}: {done:?}", simulation.cluster.now);
            }
            simulation.seen.extend(done.map(str::to_owned));
            simulation.cluster.maintain();
            simulation.check();
        }
        simulation.cluster.check_encoding();
        Ok(simulation.seen.into_iter().collect())
    });
    let expected = "BeforeStart,Expired,Purged,create,delete,delete with children,detach,expire,flatten,rename,reset,\
                    reset to a snapshot,restore,snapshot,switch,undelete,upgrade,write";
    if let Some(seen) = seen {
        assert_eq!(Vec::from_iter(seen).join(","), expected);
    }
}
