//! What a pageserver says about the contents of its timelines.

use lakebed_placement::plan::PlacedShard;
use lakebed_proto::metadata::FENCING_TOKEN;
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, NodeId, TenantId};
use tonic::Status;

use crate::Mutant;
use crate::grpc::{self, Call, Reply, reply};
use crate::site::Site;
use crate::timelines::Data;

/// `None` if it does not run the timeline.
pub fn execute(s: &mut Site, node: NodeId, call: &Call) -> Option<Result<Reply, Status>> {
    let (now, loses_activations) = (s.log.unix_micros(), s.is(Mutant::FailedActivationIsDone));
    Some(match call.method.as_str() {
        "GetRelation" => {
            find(s, node, call.message::<v1::GetRelationRequest>().timeline).map(|_| reply(()))?
        }
        "GetLsnByTime" => {
            let request: v1::GetLsnByTimeRequest = call.message();
            let data = find(s, node, request.timeline)?;
            let commits = data.commits_by(request.unix_micros);
            reply(v1::GetLsnByTimeResponse {
                lsn: data.after(commits).0,
                before_history: commits == 0,
            })
        }
        "FindHorizon" => {
            let request: v1::FindHorizonRequest = call.message();
            let data = find(s, node, request.timeline)?;
            let commits = request
                .window_seconds
                .map_or(0, |window| data.commits_by(now - window as i64 * 1_000_000));
            reply(v1::FindHorizonResponse {
                lsn: data.after(commits).0,
                unix_micros: data.times[..commits].last().copied().unwrap_or(0),
                now_unix_micros: now,
                at_end: commits == data.times.len(),
            })
        }
        "GetConfiguration" => {
            let data = find(s, node, call.message::<v1::GetConfigurationRequest>().timeline)?;
            let mut response = reply(data.configuration.clone()).ok()?;
            response.metadata.insert(FENCING_TOKEN, data.activations.into());
            Ok(response)
        }
        "ChangeConfiguration" => {
            let request: v1::ChangeConfigurationRequest = call.message();
            let data = find(s, node, request.timeline)?;
            let is_new =
                request.activated_as.is_some() && request.activated_as != data.configuration.activated_as;
            let is_late = call.metadata(FENCING_TOKEN) != Some(&data.activations.to_string());
            if is_new && is_late || request.term != data.configuration.term {
                return Some(Err(Status::aborted("the configuration has changed")));
            }
            if request.activated_as.is_some() && !loses_activations {
                (data.configuration.activated_as, data.activations) =
                    (request.activated_as, data.activations + 1);
            }
            reply(())
        }
        "TrimTimeline" => {
            let request: v1::TrimTimelineRequest = call.message();
            let data = s.timelines.all.get_mut(&grpc::timeline(&request.timeline))?;
            data.trimmed_at = data.trimmed_at.min(Lsn(request.keep_lsn));
            reply(message!(TrimTimelineResponse { trimmed: true }))
        }
        "ListShardLoads" => {
            let load = |(tenant, held): (TenantId, PlacedShard)| {
                // Each tenant has its own size.
                message!(ShardLoad {
                    shard: convert::shard_ref(tenant, held.shard),
                    layer_bytes: u64::from(tenant.0[15]) << 30
                })
            };
            reply(message!(ShardLoadList {
                shards: Vec::from_iter(s.nodes.pageservers[&node].list().into_iter().map(load))
            }))
        }
        "SetSecondaryShards" | "LimitReplay" | "GetShardInventory" | "GetSizes" | "InspectShard" => reply(()),
        method => panic!("a pageserver has no model of {method}"),
    })
}

fn find(s: &mut Site, node: NodeId, name: Option<v1::TimelineRef>) -> Option<&mut Data> {
    let id = grpc::named(&name);
    let mut shards = s.nodes.pageservers[&node].0.iter();
    shards.find(|((_, shard), held)| shard.index() == 0 && held.running.contains_key(&id))?;
    s.timelines.all.get_mut(&id)
}
