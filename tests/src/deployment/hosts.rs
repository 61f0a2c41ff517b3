//! A network namespace, a disk and a resolver for each node ([`Settings::hosts`](super::Settings::hosts)), and their faults.

use std::fs;
use std::io::Write;
use std::process::Command;

use lakebed_pgtest::run;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::Deployment;
use super::configuration::{ROLES, id_of, role_of};
use crate::sandbox;

/// Size of a host's disk, which is sparse. It leaves room beside a pageserver's default reserve.
pub(super) const DISK_BYTES: u64 = 4 << 30;
const LOCALHOST: &str = "127.0.0.1 localhost\n";

pub(super) fn host_name(name: &str) -> String {
    format!("{name}.test")
}

fn ip_address(name: &str) -> String {
    let role = ROLES.iter().position(|role| *role == role_of(name));
    let ordinal = id_of(name) % 100;
    assert!(ordinal < 10, "{name}: a role has at most nine hosts");
    format!("10.77.0.{}{ordinal}", role.expect("a role") + 1)
}

fn on(name: &str, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{name}")).arg(program);
    command
}

fn add_rule(name: &str, hook: &str, rule: &str) {
    run(on(name, "nft").arg(format!(
        "add table ip faults; add chain ip faults {hook} {{ type filter hook {hook} priority 0; }}; \
         add rule ip faults {hook} {rule}"
    )));
}

impl Deployment {
    /// Connects a new node's host to the bridge, and gives every resolver all names, which repairs a broken one.
    pub(super) fn add_host(&self, name: &str) {
        for arguments in [
            format!("netns add {name}"),
            format!("link add to-{name} up master hub type veth peer name eth0 netns {name}"),
            format!("-n {name} address add {}/24 dev eth0", ip_address(name)),
            format!("-n {name} link set eth0 up"),
            format!("-n {name} link set lo up"),
        ] {
            run(Command::new("ip").args(arguments.split(' ')));
        }
        let mut table = format!("{LOCALHOST}{} {}\n", sandbox::ADDRESS, sandbox::NAME);
        for node in self.nodes.keys() {
            table += &format!("{} {}\n", ip_address(node), host_name(node));
        }
        let files = self.nodes.keys().map(|node| self.path(&format!("{node}.hosts")));
        for path in files.chain(["/run/hosts".into()]) {
            // Appending, because a running node must not see a truncated file.
            let known = fs::read_to_string(&path).unwrap_or_default();
            let new: String = table
                .split_inclusive('\n')
                .filter(|line| !known.contains(line))
                .collect();
            let file = fs::File::options().create(true).append(true).open(path);
            file.and_then(|mut file| file.write_all(new.as_bytes()))
                .expect("a hosts file");
        }
    }

    /// A command that executes its arguments on a node's host.
    pub(super) fn launcher(&self, name: &str) -> Command {
        let mut command = on(name, "unshare");
        command
            .args([
                "--mount",
                "sh",
                "-c",
                r#"mount --bind "$0" /etc/hosts && exec "$@""#,
            ])
            .arg(self.path(&format!("{name}.hosts")))
            .env("LAKEBED_FAULTS_DISK", self.path(name));
        command
    }

    /// Drops the packets of old and new connections to a node. Those that it opens still work.
    pub fn drop_incoming(&self, name: &str) {
        add_rule(
            name,
            "input",
            &format!("iifname eth0 tcp dport {} drop", self.nodes[name].port),
        );
    }

    /// Drops the packets of old and new connections from a node's host to these peers. Those that the peers open still work.
    pub fn drop_outgoing(&self, name: &str, peers: &[String]) {
        for peer in peers {
            self.drop_outgoing_to_port(name, self.nodes[peer].port);
        }
    }

    /// As [`Deployment::drop_outgoing`], for any server: a port from `free_port` is unique among all hosts.
    pub fn drop_outgoing_to_port(&self, name: &str, port: u16) {
        add_rule(name, "output", &format!("oifname eth0 tcp dport {port} drop"));
    }

    /// Makes every lookup on a node's host fail, and resets the connections that it has opened, so that it needs one.
    pub fn break_resolver(&self, name: &str) {
        fs::write(self.path(&format!("{name}.hosts")), LOCALHOST).expect("a hosts file");
        let filter = format!("src {} sport != {}", ip_address(name), self.nodes[name].port);
        for socket in run(on(name, "ss").args(["-Htn", &filter])).lines() {
            let local = socket.split_whitespace().find_map(|field| field.rsplit_once(':'));
            let (_, port) = local.expect("a local address");
            add_rule(
                name,
                "output",
                &format!("oifname eth0 tcp sport {port} reject with tcp reset"),
            );
        }
    }

    /// Bytes that a node has received on its open connections with a peer.
    pub fn bytes_received(&self, name: &str, peer: &str) -> u64 {
        run(on(name, "ss").args(["-Htni", "dst", &ip_address(peer)]))
            .split_whitespace()
            .filter_map(|field| field.strip_prefix("bytes_received:")?.parse::<u64>().ok())
            .sum()
    }

    /// Takes the space that is free on a node's disk now. Unlike `SmallDisk::fill`, it writes nothing and so needs no memory.
    pub fn fill_disk(&self, name: &str) {
        assert!(self.settings.hosts && self.nodes[name].disk.is_some());
        let mut options = fs::File::options();
        let ballast = options
            .create(true)
            .append(true)
            .open(self.path(name).join("ballast"));
        // ext4 keeps what it has allocated when the space runs out.
        let result = fallocate(ballast.expect("a file"), FallocateFlags::empty(), 0, DISK_BYTES);
        assert_eq!(result, Err(Errno::NOSPC));
    }

    /// Aborts the journal of a node's file system, as an I/O error does. Every later write fails.
    pub fn fail_disk(&self, name: &str) {
        assert!(self.settings.hosts && self.nodes[name].disk.is_some());
        run(Command::new("mount")
            .args(["-o", "remount,abort,errors=remount-ro"])
            .arg(self.path(name)));
        fs::write(self.path(name).join("probe"), "x").expect_err("a failed disk");
    }
}
