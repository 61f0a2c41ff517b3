//! The gateway's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Counters that differ in the label `outcome`.
#[derive(Clone, Default)]
pub struct Outcomes(Family<[(&'static str, &'static str); 1], Counter>);

impl Outcomes {
    pub fn count(&self, outcome: &'static str) {
        self.0.get_or_create(&[("outcome", outcome)]).inc();
    }
}

/// Raises a gauge for as long as it exists.
pub struct Counted(Gauge);

impl Counted {
    pub fn new(gauge: &Gauge) -> Counted {
        gauge.inc();
        Counted(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[derive(Clone)]
pub struct Metrics {
    pub sessions: Gauge,
    pub parked: Gauge,
    pub starting: Gauge,
    pub attached: Gauge,
    pub logins: Outcomes,
    pub wakes: Outcomes,
    pub wake_seconds: Histogram,
    pub rounds: Outcomes,
    pub probes: Counter,
    pub resumes: Outcomes,
    pub cancels: Outcomes,
    pub pool_backends: Gauge,
    pub pool_backend_starts: Counter,
    pub pool_waiting: Gauge,
    pub pool_wait_seconds: Histogram,
}

impl Metrics {
    pub fn new(registry: &mut Registry) -> Metrics {
        let registry = registry.sub_registry_with_prefix("lakebed_gateway");
        let mut gauge = |name, help| {
            let gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let sessions = gauge("sessions", "Client sessions, including parked ones");
        let parked = gauge("parked_sessions", "Sessions without a backend");
        let starting = gauge(
            "starting_connections",
            "Connections that have not finished logging in",
        );
        let attached = gauge(
            "attached_endpoints",
            "Running endpoints that this gateway is attached to",
        );
        let pool_backends = gauge("pool_backends", "Pooled backends");
        let pool_waiting = gauge("pool_waiting_requests", "Requests that wait for a pooled backend");
        let mut outcomes = |name, help| {
            let outcomes = Outcomes::default();
            registry.register(name, help, outcomes.0.clone());
            outcomes
        };
        let metrics = Metrics {
            sessions,
            parked,
            starting,
            attached,
            logins: outcomes("logins", "Logins, and refusals by their reason"),
            wakes: outcomes("wakes", "Attachments to an endpoint, which wake it if necessary"),
            wake_seconds: Histogram::new(exponential_buckets(0.005, 2.0, 14)),
            rounds: outcomes(
                "quiesce_rounds",
                "Requests of agents to suspend or hand over an endpoint",
            ),
            probes: Counter::default(),
            resumes: outcomes("resumes", "Parked sessions that were resumed"),
            cancels: outcomes("cancels", "Cancel requests"),
            pool_backends,
            pool_backend_starts: Counter::default(),
            pool_waiting,
            pool_wait_seconds: Histogram::new(exponential_buckets(0.0005, 4.0, 10)),
        };
        registry.register(
            "pool_backend_starts",
            "Backends started for pools",
            metrics.pool_backend_starts.clone(),
        );
        registry.register(
            "pool_wait_duration_seconds",
            "Waits for a pooled backend",
            metrics.pool_wait_seconds.clone(),
        );
        registry.register(
            "wake_seconds",
            "Duration of successful wakes",
            metrics.wake_seconds.clone(),
        );
        registry.register(
            "probes",
            "Sessions that were examined for state",
            metrics.probes.clone(),
        );
        metrics
    }
}
