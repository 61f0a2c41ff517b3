//! One pass over the primary's list of pages: a crowded cache first evicts what is not listed, and then the rest is fetched. Pure.

use std::io;
use std::iter::Peekable;
use std::ops::Range;

use lakebed_types::ForkNumber;

use super::cache::{Cache, Disk};
use super::changes::{ALL, Page};
use crate::prewarm::list::List;

/// Keeps a step short, because replay and a takeover wait for it.
const LOOKUPS_PER_STEP: usize = 65_536;

pub(crate) struct Plan {
    budget: usize,
    /// The listed pages that the budget has no room for.
    pub omitted: u64,
    gaps: Vec<Range<Page>>,
    listed: Peekable<Box<dyn Iterator<Item = Page> + Send>>,
}

impl Plan {
    /// An eighth of the budget stays free for pages that WAL changes before they are listed.
    pub(crate) fn new(list: &List, cache: &Cache<impl Disk>) -> Plan {
        let budget = cache.limits.pages;
        let listed_pages = list.best(ForkNumber::Main, usize::MAX).pages();
        let (list, mut gaps) = (list.best(ForkNumber::Main, budget - budget / 8), Vec::new());
        if cache.is_crowded() && list.pages() > 0 || cache.pages() > budget {
            let mut from = ALL.start;
            for run in list.runs() {
                gaps.push(from..(run.rel, run.first));
                from = (run.rel, run.end());
            }
            gaps.push(from..ALL.end);
        }
        let listed: Box<dyn Iterator<Item = Page> + Send> = Box::new(list.ranked());
        Plan {
            budget,
            omitted: listed_pages - list.pages(),
            gaps,
            listed: listed.peekable(),
        }
    }

    /// Whether the budget has changed enough for a new plan.
    pub(crate) fn is_outdated(&self, cache: &Cache<impl Disk>) -> bool {
        !self.is_evicting() && (cache.pages() > cache.limits.pages || cache.limits.pages / 2 > self.budget)
    }

    pub(crate) fn is_evicting(&self) -> bool {
        !self.gaps.is_empty()
    }

    /// Evicts one range.
    pub(crate) fn evict(&mut self, cache: &mut Cache<impl Disk>) -> io::Result<()> {
        self.gaps.pop().map_or(Ok(()), |gap| cache.forget(gap))
    }

    /// See [`Cache::request`].
    pub(crate) fn request(&mut self, cache: &mut Cache<impl Disk>, most: usize) -> Vec<Page> {
        cache.request(self.listed.by_ref().take(LOOKUPS_PER_STEP), most)
    }

    pub(crate) fn is_done(&mut self) -> bool {
        self.listed.peek().is_none()
    }
}
