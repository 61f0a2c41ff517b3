//! Observing a cluster, and waiting for it to reach a state.

use lakebed_pgtest::wait_until;
use serde_json::Value;

use super::Deployment;
use super::configuration::{id_of, role_of};

impl Deployment {
    /// `lakebed status --json`; null if that fails.
    pub fn status(&self) -> Value {
        self.try_run(&["status", "--json"])
            .map_or(Value::Null, |line| serde_json::from_str(&line).expect("JSON"))
    }

    /// Waits until `lakebed status` satisfies a condition, and returns it.
    pub fn wait_for(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_until(what, || {
                status = self.status();
                !status.is_null() && condition(&status)
            })
        }));
        assert!(waited.is_ok(), "waiting for {what}: {status:#}");
        status
    }

    /// Waits until all controllers vote, every node is up, every shard is attached and there is no problem.
    pub fn wait_until_healthy(&self) -> Value {
        self.wait_for("a healthy cluster", |status| {
            let all = |list: &str, holds: &dyn Fn(&Value) -> bool| {
                status[list]
                    .as_array()
                    .is_some_and(|items| items.iter().all(holds))
            };
            status["controllers"]
                .as_array()
                .is_some_and(|members| members.len() == self.settings.controllers)
                && all("controllers", &|member| member["voter"] == true)
                && all("nodes", &|node| node["liveness"] == "up" || node["lost"] == true)
                && all("tenants", &|tenant| {
                    !tenant["attached"].to_string().contains("false")
                })
                && all("problems", &|_| false)
        })
    }

    /// Name of the controller that leads.
    pub fn leader(&self) -> String {
        format!(
            "c{}",
            self.wait_for("a leader", |status| status["controller"]["leader_id"] != 0)["controller"]["leader_id"]
        )
    }

    /// Waits until the controllers know every running safekeeper, pageserver, agent and gateway.
    pub(super) fn wait_until_registered(&self) {
        let running = |roles: &[&str]| -> Vec<usize> {
            let nodes = self
                .nodes
                .iter()
                .filter(|(name, node)| node.process.is_some() && roles.contains(&role_of(name)));
            nodes.map(|(name, _)| id_of(name)).collect()
        };
        let storage = running(&["safekeeper", "pageserver"]);
        let lists = [
            ("agents", running(&["agent"]).len()),
            ("gateways", running(&["gateway"]).len()),
        ];
        // The admin page is cheaper to poll than a command, but with TLS it needs credentials, and on a host it is local.
        if self.settings.tls.is_some() || self.settings.hosts {
            self.wait_for("all nodes to register", |status| {
                let known = status["nodes"].as_array().expect("nodes");
                storage
                    .iter()
                    .all(|id| known.iter().any(|node| node["node_id"] == *id))
            });
        } else {
            wait_until("all nodes to register", || {
                let status = self.process(self.controller_names[0]).status();
                storage
                    .iter()
                    .all(|id| status["state"]["nodes"][id.to_string()].is_object())
            });
        }
        if lists.iter().any(|(_, count)| *count > 0) {
            self.wait_for("agents and gateways to register", |status| {
                lists
                    .iter()
                    .all(|(list, count)| status[list].as_array().map_or(0, Vec::len) >= *count)
            });
        }
    }

    /// Has a safekeeper look through all its WAL and control files, and waits until it has; its status then.
    pub fn scrub(&self, name: &str) -> Value {
        let pass = self.process(name).scrub();
        let mut status = Value::Null;
        wait_until("the scrubber's pass to end", || {
            status = self.process(name).status();
            status["scrub"]["passes_ended"].as_u64() >= Some(pass)
        });
        status
    }

    /// Waits until the safekeepers have uploaded all WAL that they have. Do not kill the compute first: they may not know yet that
    /// its last WAL is committed.
    pub fn wait_until_uploaded(&self) {
        wait_until("all WAL to be uploaded", || {
            let safekeepers = self
                .nodes
                .iter()
                .filter(|(name, _)| name.starts_with('s'))
                .filter_map(|(_, node)| node.process.as_ref());
            let mut timelines = safekeepers.flat_map(|process| {
                process.status()["timelines"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default()
            });
            timelines.all(|timeline| timeline["backup_lsn"] == timeline["flush_lsn"])
        });
    }
}
