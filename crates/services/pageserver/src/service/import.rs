//! Receives the files of a cluster as a timeline.

use std::sync::Arc;

use lakebed_auth::{Role, Target};
use lakebed_crypto::Access;
use lakebed_proto::convert;
use lakebed_proto::v1::{self, import_message};
use lakebed_transport::Peer;
use lakebed_types::{Generation, Lsn, TenantId, TimelineId};
use tonic::{Request, Response, Status, Streaming};

use super::{cluster, invalid, status, timeline_id};
use crate::node::streamed_import::StreamedImport;
use crate::node::{Node, Taken};
use crate::timeline::Identity;
use crate::write::receive::{Received, Spool};
use crate::write::spool_cipher::SpoolCipher;

/// They may import into any empty timeline.
const IMPORTERS: &[Role] = &[Role::Admin, Role::Lake];

async fn is_expected(node: &Node, tenant: TenantId, timeline: TimelineId) -> Result<bool, Status> {
    let Some(check) = node.import_check.get() else {
        return Ok(false);
    };
    let answer = check(tenant, timeline).await;
    answer.map_err(|error| {
        Status::unavailable(format!(
            "the pageserver cannot confirm this import with the controllers: {error:#}"
        ))
    })
}

pub(super) async fn receive(
    node: &Arc<Node>,
    request: Request<Streaming<v1::ImportMessage>>,
) -> Result<Response<v1::ImportResponse>, Status> {
    let peer = request.extensions().get::<Peer>();
    let caller = peer
        .ok_or_else(|| Status::internal("the request's connection is unknown"))?
        .caller()?;
    let expected = v1::ImportResponse::read(request.metadata());
    let mut messages = request.into_inner();
    let first = messages.message().await?.and_then(|first| first.message);
    let Some(import_message::Message::Start(start)) = first else {
        return Err(Status::invalid_argument(
            "an import begins with its start message",
        ));
    };
    let key = convert::shard(start.shard.as_ref()).map_err(invalid)?;
    let timeline = timeline_id(&start.timeline)?;
    if !caller.principal.may(IMPORTERS, Target::Cluster) && !is_expected(node, key.0, timeline).await? {
        caller.require(
            "the import of a tenant, or of a timeline that no controller expects",
            IMPORTERS,
            Target::Cluster,
        )?;
    }
    let spool = Spool::new(&node.config.data_dir, &format!("{}-{timeline}", key.1))?;
    let mut cipher = match node.keyring().get(key.0).map_err(|error| status(error.into()))? {
        Access::Plain => SpoolCipher::default(),
        Access::Encrypted { .. } => SpoolCipher::ephemeral(),
    };
    let generation = Generation(start.generation);
    let mut streamed = match expected {
        Some(expected) => {
            let expected = Identity {
                tenant: key.0,
                timeline,
                shard: key.1,
                generation,
                cluster: cluster(expected.cluster)?,
                start: Lsn(expected.start_lsn),
                consistent: Lsn(u64::MAX),
            };
            StreamedImport::begin(node, expected).await.map_err(status)?
        }
        None => None,
    };
    let mut received = Received::default();
    while let Some(message) = messages.message().await? {
        if let (Some(streamed), Some(import_message::Message::Chunk(chunk))) =
            (&mut streamed, &message.message)
            && streamed.take(chunk).await.map_err(status)?
        {
            continue;
        }
        received.take(&spool, &mut cipher, message)?;
    }
    let (circumstances, inheritance) = received.finish()?;
    if streamed.is_some() && (circumstances.running.is_none() || inheritance.is_some()) {
        return Err(Status::invalid_argument(
            "the announced import is not a complete base backup",
        ));
    }
    if inheritance.is_none() && !node.is_importable(key, generation, timeline) {
        // Agents only add timelines to shards that a controller has attached.
        if !caller.principal.may(IMPORTERS, Target::Cluster) {
            return Err(Status::unavailable(
                "the shard has moved during the import, or is not attached yet; try again",
            ));
        }
        node.claim_for_import(key, generation).await.map_err(status)?;
    }
    let imported = node.import_spool(
        key,
        generation,
        timeline,
        (spool.path(), Arc::new(cipher), streamed),
        circumstances,
        inheritance,
    );
    let Taken {
        cluster,
        start,
        last_record_start,
        consistent,
    } = imported.await.map_err(status)?;
    Ok(Response::new(v1::ImportResponse {
        start_lsn: start.0,
        cluster: Some(v1::ClusterIdentity {
            system_identifier: cluster.system_identifier,
            postgres_major: cluster.postgres_major.major(),
            wal_segment_bytes: cluster.wal_segment_bytes,
            data_checksums: cluster.data_checksums,
        }),
        last_record_start: last_record_start.0,
        consistent_lsn: consistent.0,
    }))
}
