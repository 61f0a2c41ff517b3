//! A stand-in for a safekeeper, for benchmarks and tests of its clients.

use std::sync::Arc;

use lakebed_transport::server::GrpcServer;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::v1::safekeeper_server::{Safekeeper, SafekeeperServer};
use crate::v1::{self, feed_shard_request};

/// As many as a real safekeeper queues for a shard.
const BATCHES_AHEAD: usize = 2;

/// Serves what it was given, and refuses every other call.
#[derive(Clone, Debug, Default)]
pub struct CannedSafekeeper {
    /// The feed of each shard, by index. A feed stays open after its last batch.
    pub batches: Arc<Vec<Vec<v1::FeedShardBatch>>>,
    /// Committed WAL, for `ReadWal`.
    pub wal: v1::WalChunk,
}

impl CannedSafekeeper {
    /// Serves until the future is dropped.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve(self, listener: TcpListener) -> Result<(), tonic::transport::Error> {
        GrpcServer::on(listener)
            .serve(Routes::new(SafekeeperServer::new(self)))
            .await
    }
}

fn no<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("this safekeeper only serves canned WAL"))
}

#[tonic::async_trait]
impl Safekeeper for CannedSafekeeper {
    type ReadWalStream = tokio_stream::Once<Result<v1::WalChunk, Status>>;
    type FeedShardStream = ReceiverStream<Result<v1::FeedShardBatch, Status>>;
    type WatchTimelinesStream = tokio_stream::Empty<Result<v1::WatchTimelinesResponse, Status>>;

    async fn watch_timelines(
        &self,
        _: Request<Streaming<v1::WatchTimelinesRequest>>,
    ) -> Result<Response<Self::WatchTimelinesStream>, Status> {
        no()
    }

    async fn feed_shard(
        &self,
        request: Request<Streaming<v1::FeedShardRequest>>,
    ) -> Result<Response<Self::FeedShardStream>, Status> {
        let mut inbound = request.into_inner();
        let first = inbound.message().await?.and_then(|first| first.message);
        let Some(feed_shard_request::Message::Start(start)) = first else {
            return Err(Status::invalid_argument("the first message must be a start"));
        };
        let (out, answers) = mpsc::channel(BATCHES_AHEAD);
        let batches = self.batches.clone();
        tokio::spawn(async move {
            let of = batches.get(start.shard_index as usize).into_iter().flatten();
            for batch in of.filter(|batch| batch.end_lsn > start.from_lsn) {
                if out.send(Ok(batch.clone())).await.is_err() {
                    return;
                }
            }
            while let Ok(Some(_)) = inbound.message().await {}
        });
        Ok(Response::new(ReceiverStream::new(answers)))
    }

    async fn create_timeline(
        &self,
        _: Request<v1::CreateSafekeeperTimelineRequest>,
    ) -> Result<Response<v1::SafekeeperTimelineStatus>, Status> {
        no()
    }

    async fn change_membership(
        &self,
        _: Request<v1::ChangeMembershipRequest>,
    ) -> Result<Response<v1::SafekeeperTimelineStatus>, Status> {
        no()
    }

    async fn delete_timeline(
        &self,
        _: Request<v1::DeleteTimelineRequest>,
    ) -> Result<Response<v1::DeleteTimelineResponse>, Status> {
        no()
    }

    async fn give_up_timeline(
        &self,
        _: Request<v1::DeleteTimelineRequest>,
    ) -> Result<Response<v1::DeleteTimelineResponse>, Status> {
        no()
    }

    async fn get_timeline_status(
        &self,
        _: Request<v1::TimelineRef>,
    ) -> Result<Response<v1::SafekeeperTimelineStatus>, Status> {
        no()
    }

    async fn read_wal(
        &self,
        request: Request<v1::ReadWalRequest>,
    ) -> Result<Response<Self::ReadWalStream>, Status> {
        let v1::ReadWalRequest {
            begin_lsn, end_lsn, ..
        } = request.into_inner();
        let offset = |lsn: u64| (lsn.saturating_sub(self.wal.begin_lsn) as usize).min(self.wal.wal.len());
        if begin_lsn < self.wal.begin_lsn || end_lsn < begin_lsn {
            return Err(Status::out_of_range("no such WAL"));
        }
        let wal = self.wal.wal.slice(offset(begin_lsn)..offset(end_lsn));
        Ok(Response::new(tokio_stream::once(Ok(v1::WalChunk {
            begin_lsn,
            wal,
        }))))
    }

    type FollowWalStream = tokio_stream::Empty<Result<v1::FollowedWal, Status>>;

    async fn follow_wal(
        &self,
        _: Request<v1::FollowWalRequest>,
    ) -> Result<Response<Self::FollowWalStream>, Status> {
        no()
    }

    async fn find_boundary(
        &self,
        _: Request<v1::FindBoundaryRequest>,
    ) -> Result<Response<v1::FindBoundaryResponse>, Status> {
        no()
    }
}
