//! Committed WAL for read replicas, sent as soon as the commit LSN advances.
//!
//! A replica holds nothing back here: WAL that was removed is read from object storage, as for other readers.

use std::sync::Arc;

use lakebed_proto::v1;
use lakebed_types::Lsn;
use tokio::sync::mpsc;
use tonic::Status;

use crate::read::read_wal::{self, Cursor};
use crate::server::Safekeeper;
use crate::timeline::Timeline;
use crate::write::propose::{require_working, stopped_status};

type Out = mpsc::Sender<Result<v1::FollowedWal, Status>>;

/// Serves one stream until it ends; the reason is sent last.
pub(crate) async fn serve(safekeeper: Arc<Safekeeper>, timeline: Arc<Timeline>, begin: Lsn, out: Out) {
    let follow = async {
        if let Err(status) = send(&safekeeper, &timeline, begin, &out).await {
            let _ = out.send(Err(status)).await;
        }
    };
    tokio::select! {
        () = follow => {}
        () = out.closed() => {}
        () = safekeeper.ending().cancelled() => {
            let _ = out.try_send(Err(Safekeeper::unavailable()));
        }
    }
}

async fn send(safekeeper: &Safekeeper, timeline: &Timeline, mut at: Lsn, out: &Out) -> Result<(), Status> {
    let mut view = timeline.view();
    let mut cursor = Cursor::new(safekeeper, timeline);
    let working = require_working(timeline)?;
    let recent = working.recent.subscribe();
    // Room comes first, so that a chunk holds everything that was committed meanwhile.
    while let Ok(room) = out.reserve().await {
        let changed = view
            .wait_for(|view| view.commit > at || view.stopped.is_some())
            .await;
        let commit = changed
            .map(|view| view.commit)
            .map_err(|_| stopped_status(timeline))?;
        let request = v1::ReadWalRequest {
            begin_lsn: at.0,
            end_lsn: commit.max(at).0,
            committed_only: true,
            ..Default::default()
        };
        let range = read_wal::check(timeline, &request, cursor.archive())?;
        let wal = match recent.read(at..commit.max(at)) {
            Some(wal) if working.files.check_key().is_ok() => {
                cursor.skip();
                wal.into()
            }
            _ => cursor.read(timeline, &range, at).await?.wal,
        };
        if wal.is_empty() {
            return Err(Status::out_of_range(format!("object storage has no WAL at {at}")));
        }
        safekeeper.metrics().read_bytes.inc_by(wal.len() as u64);
        let begin_lsn = at.0;
        at = Lsn(at.0 + wal.len() as u64);
        room.send(Ok(v1::FollowedWal {
            begin_lsn,
            wal,
            commit_lsn: commit.0,
        }));
    }
    Ok(())
}
