//! The load of the host and its computes, by which the controllers move endpoints.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use lakebed_proto::v1;
use lakebed_proto::v1::host_loads_server::{HostLoads, HostLoadsServer};
use tonic::{Request, Response, Status};

use super::Agent;
use super::usage::History;
use crate::cgroup::host_load::Reading;
use crate::lock;

/// The directory whose `proc` and `sys` describe the host, if it is not `/`.
const ROOT_VARIABLE: &str = "LAKEBED_HOST_ROOT";
/// Five minutes of a compute's history.
const SAMPLES: usize = 60;

pub(super) struct Loads {
    agent: Arc<Agent>,
    last: Mutex<Option<(Instant, Reading)>>,
}

pub(super) fn service(agent: Arc<Agent>) -> HostLoadsServer<Loads> {
    HostLoadsServer::new(Loads {
        agent,
        last: Mutex::default(),
    })
}

impl Loads {
    fn measure_host(&self) -> Option<v1::HostLoad> {
        let root = std::env::var_os(ROOT_VARIABLE).map_or("/".into(), PathBuf::from);
        let mut last = lock(&self.last);
        let (now, reading) = (Instant::now(), Reading::take(&root)?);
        let load = last
            .take()
            .and_then(|(at, earlier)| reading.since(&earlier, now - at));
        *last = Some((now, reading));
        load
    }
}

#[tonic::async_trait]
impl HostLoads for Loads {
    async fn get_host_load(&self, _: Request<v1::LoadRequest>) -> Result<Response<v1::HostLoad>, Status> {
        let mut load = tokio::task::block_in_place(|| self.measure_host()).unwrap_or_default();
        [load.sizing_cpu_millis, load.sizing_memory_bytes] = self.agent.sizing.capacity();
        for (name, slot) in self.agent.slots() {
            let Some(run) = slot.run() else { continue };
            load.sizes
                .extend(run.sizing.last().map(|size| (name.clone(), size)));
            if !run.process.is_pinned() {
                load.computes.extend(summarize(name, &lock(&run.usage)));
            }
        }
        Ok(Response::new(load))
    }
}

fn summarize(endpoint: String, history: &History) -> Option<v1::ComputeLoad> {
    let recent = history.range(history.len().saturating_sub(SAMPLES)..);
    let (first, last) = (recent.clone().next()?, history.back()?);
    let millis = u64::try_from((last.unix_micros - first.unix_micros) / 1000).ok()?;
    let mut load = v1::ComputeLoad::default();
    load.endpoint = endpoint;
    load.cpu_millis = last
        .cpu_micros
        .saturating_sub(first.cpu_micros)
        .checked_div(millis)?;
    load.memory_bytes = recent.map(|sample| sample.memory_bytes).max()?;
    Some(load)
}
