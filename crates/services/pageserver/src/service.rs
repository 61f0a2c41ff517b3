//! The services: check what comes in, ask the node, answer. Pages have a [stream](page_stream) of their own, all else is gRPC.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use lakebed_proto::convert::{self, InvalidMessage};
use lakebed_proto::fence::{Admission, SharedFence};
use lakebed_proto::metadata::{BLOCKING_BRANCH, FENCING_TOKEN};
use lakebed_proto::v1;
use lakebed_proto::v1::pageserver_server::Pageserver;
use lakebed_types::data_directory::is_inside;
use lakebed_types::{ForkNumber, Generation, Lsn, PgVersion, ShardIdentity, TenantId, Term, TimelineId};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::basebackup::{BasebackupError, basebackup};
use crate::clock::unix_micros;
use crate::node::{Attached, Attachment, Node, NodeError, TimelineSpec, provisional, wait_for};
use crate::split::fill::FillError;
use crate::storage::manifest::{Cluster, Parent};
use crate::timeline::history::Kept;
use crate::timeline::{NotTaken, Timeline, TimelineError};
use crate::write::receive::outside;

mod chunks;
mod configuration;
mod explain;
mod horizon;
mod import;
mod inspect;
pub(crate) mod inventory;
pub(crate) mod load;
pub(crate) mod page_stream;
mod pages;
mod read_point;
pub(crate) mod replay;
pub(crate) mod trim;

use read_point::{check_consistent, read_point};

/// How long a read waits for the WAL that it depends on.
const READ_WAIT: Duration = Duration::from_secs(10);
/// How long a basebackup waits.
const BASEBACKUP_WAIT: Duration = Duration::from_secs(60);

/// The service; cheap to clone.
#[derive(Clone)]
pub struct PageService {
    node: Arc<Node>,
    fence: SharedFence,
}

impl PageService {
    /// Serves a node's timelines.
    pub fn new(node: Arc<Node>) -> PageService {
        PageService {
            node,
            fence: SharedFence::default(),
        }
    }

    /// The timeline that a request about the catalogue names.
    async fn catalogue_of(&self, timeline: Option<&v1::TimelineRef>) -> Result<Arc<Timeline>, Status> {
        let (tenant, id) = convert::timeline(timeline).map_err(invalid)?;
        self.node.catalogue_of(tenant, id).await.map_err(status)
    }

    /// The same for a request about relations, which a provisional timeline can serve.
    async fn relations_of(&self, timeline: Option<&v1::TimelineRef>) -> Result<Arc<Timeline>, Status> {
        let (tenant, id) = convert::timeline(timeline).map_err(invalid)?;
        provisional::catalogue_of(&self.node, tenant, id)
            .await
            .map_err(status)
    }

    /// Attaches a shard with these timelines, or adds them to it.
    async fn attach(
        &self,
        shard: Option<v1::ShardRef>,
        generation: u64,
        timelines: Vec<v1::PageserverTimeline>,
        admission: Admission,
    ) -> Result<Result<(), NodeError>, Status> {
        let (tenant, shard) = convert::shard(shard.as_ref()).map_err(invalid)?;
        let timelines = timelines.into_iter().map(spec).collect::<Result<_, _>>()?;
        let attachment = Attachment {
            tenant,
            shard,
            generation: Generation(generation),
            timelines,
            retired: false,
        };
        self.node.attach_if(attachment, || admission.check()).await
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn invalid(error: InvalidMessage) -> Status {
    Status::invalid_argument(error.to_string())
}

fn missing(field: &'static str) -> Status {
    invalid(InvalidMessage::Missing(field))
}

/// An error of the node as a gRPC status: what repeating can cure is `unavailable`.
fn status(error: NodeError) -> Status {
    let text = error.to_string();
    match error {
        NodeError::StaleGeneration { .. } => Status::failed_precondition(text),
        NodeError::NotAttached { .. } | NodeError::NoTimeline(_) => Status::not_found(text),
        NodeError::NeverStored(_) | NodeError::Import(_) => Status::failed_precondition(text),
        NodeError::ParentBehind { .. } | NodeError::Opening(_) | NodeError::NotTaken(_) => {
            Status::unavailable(text)
        }
        NodeError::HasBranch { child, .. } => {
            let mut status = Status::failed_precondition(text);
            let child = child.to_string().parse().expect("an ID is ASCII");
            status.metadata_mut().insert(BLOCKING_BRANCH, child);
            status
        }
        NodeError::StillHangs { .. } => Status::failed_precondition(text),
        NodeError::Timeline(TimelineError::BeforeHistory { .. } | TimelineError::NotKept { .. }) => {
            Status::out_of_range(text)
        }
        NodeError::Timeline(TimelineError::Deleted(_)) => Status::not_found(text),
        NodeError::Timeline(TimelineError::TooManyLeases(_)) => Status::resource_exhausted(text),
        NodeError::Timeline(error) if error.may_pass() => Status::unavailable(text),
        NodeError::NotFilled(error) => match *error {
            FillError::Generation { .. } => Status::failed_precondition(text),
            FillError::Lost { .. } => Status::data_loss(text),
            FillError::Blob(_) | FillError::Manifest(_) | FillError::Stopped => Status::unavailable(text),
        },
        NodeError::NotOpened(errors) => {
            let first = errors.into_iter().next();
            first.map_or_else(|| Status::internal(text), |(_, error)| status(error))
        }
        NodeError::Timeline(_) | NodeError::Local { .. } => Status::internal(text),
    }
}

type OfTenant = (TenantId, ShardIdentity);

/// A new shard, and the one that it is a part of.
fn split_of(new: Option<&v1::ShardRef>, old: Option<&v1::ShardRef>) -> Result<(OfTenant, OfTenant), Status> {
    let (new, old) = (
        convert::shard(new).map_err(invalid)?,
        convert::shard(old).map_err(invalid)?,
    );
    if new.0 != old.0 || !new.1.is_part_of(old.1) {
        return Err(Status::invalid_argument(format!(
            "shard {} of tenant {} is no part of shard {} of tenant {}",
            new.1, new.0, old.1, old.0
        )));
    }
    Ok((new, old))
}

fn timeline_id(bytes: &[u8]) -> Result<TimelineId, Status> {
    TimelineId::from_slice(bytes).map_err(|error| Status::invalid_argument(format!("timeline: {error}")))
}

fn cluster(wire: Option<v1::ClusterIdentity>) -> Result<Cluster, Status> {
    let cluster = wire.ok_or_else(|| missing("cluster"))?;
    Ok(Cluster {
        system_identifier: cluster.system_identifier,
        postgres_major: PgVersion::try_from(cluster.postgres_major)
            .map_err(|error| Status::invalid_argument(format!("cluster.postgres_major: {error}")))?,
        wal_segment_bytes: cluster.wal_segment_bytes,
        data_checksums: cluster.data_checksums,
    })
}

fn spec(wire: v1::PageserverTimeline) -> Result<TimelineSpec, Status> {
    let cluster = cluster(wire.cluster)?;
    let parent = if wire.parent.is_empty() {
        None
    } else {
        Some(Parent {
            timeline: timeline_id(&wire.parent)?,
            lsn: Lsn(wire.branch_lsn),
        })
    };
    Ok(TimelineSpec {
        timeline: timeline_id(&wire.timeline)?,
        parent,
        cluster,
        safekeepers: wire.safekeepers,
        kept: Kept {
            horizon: Lsn(wire.horizon_lsn),
            branches: wire
                .branches_below
                .iter()
                .map(|branch| timeline_id(branch))
                .collect::<Result<_, _>>()?,
        },
        images: convert::image_bounds(wire.images.as_ref()),
    })
}

#[tonic::async_trait]
impl Pageserver for PageService {
    async fn attach_shard(
        &self,
        request: Request<v1::AttachShardRequest>,
    ) -> Result<Response<v1::AttachShardResponse>, Status> {
        let admission = self.fence.admission(&request)?;
        let request = request.into_inner();
        let attached = self
            .attach(request.shard, request.generation, request.timelines, admission)
            .await?;
        let not_opened = match attached {
            Err(NodeError::NotOpened(errors)) => errors,
            attached => attached.map(|()| Vec::new()).map_err(status)?,
        };
        Ok(Response::new(v1::AttachShardResponse {
            not_opened: not_opened
                .iter()
                .map(|(timeline, _)| timeline.0.to_vec().into())
                .collect(),
        }))
    }

    async fn list_shards(
        &self,
        _: Request<v1::ListShardsRequest>,
    ) -> Result<Response<v1::ListShardsResponse>, Status> {
        let held = self.node.held_shards().into_iter();
        let shards = held.map(|((tenant, shard), generation)| v1::HeldShard {
            shard: Some(convert::shard_ref(tenant, shard)),
            generation: generation.0,
        });
        let shards = shards.collect();
        Ok(Response::new(v1::ListShardsResponse { shards }))
    }

    async fn release_shard(
        &self,
        request: Request<v1::ReleaseShardRequest>,
    ) -> Result<Response<v1::ReleaseShardResponse>, Status> {
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let released = self.node.release_shard(key, Generation(request.generation));
        released.await.map_err(status)?;
        Ok(Response::new(v1::ReleaseShardResponse {}))
    }

    async fn set_secondary_shards(
        &self,
        request: Request<v1::SetSecondaryShardsRequest>,
    ) -> Result<Response<v1::SetSecondaryShardsResponse>, Status> {
        let shards = request.get_ref().shards.iter();
        let shards: Result<_, _> = shards.map(|shard| convert::shard(Some(shard))).collect();
        self.node.set_secondaries(shards.map_err(invalid)?);
        Ok(Response::new(v1::SetSecondaryShardsResponse {}))
    }

    async fn import_timeline(
        &self,
        request: Request<Streaming<v1::ImportMessage>>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        import::receive(&self.node, request).await
    }

    async fn create_timeline(
        &self,
        request: Request<v1::CreatePageserverTimelineRequest>,
    ) -> Result<Response<v1::CreatePageserverTimelineResponse>, Status> {
        let admission = self.fence.admission(&request)?;
        let request = request.into_inner();
        let timeline = request.timeline.ok_or_else(|| missing("timeline"))?;
        self.attach(request.shard, request.generation, vec![timeline], admission)
            .await?
            .map_err(status)?;
        Ok(Response::new(v1::CreatePageserverTimelineResponse {}))
    }

    async fn delete_timeline(
        &self,
        request: Request<v1::DeletePageserverTimelineRequest>,
    ) -> Result<Response<v1::DeletePageserverTimelineResponse>, Status> {
        // A deletion is final and cannot be late, so this needs no lock. It fences earlier creations.
        self.fence.admission(&request)?.check()?;
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        self.node
            .delete_timeline(
                key,
                Generation(request.generation),
                timeline_id(&request.timeline)?,
            )
            .await
            .map_err(status)?;
        Ok(Response::new(v1::DeletePageserverTimelineResponse {}))
    }

    async fn detach_timeline(
        &self,
        request: Request<v1::DetachTimelineRequest>,
    ) -> Result<Response<v1::DetachTimelineResponse>, Status> {
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let timeline = timeline_id(&request.timeline)?;
        let generation = Generation(request.generation);
        let _open = self
            .node
            .open_owned(key, generation, timeline)
            .await
            .map_err(status)?;
        let detached = self.node.detach_timeline(key, generation, timeline);
        let detached = detached.map_err(status)?;
        Ok(Response::new(v1::DetachTimelineResponse {
            detached: detached.done,
            pages_done: detached.pages_done,
            pages_known: detached.pages_known,
        }))
    }

    async fn fill_shard(
        &self,
        request: Request<v1::FillShardRequest>,
    ) -> Result<Response<v1::FillShardResponse>, Status> {
        let request = request.into_inner();
        let (key, from) = split_of(request.shard.as_ref(), request.from.as_ref())?;
        let timelines = request.timelines.iter();
        let timelines = timelines.map(|id| timeline_id(id)).collect::<Result<_, _>>()?;
        let generation = Generation(request.generation);
        let filled = self.node.fill_shard(key, generation, from, timelines).await;
        let filled = filled.map_err(status)?;
        Ok(Response::new(v1::FillShardResponse {
            filled: filled.done,
            layers_done: filled.layers_done,
            layers_known: filled.layers_known,
        }))
    }

    async fn retire_shard(
        &self,
        request: Request<v1::RetireShardRequest>,
    ) -> Result<Response<v1::RetireShardResponse>, Status> {
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let retired = self.node.retire_shard(key, Generation(request.generation));
        retired.await.map_err(status)?;
        Ok(Response::new(v1::RetireShardResponse {}))
    }

    async fn take_over_shard(
        &self,
        request: Request<v1::TakeOverShardRequest>,
    ) -> Result<Response<v1::TakeOverShardResponse>, Status> {
        let request = request.into_inner();
        let (key, from) = split_of(request.shard.as_ref(), request.from.as_ref())?;
        let took_over = self.node.take_over(key, Generation(request.generation), from);
        took_over.await.map_err(status)?;
        Ok(Response::new(v1::TakeOverShardResponse {}))
    }

    async fn drop_shard(
        &self,
        request: Request<v1::DropShardRequest>,
    ) -> Result<Response<v1::DropShardResponse>, Status> {
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let dropped = self.node.drop_shard(key, Generation(request.generation));
        dropped.await.map_err(status)?;
        Ok(Response::new(v1::DropShardResponse {}))
    }

    async fn explain_page(
        &self,
        request: Request<v1::ExplainPageRequest>,
    ) -> Result<Response<v1::ExplainPageResponse>, Status> {
        let request = request.into_inner();
        let (tenant, shard) = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let key = convert::page_key(&request.key).map_err(invalid)?;
        let timeline = timeline_id(&request.timeline)?;
        let timeline = self.node.find(tenant, shard, timeline).await;
        let timeline = timeline.map_err(status)?;
        let needed = Lsn(request.at.map_or(0, |at| at.not_modified_since));
        let lsn = read_point(&timeline, request.at).await.map_err(|error| {
            // A person chose this LSN, so it may not exist at all.
            let is_ahead = error.code() == Code::Unavailable && timeline.last_record() < needed;
            match is_ahead && timeline.stopped().is_none() {
                true => {
                    Status::out_of_range(format!("{}; the branch may end before that LSN", error.message()))
                }
                false => error,
            }
        })?;
        explain::page(&timeline, &key, lsn).await.map(Response::new)
    }

    async fn get_relation(
        &self,
        request: Request<v1::GetRelationRequest>,
    ) -> Result<Response<v1::GetRelationResponse>, Status> {
        let request = request.into_inner();
        let rel = convert::relation(request.relation.as_ref()).map_err(invalid)?;
        let timeline = self.relations_of(request.timeline.as_ref()).await?;
        let lsn = read_point(&timeline, request.at).await?;
        let size = timeline.relation_size(rel, lsn);
        let init = timeline.relation_size(rel.with_fork(ForkNumber::Init), lsn);
        let unlogged = rel.fork != ForkNumber::Init && init.is_some();
        Ok(Response::new(v1::GetRelationResponse {
            exists: size.is_some(),
            blocks: size.unwrap_or(0),
            unlogged,
            served_lsn: lsn.0,
        }))
    }

    async fn list_relations(
        &self,
        request: Request<v1::ListRelationsRequest>,
    ) -> Result<Response<v1::ListRelationsResponse>, Status> {
        let request = request.into_inner();
        let timeline = self.relations_of(request.timeline.as_ref()).await?;
        let lsn = read_point(&timeline, request.at).await?;
        let place = (request.tablespace, request.database);
        let last = match request.count.checked_sub(1) {
            Some(more) => request.first.saturating_add(more),
            None => u32::MAX,
        };
        let relnodes = request.first..=last;
        let listed = |(rel, blocks)| v1::ListedRelation {
            relation: Some(convert::relation_to_wire(rel)),
            blocks,
        };
        let relations = timeline.catalogue(|catalogue| {
            let found = catalogue.relations_between(place, relnodes, lsn);
            found.map(listed).collect()
        });
        Ok(Response::new(v1::ListRelationsResponse { relations }))
    }

    async fn get_lsn_by_time(
        &self,
        request: Request<v1::GetLsnByTimeRequest>,
    ) -> Result<Response<v1::GetLsnByTimeResponse>, Status> {
        let request = request.into_inner();
        let timeline = self.catalogue_of(request.timeline.as_ref()).await?;
        let now = unix_micros();
        horizon::check_dated(&timeline, request.unix_micros..now)?;
        let found = timeline.catalogue(|catalogue| catalogue.lsn_at(request.unix_micros, now));
        Ok(Response::new(v1::GetLsnByTimeResponse {
            lsn: found.unwrap_or_default().0,
            before_history: found.is_none(),
        }))
    }

    async fn find_horizon(
        &self,
        request: Request<v1::FindHorizonRequest>,
    ) -> Result<Response<v1::FindHorizonResponse>, Status> {
        let request = request.into_inner();
        let (tenant, id) = convert::timeline(request.timeline.as_ref()).map_err(invalid)?;
        let closed = self.node.closed_catalogue(tenant, id);
        if let Some(found) = closed.and_then(|closed| horizon::find_closed(&closed, &request)) {
            return Ok(Response::new(found));
        }
        // An outdated manifest can only yield a lower horizon.
        let timeline = self.node.peek_catalogue(tenant, id).await.map_err(status)?;
        horizon::find(&timeline, &request).map(Response::new)
    }

    async fn get_sizes(
        &self,
        request: Request<v1::GetSizesRequest>,
    ) -> Result<Response<v1::GetSizesResponse>, Status> {
        let (tenant, shard) = convert::shard(request.into_inner().shard.as_ref()).map_err(invalid)?;
        let own = self.node.attached_to((tenant, shard)).into_iter();
        let size = |timeline: Attached| {
            Some(v1::TimelineSize {
                timeline: timeline.identity().timeline.0.to_vec().into(),
                logical_bytes: timeline.logical_bytes()?,
            })
        };
        // The first time it takes a while for many relations.
        let timelines = tokio::task::spawn_blocking(move || own.filter_map(size).collect()).await;
        let timelines = timelines.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(v1::GetSizesResponse { timelines }))
    }

    async fn inspect_shard(
        &self,
        request: Request<v1::InspectShardRequest>,
    ) -> Result<Response<v1::ShardInspection>, Status> {
        let (request, node) = (request.into_inner(), self.node.clone());
        let (tenant, shard) = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let inspected = if request.timeline.is_empty() {
            let own = node.attached_to((tenant, shard));
            tokio::task::spawn_blocking(move || inspect::all(&own))
        } else {
            let timeline = node.peek(tenant, shard, timeline_id(&request.timeline)?).await;
            let timeline = timeline.map_err(status)?;
            tokio::task::spawn_blocking(move || inspect::one(&node, &timeline, &request))
        };
        let inspected = inspected.await.map(Response::new);
        inspected.map_err(|error| Status::internal(error.to_string()))
    }

    async fn lease_history(
        &self,
        request: Request<v1::LeaseHistoryRequest>,
    ) -> Result<Response<v1::LeaseHistoryResponse>, Status> {
        let request = request.into_inner();
        let (tenant, shard) = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let timeline = timeline_id(&request.timeline)?;
        let timeline = provisional::find(&self.node, (tenant, shard), timeline).await;
        let timeline = timeline.map_err(status)?;
        horizon::lease(&timeline, &request).map(Response::new)
    }

    type BasebackupStream = Answers<v1::FileChunk>;

    async fn basebackup(
        &self,
        request: Request<v1::BasebackupRequest>,
    ) -> Result<Response<Self::BasebackupStream>, Status> {
        let request = request.into_inner();
        let timeline = self.catalogue_of(request.timeline.as_ref()).await?;
        let lsn = Lsn(request.lsn);
        check_consistent(&timeline, lsn)?;
        wait_for(&timeline, lsn, BASEBACKUP_WAIT).await.map_err(status)?;
        compute_term(&timeline, request.term)?;
        let last_record_start = Lsn(request.last_record_start);
        let slrus = request.slru_on_demand;
        let items = timeline.obtaining(|| basebackup(&timeline, lsn, last_record_start, slrus));
        let items = items.await;
        // Once more: it may have been given up meanwhile.
        check_consistent(&timeline, lsn)?;
        let items = items.map_err(|error| match error {
            BasebackupError::Timeline(error) => status(error.into()),
            error => Status::internal(error.to_string()),
        })?;
        let chunks = items.into_iter().flat_map(chunks::of).map(Ok);
        Ok(Response::new(Box::pin(futures::stream::iter(chunks))))
    }

    async fn put_file(
        &self,
        request: Request<v1::PutFileRequest>,
    ) -> Result<Response<v1::PutFileResponse>, Status> {
        let request = request.into_inner();
        if !is_inside(&request.path) {
            return Err(outside(&request.path));
        }
        let timeline = self.catalogue_of(request.timeline.as_ref()).await?;
        compute_term(&timeline, request.term)?;
        let content = (!request.removed).then_some(request.content);
        let put = match (request.term, request.path.as_str(), content) {
            // A follower's feed, whose request may arrive after a promotion.
            (0, "lakebed.platform", None) => timeline
                .auxiliary_files()
                .remove_before_first_term(request.path.clone()),
            (_, path, content) => timeline.put_file(path.to_owned(), content),
        };
        put.map_err(|error| match error {
            NotTaken::Superseded(_) => Status::aborted(error.to_string()),
            NotTaken::Retired => status(error.into()),
        })?;
        let flushed = self.node.flush_file(&timeline, &request.path).await;
        flushed.map_err(|error| status(error.into()))?;
        Ok(Response::new(v1::PutFileResponse {}))
    }

    async fn get_configuration(
        &self,
        request: Request<v1::GetConfigurationRequest>,
    ) -> Result<Response<v1::BranchConfiguration>, Status> {
        let request = request.into_inner();
        let timeline = self.catalogue_of(request.timeline.as_ref()).await?;
        Ok(configuration::get(&timeline, request.with_files))
    }

    async fn change_configuration(
        &self,
        request: Request<v1::ChangeConfigurationRequest>,
    ) -> Result<Response<v1::ChangeConfigurationResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let token = metadata.get(FENCING_TOKEN).map(|token| token.as_bytes());
        if let Some(edit) = request.edits.iter().find(|edit| !is_inside(&edit.path)) {
            return Err(outside(&edit.path));
        }
        let timeline = self.catalogue_of(request.timeline.as_ref()).await?;
        configuration::change(&timeline, request, token).await
    }
}

/// Refuses a compute that another has superseded. Term 0 is nobody's: tools that look, and change nothing.
fn compute_term(timeline: &Timeline, term: u64) -> Result<(), Status> {
    if term == 0 {
        return Ok(());
    }
    timeline.compute_term(Term(term)).map_err(|error| match error {
        NotTaken::Superseded(known) => Status::aborted(format!(
            "a compute of term {} has timeline {}; term {term} is fenced",
            known.0, timeline.identity.timeline
        )),
        NotTaken::Retired => Status::unavailable(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use lakebed_blobstore::BlobError;
    use tonic::Code;

    use super::*;
    use crate::storage::layer_store::LayerStoreError;
    use crate::storage::manifest::ManifestError;

    #[test]
    fn what_passes_is_asked_again_and_what_does_not_is_an_error() {
        let object = || "tenants/1/layer".to_owned();
        let silent = || BlobError::Timeout {
            path: object(),
            within: READ_WAIT,
        };
        let superseded = ManifestError::Superseded {
            directory: object(),
            found: Generation(3),
            own: Generation(2),
        };
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let table: [(TimelineError, Code); 7] = [
            (silent().into(), Code::Unavailable),
            (LayerStoreError::Blob(silent()).into(), Code::Unavailable),
            (ManifestError::Blob(silent()).into(), Code::Unavailable),
            (superseded.into(), Code::Unavailable),
            (LayerStoreError::Create(full).into(), Code::Unavailable),
            (
                LayerStoreError::Blob(BlobError::NotFound(object())).into(),
                Code::Internal,
            ),
            (TimelineError::Internal("a bug".to_owned()), Code::Internal),
        ];
        for (error, expected) in table {
            let text = error.to_string();
            assert_eq!(status(error.into()).code(), expected, "{text}");
        }
    }
}
