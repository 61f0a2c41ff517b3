//! Verifies and decodes a page of a [packed response](lakebed_proto::stream::packed).

use bytes::{Buf, Bytes};
use lakebed_proto::stream::packed::{BLOCK_PREFIX_BYTES, Form, PackedPage};
use lakebed_proto::v1::{PageResult, PageStatus};
use lakebed_redo::checksum;
use lakebed_types::{PAGE_SIZE, PageKey};
use twox_hash::XxHash3_64;

const BLOCK_BYTES: usize = BLOCK_PREFIX_BYTES + PAGE_SIZE;

/// The page itself, or the reason why there is none.
pub fn unpack(key: &PageKey, packed: PackedPage) -> PageResult {
    if packed.result.status() != PageStatus::Ok {
        return packed.result;
    }
    let result = |status: PageStatus, page, message: &str| PageResult {
        status: status.into(),
        page,
        message: message.to_owned(),
    };
    // The pageserver has verified what it stores, so another attempt can succeed.
    if packed
        .xxh3
        .is_some_and(|xxh3| xxh3 != XxHash3_64::oneshot(&packed.result.page))
    {
        let message = "a page was corrupted in transit; check the network and the memory of both hosts";
        return result(PageStatus::Retry, Bytes::new(), message);
    }
    match decode(key, packed) {
        Some(page) => result(PageStatus::Ok, page, ""),
        None => result(
            PageStatus::Damaged,
            Bytes::new(),
            "the stored block does not decode to this page",
        ),
    }
}

fn decode(key: &PageKey, packed: PackedPage) -> Option<Bytes> {
    let stored = packed.result.page;
    let mut bytes = match packed.form {
        Form::Page => return Some(stored),
        Form::Block => stored,
        Form::Lz4Block => lz4::block::decompress(&stored, Some(BLOCK_BYTES as i32))
            .ok()?
            .into(),
        _ => return None,
    };
    if bytes.len() != BLOCK_BYTES || !bytes.starts_with(&key.encode()) {
        return None;
    }
    if let (PageKey::Rel { block, .. }, true) = (key, packed.needs_data_checksum) {
        // This copies only a block that was not compressed.
        let mut owned = Vec::from(bytes);
        checksum::set(owned.last_chunk_mut()?, *block);
        bytes = owned.into();
    }
    bytes.advance(BLOCK_PREFIX_BYTES);
    Some(bytes)
}

#[cfg(test)]
mod tests;
