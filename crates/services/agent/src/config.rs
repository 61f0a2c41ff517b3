//! The configuration of `lakebed agent`.

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

/// The table `[agent]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of this agent, unique in the cluster. If unset, the host name is used.
    #[serde(default)]
    pub name: Option<String>,
    /// Directory for the files and logs of computes. Nothing in it needs to survive.
    pub data_dir: PathBuf,
    /// IP address and port for controllers and gateways. Keep it private: it gives access to the computes as a local client.
    pub listen: SocketAddr,
    /// IP address and port of the admin HTTP service. If unset, a free loopback port is used.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// The most computes that run at a time.
    #[serde(default = "default_max_computes")]
    pub max_computes: NonZeroU32,
    /// Directory of the Postgres binaries for branches of that major version. Other branches use the installed version.
    #[serde(default)]
    pub pg_bin: Option<PathBuf>,
    /// Operating system user for Postgres when lakebed runs as root. With `[agent.isolation]`, it is only the
    /// name that `peer` authentication sees.
    #[serde(default = "default_run_as")]
    pub run_as: String,
    /// Limit on the pages that each compute caches on local disk. If unset or `"auto"`, it is half of the
    /// space that its cache could take. `"none"` is no limit.
    #[serde(default)]
    pub local_cache_bytes: Option<NonZeroU64>,
    /// Encrypt each compute's local files under a random key that only the kernel keeps. Needs fscrypt.
    #[serde(default)]
    pub encrypt_scratch: bool,
    /// Postgres settings for every compute, such as `["shared_buffers=1GB"]`. Those of an endpoint override them.
    #[serde(default)]
    pub settings: Vec<String>,
}

/// Further keys of the table `[agent]`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AgentOptions {
    /// Limit on the cached pages that stay on local disk for all stopped computes, so that their next start is warm. 0 keeps
    /// none. If unset, it is `LAKEBED_KEPT_FILES_BYTES`, or a quarter of the space that they could take.
    pub kept_files_bytes: Option<u64>,
}

/// The default of [`AgentConfig::max_computes`].
pub fn default_max_computes() -> NonZeroU32 {
    const { NonZeroU32::new(100).unwrap() }
}

fn default_run_as() -> String {
    "postgres".to_owned()
}

/// The table `[agent.isolation]`. With it, each compute has its own user ID and no TCP port.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct IsolationConfig {
    /// Start of the range of user and group IDs for computes. Nothing else on the host may use the range, not even another
    /// agent: this one kills the processes of those users and deletes their temporary files.
    pub first_user_id: u32,
    /// Size of the range: more than `max_computes`, and at most 65536.
    pub user_ids: u32,
    /// Supplementary groups of every compute, by name or ID, for files that Postgres must read.
    pub groups: Vec<String>,
}

impl Default for IsolationConfig {
    fn default() -> IsolationConfig {
        IsolationConfig {
            // Above the ranges that systemd and `useradd` give to containers.
            first_user_id: 1_900_000_000,
            user_ids: 30_000,
            groups: Vec::new(),
        }
    }
}

impl IsolationConfig {
    /// The range and the IDs of the groups.
    ///
    /// # Errors
    /// This process is not root, an ID is taken, or a group does not exist.
    pub fn on_this_host(&self, max_computes: u32) -> anyhow::Result<(Range<u32>, Vec<u32>)> {
        ensure!(rustix::process::geteuid().is_root(), "the agent must run as root");
        let read =
            |path: &str| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        self.resolve(max_computes, read)
    }

    /// `read` returns the text of a file in `/etc`.
    fn resolve(
        &self,
        max_computes: u32,
        read: impl Fn(&str) -> String,
    ) -> anyhow::Result<(Range<u32>, Vec<u32>)> {
        // Copying passwords takes a further compute.
        ensure!(
            self.user_ids > max_computes && self.user_ids <= 65_536,
            "`user_ids` must be more than `max_computes` and at most 65536"
        );
        let ids = self.first_user_id..self.first_user_id.saturating_add(self.user_ids);
        let overlaps = |first: u32, count: u32| first < ids.end && ids.start < first.saturating_add(count);
        ensure!(
            ids.start >= 1000 && ids.end <= 1 << 31 && !overlaps(65_534, 2),
            "the user IDs must be between 1000 and 2147483647, and exclude 65534 and 65535"
        );
        let number = |line: &str, index| line.split(':').nth(index)?.parse::<u32>().ok();
        for file in ["/etc/passwd", "/etc/group", "/etc/subuid", "/etc/subgid"] {
            for line in read(file).lines() {
                let taken = match file.starts_with("/etc/sub") {
                    true => number(line, 1).zip(number(line, 2)),
                    false => number(line, 2).zip(Some(1)),
                };
                ensure!(
                    !taken.is_some_and(|(first, count)| overlaps(first, count)),
                    "`{}` in {file} has an ID in the range: choose another `first_user_id`",
                    line.split(':').next().unwrap_or_default()
                );
            }
        }
        let known = read("/etc/group");
        let group = |name: &String| {
            let line = known.lines().find(|line| line.split(':').next() == Some(name));
            let id = line.map_or_else(|| name.parse().ok(), |line| number(line, 2));
            let id = id.with_context(|| format!("there is no group `{name}` in /etc/group"))?;
            ensure!(
                id != 0 && !ids.contains(&id),
                "the group `{name}` belongs to root or a compute"
            );
            Ok(id)
        };
        let groups = self.groups.iter().map(group).collect::<anyhow::Result<_>>()?;
        Ok((ids, groups))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_must_be_large_enough_and_otherwise_unused() {
        let resolve = |text: &str| {
            let read = |file: &str| match file {
                "/etc/passwd" => "ann:x:1000:100::/:".to_owned(),
                "/etc/group" => "root:x:0:\nkeys:x:2000:".to_owned(),
                _ => "ann:100000:65536".to_owned(),
            };
            toml::from_str::<IsolationConfig>(text).unwrap().resolve(10, read)
        };
        let between = "first_user_id = 1001\nuser_ids = 999\ngroups = ['keys', '7']";
        assert_eq!(resolve(between).unwrap(), (1001..2000, vec![2000, 7]));
        for (text, reason) in [
            ("user_ids = 10", "max_computes"),
            ("user_ids = 65537", "at most"),
            ("first_user_id = 0", "between"),
            ("first_user_id = 60000", "exclude"),
            ("first_user_id = 4294967290", "between"),
            ("first_user_id = 1000", "/etc/passwd"),
            ("first_user_id = 1001", "/etc/group"),
            ("first_user_id = 165535", "/etc/subuid"),
            ("groups = ['key']", "no group"),
            ("groups = ['root']", "belongs to"),
            ("groups = ['1900000001']", "belongs to"),
        ] {
            let error = resolve(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
