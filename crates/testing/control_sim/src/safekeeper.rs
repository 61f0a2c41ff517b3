//! A safekeeper's timelines, each reduced to its membership, its term and its number of commits.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::SafekeeperSet;
use lakebed_proto::v1;
use lakebed_types::{Generation, Lsn, NodeId, TimelineId};
use tonic::Status;

use crate::Mutant;
use crate::grpc::{self, Call, Reply, reply};
use crate::network::Link;
use crate::site::Site;

#[derive(Debug)]
pub struct Replica {
    pub members: SafekeeperSet,
    pub term: u64,
    pub commits: usize,
}

#[derive(Debug, Default)]
pub struct Safekeeper(pub BTreeMap<TimelineId, Replica>);

fn members(wire: Option<v1::Membership>) -> SafekeeperSet {
    let (wire, set) = (wire.expect("a membership"), |ids: Vec<u64>| {
        BTreeSet::from_iter(ids.into_iter().map(NodeId))
    });
    SafekeeperSet {
        generation: Generation(wire.generation),
        current: set(wire.current),
        next: Some(set(wire.next)).filter(|next| !next.is_empty()),
    }
}

/// `None` if it lacks the timeline, or the call is outdated.
pub fn execute(s: &mut Site, node: NodeId, call: &Call) -> Option<Result<Reply, Status>> {
    let hides_writers = s.is(Mutant::StartIgnoresWriter);
    let replicas = &mut s.nodes.safekeepers.get_mut(&node)?.0;
    match call.method.as_str() {
        "CreateTimeline" => {
            let request: v1::CreateSafekeeperTimelineRequest = call.message();
            let members = members(request.membership);
            let new = Replica {
                members: members.clone(),
                term: 0,
                commits: 0,
            };
            let replica = replicas.entry(grpc::named(&request.timeline)).or_insert(new);
            if !request.learner && replica.members.generation < members.generation {
                replica.members = members;
            }
        }
        "ChangeMembership" => {
            let request: v1::ChangeMembershipRequest = call.message();
            let (replica, members) = (
                replicas.get_mut(&grpc::named(&request.timeline))?,
                members(request.membership),
            );
            (replica.members.generation <= members.generation).then(|| replica.members = members)?;
        }
        "DeleteTimeline" | "GiveUpTimeline" => drop(replicas.remove(&grpc::named(
            &call.message::<v1::DeleteTimelineRequest>().timeline,
        ))),
        "GetTimelineStatus" => {
            let id = grpc::named(&Some(call.message()));
            let (replica, data) = (replicas.get(&id)?, s.timelines.all.get(&id)?);
            let (term, end) = (replica.term, data.after(replica.commits).0);
            let has_writer = term == data.term && (data.is_connected() || s.log.now < data.seen_until);
            return Some(reply(message!(SafekeeperTimelineStatus {
                term: term,
                history: [v1::TermStart {
                    term,
                    start_lsn: data.start.0
                }],
                flush_lsn: end,
                commit_lsn: end,
                backup_lsn: end,
                proposers: has_writer && !hides_writers,
            })));
        }
        "GetWriterSilence" => {
            let id = grpc::named(&Some(call.message()));
            let primary = s
                .log
                .state
                .endpoints()
                .find(|it| it.timeline.0 == id && it.timeline.1.primary() == Some(it.name))?;
            let heard = match s.agents.host(primary) {
                Some(host) => s
                    .network
                    .frozen
                    .get(&host)
                    .filter(|_| !s.is_up(Link::From(host)))
                    .copied()
                    .unwrap_or(s.log.now),
                None => s.timelines.all.get(&id)?.seen_until,
            };
            return Some(reply(message!(WriterSilence {
                millis: s.log.now.saturating_sub(heard).as_millis() as u64
            })));
        }
        "FindBoundary" => {
            let request: v1::FindBoundaryRequest = call.message();
            let id = grpc::named(&request.timeline);
            let (replica, data) = (replicas.get(&id)?, s.timelines.all.get(&id)?);
            let wanted = Some(Lsn(request.at_or_below))
                .filter(|lsn| lsn.is_valid())
                .unwrap_or(Lsn::MAX);
            let end = data.after(replica.commits.min(data.commits_up_to(wanted))).0;
            return Some(reply(v1::FindBoundaryResponse {
                boundary_lsn: end,
                last_record_start: end - 1,
            }));
        }
        method => panic!("a safekeeper has no model of {method}"),
    }
    s.check_storage();
    Some(reply(()))
}
