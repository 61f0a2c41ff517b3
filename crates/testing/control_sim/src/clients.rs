//! Raw commands of every kind, on tenants of their own. They skip the handlers' checks and arrive late, so many are invalid.

pub mod entries;

use std::collections::BTreeSet;

use lakebed_placement::endpoint::{EndpointChange, Mode, Options};
use lakebed_placement::entry::LogEntry;
use lakebed_placement::{
    Change, ClusterIdentity, Command, Evacuation, Horizon, Name, RequestTag, Retention, Tenant, TenantState,
};
use lakebed_types::{ImageBounds, Lsn, NodeId, PgVersion, TenantId, TimelineId};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::log::Log;
use crate::nodes::{self, PAGESERVERS, SAFEKEEPERS};
use crate::pageserver::{Manifest, Store};
use crate::site::{Site, site};

const MAX_TIMELINES: usize = 5;
const MAX_SHARDS: usize = 4;

#[derive(Clone, Copy)]
enum Area {
    Commands(fn(&mut Clients, TenantId, &Tenant, i64) -> Option<Command>),
    Entries(fn(&mut Clients, &Log, TenantId) -> Option<LogEntry>),
    Upgrades,
}

pub struct Clients {
    random: StdRng,
    /// Each seed concentrates on some areas, so that long sequences within one occur.
    areas: Vec<Area>,
    last_id: u128,
}

impl Clients {
    pub fn new(mut random: StdRng) -> Clients {
        let all = [
            Area::Upgrades,
            Area::Entries(entries::records),
            Area::Entries(entries::administration),
            Area::Commands(Clients::endpoints),
            Area::Commands(Clients::branch),
            Area::Commands(Clients::deletion),
            Area::Commands(Clients::shards),
            Area::Commands(Clients::membership),
            Area::Commands(Clients::settings),
        ];
        let areas = match random.random_range(0..6) {
            0 | 1 => vec![Area::Commands(Clients::membership)],
            2 => vec![Area::Commands(Clients::shards)],
            _ => (0..random.random_range(1..8))
                .map(|_| all[random.random_range(0..all.len())])
                .collect(),
        };
        Clients {
            random,
            areas,
            last_id: 0,
        }
    }

    pub fn send(&mut self, s: &mut Site) {
        if s.log.lost.is_some() {
            return;
        }
        let Some(entry) = self.request(&s.log, &mut s.nodes.store) else {
            return;
        };
        let (delay, epoch) = (s.delay() / 8, s.log.state.version().map(|it| it.epoch));
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            // It ends with the controllers that were to append it.
            site(|s| {
                (s.log.lost.is_none() && s.log.state.version().map(|it| it.epoch) == epoch)
                    .then(|| s.append(entry))
            });
        });
    }

    fn request(&mut self, log: &Log, store: &mut Store) -> Option<LogEntry> {
        let tenants = log
            .state
            .tenants
            .iter()
            .filter(|(id, tenant)| owns(**id) && tenant.state != TenantState::Deleting);
        // As a leader of an earlier release does.
        for (&tenant, found) in tenants.clone().filter(|_| log.now.as_secs().is_multiple_of(8)) {
            let is_due = |id: &&TimelineId| {
                found.timelines[id]
                    .expires_unix_micros
                    .is_some_and(|at| at < log.unix_micros())
            };
            if let Some(&timeline) = found.branches.values().find(is_due) {
                return Some(log.stamp(Command::ExpireBranch { tenant, timeline }));
            }
        }
        Some(log.stamp(match tenants.choose(&mut self.random) {
            None => self.tenant(),
            Some((&id, tenant)) if tenant.cluster.is_none() => import(id, tenant, store),
            Some((&id, tenant)) => match *self.areas.choose(&mut self.random)? {
                Area::Commands(area) => area(self, id, tenant, log.unix_micros())?,
                Area::Entries(area) => return area(self, log, id),
                Area::Upgrades => return entries::upgrade(self, log, id, store),
            },
        }))
    }

    fn fresh(&mut self) -> ([u8; 16], Name) {
        self.last_id += 1;
        (
            self.last_id.to_be_bytes(),
            format!("n{}", self.last_id).parse().expect("a name"),
        )
    }

    fn pageservers(&mut self, count: usize) -> Vec<NodeId> {
        (0..count)
            .filter_map(|_| PAGESERVERS.choose(&mut self.random).copied())
            .collect()
    }

    fn safekeepers(&mut self) -> BTreeSet<NodeId> {
        let count = self.random.random_range(1..=3);
        SAFEKEEPERS
            .choose_multiple(&mut self.random, count)
            .copied()
            .collect()
    }

    fn later(&mut self, now: i64) -> i64 {
        now + self.random.random_range(0..100_000_000)
    }

    fn endpoints(&mut self, tenant: TenantId, found: &Tenant, _: i64) -> Option<Command> {
        let (&timeline, chosen) = found.timelines.iter().choose(&mut self.random)?;
        let options = Options {
            idle_timeout_ms: self.random.random_range(0..2),
            ..Options::default()
        };
        let change = match (
            self.random.random_range(0..4),
            chosen.endpoints.clone().into_iter().choose(&mut self.random),
        ) {
            (0, Some((name, _))) => EndpointChange::Delete { name },
            (1 | 2, Some((name, endpoint))) => EndpointChange::Configure {
                name,
                before: Box::new(endpoint.options()),
                options: Box::new(options),
            },
            // Few names, so that they are reused.
            _ => EndpointChange::Create {
                tenant,
                timeline,
                name: ["e1", "e2", "e3"].choose(&mut self.random)?.parse().ok(),
                id: self.random.random(),
                mode: *[Mode::Primary, Mode::Replica].choose(&mut self.random)?,
                options,
            },
        };
        Some(change.into())
    }

    pub fn tenant(&mut self) -> Command {
        let (id, name) = self.fresh();
        Command::CreateTenant {
            tenant: TenantId(id),
            name: name.clone(),
            branch: name,
            timeline: TimelineId(id),
            shards: self.pageservers(1),
            safekeepers: self.safekeepers(),
            retention: Retention::USUAL,
        }
    }

    fn branch(&mut self, tenant: TenantId, found: &Tenant, now: i64) -> Option<Command> {
        let (name, of) = found.branches.clone().into_iter().choose(&mut self.random)?;
        let parent = *found.branches.values().choose(&mut self.random)?;
        let (id, new_name) = self.fresh();
        let (timeline, lsn, last_record) = (TimelineId(id), Lsn(now as u64), Lsn(1));
        let safekeepers = Some(self.safekeepers());
        let restore = Command::RestoreBranch {
            tenant,
            name: name.clone(),
            of,
            keep_as: new_name.clone(),
            timeline,
            parent,
            lsn,
            last_record,
            safekeepers: None,
        };
        Some(match self.random.random_range(0..8) {
            0 | 1 => Command::DetachBranch { tenant, name },
            choice if choice == 2 || found.timelines.len() >= MAX_TIMELINES => {
                Command::DeleteBranch { tenant, name }
            }
            3 if self.random.random() => restore,
            3 => Change::Tagged {
                tag: RequestTag {
                    id: self.random.random_range(0..3).to_string(),
                    arguments: 0,
                    replaced: Some(of),
                },
                command: Box::new(restore),
            }
            .into(),
            4 => Change::ResetBranch {
                restore: Box::new(restore),
                discard: true,
                purge_unix_micros: None,
            }
            .into(),
            _ => Command::CreateBranch {
                tenant,
                name: new_name,
                timeline,
                parent,
                lsn,
                last_record,
                safekeepers,
                expires_unix_micros: Some(self.later(now)),
            },
        })
    }

    fn deletion(&mut self, tenant: TenantId, found: &Tenant, now: i64) -> Option<Command> {
        let (&timeline, chosen) = found.timelines.iter().choose(&mut self.random)?;
        let change = match self.random.random_range(0..12) {
            0 if self.random.random_ratio(1, 4) => return Some(Command::DeleteTenant { tenant }),
            1 => Change::SoftDeleteTenant {
                tenant,
                purge_unix_micros: self.later(now),
            },
            2 => Change::UndeleteTenant {
                tenant,
                name: self.fresh().1,
            },
            3 => Change::Purge {
                tenant,
                timeline: None,
                purge_unix_micros: found.purge_unix_micros?,
            },
            4 => Change::Protect {
                tenant,
                branch: found.name_of(timeline).cloned(),
                protected: self.random.random_ratio(1, 4),
            },
            5..8 => Change::SoftDeleteBranch {
                tenant,
                timeline,
                purge_unix_micros: self.later(now),
            },
            8..10 => Change::UndeleteBranch {
                tenant,
                timeline,
                name: self.fresh().1,
            },
            _ => Change::Purge {
                tenant,
                timeline: Some(timeline),
                purge_unix_micros: chosen.deleted.as_ref()?.purge_unix_micros,
            },
        };
        Some(change.into())
    }

    fn shards(&mut self, tenant: TenantId, found: &Tenant, _: i64) -> Option<Command> {
        let count = found.shards.len();
        Some(match self.random.random_range(0..5) {
            0 => Command::MoveShard {
                tenant,
                shard: self.random.random_range(0..count as u8),
                to: self.pageservers(1)[0],
            },
            1..3 => Command::AbortSplit { tenant },
            _ => Command::SplitShards {
                tenant,
                shards: self.pageservers((2 * count).min(MAX_SHARDS)),
            },
        })
    }

    fn membership(&mut self, tenant: TenantId, found: &Tenant, now: i64) -> Option<Command> {
        let (&timeline, chosen) = found.timelines.iter().choose(&mut self.random)?;
        let (generation, safekeepers) = (chosen.safekeepers.generation, self.safekeepers());
        Some(
            if safekeepers == chosen.safekeepers.current || self.random.random_ratio(1, 10) {
                Command::AbortSafekeeperChange {
                    tenant,
                    timeline,
                    generation,
                }
            } else if safekeepers.is_subset(&chosen.safekeepers.current) {
                Command::ChangeSafekeepers {
                    tenant,
                    timeline,
                    generation,
                    safekeepers,
                }
            } else {
                Command::LetJoin {
                    tenant,
                    timeline,
                    generation,
                    safekeepers,
                    within_bytes: 0,
                    until_unix_micros: now + 8_000_000,
                }
            },
        )
    }

    fn settings(&mut self, tenant: TenantId, found: &Tenant, now: i64) -> Option<Command> {
        let timeline = *found.timelines.keys().choose(&mut self.random)?;
        let node = nodes::all().choose(&mut self.random)?;
        Some(match self.random.random_range(0..6) {
            0 => Command::RaiseHorizon {
                tenant,
                timeline,
                horizon: Horizon {
                    lsn: Lsn(now as u64),
                    unix_micros: now,
                },
            },
            1 => Command::SetImageBounds {
                tenant,
                images: ImageBounds {
                    deltas: Some(self.random.random_range(1..3)),
                    bytes: None,
                },
            },
            2 => Change::SetRebalancing { rebalancing: true }.into(),
            3 => Change::RemoveNode { node }.into(),
            _ => Change::Evacuate {
                node,
                evacuation: [Evacuation::Drain, Evacuation::Decommission]
                    .get(self.random.random_range(0..6))
                    .copied(),
            }
            .into(),
        })
    }
}

/// The controllers choose random IDs, and these commands small ones.
pub fn owns(tenant: TenantId) -> bool {
    tenant.0[..8] == [0; 8]
}

pub fn import(tenant: TenantId, found: &Tenant, store: &mut Store) -> Command {
    for (shard, owner) in found.shards_in_force() {
        let manifest = Manifest {
            generation: owner.generation,
            parent: None,
        };
        store.insert((tenant, shard), [(TimelineId(tenant.0), manifest)].into());
    }
    Command::FinishImport {
        tenant,
        start_lsn: Lsn(2),
        start_last_record: Lsn(1),
        cluster: ClusterIdentity {
            system_identifier: 1,
            postgres_major: PgVersion::V15,
            wal_segment_bytes: 1 << 24,
            data_checksums: false,
        },
        consistent_lsn: Lsn::INVALID,
    }
}
