//! `lakebed configure`: a directory for each host, with its certificates, its configuration and a script that installs them.

mod plan;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use lakebed_auth::Role;
use serde_json::json;

use crate::certs::{Issuer, write};
use plan::Plan;

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
const WRAPPING_KEY: &str = "mask.key";

#[derive(Debug, Args)]
pub struct ConfigureArgs {
    /// `HOST[=ZONE]`: a DNS name or IP address, and its availability zone or rack. The first three run the controllers.
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<String>,
    /// Bucket and prefix: s3://, gs:// or az://.
    #[arg(long, value_name = "URL")]
    store: String,
    /// Directory for the CA, an administrator's certificate and the hosts' files.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Address of the gateways in connection strings, such as a load balancer. Default: their own.
    #[arg(long, value_name = "HOST:PORT")]
    public_address: Option<String>,
}

pub fn run(args: &ConfigureArgs, as_json: bool) -> anyhow::Result<()> {
    let plan = Plan::new(&args.hosts, &args.store, args.public_address.as_deref())?;
    let (hosts, admin) = (args.out.join("hosts"), args.out.join("admin"));
    check_earlier_run(&plan, &args.out)?;
    let wrapping_key = wrapping_key(&plan, &args.out)?;
    let issuer = Issuer::open(&args.out, CERTIFICATE_LIFETIME)?;
    issuer.issue(&admin, Role::Admin, None, &[])?;
    for host in &plan.hosts {
        let (directory, name) = (hosts.join(&host.name), host.number.to_string());
        for (role, text) in plan.files(host) {
            let credentials = directory.join(format!("credentials/{role}"));
            issuer.issue(&credentials, role, Some(&name), std::slice::from_ref(&host.name))?;
            write(&directory, &[(&format!("{role}.toml"), &text)])?;
            if role == Role::Controller {
                write(&directory, &[(WRAPPING_KEY, &wrapping_key)])?;
            }
        }
        let identity = format!("{}\n", host.name);
        write(
            &directory,
            &[
                ("identity", &identity),
                ("install.sh", include_str!("configure/install.sh")),
            ],
        )?;
    }
    let connect = format!("lakebed://{}", plan.controllers().join(","));
    let (hosts, admin) = (hosts.to_string_lossy(), admin.to_string_lossy());
    match as_json {
        true => println!(
            "{}",
            json!({ "hosts": hosts, "connect": connect, "credentials": admin })
        ),
        false => println!(
            "Copy each directory in {hosts} to its host, and run `bash install.sh` there as root.\n\
             Back up {}: masking needs it after a recovery.\nconnect: {connect}\ncredentials: {admin}",
            args.out.join(WRAPPING_KEY).display()
        ),
    }
    Ok(())
}

/// The key that wraps mask keys. It is created once, and kept apart from the certificates, which are replaced.
fn wrapping_key(plan: &Plan, out: &Path) -> anyhow::Result<String> {
    let path = out.join(WRAPPING_KEY);
    if !path.try_exists()? {
        for host in &plan.hosts {
            let copy = out.join("hosts").join(&host.name).join(WRAPPING_KEY);
            ensure!(
                !copy.exists(),
                "{} is missing: restore it from {}",
                path.display(),
                copy.display()
            );
        }
        fs::create_dir_all(out)
            .and_then(|()| lakebed_keys::file::create(&path))
            .with_context(|| format!("cannot create {}", path.display()))?;
    }
    let key = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(
        !key.is_empty(),
        "{} is empty: restore or remove it",
        path.display()
    );
    Ok(key)
}

/// Node IDs follow the order of the hosts and must never change, so a later run can only append hosts.
fn check_earlier_run(plan: &Plan, out: &Path) -> anyhow::Result<()> {
    const ADVICE: &str = "repeat the earlier command, with any new hosts at its end, and make other changes on the hosts; if none is \
         installed yet, use a new --out directory";
    let hosts = out.join("hosts");
    if !hosts.exists() {
        return Ok(());
    }
    ensure!(
        out.join("ca").exists(),
        "{} has hosts but no CA: put the directory `ca` back",
        out.display()
    );
    for entry in fs::read_dir(&hosts).with_context(|| format!("cannot read {}", hosts.display()))? {
        let directory = entry?.path();
        if !directory.is_dir() {
            continue;
        }
        let host = plan.hosts.iter().find(|host| directory.ends_with(&host.name));
        let host = host.with_context(|| {
            format!(
                "{} is of a host that is not listed: {ADVICE}",
                directory.display()
            )
        })?;
        for (role, text) in plan.files(host) {
            let path = directory.join(format!("{role}.toml"));
            ensure!(
                !path.exists() || fs::read_to_string(&path)? == text,
                "{} would change: {ADVICE}",
                path.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lakebed_controller::ControllerConfig;
    use lakebed_daemon::read_config;
    use lakebed_pageserver::config::PageserverConfig;
    use lakebed_safekeeper::SafekeeperConfig;
    use lakebed_transport::Security;
    use lakebed_transport::security::Mode;

    use super::*;

    const STORE: &str = "s3://bucket/a'\"b?region=r&endpoint=http://127.0.0.1:1";

    fn configure(out: &Path, hosts: &str, store: &str) -> anyhow::Result<()> {
        let args = ConfigureArgs {
            hosts: hosts.split(' ').map(str::to_owned).collect(),
            store: store.to_owned(),
            out: out.to_owned(),
            public_address: Some("db.example:6432".to_owned()),
        };
        run(&args, false)
    }

    #[test]
    fn the_files_are_configurations_whose_certificates_fit() {
        let out = tempfile::tempdir().unwrap();
        configure(out.path(), "a=x b=y 2001:db8::1=z", STORE).unwrap();
        configure(out.path(), "a=x b=y 2001:db8::1=z d=x", STORE).unwrap();
        let path = |file: &str| out.path().join("hosts/2001:db8::1").join(file);
        let (_, controller) =
            read_config::<ControllerConfig>(&path("controller.toml"), "controller").unwrap();
        assert_eq!(controller.peers, ["a:7000", "b:7000", "[2001:db8::1]:7000"]);
        let (_, pageserver) =
            read_config::<PageserverConfig>(&path("pageserver.toml"), "pageserver").unwrap();
        assert_eq!(pageserver.store, STORE);
        read_config::<lakebed_gateway::GatewayConfig>(&path("gateway.toml"), "gateway").unwrap();
        assert!(
            crate::roles::agent::read(&path("agent.toml"))
                .unwrap()
                .2
                .is_some()
        );
        let (node, _) = read_config::<SafekeeperConfig>(&path("safekeeper.toml"), "safekeeper").unwrap();
        let security =
            Security::node(&path("credentials/safekeeper"), Role::Safekeeper, Mode::Require).unwrap();
        security.check_address(&node.advertise.unwrap()).unwrap();
        assert!(path("../d/agent.toml").exists() && !path("../d/controller.toml").exists());
    }

    #[test]
    fn the_controllers_share_a_wrapping_key_that_never_changes() {
        let out = tempfile::tempdir().unwrap();
        let key = |directory: &str| fs::read(out.path().join(directory).join(WRAPPING_KEY)).ok();
        configure(out.path(), "a b c", STORE).unwrap();
        let first = key("").unwrap();
        configure(out.path(), "a b c d", STORE).unwrap();
        fs::remove_file(out.path().join(WRAPPING_KEY)).unwrap();
        let error = configure(out.path(), "a b c d", STORE).unwrap_err();
        assert!(error.to_string().contains("restore it from"), "{error}");
        for host in ["hosts/a", "hosts/b", "hosts/c"] {
            assert_eq!(key(host).unwrap(), first);
        }
        assert_eq!(key("hosts/d"), None);
    }

    #[test]
    fn mistakes_are_named_and_change_nothing() {
        let out = tempfile::tempdir().unwrap();
        configure(out.path(), "a b c d", STORE).unwrap();
        let key = || fs::read(out.path().join("admin/tls.key")).unwrap();
        let before = key();
        for (hosts, store, expected) in [
            ("a b", STORE, "3 to 100 hosts"),
            ("a b A", STORE, "twice"),
            ("a b c:7000", STORE, "leave out any port"),
            ("a b ..", STORE, "not a DNS name"),
            ("a b 10.0.0.300", STORE, "not a valid IP address"),
            ("a b LocalHost", STORE, "cannot reach"),
            ("a b 0.0.0.0", STORE, "cannot reach"),
            ("a=x b c", STORE, "every host a zone"),
            ("a=x b=x c=y d=z", STORE, "different zones first"),
            ("a b c d", "file:///data", "s3://"),
            ("a b c d", "s3://key:secret@bucket", "environment"),
            ("a b c e", STORE, "not listed"),
            ("a b c e d", STORE, "would change"),
            ("a b c d", &STORE.replace("bucket", "other"), "would change"),
        ] {
            let error = format!("{:#}", configure(out.path(), hosts, store).unwrap_err());
            assert!(error.contains(expected), "{hosts}: {error}");
        }
        assert_eq!(key(), before);
    }
}
