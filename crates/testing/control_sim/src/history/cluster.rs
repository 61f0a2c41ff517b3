//! One tenant on the real state machine, with nodes that answer at once. Each log entry and commit takes a second.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::Leader;
use lakebed_controller_core::operations::{self, Action, Context, Report, Step, View};
use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::history::{History, Unavailable};
use lakebed_placement::operation::{
    Effect, Kind, Operation, OperationChange, OperationId, Phase, Replacement,
};
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_placement::replicated::{Replicated, TableChange};
use lakebed_placement::{
    ClusterIdentity, Command, Horizon, Name, NodeRole, Outcome, Rejection, Retention, State, Tenant,
    TimelineState, invariants,
};
use lakebed_types::{Lsn, NodeId, PgVersion, TenantId, TimelineId};
use tonic::Status;

pub const TENANT: TenantId = TenantId([1; 16]);
/// In microseconds.
pub const SECOND: i64 = 1_000_000;

/// Identifies the content of a database.
pub type Rows = u64;
type Point = (TimelineId, Lsn);
type Applied = Result<Outcome, Rejection>;

/// The same rows in the next major version.
pub fn upgraded(rows: Rows) -> Rows {
    rows + (1 << 32)
}

pub fn safekeepers() -> BTreeSet<NodeId> {
    [NodeId(1)].into()
}

pub struct Cluster {
    replicated: Replicated,
    leader: Leader,
    /// The start and the commits of each timeline, with their times.
    wal: BTreeMap<TimelineId, BTreeMap<Lsn, (i64, Rows)>>,
    ids: u64,
    pub now: i64,
    pub began: i64,
    pub window: Option<i64>,
    pub grace: i64,
}

impl Cluster {
    pub fn new(window: Option<i64>, grace: i64) -> Cluster {
        let mut this = Cluster {
            replicated: Replicated::default(),
            leader: Leader::new(crate::leader::TIMEOUTS),
            wal: BTreeMap::new(),
            ids: 0,
            now: 0,
            began: 0,
            window,
            grace,
        };
        let (tenant, timeline) = (TENANT, this.new_id());
        let register = |node, role| Command::RegisterNode {
            node: NodeId(node),
            role,
            address: format!("n{node}:1"),
            incarnation: 1,
        };
        let cluster = ClusterIdentity {
            system_identifier: 1,
            postgres_major: PgVersion::V15,
            wal_segment_bytes: 16 << 20,
            data_checksums: false,
        };
        for command in [
            Command::Initialize {
                cluster: "c".to_owned(),
            },
            register(1, NodeRole::Safekeeper),
            register(2, NodeRole::Pageserver),
            Command::CreateTenant {
                tenant,
                name: "acme".parse().unwrap(),
                branch: "main".parse().unwrap(),
                timeline,
                shards: vec![NodeId(2)],
                safekeepers: safekeepers(),
                retention: Retention::USUAL,
            },
            Command::FinishImport {
                tenant,
                start_lsn: Lsn(1000),
                start_last_record: Lsn(900),
                consistent_lsn: Lsn::INVALID,
                cluster,
            },
        ] {
            this.apply(Effect::of(command)).unwrap();
        }
        this.change(TableChange::Begin).unwrap();
        this.create_timelines();
        this.began = this.tenant().timelines[&timeline].created_unix_micros;
        this
    }

    pub fn state(&self) -> &State {
        self.replicated.state()
    }

    pub fn tenant(&self) -> &Tenant {
        &self.state().tenants[&TENANT]
    }

    pub fn timeline(&self, name: &Name) -> TimelineId {
        self.tenant().branches[name]
    }

    pub fn branch(&self, name: &Name) -> BranchRef {
        BranchRef {
            tenant: TENANT,
            name: name.clone(),
            timeline: self.timeline(name),
        }
    }

    pub fn new_id(&mut self) -> TimelineId {
        self.ids += 1;
        TimelineId((u128::from(self.ids) << 64).to_be_bytes())
    }

    pub fn replacement(&mut self, (parent, lsn): Point, keep_as: &Name) -> Replacement {
        Replacement::new(
            self.new_id(),
            (parent, lsn, Lsn(lsn.0 - 1)),
            safekeepers(),
            keep_as.clone(),
        )
    }

    pub fn apply(&mut self, effect: Effect) -> Applied {
        self.now += SECOND;
        self.replicated.apply(&effect.into_entry(self.now))
    }

    pub fn change(&mut self, change: TableChange) -> Applied {
        self.now += SECOND;
        self.replicated.apply(&LogEntry::Tables {
            at_unix_micros: self.now,
            change,
        })
    }

    pub fn head(&self, timeline: TimelineId) -> Lsn {
        *self.wal[&timeline].last_key_value().unwrap().0
    }

    pub fn write(&mut self, timeline: TimelineId) -> Option<Rows> {
        self.state().check_writable(timeline).ok()?;
        (self.now, self.ids) = (self.now + SECOND, self.ids + 1);
        let lsn = Lsn(self.head(timeline).0 + 8);
        self.wal.get_mut(&timeline)?.insert(lsn, (self.now, self.ids));
        Some(self.ids)
    }

    /// Panics for what the nodes may have removed.
    pub fn read(&self, (timeline, lsn): Point) -> Rows {
        let found = &self.tenant().timelines[&timeline];
        assert!(found.state == TimelineState::Active && lsn >= found.horizon.lsn);
        self.wal[&timeline][&lsn].1
    }

    fn last_commit(&self, timeline: TimelineId, time: i64) -> Horizon {
        let (&lsn, &(unix_micros, _)) = self.wal[&timeline]
            .iter()
            .rfind(|(_, (at, _))| *at <= time)
            .unwrap();
        Horizon { lsn, unix_micros }
    }

    pub fn history(&self, timeline: TimelineId) -> History {
        self.replicated.tables().history(self.state(), TENANT, timeline)
    }

    pub fn since(&self, timeline: TimelineId) -> i64 {
        self.replicated
            .tables()
            .history_since(self.state(), TENANT, timeline)
            .unwrap()
    }

    pub fn point(&self, history: &History, time: i64) -> Result<Point, Unavailable> {
        // With one clock, none has a commit by then.
        assert!(
            history
                .contenders(time)
                .all(|period| self.last_commit(period.timeline, time).unix_micros == i64::MIN)
        );
        let period = history.resolve(time)?;
        Ok((
            period.timeline,
            period.point(self.last_commit(period.timeline, time).lsn)?,
        ))
    }

    pub fn resolve(&self, timeline: TimelineId, time: i64) -> Result<Point, Unavailable> {
        self.point(&self.history(timeline), time)
    }

    fn context(&self) -> Context<'_> {
        let view = View::new(self.replicated.tables().operations(), &self.leader.operations);
        let mut context = Context::new(self.state(), view, &self.leader.agents, 1, self.now);
        context.purge_unix_micros = Some(self.now + self.grace);
        context
    }

    fn store(&mut self, operation: Operation) {
        self.change(TableChange::Operation(Box::new(OperationChange::new(
            operation, None,
        ))))
        .unwrap();
    }

    /// Drives an operation to its end, and returns when it made its change. If `is_lost`, its fencing fails.
    pub fn operate(&mut self, name: &Name, kind: Kind, is_lost: bool) -> Option<i64> {
        let (id, mut changed) = (OperationId(self.now.unsigned_abs()), None);
        self.store(operations::admit(self.context(), Operation::new(id, self.branch(name), kind, 1)).ok()?);
        for _ in 0..50 {
            let known = self.context().view.get(id)?.clone();
            changed = changed.or(known.is_changed.then_some(self.now));
            if !known.is_running() {
                return changed;
            }
            let applied = match operations::next(self.context(), &known) {
                Step::Store(change) => self.change(TableChange::Operation(change)),
                Step::Propose(effect) => self.apply(*effect),
                Step::Act(action) => {
                    let report = self
                        .act(&known, action)
                        .filter(|_| !is_lost || known.phase != Phase::Fencing);
                    self.store(operations::after(
                        self.context(),
                        &known,
                        report.ok_or(Status::aborted("it failed")),
                    ));
                    continue;
                }
                step => panic!("{step:?} in {known:?}"),
            };
            if let Err(rejection) = applied {
                let may_be_refused = known.kind.replacement().is_none()
                    || known.is_changed
                    || self.state().snapshot(known.branch.timeline).is_some();
                assert!(may_be_refused, "{rejection}: {known:?}");
                self.store(
                    operations::rejected(self.context(), &known, &rejection, &Status::aborted("refused"))
                        .unwrap(),
                );
            }
        }
        panic!("operation {id} does not end")
    }

    fn act(&mut self, operation: &Operation, action: Action) -> Option<Report> {
        let parent = operation.branch.timeline;
        let report = match action {
            Action::Upgrade { import_as, .. } => {
                if let Some(name) = import_as {
                    self.import(parent, name)?;
                }
                Report::Upgraded {
                    new_bytes: 0,
                    stays_stopped: None,
                }
            }
            Action::PrepareSwitch(_) => Report::Head {
                lsn: self.head(parent),
                is_active: true,
                keep_as: "unused".parse().unwrap(),
            },
            _ => Report::Done,
        };
        self.create_timelines();
        Some(report)
    }

    fn import(&mut self, parent: TimelineId, name: Name) -> Option<()> {
        let (timeline, lsn, mut cluster) = (
            self.new_id(),
            self.head(parent),
            self.state().cluster_of(TENANT, parent)?,
        );
        cluster.postgres_major = [PgVersion::V16, PgVersion::V17, PgVersion::V18]
            .into_iter()
            .find(|next| *next > cluster.postgres_major)?;
        let generation = self.tenant().shards[0].generation;
        for step in [
            UpgradeStep::Begin {
                name,
                parent,
                lsn,
                last_record: Lsn(lsn.0 - 1),
                safekeepers: safekeepers(),
            },
            UpgradeStep::Finish {
                cluster,
                start_lsn: Lsn(lsn.0 + 16),
                last_record: Lsn(lsn.0 + 8),
                shards: 1,
                generation,
                expires_unix_micros: None,
            },
        ] {
            self.apply(Effect::Upgrade(TENANT, timeline, step)).unwrap();
        }
        Some(())
    }

    /// Gives a branch a TTL that passes at once. None if something keeps it.
    pub fn expire(&mut self, name: &Name) -> Option<()> {
        let (timeline, mut update) = (self.timeline(name), BranchUpdate::default());
        update.ttl_seconds = Some(1);
        self.apply(Effect::Records(Box::new(RecordChange::UpdateBranch(
            self.branch(name),
            update,
        ))))
        .ok()?;
        self.change(TableChange::Expiry(TENANT, timeline, ExpiryChange::Announce))
            .ok()?;
        let announcement = self.replicated.tables().expiries().announcement(timeline)?;
        let complete = ExpiryChange::Complete {
            announcement,
            purge_unix_micros: self.now + self.grace,
        };
        (self.change(TableChange::Expiry(TENANT, timeline, complete)) == Ok(Outcome::Applied)).then_some(())
    }

    fn create_timelines(&mut self) {
        while let Some((&timeline, found)) = self
            .tenant()
            .timelines
            .iter()
            .find(|(_, found)| found.state == TimelineState::Creating)
        {
            let (fork, start) = (self.state().branch_lsn(timeline, found), found.start_lsn);
            let rows = found.parent.map_or(0, |parent| self.read((parent, fork)));
            let rows = if fork < start { upgraded(rows) } else { rows };
            self.wal.insert(timeline, [(start, (i64::MIN, rows))].into());
            self.apply(Effect::of(Command::TimelineReady {
                tenant: TENANT,
                timeline,
                created_on: safekeepers(),
            }))
            .unwrap();
        }
    }

    /// The background work of the leader and the nodes. What is refused is tried again in the next round.
    pub fn maintain(&mut self) {
        self.create_timelines();
        let tenant = TENANT;
        for (timeline, found) in self.tenant().timelines.clone() {
            let horizon = self
                .window
                .map(|window| self.last_commit(timeline, self.now - window));
            let horizon = horizon
                .filter(|to| to.lsn > found.horizon.lsn.max(found.start_lsn) && !found.is_restorable());
            let purge = found
                .deleted
                .as_ref()
                .map(|deleted| deleted.purge_unix_micros)
                .filter(|at| *at <= self.now);
            let _ = match (horizon, purge) {
                _ if found.state == TimelineState::Deleting => {
                    self.apply(Effect::of(Command::TimelineDeleted { tenant, timeline }))
                }
                _ if found.detaching => self.apply(Effect::of(Command::BranchDetached { tenant, timeline })),
                (Some(horizon), _) => self.apply(Effect::of(Command::RaiseHorizon {
                    tenant,
                    timeline,
                    horizon,
                })),
                (_, Some(at)) => {
                    self.change(TableChange::Ancestry(tenant, timeline, AncestryChange::Purge(at)))
                }
                _ => continue,
            };
        }
        // A trim leaves the index of times, but not the rows.
        for (_, timeline, end) in self.replicated.tables().ancestry().untrimmed(self.state()) {
            for (_, (_, rows)) in self.wal.get_mut(&timeline).unwrap().range_mut(Lsn(end.0 + 1)..) {
                *rows = Rows::MAX;
            }
        }
        assert_eq!(invariants::check(self.state()), Ok(()));
    }

    pub fn check_encoding(&self) {
        assert_eq!(
            Replicated::decode(&self.replicated.encode().unwrap()).unwrap(),
            self.replicated
        );
    }
}
