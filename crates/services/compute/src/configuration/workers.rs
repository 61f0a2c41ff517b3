//! Decides which extensions' background workers may run. The shim enforces it when a worker starts.

use std::process::Command;

use lakebed_control_client::workers::{HARMLESS, libraries};
use lakebed_shim_abi::{ENV_WORKERS_EXCEPT, ENV_WORKERS_ONLY};

/// By default, all workers run.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerPolicy {
    only: Option<Vec<String>>,
    except: Vec<&'static str>,
}

impl WorkerPolicy {
    /// Stops all workers but the harmless ones and those of the libraries in the list `allowed`.
    pub(crate) fn isolate(&mut self, allowed: &str) {
        self.only = Some(
            libraries(allowed)
                .chain(HARMLESS.iter().copied())
                .map(str::to_owned)
                .collect(),
        );
    }

    /// Stops a library's workers even if they are allowed.
    pub(crate) fn stop(&mut self, library: &'static str) {
        self.except.push(library);
    }

    pub(crate) fn allows(&self, library: &str) -> bool {
        let is_listed = |only: &Vec<String>| only.iter().any(|name| name == library);
        !self.except.contains(&library) && self.only.as_ref().is_none_or(is_listed)
    }

    pub(crate) fn apply(&self, postgres: &mut Command) {
        postgres.env(ENV_WORKERS_EXCEPT, self.except.join(","));
        match &self.only {
            Some(only) => postgres.env(ENV_WORKERS_ONLY, only.join(",")),
            None => postgres.env_remove(ENV_WORKERS_ONLY),
        };
    }
}
