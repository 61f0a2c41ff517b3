//! What the simulation does not reach: stored bytes, deletions, recovery and other operations.

use super::*;
use crate::entry::LogEntry;
use crate::fixture::{CLUSTER, branch, golden, initialized, tenant_id, timeline_id, with_nodes};
use crate::operation::follow::{Follow, Goal, Promotion};
use crate::operation::{Effect, Kind, Operation, OperationChange, OperationId, Phase, Replacement};
use crate::replicated::{Replicated, TableChange};
use crate::{Change, Rejection, Retention, TenantState, invariants};

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn safekeepers() -> BTreeSet<NodeId> {
    [NodeId(1)].into()
}

struct Cluster {
    whole: Replicated,
    log: Vec<Vec<u8>>,
}

impl Cluster {
    /// A logical follower whose first copy, timeline 2, has yet to be reported as ready.
    fn copying() -> Cluster {
        Cluster::with_scope(None)
    }

    fn with_scope(scope: Option<Scope>) -> Cluster {
        let mut this = Cluster {
            whole: initialized(with_nodes(1, 1)).into(),
            log: Vec::new(),
        };
        let (tenant, timeline) = (tenant_id(1), timeline_id(1));
        let create = Command::CreateTenant {
            tenant,
            name: name("shop"),
            branch: name("main"),
            timeline,
            shards: vec![NodeId(11)],
            safekeepers: safekeepers(),
            retention: Retention::USUAL,
        };
        let mut row = Follower::new(
            7,
            name("shop"),
            BranchRef {
                tenant,
                name: name("main"),
                timeline,
            },
            Default::default(),
            Default::default(),
        );
        row.source.password = Some((PasswordKey::Plain(MaskKey([0; 32])), "c2VhbGVk".to_owned()));
        (row.options.logical, row.options.admin_role) = (true, "owner".to_owned());
        row.options.scope = scope;
        this.change(TableChange::Follower(FollowerChange::Create(
            row.into(),
            create.into(),
        )))
        .unwrap();
        this.copy(2);
        this
    }

    fn following() -> Cluster {
        let mut this = Cluster::copying();
        this.edit(Edit::Ready(timeline_id(2))).unwrap();
        this
    }

    fn followers(&self) -> &Followers {
        self.whole.tables().followers()
    }

    fn row(&self) -> &Follower {
        self.followers().get(7).unwrap()
    }

    fn command(&mut self, command: impl Into<Command>) -> Result<(), Rejection> {
        self.whole.apply(&Effect::of(command).into_entry(100)).map(drop)
    }

    fn change(&mut self, change: TableChange) -> Result<(), Rejection> {
        let entry = LogEntry::Tables {
            at_unix_micros: 100,
            change,
        };
        self.whole.apply(&entry)?;
        assert_eq!(invariants::check(self.whole.state()), Ok(()));
        assert_eq!(
            Replicated::decode(&self.whole.encode().unwrap()).unwrap(),
            self.whole
        );
        assert_eq!(LogEntry::decode(&entry.encode().unwrap()).unwrap(), entry);
        self.log.push(entry.encode().unwrap());
        Ok(())
    }

    fn edit(&mut self, edit: Edit) -> Result<(), Rejection> {
        self.change(TableChange::Follower(self.row().edit(edit)))
    }

    fn store(&mut self, operation: Operation, effect: Option<Effect>) -> Result<(), Rejection> {
        self.change(TableChange::Operation(
            OperationChange::new(operation, effect).into(),
        ))
    }

    fn copy(&mut self, number: u8) {
        let (timeline, cluster) = (
            timeline_id(number),
            ClusterIdentity {
                system_identifier: number.into(),
                ..CLUSTER
            },
        );
        for edit in [
            Edit::Assign(name("a1")),
            Edit::BeginCopy(timeline, safekeepers()),
            Edit::Imported {
                timeline,
                cluster,
                start_lsn: Lsn(1000),
                last_record: Lsn(900),
                consistent_lsn: Lsn::INVALID,
                shards: (1, Generation(1)),
            },
            Edit::Consistent(timeline, Lsn(2000)),
        ] {
            self.edit(edit).unwrap();
        }
        self.command(Command::TimelineReady {
            tenant: tenant_id(1),
            timeline,
            created_on: safekeepers(),
        })
        .unwrap();
        assert!(self.followers().is_incomplete(timeline));
    }

    /// The change is refused until the operation has sealed the branch.
    fn operate(&mut self, goal: Goal, change: impl Fn(&Follower) -> FollowerChange) {
        assert_eq!(self.change(TableChange::Follower(change(self.row()))), Err(STALE));
        let (branch, epoch) = (self.row().branch.clone(), self.followers().last_epoch() + 1);
        let fence = TableChange::Follower(FollowerChange::Fence(branch.timeline, epoch));
        let mut operation = Operation::new(OperationId(epoch), branch, Kind::Follow(Follow::new(7, goal)), 1);
        operation.phase = Phase::Fencing;
        self.store(operation.clone(), None).unwrap();
        self.change(fence.clone()).unwrap();
        assert_eq!(
            [self.change(fence), self.edit(Edit::Assign(name("a2")))],
            [Err(STALE), Err(STALE)]
        );
        (operation.revision, operation.phase) = (1, Phase::Ended);
        self.store(operation, Some(Effect::Follower(change(self.row()))))
            .unwrap();
    }
}

#[test]
fn a_follower_keeps_its_endpoint_and_its_bytes() {
    let (mut cluster, tenant) = (Cluster::following(), tenant_id(1));
    for edit in [
        Edit::Rewrap(WrappedMaskKey::Tenant("a2V5".to_owned())),
        Edit::Break("lost".to_owned()),
        Edit::Update(Source::default(), 0),
    ] {
        cluster.edit(edit).unwrap();
    }
    assert_eq!(
        cluster.row().stage,
        Stage::Refreshing,
        "broken subscriptions never resume"
    );
    cluster.edit(Edit::Refresh { is_scheduled: true }).unwrap();
    assert!(
        !cluster.row().is_routine,
        "the state of a broken branch must not expire"
    );
    cluster.copy(3);
    let (copy, timeline) = (timeline_id(3), timeline_id(4));
    cluster.operate(Goal::Refresh(copy, name("old")), |row| {
        row.edit(Edit::Switch(copy, name("old")))
    });
    let (lsn, last_record) = (Lsn(3000), Lsn(2900));
    let restore = Command::RestoreBranch {
        tenant,
        name: name("main"),
        of: copy,
        keep_as: name("lost"),
        timeline,
        parent: copy,
        lsn,
        last_record,
        safekeepers: None,
    };
    let new = Replacement::new(timeline, (copy, lsn, last_record), safekeepers(), name("lost"));
    cluster.operate(Goal::Rewind(new), |row| row.edit(Edit::Rewind(restore.clone())));
    cluster.operate(Goal::Promote(Promotion::default()), |row| {
        row.edit(Edit::Promote { head: lsn, end: lsn })
    });
    cluster.edit(Edit::SourceWroteAgain).unwrap();
    cluster.log.push(serde_json::to_vec(cluster.followers()).unwrap());
    let demoted = Box::new(Follower {
        id: 8,
        ..cluster.row().clone()
    });
    cluster.operate(Goal::Demote(demoted.clone()), |_| {
        FollowerChange::Demote(demoted.clone())
    });
    assert!(cluster.followers().all().map(|row| row.id).eq([8]));
    let state = cluster.whole.state();
    assert_eq!(state.cluster_of(tenant, timeline).unwrap().system_identifier, 3);
    for (endpoint, number) in [("shop-old", 2), ("shop-lost", 3), ("shop-main", 4)] {
        let found = state.find_endpoint(endpoint).unwrap();
        assert_eq!(
            (found.timeline.0, &*found.endpoint.options().admin_role),
            (timeline_id(number), "owner")
        );
    }
    let mut ended = Cluster::following();
    ended.log = cluster.log;
    ended.operate(Goal::Unfollow, |row| row.edit(Edit::Delete));
    ended.edit(Edit::CleanedUp).unwrap();
    golden("controller-followers-9.jsonl", ended.log.into_iter());
}

#[test]
fn other_changes_cannot_reach_a_follower_or_the_middle_of_its_copy() {
    let mut cluster = Cluster::following();
    let new = Replacement::new(
        timeline_id(9),
        (timeline_id(2), Lsn(3000), Lsn(2900)),
        safekeepers(),
        name("old"),
    );
    for kind in [Kind::Restore(new), Kind::Rename(Default::default())] {
        let refusal = cluster.store(
            Operation::new(OperationId(1), cluster.row().branch.clone(), kind, 1),
            None,
        );
        assert!(
            refusal
                .unwrap_err()
                .to_string()
                .contains("follows another server")
        );
    }
    assert!(matches!(
        cluster.command(branch("early", 5, 2, 1500)),
        Err(Rejection::NotConsistent { .. })
    ));
    cluster.command(branch("dev", 5, 2, 2000)).unwrap();
    assert!(cluster.followers().reserving(timeline_id(5)).is_none());
}

#[test]
fn a_row_outlives_its_tenant_until_the_slot_is_dropped() {
    let (mut cluster, tenant) = (Cluster::copying(), tenant_id(1));
    cluster.edit(Edit::Delete).unwrap();
    assert_eq!(
        cluster.whole.state().tenants[&tenant].state,
        TenantState::Deleting
    );
    cluster.edit(Edit::CleanedUp).unwrap();
    assert_eq!(cluster.followers().all().count(), 0);

    let mut cluster = Cluster::following();
    cluster
        .command(Change::SoftDeleteTenant {
            tenant,
            purge_unix_micros: 500,
        })
        .unwrap();
    cluster.edit(Edit::CleanedUp).unwrap();
    assert!(
        cluster.row().is_reserved() && cluster.row().broken.is_some(),
        "it may be undeleted"
    );
    cluster
        .command(Change::Purge {
            tenant,
            timeline: None,
            purge_unix_micros: 500,
        })
        .unwrap();
    assert_eq!(cluster.followers().all().count(), 0);
}

#[test]
fn a_recovery_skips_epochs_and_distrusts_subscriptions() {
    let cluster = Cluster::following();
    let recovered = cluster
        .whole
        .tables()
        .clone()
        .recovered_with(cluster.whole.state());
    let row = recovered.followers().get(7).unwrap();
    assert!(row.epoch > cluster.row().epoch + 1000 && row.agent.is_none() && row.broken.is_some());
    let without = cluster.whole.tables().clone().recovered_with(&State::default());
    assert_eq!(
        without.followers().all().count(),
        0,
        "a tenant that is left out keeps its slot"
    );
}

#[test]
fn only_a_scope_raises_the_format_and_for_good() {
    assert_eq!(Cluster::copying().whole.format(), 9);
    let mut scoped = Cluster::with_scope(Some(Scope {
        omitted_schemas: vec!["auth".to_owned()],
        omitted_extensions: vec!["vault".to_owned()],
        publication: "everything".to_owned(),
    }));
    golden(
        "controller-followers-10.jsonl",
        [scoped.log[0].clone(), scoped.whole.encode().unwrap()].into_iter(),
    );
    scoped.edit(Edit::Delete).unwrap();
    scoped.edit(Edit::CleanedUp).unwrap();
    assert_eq!((scoped.followers().all().count(), scoped.whole.format()), (0, 10));
}
