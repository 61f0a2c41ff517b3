//! Reads the shim's [sample](lakebed_shim_abi::working_set) of pages. It ages only then, so an idle compute does no work for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Instant;

use lakebed_shim_abi::region::Region;
use lakebed_shim_abi::working_set::TICK;

#[derive(Clone, Debug)]
pub(crate) struct Estimate {
    region: Region,
    began: Instant,
    /// By which the sample has aged.
    ticks: Arc<AtomicU32>,
}

impl Estimate {
    pub fn new(region: Region) -> Estimate {
        Estimate {
            region,
            began: Instant::now(),
            ticks: Arc::default(),
        }
    }

    pub fn bytes(&self) -> u64 {
        let now = (self.began.elapsed().as_secs() / TICK.as_secs()) as u32;
        let passed = now.saturating_sub(self.ticks.fetch_max(now, Relaxed));
        if passed > 0 {
            self.region.working_set().age(passed);
        }
        self.region.working_set().bytes()
    }
}
