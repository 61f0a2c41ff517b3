//! Requests about imports, snapshots and the cluster's administration.

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::encryption::{EncryptionChange, WrappedTenantKey};
use lakebed_placement::entry::{LogEntry, TenantUpdate, UpgradeStep};
use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::limits::{LimitChange, endpoints_of};
use lakebed_placement::platforms::Needs;
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::records::snapshots::{NewSnapshot, Period};
use lakebed_placement::records::succession::NewBranch;
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, ClusterIdentity, Command, Member, Name, Retention, State, TimelineState};
use lakebed_types::{Lsn, PgVersion, TenantId, TimelineId};
use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::Clients;
use crate::agents::{self, AGENTS};
use crate::log::Log;
use crate::nodes::{self, SAFEKEEPERS};
use crate::pageserver::{Manifest, Store};

const DAY_MICROS: i64 = 86_400_000_000;
/// Golden entries, whose contents matter to no model.
const LAKE: &str = include_str!("../../../../../tests/fixtures/controller-lake-8.jsonl");
const RENEWALS: &str = include_str!("../../../../../tests/fixtures/controller-renewals-9.jsonl");
const ACCESS: &str = include_str!("../../../../../tests/fixtures/controller-access-4.jsonl");

fn any_branch(clients: &mut Clients, log: &Log, tenant: TenantId) -> Option<BranchRef> {
    let (name, &timeline) = log.state.tenants[&tenant]
        .branches
        .iter()
        .choose(&mut clients.random)?;
    Some(BranchRef {
        tenant,
        name: name.clone(),
        timeline,
    })
}

/// Ends an import with the next version of Postgres.
fn finish_import(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<UpgradeStep> {
    let (found, old) = (state.tenants.get(&tenant)?, state.cluster_of(tenant, timeline)?);
    let start = found.timelines.get(&timeline)?.start_lsn.0;
    let versions = [PgVersion::V16, PgVersion::V17, PgVersion::V18];
    let postgres_major = versions.into_iter().find(|new| *new > old.postgres_major)?;
    Some(UpgradeStep::Finish {
        cluster: ClusterIdentity {
            postgres_major,
            ..old
        },
        start_lsn: Lsn(start + 2),
        last_record: Lsn(start + 1),
        shards: found.shards.len() as u32,
        generation: found.shards[0].generation,
        expires_unix_micros: None,
    })
}

pub fn upgrade(clients: &mut Clients, log: &Log, tenant: TenantId, store: &mut Store) -> Option<LogEntry> {
    let BranchRef { mut timeline, .. } = any_branch(clients, log, tenant)?;
    let (found, (id, name)) = (&log.state.tenants[&tenant], clients.fresh());
    let chosen = &found.timelines[&timeline];
    let step = match (chosen.state, clients.random.random_range(0..3)) {
        (TimelineState::Importing, 0) => UpgradeStep::Abort,
        (TimelineState::Importing, _) => {
            for (shard, owner) in found.shards_in_force() {
                let manifest = Manifest {
                    generation: owner.generation,
                    parent: None,
                };
                store
                    .entry((tenant, shard))
                    .or_default()
                    .insert(timeline, manifest);
            }
            finish_import(&log.state, tenant, timeline)?
        }
        (_, 0) if found.timelines.len() < super::MAX_TIMELINES => UpgradeStep::Begin {
            name,
            parent: std::mem::replace(&mut timeline, TimelineId(id)),
            lsn: Lsn(log.unix_micros() as u64),
            last_record: Lsn(1),
            safekeepers: clients.safekeepers(),
        },
        _ => UpgradeStep::Switch {
            name: found.name_of(chosen.parent?)?.clone(),
            of: chosen.parent?,
            head: log.state.branch_lsn(timeline, chosen),
            keep_as: name,
        },
    };
    Some(LogEntry::Upgrade {
        at_unix_micros: log.unix_micros(),
        tenant,
        timeline,
        step,
    })
}

/// Expires, flattens or deletes a branch, whatever descends from it.
fn deletion(
    log: &Log,
    BranchRef {
        tenant,
        name,
        timeline,
    }: BranchRef,
) -> TableChange {
    let (found, until) = (&log.state.tenants[&tenant], log.unix_micros() + 5_000_000);
    let overdue = found.branches.values().find(|id| {
        found.timelines[id]
            .expires_unix_micros
            .is_some_and(|at| at < log.unix_micros())
    });
    let change = match (log.now.as_secs() % 4, overdue) {
        (0 | 1, Some(id)) => {
            let complete = |announcement| ExpiryChange::Complete {
                announcement,
                purge_unix_micros: until,
            };
            return TableChange::Expiry(
                tenant,
                *id,
                log.state
                    .0
                    .tables()
                    .expiries()
                    .announcement(*id)
                    .map_or(ExpiryChange::Announce, complete),
            );
        }
        (0, _) => AncestryChange::Flatten,
        (choice, _) => AncestryChange::Delete {
            name,
            purge_unix_micros: (choice == 2).then_some(until),
            keep_children: true,
        },
    };
    TableChange::Ancestry(tenant, timeline, change)
}

fn limit(clients: &mut Clients, log: &Log, tenant: TenantId) -> Option<LimitChange> {
    let endpoints: Vec<_> = endpoints_of(&log.state.tenants[&tenant]).collect();
    let (name, _, generation) = *endpoints.choose(&mut clients.random)?;
    let permits = log.state.0.tables().limits().permits_of(tenant);
    Some(match permits.map(|permits| permits.get(name)) {
        None => LimitChange::Set {
            database_bytes: None,
            branches: None,
            computes: Some(2),
            running: vec![name.clone()],
        },
        Some(None) => LimitChange::Admit(name.clone()),
        Some(Some(permit)) => LimitChange::Release(name.clone(), *permit, generation),
    })
}

pub fn records(clients: &mut Clients, log: &Log, tenant: TenantId) -> Option<LogEntry> {
    let (branch, (id, name)) = (any_branch(clients, log, tenant)?, clients.fresh());
    let has_room = log.state.tenants[&tenant].timelines.len() < super::MAX_TIMELINES;
    Some(log.records(match clients.random.random_range(0..8) {
        0 if log.state.0.tables().is_enabled() => return Some(log.tables(deletion(log, branch))),
        0 => return Some(log.tables(TableChange::Begin)),
        1 if log.state.0.tables().is_enabled() && log.now.as_secs().is_multiple_of(4) => {
            let version = AGENTS.choose(&mut clients.random)?.to_string();
            let needs = Needs::new(15, [("ICU".to_owned(), version)].into(), Vec::new());
            return Some(log.tables(TableChange::Platform(tenant, branch.timeline, needs)));
        }
        1 if log.state.0.tables().is_enabled() && log.now.as_secs() % 8 == 3 => {
            return Some(log.tables(TableChange::Limits(tenant, limit(clients, log, tenant)?)));
        }
        1 if log.state.0.tables().is_enabled() && log.now.as_secs() % 8 == 7 => {
            let found = log
                .state
                .endpoints()
                .find(|it| it.timeline.0 == branch.timeline)?;
            let mut policy = Policy::default();
            policy.readers = clients.random.random_range(0..AGENTS.len() as u32);
            return Some(log.tables(TableChange::Policy(PolicyChange::of(found, policy).into())));
        }
        1 => RecordChange::DrainAgent {
            agent: agents::name(*AGENTS.choose(&mut clients.random)?),
            // Endpoints need an agent, and the operators begin and end drains.
            draining: false,
            force: false,
        },
        2 | 3 => RecordChange::Schedule(
            branch,
            [(Period::Daily, clients.random.random_range(0..3))].into(),
        ),
        7 if has_room && log.state.0.tables().is_enabled() && clients.random.random() => {
            let create = Command::CreateBranch {
                tenant,
                name,
                timeline: TimelineId(id),
                parent: any_branch(clients, log, tenant)?.timeline,
                lsn: Lsn(log.unix_micros() as u64),
                last_record: Lsn(1),
                safekeepers: Some(clients.safekeepers()),
                expires_unix_micros: None,
            };
            return Some(log.tables(TableChange::Branch(NewBranch::new(create, branch).into())));
        }
        4..7 if has_room => {
            // A second counts as a day, so that schedules come due.
            let day = log.now.as_secs() as i64 * DAY_MICROS;
            let new = NewSnapshot {
                name,
                timeline: TimelineId(id),
                lsn: Lsn(log.unix_micros() as u64),
                last_record: Lsn(1),
                safekeepers: clients.safekeepers(),
                scheduled: clients.random.random_ratio(7, 8).then_some((Period::Daily, day)),
            };
            RecordChange::Snapshot(branch, new)
        }
        _ => {
            let mut update = BranchUpdate::default();
            (update.name, update.ttl_seconds) = (Some(name), Some(clients.random.random_range(0..100)));
            RecordChange::UpdateBranch(branch, update)
        }
    }))
}

pub fn administration(clients: &mut Clients, log: &Log, tenant: TenantId) -> Option<LogEntry> {
    let timeline = any_branch(clients, log, tenant)?.timeline;
    let random = &mut clients.random;
    let (text, name): (_, Name) = (random.random_range(0..3).to_string(), "lease".parse().ok()?);
    let retention = Retention {
        seconds: Some(random.random_range(60..600)),
        bytes: None,
    };
    let decode = |text: String| Some(LogEntry::decode(text.as_bytes()).expect("a golden entry"));
    Some(
        log.stamp(match random.random_range(0..15) {
            0 => Command::SetRetention { tenant, retention },
            1 => Command::AcquireLease {
                name,
                holder: "client".to_owned(),
                micros: 60_000_000,
            },
            2 => Command::ReleaseLease {
                name,
                holder: "client".to_owned(),
            },
            3 => Command::DrainSafekeeper {
                node: SAFEKEEPERS[0],
                draining: random.random(),
                lost: false,
            },
            4 => Change::SetStore { store: text }.into(),
            5 => Change::SetController {
                id: 1,
                member: Some(Member {
                    address: "controller:1".to_owned(),
                    zone: text,
                }),
            }
            .into(),
            6 => Change::SetZone {
                node: nodes::all().choose(random)?,
                zone: text,
            }
            .into(),
            7 => Change::SetSecondaries {
                tenant,
                wanted: random.random(),
            }
            .into(),
            8 => {
                let key = WrappedTenantKey {
                    uri: "none:".to_owned(),
                    ciphertext: text.clone(),
                    fingerprint: text,
                };
                Change::Encryption(EncryptionChange::Begin { tenant, key }).into()
            }
            9 => {
                let mut update = TenantUpdate::default();
                (update.retention, update.secondaries) = (Some(retention), Some(random.random()));
                return Some(LogEntry::UpdateTenant {
                    at_unix_micros: log.unix_micros(),
                    tenant,
                    update,
                });
            }
            10 | 11 => {
                let mut line = LAKE.lines().choose(random)?.to_owned();
                if log.state.0.tables().is_enabled() && log.now.as_secs().is_multiple_of(2) {
                    let create = RENEWALS.lines().next()?;
                    line = format!(r#"[9,{{"tables":{{"at_unix_micros":0,"change":{create}}}}}]"#);
                }
                let line = line.replace(&"01".repeat(16), &tenant.to_string());
                return decode(line.replace(&"02".repeat(16), &timeline.to_string()));
            }
            12 | 13 => {
                let changes = ACCESS
                    .lines()
                    .filter_map(|line| line.strip_prefix(r#"["change","#)?.strip_suffix(']'));
                let change = changes.choose(random)?;
                return decode(format!(
                    r#"[4,{{"at_unix_micros":0,"command":{{"change":{change}}}}}]"#
                ));
            }
            _ => Change::SkipGenerations.into(),
        }),
    )
}
