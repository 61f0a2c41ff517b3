//! A role's credentials.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use lakebed_auth::Role;
use lakebed_control_client::trust::Follower;
use lakebed_transport::Security;
use lakebed_transport::security::Mode;

use crate::NodeSettings;

/// A storage node's copy of the token keys, in its data directory.
const TRUST_FILE: &str = "trust.json";

impl NodeSettings {
    /// Installs a daemon's credentials and names. Call it before the daemon listens or connects.
    pub fn secure(&self, role: Role, listen: SocketAddr) -> anyhow::Result<()> {
        for address in self.advertise.iter().chain(&self.controllers) {
            lakebed_admin::hosts::accept(address);
        }
        let Some(directory) = &self.credentials else {
            ensure!(self.tls.is_none(), "table [node] has `tls` but no `credentials`");
            // A gateway authenticates its clients, so it exposes nothing of a cluster that stays on loopback.
            let is_loopback = |address: &String| {
                address
                    .parse::<SocketAddr>()
                    .is_ok_and(|it| it.ip().is_loopback())
            };
            let is_local_gateway = role == Role::Gateway && self.controllers.iter().all(is_loopback);
            if !listen.ip().is_loopback() && !is_local_gateway {
                tracing::warn!(
                    "this {role} has no TLS and no authentication: anyone who reaches the cluster's ports can read and delete all data. Set `credentials` in table [node]; see docs/operate/tls.md"
                );
            }
            if listen.ip().is_unspecified()
                && self.advertise.is_none()
                && matches!(role, Role::Safekeeper | Role::Pageserver)
            {
                tracing::warn!(
                    "`listen` is a wildcard address and `advertise` is not set, so other hosts cannot reach this {role}"
                );
            }
            return Ok(());
        };
        let mode = self.tls.unwrap_or(Mode::Require);
        let security = Security::node(directory, role, mode)?;
        // Gateways reach each other on the Postgres port, and a controller may have its address in `peers`. No node
        // calls a lake worker.
        match (role, &self.advertise) {
            (Role::Gateway | Role::Lake, _) | (Role::Controller, None) => {}
            (_, Some(address)) => security.check_address(address)?,
            (_, None) => {
                ensure!(
                    !listen.ip().is_unspecified(),
                    "`listen` is a wildcard address, so set `advertise` in [node]"
                );
                security.check_address(&listen.to_string())?;
            }
        }
        if mode != Mode::Require {
            tracing::warn!(
                "this {role} still admits plain connections without authentication; finish the switch with `tls = \"require\"`"
            );
        }
        security.install();
        Ok(())
    }

    /// Follows the controllers' token keys in the background, with a copy in `data_dir`.
    pub fn follow_trust(&self, data_dir: Option<&Path>) {
        if let Some(security) = Security::installed() {
            let file = data_dir.map(|directory| directory.join(TRUST_FILE));
            tokio::spawn(Follower::new(security.authority(), self.controllers.clone(), file).run());
        }
    }
}
