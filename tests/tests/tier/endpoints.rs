//! Endpoints on a deployed cluster: agents, a gateway and passwords, as on several hosts.

mod api;
mod continuity;
mod drain;
mod failed_starts;
mod leader_loss;
mod lifecycle;
mod limits;
mod logs;
mod model;
mod options;
mod past;
mod planned_stops;
mod platforms;
mod properties;
mod readers;
mod resize;
mod scaling;
mod sizing;
mod snapshots;
mod workers;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use postgres::{Client, NoTls};
use serde_json::Value;

pub const PASSWORD: &str = "correct-horse";

/// A tenant `acme` whose role `postgres` has [`PASSWORD`].
pub struct Hosted(pub Deployment);

impl std::ops::Deref for Hosted {
    type Target = Deployment;

    fn deref(&self) -> &Deployment {
        &self.0
    }
}

impl Hosted {
    /// With one controller, safekeeper, pageserver and gateway.
    pub fn start(agents: &[&str]) -> Hosted {
        let settings = Settings {
            controllers: 1,
            controller: "default_safekeepers = 1".to_owned(),
            ..Settings::default()
        };
        Hosted::on(Deployment::start(
            settings,
            &[&["s1", "p101", "g1"], agents].concat(),
        ))
    }

    pub fn on(cluster: Deployment) -> Hosted {
        cluster.create_tenant("acme", 1);
        let generated = cluster.json(&["endpoint", "password", "acme-main"]).remove(0);
        let mut client = Client::connect(generated["connection"].as_str().unwrap(), NoTls).unwrap();
        client
            .batch_execute(&format!(
                "set password_encryption = 'scram-sha-256'; alter role postgres password '{PASSWORD}'"
            ))
            .unwrap();
        Hosted(cluster)
    }

    pub fn url_at(&self, gateway: &str, endpoint: &str) -> String {
        format!(
            "postgresql://postgres:{PASSWORD}@{}/postgres?options=-c%20lakebed.endpoint%3D{endpoint}",
            self.address(gateway)
        )
    }

    pub fn try_client(&self, endpoint: &str) -> Result<Client, String> {
        Client::connect(&self.url_at("g1", endpoint), NoTls).map_err(|error| format!("{error:?}"))
    }

    #[track_caller]
    pub fn client(&self, endpoint: &str) -> Client {
        self.try_client(endpoint).unwrap()
    }

    /// The first value of the last row that the statements return, in a connection of their own.
    #[track_caller]
    pub fn sql(&self, endpoint: &str, statements: &str) -> String {
        value(&mut self.client(endpoint), statements)
    }

    pub fn show(&self, endpoint: &str) -> Value {
        self.json(&["endpoint", "show", endpoint]).remove(0)
    }

    pub fn update(&self, endpoint: &str, options: &[&str]) -> Value {
        self.json(&[&["endpoint", "update", endpoint], options].concat())
            .remove(0)
    }

    /// As the agent's heartbeats report it, so that the wait does not touch the compute.
    pub fn wait_for_endpoint(&self, endpoint: &str, what: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(&format!("{endpoint}: {what}"), || {
            self.json(&["endpoint", "list"])
                .iter()
                .any(|row| row["name"] == endpoint && condition(row))
        });
    }

    pub fn wait_until_suspended(&self, endpoint: &str) {
        wait_until(&format!("{endpoint} to be suspended"), || {
            self.show(endpoint)["state"] == "suspended"
        });
    }
}

#[track_caller]
pub fn value(client: &mut Client, statements: &str) -> String {
    let rows = client
        .simple_query(statements)
        .unwrap()
        .into_iter()
        .filter_map(|message| match message {
            postgres::SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
            _ => None,
        });
    rows.last().unwrap_or_default()
}
