//! The size of a node's memory budget, and its division.

use anyhow::ensure;

use super::MIB;
use crate::config::{
    PageserverConfig, PageserverLimits, default_block_cache_bytes, default_page_cache_bytes,
};

const MIN_BUDGET: usize = 256 * MIB;
/// Further memory serves better as the kernel's cache of layer files.
const MAX_DEFAULT_BUDGET: usize = 4096 * MIB;
/// The program, its threads and the allocator.
const PROCESS_BYTES: usize = 96 * MIB;

/// Limits in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    pub budget: usize,
    /// Write buffers and timeline metadata.
    pub timelines: usize,
    pub feeds: usize,
    pub uploads: usize,
    pub imports: usize,
    pub compactions: usize,
    pub index_cache: usize,
    pub page_cache: usize,
    pub block_cache: usize,
}

impl Default for Shares {
    fn default() -> Shares {
        Shares::divide(MAX_DEFAULT_BUDGET, [0, 0])
    }
}

impl Shares {
    pub fn new(config: &PageserverConfig, limits: &PageserverLimits) -> Shares {
        let caches = [config.page_cache_bytes, config.block_cache_bytes];
        let default = match (limits.requested_bytes, limits.host_bytes) {
            (0, 0) => MAX_DEFAULT_BUDGET,
            (0, host) => (host / 2).min(MAX_DEFAULT_BUDGET),
            // Resident memory may exceed the budget by a quarter.
            (requested, _) => requested / 5 * 4,
        };
        let default = default.max(MIN_BUDGET).saturating_add(enlargement(caches));
        Shares::divide(limits.memory_budget_bytes.unwrap_or(default), caches)
    }

    /// Fails if a configured budget is too small.
    pub fn check(config: &PageserverConfig, budget: usize) -> anyhow::Result<()> {
        let least =
            MIN_BUDGET.saturating_add(enlargement([config.page_cache_bytes, config.block_cache_bytes]));
        ensure!(
            budget >= least,
            "`memory_budget_bytes` must be at least {} MiB with this `page_cache_bytes` and `block_cache_bytes`; raise or remove it",
            least.div_ceil(MIB)
        );
        Ok(())
    }

    fn divide(budget: usize, caches: [usize; 2]) -> Shares {
        let extra = enlargement(caches);
        let sixteenth = (budget.saturating_sub(extra).max(MIN_BUDGET) - PROCESS_BYTES) / 16;
        let wanted = caches[0].saturating_add(caches[1]).max(1);
        let granted = wanted.min(extra.saturating_add(4 * sixteenth));
        let [page_cache, block_cache] =
            caches.map(|bytes| (bytes as u128 * granted as u128 / wanted as u128) as usize);
        Shares {
            budget,
            timelines: 6 * sixteenth,
            feeds: 2 * sixteenth,
            uploads: sixteenth,
            imports: sixteenth,
            compactions: sixteenth,
            index_cache: sixteenth,
            page_cache,
            block_cache,
        }
    }
}

/// How far an operator has raised the caches above their defaults. That memory is always granted.
fn enlargement([pages, blocks]: [usize; 2]) -> usize {
    let default = default_page_cache_bytes() + default_block_cache_bytes();
    pages.saturating_add(blocks).saturating_sub(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_the_host_and_covers_all_shares() {
        let any = "127.0.0.1:0";
        let keys = serde_json::json!({ "node_id": 1, "data_dir": "", "listen": any, "admin_listen": any, "store": "" });
        let mut config: PageserverConfig = serde_json::from_value(keys).unwrap();
        // Configured, host, requested and page cache; then the budget and the page cache. All in MiB.
        let rows = [
            (None, 100, 0, 256, (256, 32)),
            (None, 4096, 0, 256, (2048, 256)),
            (None, 65536, 0, 256, (4096, 256)),
            (None, 65536, 2000, 0, (1600, 0)),
            (None, 65536, 0, 10256, (14096, 10256)),
            (Some(416), 65536, 2000, 256, (416, 64)),
        ];
        for (configured, host, requested, pages, expected) in rows {
            let mut limits = PageserverLimits::default().on_host(host << 20, requested << 20);
            limits.memory_budget_bytes = configured.map(|budget| budget * MIB);
            config.page_cache_bytes = pages * MIB;
            let shares = Shares::new(&config, &limits);
            assert_eq!((shares.budget / MIB, shares.page_cache / MIB), expected);
            let caches = shares.index_cache + shares.page_cache + shares.block_cache;
            let transfers = shares.feeds + shares.uploads + shares.imports;
            assert!(PROCESS_BYTES + shares.timelines + caches + transfers < shares.budget);
        }
        config.page_cache_bytes = 1024 * MIB;
        let error = Shares::check(&config, 1023 * MIB).unwrap_err().to_string();
        assert!(error.contains("at least 1024 MiB"), "{error}");
    }
}
