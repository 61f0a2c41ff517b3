//! Safekeepers that have fixed WAL.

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
    serve(vec![batch]).await
}

/// An `XLOG_FPI` record with an image of a block.
fn page_image(block: u32) -> Vec<u8> {
    let mut record = vec![0; 24];
    record[16] = 0xB0;
    // Block 0 has no data, and an image of 8,192 bytes without a hole, which redo applies.
    record.extend([0, 0x10, 0, 0, 0, 0x20, 0, 0, 0x02]);
    record.extend([1663, 5, 99_999, block].into_iter().flat_map(u32::to_le_bytes));
    record.resize(record.len() + 8192, 0);
    let length = record.len() as u32;
    record[..4].copy_from_slice(&length.to_le_bytes());
    record
}

/// Starts one with images of so many pages, in batches of a megabyte. Returns its address and its commit LSN.
pub async fn with_pages(start: Lsn, pages: u32) -> (String, Lsn) {
    let lsn = |block: u32| Lsn(start.0 + u64::from(block) * 8248);
    let batch = |first: u32| {
        let (mut entries, next) = (Vec::new(), pages.min(first + 128));
        for block in first..next {
            let (start, end, record) = (lsn(block), lsn(block + 1), &page_image(block));
            let told = Told::Record { start, record };
            Entry { end, told }.put(&mut entries);
        }
        v1::FeedShardBatch {
            entries: entries.into(),
            end_lsn: lsn(next).0,
            commit_lsn: lsn(pages).0,
        }
    };
    (
        serve((0..pages).step_by(128).map(batch).collect()).await,
        lsn(pages),
    )
}

async fn serve(batches: Vec<v1::FeedShardBatch>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let batches = Arc::new(vec![batches]);
    tokio::spawn(
        CannedSafekeeper {
            batches,
            ..Default::default()
        }
        .serve(listener),
    );
    address
}
