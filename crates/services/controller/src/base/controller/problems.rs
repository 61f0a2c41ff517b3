//! What nodes report about their own certificates. A node whose certificate has expired keeps its open connections, so its
//! heartbeats show nothing.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use lakebed_proto::v1;
use lakebed_transport::Caller;

use crate::base::wire::bounded;
use crate::lock;

/// A report that is not repeated is forgotten after this long.
const MEMORY: Duration = Duration::from_secs(5);

const MAX_REPORTS: usize = 100;

/// The reports that the leader has heard, and when.
#[derive(Default)]
pub(crate) struct Problems(Mutex<BTreeMap<String, Instant>>);

impl Problems {
    pub fn note(&self, node: &Caller, problem: &str) {
        let mut known = lock(&self.0);
        known.retain(|_, heard| heard.elapsed() < MEMORY);
        if !problem.is_empty() && known.len() < MAX_REPORTS {
            known.insert(
                bounded(&format!(
                    "{} at {}: {problem}",
                    node.principal.name,
                    node.address.ip()
                )),
                Instant::now(),
            );
        }
    }

    pub fn list(&self) -> Vec<v1::Problem> {
        let known = lock(&self.0);
        let recent = known.iter().filter(|(_, heard)| heard.elapsed() < MEMORY);
        recent
            .map(|(what, _)| v1::Problem {
                what: what.clone(),
                action: String::new(),
            })
            .collect()
    }
}
