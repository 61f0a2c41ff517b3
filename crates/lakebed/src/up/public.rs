//! `lakebed up --public`: certificates, and the isolation of computes.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_agent::computes::Common;
use lakebed_agent::config::IsolationConfig;
use lakebed_agent::endpoints::Agent;
use lakebed_agent::layout::{Public, UpDirectory};
use lakebed_auth::Role;
use lakebed_fs::atomic;
use lakebed_proto::v1;
use lakebed_transport::security::{CA_FILE, PUBLIC_FILES, check_public_certificate};

use crate::certs::{Issuer, check_reachable_host};
use crate::cli::UpArgs;
use crate::roles::NodeSettings;

const DAY: Duration = Duration::from_secs(86_400);
const LIFETIME: Duration = DAY.saturating_mul(90);
/// Each gateway port has its own user IDs, so two tiers of a host share none. They are above an agent's default.
const FIRST_USER_ID: u32 = 2_000_000_000;
const USER_IDS: u32 = 2048;

/// What the directory remembers, with what was typed in its place.
pub fn choose(directory: &Path, args: &UpArgs) -> anyhow::Result<Option<Public>> {
    let last = match args.public.as_deref() {
        Some("none") => return Ok(None),
        Some(_) if args.forget_options => None,
        _ => Public::read(directory)?,
    };
    let typed = args
        .public
        .as_ref()
        .map(|it| it.trim_matches(['[', ']']).to_ascii_lowercase());
    let Some(mut public) = last.or(typed.clone().map(Public::new)) else {
        return Ok(None);
    };
    public.host = typed.unwrap_or(public.host);
    check_reachable_host(&public.host).context("--public")?;
    ensure!(
        args.pg_port.is_none(),
        "--pg-port would admit clients without a password to a public tier: remove it, or add `--public none`"
    );
    public.listen = args.listen.and_then(|listen| listen.ip).or(public.listen);
    if let Some((certificate, key)) = args.tls_certificate.as_ref().zip(args.tls_key.as_ref()) {
        public.certificate = Some([absolute(certificate)?, absolute(key)?]);
    }
    if let Some([certificate, key]) = &public.certificate {
        let read = |path: &PathBuf| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
        check_public_certificate(&read(certificate)?, &read(key)?, &public.host)
            .map_err(anyhow::Error::msg)
            .with_context(|| {
                format!(
                    "cannot use {} with {} (`--public HOST --forget-options` returns to the directory's CA)",
                    certificate.display(),
                    key.display()
                )
            })?;
    }
    Ok(Some(public))
}

/// Issues every role's certificate, now and daily, and installs those of this process.
pub fn secure(directory: &UpDirectory, public: &Public) -> anyhow::Result<()> {
    let (path, host) = (directory.path.clone(), public.host.clone());
    issue(&path, &host)?;
    // This process creates tenants and is the agent, which only a controller's certificate allows together.
    let credentials = Public::credentials(&path).join(Role::Controller.to_string());
    for (index, name) in PUBLIC_FILES.into_iter().enumerate() {
        let link = credentials.join(name);
        if link.is_symlink() {
            fs::remove_file(&link)?;
        }
        if let Some(files) = &public.certificate {
            std::os::unix::fs::symlink(&files[index], &link)?;
        }
    }
    let node = NodeSettings {
        controllers: directory.layout.controllers(),
        advertise: None,
        zone: None,
        log_format: Default::default(),
        credentials: Some(credentials),
        tls: None,
    };
    node.secure(Role::Controller, (Ipv4Addr::LOCALHOST, 0).into())?;
    node.follow_trust(None);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(DAY);
            if let Err(error) = issue(&path, &host) {
                eprintln!("warning: cannot renew the certificates: {error:#}");
            }
        }
    });
    Ok(())
}

fn issue(directory: &Path, host: &str) -> anyhow::Result<()> {
    let credentials = Public::credentials(directory);
    let issuer = Issuer::open_on_host(&credentials, LIFETIME)?;
    let hosts = [host, "127.0.0.1", "localhost"].map(str::to_owned);
    for (role, hosts) in [
        (Role::Controller, &hosts[..]),
        (Role::Gateway, &hosts),
        (Role::Safekeeper, &hosts[1..]),
        (Role::Pageserver, &hosts[1..]),
        (Role::Lake, &hosts[1..]),
        (Role::Admin, &[]),
    ] {
        issuer.issue(&credentials.join(role.to_string()), role, None, hosts)?;
    }
    let ca = fs::read(credentials.join("ca").join(CA_FILE))?;
    atomic::replace_with_mode(&directory.join(CA_FILE), &ca, 0o644)?;
    Ok(())
}

/// An agent that isolates its computes, if this host allows it or has done so before.
pub fn agent(info: v1::AgentInfo, common: Common, gateway_port: u16) -> anyhow::Result<Arc<Agent>> {
    let mut isolation = IsolationConfig::default();
    isolation.first_user_id = FIRST_USER_ID + u32::from(gateway_port) * USER_IDS;
    isolation.user_ids = USER_IDS;
    Agent::with_isolation(info.clone(), common.clone(), Some(&isolation)).or_else(|error| {
        let users = common.directory.with_file_name("users");
        if fs::read_dir(&users).map_or(users.exists(), |mut all| all.next().is_some()) {
            let advice = format!(
                "computes were isolated before; to run them without, remove {}",
                users.display()
            );
            return Err(error.context(format!("{advice} and {}", common.directory.display())));
        }
        let agent = Agent::new(info, common)?;
        eprintln!(
            "warning: computes are not isolated ({}), so every user of this host, and a superuser of any branch, can open all branches",
            error.root_cause()
        );
        Ok(agent)
    })
}

/// Tells the operator what clients need.
pub fn describe(directory: &Path, public: &Public) {
    match &public.certificate {
        Some([certificate, _]) => eprintln!("certificate: {}", certificate.display()),
        None => eprintln!("CA for clients: {}", directory.join(CA_FILE).display()),
    }
    eprintln!(
        "this tier is public until `--public none`: `lakebed endpoint password main` prints a login, and \
         `lakebed token create NAME --role admin` a token for the console"
    );
}
