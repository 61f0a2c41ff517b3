//! A pageserver's shards, and object storage reduced to the newest manifest of each timeline.

mod contents;

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::TimelineState;
use lakebed_placement::plan::PlacedShard;
use lakebed_proto::metadata::BLOCKING_BRANCH;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, Lsn, NodeId, ShardIdentity, TenantId, TimelineId};
use tokio::time::sleep;
use tonic::Status;

use crate::grpc::{self, Call, Reply, reply};
use crate::site::{Site, site};
use crate::{Mutant, checks};

#[derive(Clone, Copy, Debug)]
pub struct Manifest {
    pub generation: Generation,
    /// The timeline whose layers it reads.
    pub parent: Option<TimelineId>,
}

pub type Manifests = BTreeMap<TimelineId, Manifest>;
pub type Store = BTreeMap<(TenantId, ShardIdentity), Manifests>;

#[derive(Debug, Default)]
pub struct Shard {
    pub generation: Generation,
    pub running: BTreeMap<TimelineId, v1::PageserverTimeline>,
    is_filled: bool,
    is_dropped: bool,
}

impl Shard {
    /// The manifest, unless a later owner has claimed it.
    fn own<'a>(&self, stored: &'a mut Manifests, timeline: TimelineId) -> Option<&'a mut Manifest> {
        stored
            .get_mut(&timeline)
            .filter(|manifest| manifest.generation <= self.generation)
    }

    fn open(&mut self, spec: &v1::PageserverTimeline, stored: &mut Manifests) -> Option<()> {
        let (id, named_parent) = (
            grpc::timeline(&spec.timeline),
            TimelineId::from_slice(&spec.parent).ok(),
        );
        if !self.running.contains_key(&id) {
            let parent = match stored.contains_key(&id) {
                true => {
                    let manifest = self.own(stored, id)?;
                    manifest.generation = self.generation;
                    manifest.parent
                }
                false => Some(named_parent?),
            };
            if let Some(parent) = parent {
                named_parent.and(self.running.get(&parent))?;
                self.own(stored, parent)?;
            }
            stored.insert(
                id,
                Manifest {
                    generation: self.generation,
                    parent,
                },
            );
        }
        self.running.insert(id, spec.clone());
        Some(())
    }

    fn delete(&mut self, timeline: TimelineId, stored: &mut Manifests) -> Option<()> {
        if stored.contains_key(&timeline) {
            self.own(stored, timeline)?;
            if stored.values().any(|child| child.parent == Some(timeline)) {
                return None;
            }
        }
        self.running.remove(&timeline);
        stored.remove(&timeline);
        Some(())
    }
}

#[derive(Debug, Default)]
pub struct Pageserver(pub BTreeMap<(TenantId, ShardIdentity), Shard>);

impl Pageserver {
    /// Only the attachments are on its disk.
    pub fn restart(&mut self) {
        self.0.retain(|_, shard| !shard.is_dropped);
        self.0.values_mut().for_each(|shard| shard.is_filled = false);
    }

    pub fn list(&self) -> Vec<(TenantId, PlacedShard)> {
        let held = self.0.iter().filter(|(_, held)| !held.is_dropped);
        held.map(|(&(tenant, shard), &Shard { generation, .. })| (tenant, PlacedShard { shard, generation }))
            .collect()
    }

    pub fn release(&mut self, tenant: TenantId, placed: &PlacedShard) {
        if let Some(held) = self.owned(tenant, placed) {
            held.running.clear();
            held.is_dropped = true;
        }
    }

    fn claim(&mut self, tenant: TenantId, placed: &PlacedShard) -> Option<&mut Shard> {
        let shard = self.0.entry((tenant, placed.shard)).or_default();
        if shard.generation < placed.generation {
            *shard = Shard {
                generation: placed.generation,
                ..Shard::default()
            };
        }
        self.owned(tenant, placed)
    }

    fn owned(&mut self, tenant: TenantId, placed: &PlacedShard) -> Option<&mut Shard> {
        let shard = self.0.get_mut(&(tenant, placed.shard));
        shard.filter(|shard| shard.generation == placed.generation && !shard.is_dropped)
    }

    fn fill(&mut self, request: v1::FillShardRequest, store: &mut Store) -> Option<()> {
        let (tenant, shard) = placed(&request.shard, request.generation);
        let source = store
            .get(&convert::shard(request.from.as_ref()).ok()?)
            .cloned()
            .unwrap_or_default();
        let (held, stored) = (
            self.claim(tenant, &shard)?,
            store.entry((tenant, shard.shard)).or_default(),
        );
        for timeline in request
            .timelines
            .iter()
            .map(|id| grpc::timeline(id))
            .filter(|_| !held.is_filled)
        {
            if stored.contains_key(&timeline) && held.own(stored, timeline)?.generation == held.generation {
                continue;
            }
            // An earlier generation's copy counts as outdated, as it is whenever the source has flushed since.
            if let Some(&manifest) = source.get(&timeline).or(stored.get(&timeline)) {
                stored.insert(
                    timeline,
                    Manifest {
                        generation: held.generation,
                        ..manifest
                    },
                );
            }
        }
        held.is_filled = true;
        Some(())
    }
}

fn placed(shard: &Option<v1::ShardRef>, generation: u64) -> (TenantId, PlacedShard) {
    let (tenant, shard) = convert::shard(shard.as_ref()).expect("a shard");
    (
        tenant,
        PlacedShard {
            shard,
            generation: Generation(generation),
        },
    )
}

/// Fills a timeline, which takes a while. It fails if a shard has moved meanwhile.
pub async fn import(
    branch: &v1::BranchInfo,
    start: Lsn,
    postgres_major: u32,
) -> Result<v1::ImportResponse, Status> {
    sleep(Duration::from_secs(1) + site(|s| s.up_to(2000))).await;
    let (tenant, timeline) = convert::timeline(branch.timeline.as_ref()).expect("a timeline");
    let store = |s: &mut Site, at: &v1::ShardLocation| {
        let (_, shard) = placed(
            &Some(v1::ShardRef {
                tenant: tenant.0.to_vec().into(),
                index: at.index,
                count: at.count,
            }),
            at.generation,
        );
        // A pageserver remembers the timelines that it has deleted, and a later owner fences it.
        let found = s.log.state.tenants.get(&tenant)?;
        found
            .timelines
            .get(&timeline)
            .filter(|it| it.state == TimelineState::Importing)?;
        found
            .shards_in_force()
            .find(|(own, owner)| (*own, owner.generation) == (shard.shard, shard.generation))?;
        s.nodes
            .pageservers
            .get_mut(&NodeId(at.node.as_ref()?.node_id))?
            .owned(tenant, &shard)?;
        let manifest = Manifest {
            generation: shard.generation,
            parent: None,
        };
        s.nodes
            .store
            .entry((tenant, shard.shard))
            .or_default()
            .insert(timeline, manifest);
        Some(())
    };
    site(|s| branch.shards.iter().try_for_each(|at| store(s, at))).ok_or_else(|| {
        site(|s| s.note("refused import"));
        Status::aborted("a shard refuses the import")
    })?;
    let cluster = v1::ClusterIdentity {
        system_identifier: 1,
        postgres_major,
        wal_segment_bytes: 1 << 24,
        data_checksums: false,
    };
    Ok(message!(ImportResponse {
        start_lsn: start.0,
        last_record_start: start.0 - 8,
        cluster: cluster
    }))
}

/// `None` if the call fails.
pub fn execute(s: &mut Site, node: NodeId, call: &Call) -> Option<Result<Reply, Status>> {
    let (has_finished, says_finished) = (s.one_in(2), s.is(Mutant::ProgressIsCompletion));
    let (server, store) = (s.nodes.pageservers.get_mut(&node)?, &mut s.nodes.store);
    // The request, its tenant and shard, and that shard's manifests.
    macro_rules! decode {
        ($name:ident) => {{
            let request: v1::$name = call.message();
            let (tenant, shard) = placed(&request.shard, request.generation);
            (
                request,
                tenant,
                shard,
                store.entry((tenant, shard.shard)).or_default(),
            )
        }};
    }
    let mut response = reply(());
    match call.method.as_str() {
        "AttachShard" => {
            let (request, tenant, shard, stored) = decode!(AttachShardRequest);
            let held = server.claim(tenant, &shard)?;
            let failed = request
                .timelines
                .into_iter()
                .filter(|spec| held.open(spec, stored).is_none());
            response = reply(v1::AttachShardResponse {
                not_opened: failed.map(|spec| spec.timeline).collect(),
            });
        }
        "CreateTimeline" => {
            let (request, tenant, shard, stored) = decode!(CreatePageserverTimelineRequest);
            server.claim(tenant, &shard)?.open(&request.timeline?, stored)?;
        }
        "DeleteTimeline" => {
            let (request, tenant, shard, stored) = decode!(DeletePageserverTimelineRequest);
            let (held, timeline) = (server.owned(tenant, &shard)?, grpc::timeline(&request.timeline));
            if held.delete(timeline, stored).is_none() {
                held.own(stored, timeline)?;
                let (child, _) = stored.iter().find(|(_, child)| child.parent == Some(timeline))?;
                response = Err(grpc::refusal(BLOCKING_BRANCH, child));
            }
        }
        "DetachTimeline" => {
            let (request, tenant, shard, stored) = decode!(DetachTimelineRequest);
            let timeline = grpc::timeline(&request.timeline);
            let held = server
                .owned(tenant, &shard)
                .filter(|held| held.running.contains_key(&timeline))?;
            held.own(stored, timeline)?.parent.take_if(|_| has_finished);
            response = reply(message!(DetachTimelineResponse {
                detached: has_finished || says_finished
            }));
        }
        "FillShard" => {
            if has_finished {
                server.fill(call.message(), store)?;
            }
            response = reply(message!(FillShardResponse {
                filled: has_finished || says_finished
            }));
        }
        // They begin with the same fields.
        "RetireShard" | "TakeOverShard" => {
            let (_, tenant, shard, _) = decode!(RetireShardRequest);
            server.owned(tenant, &shard)?;
        }
        "DropShard" => {
            let (_, tenant, shard, stored) = decode!(DropShardRequest);
            server
                .0
                .retain(|key, held| *key != (tenant, shard.shard) || held.generation > shard.generation);
            let held = server.claim(tenant, &shard)?;
            while let Some(&leaf) = stored
                .keys()
                .find(|id| stored.values().all(|other| other.parent != Some(**id)))
            {
                held.delete(leaf, stored)?;
            }
            held.is_dropped = true;
        }
        "ReleaseShard" => {
            let (_, tenant, shard, _) = decode!(ReleaseShardRequest);
            server.release(tenant, &shard);
            s.check(checks::release(s.log.truth(), node, tenant, shard));
        }
        "ListShards" => {
            let held = |(tenant, it): (_, PlacedShard)| {
                message!(HeldShard {
                    shard: convert::shard_ref(tenant, it.shard),
                    generation: it.generation.0
                })
            };
            return Some(reply(v1::ListShardsResponse {
                shards: server.list().into_iter().map(held).collect(),
            }));
        }
        _ => return contents::execute(s, node, call),
    }
    s.check_storage();
    Some(response)
}
