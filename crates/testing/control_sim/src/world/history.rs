//! Random branch operations against a model of each branch's rows over time.
//!
//! The model knows no timelines or LSNs: it copies rows and pasts between names.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::history::{History, Unavailable};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::state::FORMAT;
use lakebed_placement::{Name, Tenant, TimelineState};
use lakebed_proto::v1;
use lakebed_types::{Lsn, TenantId, TimelineId};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use crate::grpc::{self, Pending};
use crate::site::{Site, simulate, site, wait};
use crate::timelines::{self, ANY_TERM, UPGRADED};
use crate::users;

const STEPS: usize = 70;
/// In microseconds.
const SECOND: i64 = 1_000_000;
const NAME: &str = "acme";

/// Identifies the content of a database.
type Rows = u64;

fn with_row(rows: Rows, row: &u64) -> Rows {
    rows.wrapping_mul(31).wrapping_add(*row)
}

/// The rows of a branch from each time on. None: the model makes no claim.
type Past = BTreeMap<i64, Option<Rows>>;

fn rows_at(past: &Past, time: i64) -> Option<Rows> {
    *past.range(..=time).next_back()?.1
}

struct Simulation {
    seed: u64,
    random: StdRng,
    tenant: TenantId,
    began: i64,
    /// In seconds.
    window: Option<u64>,
    branches: BTreeMap<Name, Past>,
    deleted: BTreeMap<TimelineId, Past>,
    /// When each timeline was last switched to.
    switched: BTreeMap<TimelineId, i64>,
    /// Otherwise nothing is purged or detached, so only retention may shorten a history.
    is_destructive: bool,
    seen: BTreeSet<String>,
}

impl Simulation {
    async fn new(seed: u64) -> Simulation {
        let (is_destructive, window) = (seed % 4 > 1, (seed % 2 == 1).then_some(40));
        site(|s| s.group.config.delete_grace_s = if is_destructive { 20 } else { 86_400 });
        super::form(FORMAT).await;
        let retention = message!(Retention {
            window_seconds: window
        });
        let tenant = users::create_tenant(message!(CreateTenantRequest {
            name: NAME,
            retention: retention
        }))
        .await
        .unwrap();
        site(|s| s.append(s.log.tables(TableChange::Begin))).unwrap();
        let began = site(|s| {
            s.log.state.tenants[&tenant]
                .timelines
                .values()
                .next()
                .unwrap()
                .created_unix_micros
        });
        Simulation {
            seed,
            random: StdRng::seed_from_u64(seed),
            branches: [("main".parse().unwrap(), [(began, Some(0))].into())].into(),
            tenant,
            began,
            window,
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

    fn timeline(&self, name: &Name) -> Option<TimelineId> {
        site(|s| s.log.state.tenants[&self.tenant].branches.get(name).copied())
    }

    /// Runs an operation that gives a branch other rows, unless a compute is in its way. Its backup keeps the past until then.
    async fn replace<T>(
        &mut self,
        name: &Name,
        request: Pending<T>,
        backup: Name,
        rows: Option<Rows>,
    ) -> Option<TimelineId> {
        let previous = self.timeline(name)?;
        let _obstacle = match self.random.random_bool(0.1) {
            true => timelines::elect(previous, ANY_TERM).await.ok(),
            false => None,
        };
        request.await.ok()?;
        while site(|s| s.running(|_| true).is_some()) {
            wait(1).await;
        }
        let result = self.timeline(name).filter(|now| *now != previous)?;
        match self.timeline(&backup) {
            Some(_) => self.branches.insert(backup, self.branches[name].clone()),
            None => self.deleted.insert(previous, self.branches[name].clone()),
        };
        self.branches
            .get_mut(name)?
            .insert(site(|s| s.users.last_change), rows);
        Some(result)
    }

    /// One request. None if it was refused.
    async fn step(&mut self) -> Option<&'static str> {
        let (name, other, free) = (self.any_branch(), self.any_branch(), self.free_name());
        let (tenant, timeline, now) = (self.tenant, self.timeline(&name)?, site(|s| s.log.unix_micros()));
        let age = [0, 10 * SECOND, 40 * SECOND, now - self.began]
            .into_iter()
            .choose(&mut self.random)?;
        let (time, past, state) = (
            now - self.random.random_range(0..=age),
            self.branches[&name].clone(),
            site(|s| s.log.state.clone()),
        );
        let (branch, new) = (name.to_string(), free.to_string());
        Some(match self.random.random_range(0..28) {
            0..9 => {
                rpc!(
                    resolve_branch,
                    ResolveBranchRequest {
                        tenant: NAME,
                        branch: branch
                    }
                )
                .await
                .ok()?;
                let (row, time) = (self.random.random(), site(|s| s.log.unix_micros()));
                assert!(site(|s| s.commit(timeline, row)));
                self.branches
                    .get_mut(&name)?
                    .insert(time, rows_at(&past, now).map(|rows| with_row(rows, &row)));
                "write"
            }
            9..12 => {
                let at = v1::create_branch_request::At::AtUnixMicros(time);
                let created = rpc!(
                    create_branch,
                    CreateBranchRequest {
                        tenant: NAME,
                        from: branch,
                        name: new,
                        at: at
                    }
                )
                .await;
                let resolves = site(|s| {
                    point(
                        s,
                        &s.log.state.0.tables().history(&s.log.state, tenant, timeline),
                        time,
                    )
                    .is_ok()
                });
                assert!(created.is_ok() || !resolves, "seed {}: {created:?}", self.seed);
                let created = created.ok()?;
                let parent = grpc::timeline(&created.parent);
                let mut inherited: Past = past.range(..=time).map(|(time, rows)| (*time, *rows)).collect();
                // Its parent has meanwhile become another branch, with that one's past.
                if self
                    .switched
                    .get(&parent)
                    .is_some_and(|at| *at > time || parent != timeline)
                {
                    inherited = [
                        (self.began, None),
                        (created.created_unix_micros, rows_at(&past, time)),
                    ]
                    .into();
                }
                self.branches.insert(free, inherited);
                "create"
            }
            12..16 => {
                let at = v1::restore_branch_request::At::AtUnixMicros(time);
                let request = rpc!(
                    restore_branch,
                    RestoreBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        at: at,
                        keep_as: new
                    }
                );
                self.replace(&name, request, free, rows_at(&past, time)).await?;
                "restore"
            }
            16..19 if other != name => {
                let keep_as = if self.random.random() { &new } else { "" };
                let request = rpc!(
                    reset_branch,
                    ResetBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        from: other.as_str(),
                        keep_as: keep_as
                    }
                );
                self.replace(&name, request, free, rows_at(&self.branches[&other], now))
                    .await?;
                state
                    .snapshot(self.timeline(&other)?)
                    .map_or("reset", |_| "reset to a snapshot")
            }
            19 => {
                rpc!(
                    create_snapshot,
                    CreateSnapshotRequest {
                        tenant: NAME,
                        branch: branch,
                        name: new
                    }
                )
                .await
                .ok()?;
                self.branches.insert(free, past);
                "snapshot"
            }
            20 => {
                rpc!(
                    update_branch,
                    UpdateBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        name: new
                    }
                )
                .await
                .ok()?;
                self.branches.remove(&name);
                self.branches.insert(free, past);
                "rename"
            }
            21 => {
                let version = state.cluster_of(tenant, timeline)?.postgres_major.major() + 1;
                let request = rpc!(
                    upgrade_branch,
                    UpgradeBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        version: version,
                        in_place: true,
                        keep_as: new
                    }
                );
                let result = self
                    .replace(
                        &name,
                        request,
                        free,
                        rows_at(&past, now).map(|rows| with_row(rows, &UPGRADED)),
                    )
                    .await?;
                self.switched.insert(result, site(|s| s.users.last_change));
                "upgrade"
            }
            22 => {
                let (to, _) = state.tenants[&tenant].children(timeline).last()?;
                let child = state.tenants[&tenant].name_of(to)?;
                let request = rpc!(
                    switch_branch,
                    SwitchBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        to: child.as_str(),
                        keep_as: new
                    }
                );
                self.replace(&name, request, free, rows_at(&self.branches[child], now))
                    .await?;
                self.switched.insert(to, site(|s| s.users.last_change));
                self.branches.remove(child);
                "switch"
            }
            23 | 24 => {
                let purge = self.is_destructive && self.random.random();
                rpc!(
                    delete_branch_keeping_children,
                    DeleteBranchRequest {
                        tenant: NAME,
                        name: branch,
                        purge: purge
                    }
                )
                .await
                .ok()?;
                self.deleted.insert(timeline, self.branches.remove(&name)?);
                state.tenants[&tenant]
                    .children(timeline)
                    .next()
                    .map_or("delete", |_| "delete with children")
            }
            25 => {
                let timeline = *self.deleted.keys().choose(&mut self.random)?;
                rpc!(
                    undelete_branch,
                    UndeleteBranchRequest {
                        tenant: NAME,
                        branch: timeline.to_string(),
                        name: new
                    }
                )
                .await
                .ok()?;
                self.branches.insert(free, self.deleted.remove(&timeline)?);
                "undelete"
            }
            26 => {
                rpc!(
                    update_branch,
                    UpdateBranchRequest {
                        tenant: NAME,
                        branch: branch,
                        ttl_seconds: v1::NewLimit { value: Some(1) }
                    }
                )
                .await
                .ok()?;
                "set a TTL"
            }
            27 if self.is_destructive && self.random.random() => {
                rpc!(
                    detach_branch,
                    DetachBranchRequest {
                        tenant: NAME,
                        branch: branch
                    }
                )
                .await
                .ok()?;
                "detach"
            }
            _ => {
                state.backup_of(timeline)?;
                site(|s| {
                    s.append(
                        s.log
                            .tables(TableChange::Ancestry(tenant, timeline, AncestryChange::Flatten)),
                    )
                })
                .ok()?;
                "flatten"
            }
        })
    }

    /// Follows the deletions and the names that the controllers have decided on since `before`.
    fn follow(&mut self, before: &Tenant, now: &Tenant) {
        for (name, id) in before
            .branches
            .iter()
            .filter(|(name, _)| !now.branches.contains_key(*name))
        {
            if let Some(past) = self.branches.remove(name) {
                let has_ttl = |tenant: &Tenant| {
                    tenant
                        .timelines
                        .get(id)
                        .is_some_and(|it| it.expires_unix_micros.is_some())
                };
                assert!(
                    has_ttl(before) || has_ttl(now),
                    "seed {}: {name} has gone",
                    self.seed
                );
                self.deleted.insert(*id, past);
                self.seen.insert("expire".to_owned());
            }
        }
        // A previous state that has children cannot be discarded.
        for (name, id) in &now.branches {
            self.branches
                .extend(self.deleted.remove(id).map(|past| (name.clone(), past)));
        }
    }

    /// Reads every branch on both sides of each time at which the model or the resolver sees a change.
    fn check(&mut self, s: &Site) {
        let (state, seed, now) = (&s.log.state, self.seed, s.log.unix_micros());
        let (tenant, tables) = (&state.tenants[&self.tenant], state.0.tables());
        assert!(tenant.branches.keys().eq(self.branches.keys()), "seed {seed}");
        for (name, past) in &self.branches {
            let timeline = tenant.branches[name];
            let (history, since) = (
                tables.history(state, self.tenant, timeline),
                tables.history_since(state, self.tenant, timeline).unwrap(),
            );
            assert_eq!(history.since(), Some(since), "seed {seed}");
            let (spans, periods) = (history.spans(), history.periods());
            let changes = past
                .keys()
                .copied()
                .chain(periods.iter().map(|period| period.from))
                .chain([since, now]);
            for time in changes.flat_map(|time| [time - 1, time]) {
                let (expected, found) = (rows_at(past, time), point(s, &history, time));
                let is_right = match found {
                    Ok(point) => time >= self.began && expected.is_none_or(|rows| rows == read(s, point)),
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
            let is_earliest = point(s, &history, since - 1)
                .ok()
                .is_none_or(|(id, _)| tenant.timelines[&id].is_retained());
            assert!(is_earliest, "seed {seed}: {name} can be read before {since}");
            let created = periods.iter().rfind(|period| !period.is_inherited).unwrap().from;
            let promised = self
                .window
                .map_or(self.began, |window| created.max(now - window as i64 * SECOND));
            assert!(
                self.is_destructive || since <= promised,
                "seed {seed}: {name} begins at {since}, after {promised}"
            );
        }
    }
}

fn point(s: &Site, history: &History, time: i64) -> Result<(TimelineId, Lsn), Unavailable> {
    // With one clock, none has a commit by then.
    assert!(
        history
            .contenders(time)
            .all(|period| s.timelines[period.timeline].commits_by(time) == 0)
    );
    let period = history.resolve(time)?;
    let data = &s.timelines[period.timeline];
    Ok((period.timeline, period.point(data.after(data.commits_by(time)))?))
}

/// Panics for what the nodes may have removed.
fn read(s: &Site, (timeline, lsn): (TimelineId, Lsn)) -> Rows {
    let (found, data) = (s.timeline(timeline).unwrap(), &s.timelines[timeline]);
    assert!(found.state == TimelineState::Active && (found.horizon.lsn..=data.trimmed_at).contains(&lsn));
    data.rows_at(lsn).iter().fold(0, with_row)
}

async fn run(seed: u64) {
    let mut simulation = Simulation::new(seed).await;
    for _ in 0..STEPS {
        let before = site(|s| s.log.state.tenants[&simulation.tenant].clone());
        let done = simulation.step().await;
        simulation.seen.extend(done.map(str::to_owned));
        wait(2).await;
        site(|s| {
            s.trace(format_args!("{done:?}"));
            simulation.follow(&before, &s.log.state.tenants[&simulation.tenant]);
            simulation.check(s);
        });
    }
    site(|s| s.check(s.log.check_snapshot()));
    site(|s| s.log.events = Vec::from_iter(simulation.seen));
}

#[test]
fn every_time_gives_the_rows_that_clients_saw() {
    let seen = crate::tests::explore("LAKEBED_HISTORY_SEEDS", [4, 24], |seed, trace| {
        simulate(seed, None, trace, Box::pin(run(seed)))
    });
    let expected = "BeforeStart,Expired,Purged,create,delete,delete with children,detach,expire,flatten,rename,reset,\
                    reset to a snapshot,restore,snapshot,switch,undelete,upgrade,write";
    if let Some(seen) = seen {
        assert_eq!(
            Vec::from_iter(expected.split(',').filter(|event| !seen.contains(*event))),
            [""; 0]
        );
    }
}
