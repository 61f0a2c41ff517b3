//! Counters of a controller, registered where the embedding process wants them.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Handles to all counters; a clone counts into the same ones.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    /// Calls on nodes that succeeded.
    pub calls: Counter,
    /// Calls on nodes that failed and will be repeated.
    pub call_failures: Counter,
    /// Generations of safekeepers that proposers reported to be in force.
    pub safekeepers_settled: Counter,
    /// Timelines whose safekeepers change.
    pub safekeepers_changing: Gauge,
    /// Whether this member leads and is up to date: 1 or 0.
    pub in_charge: Gauge,
    /// The last applied entry of the raft log.
    pub applied_index: Gauge,
    /// raft's term.
    pub term: Gauge,
    /// Registered nodes.
    pub nodes: Gauge,
    /// Tenants.
    pub tenants: Gauge,
    /// Timelines, also those being deleted.
    pub timelines: Gauge,
    /// Steps that failed so far and are repeated.
    pub waiting: Gauge,
    /// Nodes that send no heartbeats.
    pub nodes_down: Gauge,
    /// Whether this leader refuses to manage the cluster: 1 or 0.
    pub needs_recovery: Gauge,
    /// Whether the last backup of the state failed: 1 or 0.
    pub backup_failing: Gauge,
    /// Shards that the controller moved.
    pub shard_moves: Counter,
    /// Safekeeper replacements that the controller began.
    pub safekeeper_replacements: Counter,
}

impl Metrics {
    /// Clears what only a leader knows.
    pub(crate) fn rest(&self) {
        for gauge in [
            &self.in_charge,
            &self.waiting,
            &self.nodes_down,
            &self.needs_recovery,
            &self.backup_failing,
        ] {
            gauge.set(0);
        }
    }

    /// Registers all under `controller_…`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("controller");
        let counters = [
            (
                "shard_moves",
                "Shards moved by failover, drain or rebalance",
                &self.shard_moves,
            ),
            (
                "safekeeper_replacements",
                "Safekeeper replacements begun automatically",
                &self.safekeeper_replacements,
            ),
            ("calls", "Successful RPCs to nodes", &self.calls),
            (
                "call_failures",
                "Failed RPCs to nodes, which are retried",
                &self.call_failures,
            ),
            (
                "safekeepers_settled",
                "Safekeeper membership generations that took effect",
                &self.safekeepers_settled,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        let gauges = [
            (
                "nodes_down",
                "Nodes that send no heartbeats to this leader",
                &self.nodes_down,
            ),
            (
                "needs_recovery",
                "1 while this leader's state is empty or outdated",
                &self.needs_recovery,
            ),
            (
                "backup_failing",
                "1 while the state cannot be backed up",
                &self.backup_failing,
            ),
            (
                "in_charge",
                "1 while this member leads and is up to date",
                &self.in_charge,
            ),
            (
                "applied_index",
                "Last applied entry of the raft log",
                &self.applied_index,
            ),
            ("term", "Term of raft", &self.term),
            ("nodes", "Registered nodes", &self.nodes),
            ("tenants", "Tenants", &self.tenants),
            (
                "timelines",
                "Timelines, including those being deleted",
                &self.timelines,
            ),
            (
                "safekeepers_changing",
                "Timelines with a membership change in progress",
                &self.safekeepers_changing,
            ),
            ("waiting", "Failed reconciler steps awaiting retry", &self.waiting),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
    }
}
