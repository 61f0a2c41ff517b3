use super::*;
use crate::entry::LogEntry;
use crate::expiry::ExpiryChange;
use crate::fixture::*;
use crate::operation::{Effect, Kind, Operation, OperationChange, OperationId, Phase};
use crate::records::BranchRef;
use crate::replicated::{Replicated, TableChange, Tables};
use crate::{Horizon, invariants, recovery};

type Applied = Result<Outcome, Rejection>;
const TENANT: TenantId = TenantId([1; 16]);

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

struct World(State, Tables);

impl World {
    fn new() -> World {
        let mut world = World(initialized(active()), Tables::default());
        world.change(TableChange::Begin).unwrap();
        world
    }

    fn tenant(&self) -> &Tenant {
        &self.0.tenants[&TENANT]
    }

    fn log(&mut self, entry: LogEntry) -> Applied {
        let before = self.0.clone();
        let outcome = self.1.apply(&mut self.0, &entry);
        assert_eq!(
            invariants::check(&self.0).and(invariants::check_transition(&before, &self.0)),
            Ok(()),
            "{entry:?}"
        );
        outcome
    }

    fn change(&mut self, change: TableChange) -> Applied {
        self.log(LogEntry::Tables {
            at_unix_micros: self.0.clock_unix_micros + 1,
            change,
        })
    }

    fn command(&mut self, command: impl Into<Command>) -> Applied {
        self.log(Effect::of(command).into_entry(self.0.clock_unix_micros + 1))
    }

    fn ancestry(&mut self, id: u8, change: AncestryChange) -> Applied {
        self.change(TableChange::Ancestry(TENANT, timeline_id(id), change))
    }

    fn expiry(&mut self, id: u8, change: ExpiryChange) -> Applied {
        self.change(TableChange::Expiry(TENANT, timeline_id(id), change))
    }

    fn branch(&mut self, id: u8, parent: u8, lsn: u64) -> Applied {
        self.command(branch(&format!("b{id}"), id, parent, lsn))
            .inspect(|_| make_ready(&mut self.0, id))
    }

    /// Moves `main` from timeline `id - 1` to `id`.
    fn restore(&mut self, id: u8) {
        let (of, lsn) = (timeline_id(id - 1), 1000 * u64::from(id));
        self.command(Command::RestoreBranch {
            tenant: TENANT,
            name: name("main"),
            of,
            keep_as: name(&format!("b{}", id - 1)),
            timeline: timeline_id(id),
            parent: of,
            lsn: Lsn(lsn),
            last_record: Lsn(lsn - 50),
            safekeepers: None,
        })
        .unwrap();
        make_ready(&mut self.0, id);
    }

    fn delete(&mut self, id: u8, purge_unix_micros: Option<i64>, keep_children: bool) -> Applied {
        let name = self
            .tenant()
            .name_of(timeline_id(id))
            .cloned()
            .unwrap_or(name("none"));
        self.ancestry(
            id,
            AncestryChange::Delete {
                name,
                purge_unix_micros,
                keep_children,
            },
        )
    }

    fn undelete(&mut self, id: u8) -> Applied {
        self.command(Change::UndeleteBranch {
            tenant: TENANT,
            timeline: timeline_id(id),
            name: name(&format!("b{id}")),
        })
    }

    fn untrimmed(&self) -> Vec<(u8, u64)> {
        self.1
            .ancestry()
            .untrimmed(&self.0)
            .iter()
            .map(|(_, id, lsn)| (id.0[0], lsn.0))
            .collect()
    }

    /// Makes a branch overdue, and returns the entry that completes its expiry.
    fn announce(&mut self, id: u8) -> ExpiryChange {
        self.0
            .tenants
            .get_mut(&TENANT)
            .and_then(|it| it.timelines.get_mut(&timeline_id(id)))
            .unwrap()
            .expires_unix_micros = Some(1);
        self.expiry(id, ExpiryChange::Announce).unwrap();
        ExpiryChange::Complete {
            announcement: self.1.expiries().announcement(timeline_id(id)).unwrap(),
            purge_unix_micros: 900,
        }
    }
}

#[test]
fn a_purged_parent_stays_up_to_its_last_branch_point_until_its_last_child_is_purged() {
    let mut world = World::new();
    world.branch(2, 1, 1500).unwrap();
    world.branch(3, 2, 2000).unwrap();
    assert!(matches!(
        world.delete(2, Some(900), false),
        Err(Rejection::HasChildren { .. })
    ));
    world.delete(2, Some(900), true).unwrap();
    world
        .branch(4, 2, 3000)
        .expect("it is whole during its grace period");
    assert_eq!(world.untrimmed(), []);
    world.ancestry(2, AncestryChange::Purge(900)).unwrap();
    recovery::aftermath::restart_grace_periods(&mut world.0, 1000, 2000);
    assert!(world.undelete(2).is_err() && world.branch(5, 2, 3001).is_err());

    for (shards, left) in [(1, &[(2, 3000)][..]), (2, &[])] {
        world
            .ancestry(
                2,
                AncestryChange::Trimmed {
                    lsn: Lsn(3000),
                    shards,
                },
            )
            .unwrap();
        assert_eq!(world.untrimmed(), left);
    }
    assert_eq!(
        Replicated::decode(&world.1.encode(&world.0).unwrap())
            .unwrap()
            .tables(),
        &world.1
    );
    world.delete(4, None, false).unwrap();
    assert_eq!(world.untrimmed(), [(2, 2000)]);
    world.delete(3, Some(900), false).unwrap();
    assert_eq!(
        world.ancestry(2, AncestryChange::Purge(0)),
        Ok(Outcome::Unchanged)
    );
    world.undelete(3).unwrap();
    world.delete(3, None, false).unwrap();
    world.ancestry(2, AncestryChange::Purge(0)).unwrap();
    assert_eq!(
        world.tenant().timelines[&timeline_id(2)].state,
        TimelineState::Deleting
    );
}

#[test]
fn a_purge_that_keeps_children_leaves_a_deleted_child_restorable() {
    for grace in [None, Some(900)] {
        let mut world = World::new();
        world.branch(2, 1, 1500).unwrap();
        world.branch(3, 2, 2000).unwrap();
        world.delete(3, Some(5000), false).unwrap();
        world.delete(2, grace, true).unwrap();
        world
            .ancestry(2, AncestryChange::PurgeKeepingChildren(900))
            .unwrap();
        assert_eq!(world.untrimmed(), [(2, 2000)]);
        world.undelete(3).unwrap();
        world.delete(3, None, true).unwrap();
        world
            .ancestry(2, AncestryChange::PurgeKeepingChildren(0))
            .unwrap();
        assert_eq!(
            world.tenant().timelines[&timeline_id(2)].state,
            TimelineState::Deleting
        );
    }
}

#[test]
fn no_sequence_of_commands_takes_another_branch_or_reads_what_is_trimmed() {
    let mut trims = 0;
    for mut seed in 0..100u64 {
        let mut below = |limit: u8| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 40) as u8 % limit
        };
        let (mut world, mut last, mut trimmed) = (World::new(), 1, BTreeMap::new());
        for _ in 0..80 {
            let (id, before) = (1 + below(last), world.tenant().branches.clone());
            let (timeline, grace) = (timeline_id(id), [None, Some(900)][usize::from(below(2))]);
            let lsn = world.tenant().timelines[&timeline].start_lsn.0 + u64::from(below(9));
            let _ = match below(12) {
                0..4 => world.branch(last + 1, id, lsn).inspect(|_| last += 1),
                4 | 5 => world.delete(id, grace, true),
                6 => world.command(Command::DeleteBranch {
                    tenant: TENANT,
                    name: name(&format!("b{id}")),
                }),
                7 => world.command(Change::Purge {
                    tenant: TENANT,
                    timeline: Some(timeline),
                    purge_unix_micros: grace.unwrap_or(0),
                }),
                8 => world.ancestry(id, AncestryChange::Purge(grace.unwrap_or(0))),
                9 => world.ancestry(id, AncestryChange::Flatten),
                10 => world.command(detached(id)),
                _ => world.undelete(id),
            };
            assert!(
                before
                    .iter()
                    .all(|(name, own)| *own == timeline || world.tenant().branches.contains_key(name))
            );
            for (id, lsn) in world.untrimmed() {
                assert!(trimmed.insert(id, lsn).is_none_or(|earlier| lsn <= earlier));
            }
        }
        trims += trimmed.len();
    }
    assert!(trims > 50, "{trims}");
}

#[test]
fn a_hundred_restores_keep_the_chain_short_and_the_history_whole() {
    let (mut world, mut copies) = (World::new(), Vec::new());
    let length = |lineage: State| lineage.tenants[&TENANT].timelines.len();
    for id in 2..=101 {
        world.restore(id);
        world.delete(id - 1, None, true).unwrap();
        for TimelineId([deep, ..]) in world.1.ancestry().too_deep(&world.0, world.tenant()) {
            world.ancestry(deep, AncestryChange::Flatten).unwrap();
            assert!(world.1.ancestry().too_deep(&world.0, world.tenant()).is_empty());
            world.command(detached(deep)).unwrap();
            copies.push(deep);
        }
        assert!(length(world.0.lineage(TENANT, timeline_id(id))) <= MAX_NESTED_BACKUPS + 1);
    }
    assert_eq!(copies, [17, 33, 49, 65, 81, 97]);
    assert_eq!(
        length(world.1.ancestry().lineage(&world.0, TENANT, timeline_id(101))),
        101
    );
    assert_eq!(
        world.ancestry(16, AncestryChange::Purge(0)),
        Ok(Outcome::Unchanged)
    );
    let horizon = Horizon {
        lsn: Lsn(17_500),
        unix_micros: 5,
    };
    world
        .command(Command::RaiseHorizon {
            tenant: TENANT,
            timeline: timeline_id(17),
            horizon,
        })
        .unwrap();
    assert_eq!(world.ancestry(16, AncestryChange::Purge(0)), Ok(Outcome::Applied));
}

#[test]
fn a_recovery_that_loses_the_only_branch_gives_its_purged_parent_a_name() {
    let mut world = World::new();
    world.restore(2);
    world.delete(1, None, true).unwrap();
    assert_eq!(
        recovery::end_at(&mut world.0, (TENANT, timeline_id(1)), Lsn(1500)),
        [timeline_id(2)]
    );
    assert_eq!(invariants::check(&world.0), Ok(()));
}

#[test]
fn a_start_or_an_operation_defeats_a_delayed_expiry() {
    let mut world = World::new();
    world.branch(2, 1, 1500).unwrap();
    let before_start = world.announce(2);
    world.expiry(2, ExpiryChange::Cancel).unwrap();
    let before_operation = world.announce(2);
    let branch = BranchRef {
        tenant: TENANT,
        name: name("b2"),
        timeline: timeline_id(2),
    };
    let begun = Operation::new(OperationId(1), branch, Kind::Activation, 1);
    for operation in [
        begun.clone(),
        Operation {
            phase: Phase::Ended,
            revision: 1,
            ..begun
        },
    ] {
        world
            .change(TableChange::Operation(Box::new(OperationChange::new(
                operation, None,
            ))))
            .unwrap();
    }
    let current = world.announce(2);
    for delayed in [before_start, before_operation] {
        assert_eq!(world.expiry(2, delayed), Ok(Outcome::Unchanged));
    }
    assert_eq!(world.expiry(2, current.clone()), Ok(Outcome::Applied));
    world.undelete(2).unwrap();
    assert_eq!(world.expiry(2, current), Ok(Outcome::Unchanged));
}

#[test]
fn only_a_backup_expires_with_children() {
    let mut world = World::new();
    world.restore(2);
    world.branch(3, 2, 2500).unwrap();
    let (backup, branch) = (world.announce(1), world.announce(2));
    assert!(matches!(
        world.expiry(2, branch),
        Err(Rejection::HasChildren { .. })
    ));
    assert_eq!(world.expiry(1, backup), Ok(Outcome::Applied));
}
