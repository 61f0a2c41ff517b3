//! The pages of one request, all at one LSN.
//!
//! They are built one after the other, but what they have in common is looked up once: what is kept of history, where lives of
//! pages begin, the memory tables, the layers. Each of that has a lock or a count, which goes to and fro between threads that
//! read and then costs as much as looking into a layer.

use std::time::Instant;

use bytes::Bytes;
use lakebed_layer::Chain;
use lakebed_layer::format::ReadCount;
use lakebed_types::{Lsn, PAGE_SIZE, PageKey};

use super::read::{Cost, View, life};
use super::{Timeline, TimelineError};
use crate::catalogue::{Catalogue, Life};
use crate::read::page_cache::PageCache;
use crate::read::reconstruct;

/// A page that is being read.
struct Reading {
    life: Life,
    lsn: Lsn,
    /// What was built of it before, in the same life, and at which LSN.
    known: Option<(Lsn, Bytes)>,
    /// What came since, or all of it.
    chain: Chain,
}

impl Timeline {
    /// A page at an LSN as it is handed out, made of what was built before and of what came since.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub fn page_with(
        &self,
        cache: &PageCache,
        key: &PageKey,
        lsn: Lsn,
    ) -> Result<(Bytes, Cost), TimelineError> {
        let mut built = None;
        self.if_kept(lsn, || {
            self.build_pages(cache, std::slice::from_ref(key), lsn, |page| built = Some(page));
            Ok(())
        })?;
        let unbuilt = || Err(TimelineError::Internal("no page was built".to_owned()));
        let (page, cost) = built.unwrap_or_else(unbuilt)?;
        cache.put(self.identity.timeline, key, lsn, &page);
        Ok((page, cost))
    }

    /// As [`Timeline::page_with`] for each of these pages. What they have in common is looked up once.
    pub fn pages_with(
        &self,
        cache: &PageCache,
        keys: &[PageKey],
        lsn: Lsn,
    ) -> Vec<Result<(Bytes, Cost), TimelineError>> {
        let mut pages = Vec::with_capacity(keys.len());
        let kept = self.if_kept(lsn, || {
            self.build_pages(cache, keys, lsn, |page| pages.push(page));
            Ok(())
        });
        if kept.is_err() {
            // Each of them is told why.
            return keys.iter().map(|key| self.page_with(cache, key, lsn)).collect();
        }
        for (key, page) in keys.iter().zip(&pages) {
            if let Ok((page, _)) = page {
                cache.put(self.identity.timeline, key, lsn, page);
            }
        }
        pages
    }

    /// Builds pages in the order of their keys.
    fn build_pages(
        &self,
        cache: &PageCache,
        keys: &[PageKey],
        lsn: Lsn,
        mut built: impl FnMut(Result<(Bytes, Cost), TimelineError>),
    ) {
        let begin = Instant::now();
        let mut pages: Vec<Reading> = self.catalogue(|catalogue| {
            let pages = keys.iter().map(|key| self.begin(cache, catalogue, key, lsn));
            pages.collect()
        });
        let mut view = self.read(|state| {
            for (key, page) in keys.iter().zip(&mut pages) {
                self.collect_from_memory(state, key, &mut page.chain, &ReadCount::default(), &mut ());
            }
            View::of(state)
        });
        let mut at = Instant::now();
        let of_all = (at - begin) / u32::try_from(keys.len()).unwrap_or(u32::MAX).max(1);
        for (key, page) in keys.iter().zip(pages) {
            let mut cost = Cost::default();
            let page = match self.identity.shard.owns(key) {
                true => self.finish(&mut view, key, page, &mut cost),
                false => Err(TimelineError::WrongShard(*key)),
            };
            let now = Instant::now();
            cost.took = of_all + (now - std::mem::replace(&mut at, now));
            built(page.map(|page| (page, cost)));
        }
        if let Some(last) = keys.last() {
            view.end(self, last);
        }
    }

    fn begin(&self, cache: &PageCache, catalogue: &Catalogue, key: &PageKey, lsn: Lsn) -> Reading {
        let life = life(catalogue, key, lsn);
        // Of an earlier life of the page it is of no use.
        let known = cache.get(self.identity.timeline, key, lsn);
        let known = known.filter(|(at, _)| *at >= life.floor);
        let from = known.as_ref().map_or(life.floor, |(at, _)| *at);
        Reading {
            life,
            lsn,
            known,
            chain: Chain::new(from, lsn),
        }
    }

    fn finish(
        &self,
        view: &mut View,
        key: &PageKey,
        page: Reading,
        cost: &mut Cost,
    ) -> Result<Bytes, TimelineError> {
        let Reading {
            life,
            lsn,
            known,
            mut chain,
        } = page;
        self.collect_from_layers(view, key, &mut chain, &mut cost.layers, &mut ())?;
        // Sent from where it lies, it need not be copied. With a checksum to be set it must.
        let image = chain
            .image_alone()
            .filter(|image| image.len() == PAGE_SIZE && !self.identity.cluster.data_checksums);
        if let Some(image) = image {
            cost.values = 1;
            return Ok(image);
        }
        let page = match known {
            Some((_, known)) if chain.is_empty() => return Ok(known),
            Some((_, known)) if !chain.has_base() => {
                let mut page = reconstruct::zeros();
                page.copy_from_slice(&known);
                self.replay(key, chain, (page, false), cost)?
            }
            _ => self.page_of_chain(key, (life, lsn), chain, cost)?,
        };
        Ok(self.sealed(key, page))
    }
}
