//! The roles of each host, and their configuration files.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, ensure};
use lakebed_auth::Role;
use lakebed_blobstore::{BlobStore, Limits};
use lakebed_placement::Name;
use toml::{Table, toml};

use crate::certs::{check_host, check_reachable_host};

const CONTROLLERS: usize = 3;
/// Safekeepers have the node IDs up to this, and pageservers those above.
const MAX_HOSTS: usize = 100;
const PORTS: [(Role, u16, u16); 5] = [
    (Role::Controller, 7000, 7100),
    (Role::Safekeeper, 7001, 7101),
    (Role::Pageserver, 7002, 7102),
    (Role::Agent, 7005, 7105),
    (Role::Gateway, 6432, 7104),
];

#[derive(Debug)]
pub struct Host {
    pub name: String,
    zone: Option<String>,
    /// Its position in the list, from 1.
    pub number: usize,
}

impl Host {
    fn parse(text: &str, number: usize) -> anyhow::Result<Host> {
        let (name, zone) = text
            .split_once('=')
            .map_or((text, None), |(name, zone)| (name, Some(zone)));
        check_reachable_host(name)?;
        ensure!(
            !name.eq_ignore_ascii_case("localhost") && !name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
            "the other hosts cannot reach `{name}`"
        );
        if let Some(zone) = zone {
            zone.parse::<Name>()
                .with_context(|| format!("the zone of {name}"))?;
        }
        Ok(Host {
            name: name.to_owned(),
            zone: zone.map(str::to_owned),
            number,
        })
    }

    fn is_ipv6(&self) -> bool {
        self.name.contains(':')
    }

    fn address(&self, port: u16) -> String {
        match self.is_ipv6() {
            true => format!("[{}]:{port}", self.name),
            false => format!("{}:{port}", self.name),
        }
    }
}

#[derive(Debug)]
pub struct Plan {
    pub hosts: Vec<Host>,
    store: String,
    public_address: Option<String>,
}

impl Plan {
    pub fn new(hosts: &[String], store: &str, public_address: Option<&str>) -> anyhow::Result<Plan> {
        let hosts = hosts
            .iter()
            .zip(1..)
            .map(|(text, number)| Host::parse(text, number));
        let hosts: Vec<Host> = hosts.collect::<anyhow::Result<_>>()?;
        ensure!(
            (CONTROLLERS..=MAX_HOSTS).contains(&hosts.len()),
            "name {CONTROLLERS} to {MAX_HOSTS} hosts; for a single one, use `lakebed up`"
        );
        let mut seen = BTreeSet::new();
        for host in &hosts {
            ensure!(
                seen.insert(host.name.to_ascii_lowercase()),
                "{} is given twice",
                host.name
            );
            ensure!(
                host.zone.is_some() == hosts[0].zone.is_some(),
                "give every host a zone, or none"
            );
        }
        let zones = |hosts: &[Host]| hosts.iter().map(|host| &host.zone).collect::<BTreeSet<_>>().len();
        ensure!(
            zones(&hosts[..CONTROLLERS]) == zones(&hosts).min(CONTROLLERS),
            "the first {CONTROLLERS} hosts run the controllers, so list hosts of different zones first"
        );
        ensure!(
            ["s3://", "gs://", "az://"]
                .iter()
                .any(|scheme| store.starts_with(scheme)),
            "--store must begin with s3://, gs:// or az://"
        );
        // This only parses the address. Azure's account is in the hosts' environment.
        let account = [("AZURE_STORAGE_ACCOUNT_NAME".to_owned(), "unused".to_owned())];
        BlobStore::open_as(store, Limits::default(), account)?;
        if let Some(address) = public_address {
            let split = address
                .rsplit_once(':')
                .filter(|(_, port)| port.parse::<u16>().is_ok());
            check_host(
                split
                    .context("--public-address must be HOST:PORT")?
                    .0
                    .trim_matches(['[', ']']),
            )?;
        }
        Ok(Plan {
            hosts,
            store: store.to_owned(),
            public_address: public_address.map(str::to_owned),
        })
    }

    pub fn controllers(&self) -> Vec<String> {
        self.hosts[..CONTROLLERS]
            .iter()
            .map(|host| host.address(PORTS[0].1))
            .collect()
    }

    /// The configuration file of each of its roles.
    pub fn files(&self, host: &Host) -> Vec<(Role, String)> {
        let roles = PORTS
            .into_iter()
            .filter(|(role, ..)| *role != Role::Controller || host.number <= CONTROLLERS);
        roles
            .map(|(role, port, admin)| (role, self.file(host, role, port, admin)))
            .collect()
    }

    fn file(&self, host: &Host, role: Role, port: u16, admin_port: u16) -> String {
        let mut node = toml! {
            advertise = (host.address(port))
            credentials = (format!("/etc/lakebed/credentials/{role}"))
            log_format = "json"
        };
        node.extend(host.zone.clone().map(|zone| ("zone".to_owned(), zone.into())));
        if role != Role::Controller {
            node.insert("controllers".to_owned(), self.controllers().into());
        }
        let any = if host.is_ipv6() { "[::]" } else { "0.0.0.0" };
        let mut own = self.specific_keys(host, role);
        own.insert("listen".to_owned(), format!("{any}:{port}").into());
        own.insert("admin_listen".to_owned(), format!("{any}:{admin_port}").into());
        if role != Role::Gateway {
            own.insert("data_dir".to_owned(), format!("/var/lib/lakebed/{role}").into());
        }
        let tables = Table::from_iter([("node".to_owned(), node.into()), (role.to_string(), own.into())]);
        format!("# Further keys: /usr/share/doc/lakebed/examples/{role}.toml\n{tables}")
    }

    fn specific_keys(&self, host: &Host, role: Role) -> Table {
        let (number, store) = (host.number, self.store.as_str());
        match role {
            Role::Controller => toml! {
                node_id = number
                peers = (self.controllers())
                default_safekeepers = 3
            },
            Role::Safekeeper => toml! {
                node_id = number
                backup = { store = store }
            },
            Role::Pageserver => toml! {
                node_id = (MAX_HOSTS + number)
                store = store
            },
            Role::Agent => toml! {
                local_cache_bytes = "20GiB"
                isolation = { first_user_id = 1_900_000_000, user_ids = 30_000 }
            },
            _ => Table::from_iter(
                self.public_address
                    .clone()
                    .map(|address| ("public_address".to_owned(), address.into())),
            ),
        }
    }
}
