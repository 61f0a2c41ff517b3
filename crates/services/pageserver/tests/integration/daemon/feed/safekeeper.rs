//! A safekeeper that has one record and nothing else.

use std::sync::Arc;

use lakebed_proto::canned::CannedSafekeeper;
use lakebed_proto::fed::{Entry, Told};
use lakebed_proto::v1;
use lakebed_types::Lsn;
use tokio::net::TcpListener;

/// Bytes of a record before its main data, when that is long.
const BEFORE_DATA: usize = 24 + 5;

/// A record of this length that changes nothing (`XLOG_NOOP`).
fn noop(length: usize) -> Vec<u8> {
    let mut record = vec![0; length];
    record[..4].copy_from_slice(&(length as u32).to_le_bytes());
    record[16] = 0x20;
    // The main data's header, with a length of four bytes.
    record[24] = 254;
    record[25..BEFORE_DATA].copy_from_slice(&((length - BEFORE_DATA) as u32).to_le_bytes());
    record
}

/// Starts one whose record is from `start` to `end` and has so many bytes; its address.
pub async fn with_record(start: Lsn, end: Lsn, length: usize) -> String {
    let mut entries = Vec::new();
    let record = noop(length);
    let told = Told::Record {
        start,
        record: &record,
    };
    Entry { end, told }.put(&mut entries);
    let batch = v1::FeedShardBatch {
        entries: entries.into(),
        end_lsn: end.0,
        commit_lsn: end.0,
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let batches = Arc::new(vec![vec![batch]]);
    tokio::spawn(
        CannedSafekeeper {
            batches,
            ..Default::default()
        }
        .serve(listener),
    );
    address
}
