//! An image of a page whose chain is long, wherever its values are: one more value of the memory table.
//!
//! # At which LSN
//!
//! The page is built at the last record `newest`. Its image stands for exactly that if it is read before every older value
//! of the page and no value between the two is passed over. Places are asked from the memory table to the oldest layer, so
//! with `begin` as the end of everything that is in no active table (what was frozen last, or the layers):
//! - `begin <= newest`: else a table was frozen meanwhile that may have values after `newest`, and an image in the active
//!   table would hide them. Then it is made again.
//! - its LSN is that of the page's last change if that is in the active table, and `begin` if it is not: the page did
//!   not change in between, a layer has values from `begin` on only, and a reader below it does not ask there.
//!
//! Whatever is ingested later has higher LSNs: the last record moves together with the table, under one lock.
//!
//! # How much is written
//!
//! An image is added only to a chain that is due by the policy, and begins the next: at most one for so many deltas or
//! bytes, however often the page is read. It is no WAL: a table with nothing but images is not flushed before records come,
//! and what is lost with the process is made again by the next read.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use lakebed_layer::{Chain, ImagePolicy};
use lakebed_types::PageKey;

use super::TimelineError;
use super::read::{Cost, Reader};
use super::writer::Writer;

/// When a page gets an image. Every read looks, and the tenant may change it meanwhile: who sees one new number beside an old
/// one makes an image earlier or later, no wrong one.
#[derive(Debug)]
pub(super) struct ImageRule {
    deltas: AtomicU32,
    bytes: AtomicU64,
}

impl ImageRule {
    pub(super) fn new(policy: ImagePolicy) -> ImageRule {
        ImageRule {
            deltas: policy.deltas.into(),
            bytes: policy.bytes.into(),
        }
    }

    pub fn policy(&self) -> ImagePolicy {
        ImagePolicy {
            deltas: self.deltas.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }

    pub fn set(&self, policy: ImagePolicy) {
        self.deltas.store(policy.deltas, Ordering::Relaxed);
        self.bytes.store(policy.bytes, Ordering::Relaxed);
    }
}

/// What became of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Added {
    /// It is there.
    Yes,
    /// The chain of the newest version is short.
    NotDue,
    /// A table was frozen meanwhile. Try again.
    Late,
    /// The table is full, and no record comes with which it could be flushed.
    NoRoom,
}

pub(super) fn add_image(
    reader: &Reader,
    writer: &Writer,
    rule: &ImageRule,
    key: &PageKey,
) -> Result<Added, TimelineError> {
    reader.check_shard(key)?;
    let newest = writer.last_record();
    let life = reader.life(key, newest);
    let (mut chain, mut cost) = (Chain::new(life.floor, newest), Cost::default());
    reader.collect(key, &mut chain, &mut cost.layers, &mut ())?;
    let Some(changed) = chain.newest() else {
        return Ok(Added::NotDue);
    };
    if !chain.since_image().is_due(&rule.policy()) {
        return Ok(Added::NotDue);
    }
    let page = reader.page_of_chain(key, (life, newest), chain, &mut cost)?;
    writer.insert_image(key, &page, changed, newest)
}
