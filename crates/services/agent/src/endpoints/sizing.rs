//! Measures the computes that have a range of sizes, and reserves what [`lakebed_sizing`] decides. It needs no controller.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::size_histories_server::SizeHistories;
use lakebed_proto::v1::{self, ComputeSize};
use lakebed_sizing::{Amounts, Demand, Sizer, grant};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::run::Run;
use super::samples::{INTERVAL, metric};
use super::service::Service;
use super::{Agent, usage};
use crate::cgroup::{self, Limits};
use crate::lock;

/// What Kubernetes has set aside for the agent's pod, in thousandths of a processor and bytes; 0 for no request.
const REQUEST_VARIABLES: [&str; 2] = ["LAKEBED_CPU_REQUEST", "LAKEBED_MEMORY_REQUEST"];
/// Shortens every time that is counted in samples.
const INTERVAL_VARIABLE: &str = "LAKEBED_TEST_SIZING_MS";
/// A compute that does not respond delays the samples of the others by twice this.
const QUERY_TIME: Duration = Duration::from_secs(1);
/// An hour.
const MAX_HISTORY: usize = 720;

type Gauges = Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>;

/// The agent's share of the host.
pub(super) struct Host {
    requests: Amounts,
    interval: Duration,
    cpus: Gauges,
    memory: Gauges,
    reserved: Gauge<f64, AtomicU64>,
}

fn amounts(of: Resources) -> Amounts {
    [of.cpu_millis, of.memory_bytes]
}

fn add(sum: Amounts, more: Amounts) -> Amounts {
    [0, 1].map(|part| sum[part].saturating_add(more[part]))
}

fn variable(name: &str) -> anyhow::Result<Option<u64>> {
    let number = std::env::var(name).ok().map(|text| text.parse()).transpose();
    let number = number.with_context(|| format!("{name} must be a whole number"))?;
    Ok(number.filter(|number| *number != 0))
}

impl Host {
    pub fn new() -> anyhow::Result<Host> {
        let [cpu, memory] = REQUEST_VARIABLES.map(variable);
        Ok(Host {
            requests: [cpu?, memory?].map(|request| request.unwrap_or(u64::MAX)),
            interval: variable(INTERVAL_VARIABLE)?.map_or(INTERVAL, Duration::from_millis),
            cpus: Gauges::default(),
            memory: Gauges::default(),
            reserved: Gauge::default(),
        })
    }

    /// What sizes may add up to.
    pub fn capacity(&self) -> Amounts {
        let whole = amounts(cgroup::capacity());
        [0, 1].map(|part| whole[part].min(self.requests[part]))
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Processors that are reserved for an endpoint with a range of sizes";
        registry.register("size_cpus", help, self.cpus.clone());
        let help = "Memory that is reserved for an endpoint with a range of sizes";
        registry.register("size_memory_bytes", help, self.memory.clone());
        let help =
            "Minimums and wanted sizes, as a share of the scarcer resource; above 1 if growth is refused";
        registry.register("reserved_ratio", help, self.reserved.clone());
    }
}

/// The size of one compute; empty without a range.
#[derive(Default)]
pub(super) struct Sizing(Mutex<Option<Tracked>>);

#[derive(Default)]
struct Tracked {
    sizer: Sizer,
    demand: Demand,
    counters: Option<Counters>,
    /// All of its shared memory. No one process has touched all that is in use.
    shared_bytes: Option<u64>,
    /// While other buffers are due: what keeps them from an automatic handover. `None` until that is known.
    obstacles: Option<Vec<String>>,
    history: VecDeque<ComputeSize>,
}

struct Counters {
    at: Instant,
    cpu_micros: u64,
    /// By thread: the microseconds for which it has waited for a processor.
    waits: HashMap<PathBuf, u64>,
}

impl Sizing {
    /// What is reserved now.
    pub fn granted(&self) -> Option<Resources> {
        let [cpu, memory] = lock(&self.0).as_ref()?.sizer.granted();
        Some(Resources::new(cpu, memory))
    }

    /// The last decision.
    pub fn last(&self) -> Option<ComputeSize> {
        lock(&self.0).as_ref()?.history.back().copied()
    }

    pub fn notice(&self) -> Option<String> {
        let obstacle = lock(&self.0).as_ref()?.obstacles.as_ref()?.first()?.clone();
        Some(format!(
            "its demand calls for other shared buffers, but an automatic handover would {obstacle}; use `lakebed endpoint restart --handover`"
        ))
    }
}

/// Passes the size and its history to the compute that has taken over on this agent.
pub(super) fn inherit(last: &Run, next: &Run) {
    let Some(Tracked {
        mut sizer,
        mut history,
        ..
    }) = lock(&last.sizing.0).take()
    else {
        return;
    };
    sizer.restart(next.process.size.buffers_for());
    history.iter_mut().for_each(|size| size.needs_buffers = false);
    *lock(&next.sizing.0) = Some(Tracked {
        sizer,
        history,
        ..Tracked::default()
    });
}

#[tonic::async_trait]
impl SizeHistories for Service {
    async fn get_size_history(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::SizeHistory>, Status> {
        let mut history = v1::SizeHistory::default();
        if let Some(run) = self.0.run_of(&request.get_ref().name) {
            history
                .sizes
                .extend(lock(&run.sizing.0).iter().flat_map(|it| &it.history));
        }
        Ok(Response::new(history))
    }
}

impl Tracked {
    /// The first reading gives no rate.
    fn observe(&mut self, mut now: Counters, mut demand: Demand) {
        let Some(before) = self.counters.take() else {
            self.counters = Some(now);
            return;
        };
        // A reading is too low if a process exits during it.
        now.cpu_micros = now.cpu_micros.max(before.cpu_micros);
        let waited = |(thread, micros): (&PathBuf, &u64)| {
            micros.saturating_sub(*before.waits.get(thread).unwrap_or(&0))
        };
        let micros = now.cpu_micros - before.cpu_micros + now.waits.iter().map(waited).sum::<u64>();
        demand.cpu_millis = micros / ((now.at - before.at).as_millis() as u64).max(1);
        self.sizer.observe(demand);
        (self.demand, self.counters) = (demand, Some(now));
    }

    fn record(&mut self, is_by_hand: bool) {
        let (sizer, demand, mut size) = (&self.sizer, self.demand, ComputeSize::default());
        size.unix_micros = std::time::UNIX_EPOCH
            .elapsed()
            .map_or(0, |since| since.as_micros() as i64);
        [size.cpu_millis, size.memory_bytes] = sizer.granted();
        [size.wanted_cpu_millis, size.wanted_memory_bytes] = sizer.outgrown().unwrap_or(sizer.wanted());
        (size.demand_cpu_millis, size.working_set_bytes) = (demand.cpu_millis, demand.working_set_bytes);
        size.used_memory_bytes = demand.private_bytes + demand.shared_bytes;
        (size.has_outgrown_host, size.is_by_hand) = (sizer.outgrown().is_some(), is_by_hand);
        size.needs_buffers = sizer.needs_buffers() && self.obstacles.as_ref().is_some_and(Vec::is_empty);
        size.buffers_for_bytes = sizer.next_buffers_for();
        if self.history.len() == MAX_HISTORY {
            self.history.pop_front();
        }
        self.history.push_back(size);
    }
}

fn read_processes(roots: Vec<u32>) -> Option<(Counters, Demand)> {
    let (mut waits, mut demand) = (HashMap::new(), Demand::default());
    let (sample, shared) = usage::measure(roots, |thread| {
        let text = std::fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
        let nanos = text.split(' ').nth(1).and_then(|field| field.parse::<u64>().ok());
        waits.extend(nanos.map(|nanos| (thread.to_owned(), nanos / 1000)));
    })?;
    (demand.private_bytes, demand.shared_bytes) = (sample.memory_bytes - shared, shared);
    let counters = Counters {
        at: Instant::now(),
        cpu_micros: sample.cpu_micros,
        waits,
    };
    Some((counters, demand))
}

async fn observe(run: &Run) {
    let (policy, options) = (run.policy(), run.options());
    let known_shared = {
        let (mut own, limits) = (lock(&run.sizing.0), Limits::of(&options));
        if !policy.autosize {
            *own = None;
            return;
        }
        let it = own.get_or_insert_with(|| Tracked {
            sizer: Sizer::new(run.process.size.buffers_for()),
            ..Tracked::default()
        });
        it.sizer
            .set_range(amounts(limits.minimum), amounts(limits.maximum));
        it.sizer
            .set_window(policy.maintenance_window.is_some(), policy.auto_move);
        it.shared_bytes
    };
    let shared = async {
        match known_shared {
            Some(bytes) => Some(bytes),
            None => timeout(QUERY_TIME, run.monitor.shared_bytes(&options.admin_role))
                .await
                .ok()?
                .ok(),
        }
    };
    // A compute that is starved may not respond, and needs to grow all the more.
    let (metrics, shared) = tokio::join!(run.admin("/metrics"), shared);
    let working_set = metrics.ok().map(|text| metric(&text, "working_set_bytes"));
    let roots = run.process.cgroup.roots();
    let Ok(Some((counters, mut demand))) = tokio::task::spawn_blocking(move || read_processes(roots)).await
    else {
        return;
    };
    let is_due = lock(&run.sizing.0).as_mut().is_some_and(|it| {
        it.shared_bytes = shared;
        demand.shared_bytes = demand.shared_bytes.max(shared.unwrap_or(0));
        demand.working_set_bytes = working_set.unwrap_or(it.demand.working_set_bytes);
        it.observe(counters, demand);
        it.sizer.needs_buffers()
    });
    let obstacles = match is_due {
        true => timeout(QUERY_TIME, obstacles(run, &options.admin_role))
            .await
            .ok()
            .flatten(),
        false => None,
    };
    if let Some(it) = &mut *lock(&run.sizing.0) {
        it.obstacles = obstacles;
    }
}

/// What a handover would do besides changing the buffers. Nobody has opted in to it, so it must do nothing else.
async fn obstacles(run: &Run, role: &str) -> Option<Vec<String>> {
    let is_set = run.process.options.settings.contains_key("shared_buffers");
    if is_set || !run.monitor.has_derived_buffers(role).await.ok()? {
        // The user has chosen them.
        lock(&run.sizing.0).as_mut()?.sizer.restart(None);
        return None;
    }
    let has_changes = run.has_changed_settings() || run.monitor.has_pending_restart(role).await.ok()?;
    let seen = run.monitor.observe(role).await.ok()?;
    let changes = has_changes.then(|| "also apply changed settings".to_owned());
    Some(
        seen.jobs()
            .map(|job| format!("end {job}"))
            .chain(changes)
            .collect(),
    )
}

/// Returns what each compute with a range has, and what all computes want.
fn decide(capacity: Amounts, runs: &[(String, Arc<Run>)]) -> (Vec<(String, Amounts)>, Amounts) {
    let mut guards = Vec::from_iter(runs.iter().map(|(_, run)| lock(&run.sizing.0)));
    let fixed = runs.iter().zip(&guards).filter(|(_, own)| own.is_none());
    let mut wanted = fixed
        .map(|((_, run), _)| amounts(Limits::of(&run.options()).minimum))
        .fold([0; 2], add);
    let mut sizers = Vec::from_iter(guards.iter_mut().filter_map(|own| Some(&mut own.as_mut()?.sizer)));
    grant(
        [0, 1].map(|part| capacity[part].saturating_sub(wanted[part])),
        &mut sizers,
    );
    let mut sizes = Vec::new();
    for ((name, run), own) in runs.iter().zip(&mut guards) {
        if let Some(it) = own.as_mut() {
            it.record(run.process.is_pinned());
            wanted = add(wanted, it.sizer.wanted());
            sizes.push((name.clone(), it.sizer.granted()));
        }
    }
    (sizes, wanted)
}

/// Never returns.
pub(super) async fn follow(agent: &Agent) {
    let (host, mut shown) = (&agent.sizing, BTreeSet::new());
    let mut ticks = tokio::time::interval(host.interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let slots = agent.slots().into_iter();
        let runs = Vec::from_iter(slots.filter_map(|(name, slot)| Some((name, slot.run()?))));
        futures::future::join_all(runs.iter().map(|(_, run)| observe(run))).await;
        let capacity = host.capacity();
        let (sizes, wanted) = decide(capacity, &runs);
        runs.iter().for_each(|(_, run)| run.apply_limits());

        let mut standbys = agent.standbys.minimums();
        runs.iter().for_each(|(name, _)| _ = standbys.remove(name));
        let wanted = standbys.into_values().map(amounts).fold(wanted, add);
        let [cpu, memory] = [0, 1].map(|part| wanted[part] as f64 / capacity[part].max(1) as f64);
        host.reserved.set(cpu.max(memory));
        let mut gone = std::mem::take(&mut shown);
        for (name, [cpu, memory]) in sizes {
            let labels = [("endpoint", name)];
            host.cpus.get_or_create(&labels).set(cpu as f64 / 1000.0);
            host.memory.get_or_create(&labels).set(memory as f64);
            gone.remove(&labels);
            shown.insert(labels);
        }
        for labels in &gone {
            host.cpus.remove(labels);
            host.memory.remove(labels);
        }
    }
}
