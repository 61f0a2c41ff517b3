//! `lakebed certs`.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use lakebed_auth::Role;
use lakebed_auth::pki::Ca;
use lakebed_fs::atomic;
use lakebed_placement::Name;
use lakebed_transport::Security;
use lakebed_transport::security::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use serde_json::json;

use crate::cli::CertsArgs;

const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
const CA_KEY_FILE: &str = "ca.key";

#[derive(Debug, PartialEq, Eq)]
struct Holder {
    role: Role,
    name: Option<Name>,
    hosts: Vec<String>,
}

impl Holder {
    fn parse(text: &str) -> anyhow::Result<Holder> {
        let (who, hosts) = text
            .split_once('=')
            .map_or((text, None), |(who, hosts)| (who, Some(hosts)));
        let (role, name) = who
            .split_once(':')
            .map_or((who, None), |(role, name)| (role, Some(name)));
        let role: Role = role.parse().map_err(|_| {
            anyhow!(
                "the role must be controller, safekeeper, pageserver, agent, gateway, lake, admin or viewer"
            )
        })?;
        ensure!(
            !role.needs_tenant(),
            "the role {role} needs a token: see `lakebed token create`"
        );
        let hosts: Vec<String> = hosts
            .into_iter()
            .flat_map(|hosts| hosts.split(','))
            .map(|host| host.trim().trim_matches(['[', ']']).to_owned())
            .collect();
        ensure!(
            !role.is_node() || !hosts.is_empty(),
            "a node needs its host names: {who}=HOST[,HOST...]"
        );
        ensure!(role.is_node() || hosts.is_empty(), "only a node has host names");
        hosts.iter().try_for_each(|host| check_host(host))?;
        Ok(Holder {
            role,
            name: name.map(str::parse).transpose()?,
            hosts,
        })
    }

    fn directory(&self) -> String {
        self.name
            .as_ref()
            .map_or_else(|| self.role.to_string(), |name| format!("{}-{name}", self.role))
    }
}

pub fn check_host(host: &str) -> anyhow::Result<()> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label);
    ensure!(
        is_name || host.parse::<IpAddr>().is_ok(),
        "`{host}` is not a DNS name or an IP address; leave out any port"
    );
    Ok(())
}

/// As [`check_host`], for the name by which other hosts reach one.
pub fn check_reachable_host(name: &str) -> anyhow::Result<()> {
    check_host(name)?;
    ensure!(!name.starts_with('*'), "`{name}` names no single host");
    let address = name.parse::<IpAddr>().ok();
    ensure!(
        address.is_some() || !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.'),
        "`{name}` is not a valid IP address"
    );
    ensure!(
        address.is_none_or(|ip| !ip.is_unspecified()),
        "other hosts cannot reach `{name}`"
    );
    Ok(())
}

pub fn run(args: &CertsArgs, as_json: bool) -> anyhow::Result<()> {
    let holders = args
        .holders
        .iter()
        .map(|text| Holder::parse(text).with_context(|| format!("`{text}`")));
    let holders: Vec<Holder> = holders.collect::<anyhow::Result<_>>()?;
    let mut seen = BTreeSet::new();
    if let Some(twice) = holders.iter().find(|holder| !seen.insert(holder.directory())) {
        bail!(
            "{} is given twice; tell the holders apart as ROLE:NAME",
            twice.directory()
        );
    }
    let valid_for = Duration::from_secs(args.valid_for.into());
    ensure!(valid_for <= CA_LIFETIME, "--valid-for is at most ten years");
    let issuer = Issuer::open(&args.out, valid_for)?;
    for holder in holders {
        let directory = args.out.join(holder.directory());
        issuer.issue(
            &directory,
            holder.role,
            holder.name.as_ref().map(Name::as_str),
            &holder.hosts,
        )?;
        match as_json {
            true => println!(
                "{}",
                json!({ "role": holder.role, "name": holder.name, "hosts": holder.hosts, "directory": directory.to_string_lossy() })
            ),
            false => println!("{}", directory.display()),
        }
    }
    Ok(())
}

/// Writes directories of credentials.
pub struct Issuer {
    ca: Ca,
    /// The certificates to trust.
    bundle: String,
    directory: PathBuf,
    valid_for: Duration,
}

impl Issuer {
    /// Uses or makes the CA in the subdirectory `ca`.
    pub fn open(parent: &Path, valid_for: Duration) -> anyhow::Result<Issuer> {
        let is_new = !parent.join("ca").join(CA_FILE).exists();
        let issuer = Issuer::open_on_host(parent, valid_for)?;
        if is_new {
            eprintln!(
                "made a CA in {}; keep {CA_KEY_FILE} off the cluster's hosts",
                issuer.directory.display()
            );
        }
        Ok(issuer)
    }

    /// As [`Issuer::open`], for a CA that stays with its nodes.
    pub fn open_on_host(parent: &Path, valid_for: Duration) -> anyhow::Result<Issuer> {
        let directory = parent.join("ca");
        let (ca, bundle) = open_ca(&directory)?;
        Ok(Issuer {
            ca,
            bundle,
            directory,
            valid_for,
        })
    }

    pub fn issue(&self, into: &Path, role: Role, name: Option<&str>, hosts: &[String]) -> anyhow::Result<()> {
        let issued = self.ca.issue(role, name, hosts, self.valid_for)?;
        let files = [
            (CA_FILE, self.bundle.as_str()),
            (KEY_FILE, &issued.key),
            (CERTIFICATE_FILE, &issued.certificate),
        ];
        // A working certificate is not replaced by one that nobody would accept.
        let trial = self.directory.join("trial");
        write(&trial, &files)?;
        let usable = Security::client(&trial, None);
        fs::remove_dir_all(&trial)?;
        usable.with_context(|| {
            format!(
                "the CA in {} has expired or was not made by this command",
                self.directory.display()
            )
        })?;
        write(into, &files)
    }
}

/// The CA in a directory, which is made if there is none, and the certificates to trust.
fn open_ca(directory: &Path) -> anyhow::Result<(Ca, String)> {
    let (key, bundle) = (directory.join(CA_KEY_FILE), directory.join(CA_FILE));
    if !key.exists() && !bundle.exists() {
        let ca = Ca::generate()?.export(CA_LIFETIME)?;
        write(directory, &[(CA_KEY_FILE, &ca.key), (CA_FILE, &ca.certificate)])?;
    }
    let read =
        |path: &Path| fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()));
    let ca = Ca::from_key(&read(&key)?).with_context(|| format!("{} is not a private key", key.display()))?;
    Ok((ca, read(&bundle)?))
}

/// Writes files that only their owner can read.
pub fn write(directory: &Path, files: &[(&str, &str)]) -> anyhow::Result<()> {
    let written = fs::create_dir_all(directory).and_then(|()| {
        files.iter().try_for_each(|(name, content)| {
            atomic::replace_with_mode(&directory.join(name), content.as_bytes(), 0o600).map(drop)
        })
    });
    written.with_context(|| format!("cannot write to {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_are_parsed_and_mistakes_are_named() {
        let node = Holder::parse("agent:2=*.agent.svc, [::1]").unwrap();
        assert_eq!(
            (node.directory(), node.hosts),
            (
                "agent-2".to_owned(),
                vec!["*.agent.svc".to_owned(), "::1".to_owned()]
            )
        );
        for (text, expected) in [
            ("root", "the role must be"),
            ("compute", "needs a token"),
            ("controller", "needs its host names"),
            ("controller=a:7000", "leave out any port"),
            ("controller=a,", "not a DNS name"),
            ("admin=a", "only a node"),
            ("admin:../x", "name"),
        ] {
            let error = format!("{:#}", Holder::parse(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
