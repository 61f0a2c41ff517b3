//! Compares a few adopted pages with the tier's. Otherwise kept files would hide a fault of redo until its history has expired.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use lakebed_page_client::pages::{PageClient, PageError};
use lakebed_redo::{PageBytes, mask, page};
use lakebed_types::{Lsn, PAGE_SIZE, PageKey};
use tokio::sync::Notify;

/// The most pages that one compute compares.
const PAGES: u64 = 32;

/// Takes pages at equal distances from a random start, so that each adopted page has the same chance.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    stride: u64,
    position: AtomicU64,
    taken: Mutex<Vec<(PageKey, Box<PageBytes>)>>,
    added: Notify,
    pub(crate) compared: AtomicU64,
    pub(crate) differing: AtomicU64,
}

impl Sample {
    pub(super) fn of(pages: u64) -> Sample {
        let start = lakebed_control_client::random::number().unwrap_or(0) >> 1;
        Sample {
            stride: pages.div_ceil(PAGES),
            position: start.into(),
            ..Sample::default()
        }
    }

    /// Call it for each page of a file, before Postgres can write to that.
    pub(crate) fn offer(&self, file: &File, block: u32, key: PageKey) -> std::io::Result<()> {
        if self.position.fetch_add(1, Relaxed).is_multiple_of(self.stride) {
            let mut page = Box::new([0; PAGE_SIZE]);
            file.read_exact_at(&mut *page, super::pool::offset(block))?;
            self.taken
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push((key, page));
            self.added.notify_one();
        }
        Ok(())
    }

    /// Never returns. The files were kept at `start`.
    pub(crate) async fn compare(&self, tier: &PageClient, start: Lsn) {
        loop {
            self.added.notified().await;
            let taken = std::mem::take(&mut *self.taken.lock().unwrap_or_else(PoisonError::into_inner));
            for (key, kept) in taken {
                let served = tier.get(&[key]).await;
                let is_at_start = tier.read_lsn() == start;
                let verdict = match (&served, key) {
                    (Ok(pages), PageKey::Rel { block, .. }) => pages[0]
                        .first_chunk()
                        .and_then(|served| is_same(*kept, *served, block, is_at_start)),
                    (Err(PageError::Stopping), _) => None,
                    _ => is_at_start.then_some(false),
                };
                if verdict == Some(false) {
                    let error = served.err().map(|error| error.to_string());
                    tracing::error!(page = %key, lsn = %start, error, "a kept page differs from the tier's");
                    self.differing.fetch_add(1, Relaxed);
                }
                self.compared.fetch_add(verdict.is_some().into(), Relaxed);
            }
        }
    }
}

/// `None` if they may differ rightly: Postgres initialises new pages without WAL, and a later read may see later changes.
fn is_same(mut kept: PageBytes, mut served: PageBytes, block: u32, is_at_start: bool) -> Option<bool> {
    let lsn = page::lsn(&kept);
    let is_unlogged = lsn == Lsn::INVALID && page::is_new(&served);
    // The pages of some index builds all have LSN 1.
    let is_unchanged = is_at_start || lsn > Lsn(1) && lsn == page::lsn(&served);
    mask::against_primary(&mut kept, block);
    mask::against_primary(&mut served, block);
    (is_unchanged && !is_unlogged).then_some(kept == served)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_that_must_be_equal_are_judged() {
        let version = |lsn, content| {
            let mut page = [0; PAGE_SIZE];
            page::init(&mut page, 32);
            page::set_lsn(&mut page, Lsn(lsn));
            page[PAGE_SIZE - 20] = content;
            page
        };
        for (kept, served, expected) in [
            (version(8, 1), version(8, 1), [Some(true), Some(true)]),
            (version(8, 1), version(8, 2), [Some(false), Some(false)]),
            (version(8, 1), version(16, 2), [Some(false), None]),
            (version(8, 1), [0; PAGE_SIZE], [Some(false), None]),
            (version(0, 0), [0; PAGE_SIZE], [None, None]),
        ] {
            assert_eq!(
                [true, false].map(|is_at_start| is_same(kept, served, 1, is_at_start)),
                expected
            );
        }
    }
}
