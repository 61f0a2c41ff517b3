//! Whether a compute is idle, judged from `pg_stat_activity`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::workers::Workers;

/// The most reasons in a status.
pub(super) const MAX_REASONS: usize = 16;

/// A process of Postgres, other than those of Lakebed itself.
#[derive(Clone, Debug, Default)]
pub(super) struct Backend {
    pub pid: u32,
    /// `backend_type`.
    pub kind: String,
    pub state: String,
    pub role: String,
    /// Since its state changed.
    pub quiet: Duration,
    pub has_advisory_lock: bool,
}

/// One look at a compute.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    pub backends: Vec<Backend>,
    /// Changes with every connection but the agent's, so that short sessions between two looks count.
    pub sessions: i64,
    /// A subscription is enabled and may start workers.
    pub subscribes: bool,
    /// `cron.launch_active_jobs` is not off.
    pub schedules: bool,
    pub workers: Workers,
    /// The value of `lakebed.pins`.
    pub pins: String,
}

impl Observation {
    pub fn clients(&self) -> impl Iterator<Item = &Backend> {
        self.backends
            .iter()
            .filter(|backend| backend.kind == "client backend")
    }

    /// How long no client that is still connected has done anything.
    pub fn quiet(&self) -> Option<Duration> {
        self.clients()
            .map(|client| {
                if client.state == "active" {
                    Duration::ZERO
                } else {
                    client.quiet
                }
            })
            .min()
    }

    /// What must not be interrupted, as far as it shows from outside the sessions.
    pub fn blockers(&self) -> Vec<String> {
        let of_backend = |backend: &Backend| {
            let what = match (backend.kind.as_str(), backend.state.as_str()) {
                ("client backend", _) if backend.has_advisory_lock => "an advisory lock",
                ("client backend", "idle") => return None,
                ("client backend", state) if state.starts_with("idle in transaction") => {
                    "an open transaction"
                }
                // Without `track_activities`, only the gateway can tell.
                ("client backend", "disabled") => return None,
                ("client backend", _) => "a running query",
                ("walsender", _) => "a replication connection",
                ("autovacuum worker", _) => return Some("autovacuum".to_owned()),
                ("pg_cron launcher", _) if self.schedules && !self.workers.may_suspend("pg_cron") => {
                    return Some("pg_cron, whose jobs would not run".to_owned());
                }
                (kind, "active") if kind != "parallel worker" && !kind.starts_with("logical replication") => {
                    return Some(format!("the background worker {kind:?}"));
                }
                _ => return None,
            };
            Some(format!("{what} (role {}, pid {})", backend.role, backend.pid))
        };
        let subscription = self.subscribes.then(|| "an enabled subscription".to_owned());
        let all: BTreeSet<String> = self
            .backends
            .iter()
            .filter_map(of_backend)
            .chain(subscription)
            .collect();
        all.into_iter().take(MAX_REASONS).collect()
    }

    /// What prevents an automatic suspension: also workers that are merely waiting for work.
    pub fn reasons_to_run(&self) -> Vec<String> {
        let all = self.blockers().into_iter().chain(self.workers.blockers());
        all.take(MAX_REASONS).collect()
    }

    /// What prevents giving way to another compute: any session, but not autovacuum, which usually follows a migration.
    pub fn uses(mut self) -> Vec<String> {
        self.backends
            .retain(|backend| backend.kind != "autovacuum worker");
        let mut uses = self.blockers();
        uses.extend(self.clients().next().map(|_| "a session".to_owned()));
        uses
    }

    /// The work outside sessions that a restart interrupts, except what Postgres resumes automatically.
    pub fn jobs(&self) -> impl Iterator<Item = String> {
        self.backends.iter().filter_map(|backend| {
            let what = match (backend.kind.as_str(), backend.state.as_str()) {
                ("walsender", _) => "a replication connection".to_owned(),
                ("client backend" | "autovacuum worker" | "parallel worker", _) => return None,
                (kind, "active") if !kind.starts_with("logical replication") => {
                    format!("the background worker {kind:?}")
                }
                _ => return None,
            };
            Some(format!("{what} (role {}, pid {})", backend.role, backend.pid))
        })
    }

    /// Connections that no gateway has examined: nobody knows what state they hold.
    pub fn unexamined(&self, examined: &BTreeSet<u32>) -> impl Iterator<Item = String> {
        let others = self.clients().filter(|client| !examined.contains(&client.pid));
        others.map(|client| format!("a direct connection (role {}, pid {})", client.role, client.pid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_and_state_block_but_idle_sessions_and_launchers_do_not() {
        let table = [
            ("client backend", "idle", false, None),
            (
                "client backend",
                "idle",
                true,
                Some("an advisory lock (role app, pid 7)"),
            ),
            (
                "client backend",
                "idle in transaction (aborted)",
                false,
                Some("an open transaction (role app, pid 7)"),
            ),
            (
                "client backend",
                "fastpath function call",
                false,
                Some("a running query (role app, pid 7)"),
            ),
            (
                "walsender",
                "idle",
                false,
                Some("a replication connection (role app, pid 7)"),
            ),
            ("autovacuum worker", "active", false, Some("autovacuum")),
            ("autovacuum launcher", "", false, None),
            ("pg_cron launcher", "", false, None),
            (
                "job runner",
                "active",
                false,
                Some("the background worker \"job runner\""),
            ),
        ];
        for (kind, state, has_advisory_lock, expected) in table {
            let (kind, state, role) = (kind.to_owned(), state.to_owned(), "app".to_owned());
            let backend = Backend {
                pid: 7,
                kind,
                state,
                role,
                has_advisory_lock,
                quiet: Duration::ZERO,
            };
            let seen = Observation {
                backends: vec![backend],
                ..Observation::default()
            };
            assert_eq!(seen.blockers().first().map(String::as_str), expected, "{seen:?}");
            let is_used =
                !seen.backends[0].kind.starts_with("autovacuum") && !seen.backends[0].state.is_empty();
            assert_eq!(!seen.clone().uses().is_empty(), is_used, "{seen:?}");
        }
    }
}
