//! The background workers of a compute's extensions, as its shim reports them. `pg_stat_activity` would omit those without
//! a database connection, and those that wait for their restart.

use lakebed_control_client::workers::{ALLOWED_WORKERS, HARMLESS, SUSPENDABLE_WORKERS, libraries};

#[derive(Clone, Debug, Default)]
pub(super) struct Workers {
    /// `lakebed.workers`: lines with a state, a library and the type of its first worker, separated by tabs.
    pub report: String,
    /// The value of [`SUSPENDABLE_WORKERS`].
    pub suspendable: String,
}

impl Workers {
    fn in_state(&self, state: &'static str) -> impl Iterator<Item = (&str, &str)> {
        self.report
            .lines()
            .filter_map(move |line| line.strip_prefix(state)?.strip_prefix('\t')?.split_once('\t'))
    }

    /// Any worker may be waiting for another system or for a time, and neither can wake the endpoint.
    pub fn blockers(&self) -> impl Iterator<Item = String> {
        // pg_cron has a rule of its own, which knows whether it is paused.
        self.in_state("running")
            .filter(|(library, _)| *library != "pg_cron" && !self.may_suspend(library))
            .map(|(library, kind)| {
                format!("the background worker {kind:?} ({library} is not in {SUSPENDABLE_WORKERS})")
            })
    }

    pub fn may_suspend(&self, library: &str) -> bool {
        HARMLESS.contains(&library) || libraries(&self.suspendable).any(|name| name == library)
    }

    /// Names the workers that isolation has kept from running.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        self.in_state("isolated").map(|(library, kind)| {
            format!(
                "the background worker {kind:?} does not run on an isolated branch or a past state; to allow it, add {library} to \
                 the endpoint's setting {ALLOWED_WORKERS} and restart it"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_workers_that_are_not_exempt_block() {
        let workers = Workers {
            report: "running\tpg_prewarm\ta\nrunning\tpg_stash_advice\ta\nrunning\tpg_cron\tb\nrunning\tfeed\tc\nrunning\tfeeder\td\nisolated\tmail\te\n".to_owned(),
            suspendable: "other, feeder".to_owned(),
        };
        assert_eq!(
            Vec::from_iter(workers.blockers()),
            ["the background worker \"c\" (feed is not in lakebed.suspendable_workers)"]
        );
        assert!(matches!(&Vec::from_iter(workers.notices())[..], [only] if only.contains("add mail to")));
    }
}
