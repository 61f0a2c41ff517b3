//! Whether a branch's compute may act on other systems, and the settings that keep it from doing so.
//!
//! A branch inherits its parent's subscriptions, standby names and scheduled jobs. Running them would consume changes
//! that are meant for the parent, wait for its standbys and repeat its jobs.

use std::path::Path;

use lakebed_control_client::branch::Branch;
use lakebed_page_client::configuration::is_active;
use lakebed_proto::v1;
use serde::Serialize;

/// See the module header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Isolation {
    /// Subscriptions, synchronous standbys and schedulers are held off.
    pub isolated: bool,
    /// Inherited replication slots that the branch's first compute dropped.
    pub dropped_slots: Vec<String>,
}

impl Isolation {
    /// Decides from what the pageserver has stored.
    pub fn of(branch: &Branch, stored: &v1::BranchConfiguration) -> Isolation {
        Isolation {
            isolated: !is_active(short_name(branch), stored),
            dropped_slots: stored.dropped_slots.clone(),
        }
    }
}

/// The name of a branch without its tenant.
pub fn short_name(branch: &Branch) -> &str {
    branch.name.rsplit('/').next().unwrap_or_default()
}

/// Preloaded library, setting and value.
const SCHEDULERS: [(&str, &str, &str); 3] = [
    ("pg_cron", "cron.launch_active_jobs", "off"),
    ("timescaledb", "timescaledb.max_background_workers", "0"),
    ("pg_partman_bgw", "pg_partman_bgw.dbname", ""),
];

/// The settings of an isolated compute with this `shared_preload_libraries`.
pub(crate) fn held_off(major: u32, preloaded: &str) -> Vec<(&'static str, &'static str)> {
    let mut settings = vec![
        ("max_logical_replication_workers", "0"),
        ("synchronous_standby_names", ""),
    ];
    if major >= 17 {
        settings.push(("synchronized_standby_slots", ""));
    }
    let schedulers = SCHEDULERS
        .iter()
        .filter(|(library, ..)| preloaded.contains(library));
    settings.extend(schedulers.map(|&(_, name, value)| (name, value)));
    settings
}

/// Whether `preloaded` has a pg_cron that is not known to have `cron.launch_active_jobs`.
pub(crate) fn has_old_cron(preloaded: &str, pg_bin: &Path) -> bool {
    let is_old_cron = |entry: &str| {
        let name = entry.trim().trim_matches('"').trim_start_matches("$libdir/");
        let has_switch = |directory: &&str| {
            let library = std::fs::read(pg_bin.join(directory).join(name).with_extension("so"));
            String::from_utf8_lossy(&library.unwrap_or_default()).contains("cron.launch_active_jobs")
        };
        name.contains("pg_cron")
            && !["../lib", "../lib/postgresql", "../lib64/pgsql"]
                .iter()
                .any(has_switch)
    };
    preloaded.split(',').any(is_old_cron)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pg_cron_that_cannot_be_paused_is_recognized() {
        let home = tempfile::tempdir().unwrap();
        let (bin, lib) = (home.path().join("bin"), home.path().join("lib"));
        std::fs::create_dir(&bin).unwrap();
        std::fs::create_dir(&lib).unwrap();
        assert!(!has_old_cron("a", &bin));
        assert!(has_old_cron("pg_cron", &bin));
        for (strings, expected) in [("cron.host", true), ("cron.launch_active_jobs", false)] {
            std::fs::write(lib.join("pg_cron.so"), strings).unwrap();
            assert_eq!(has_old_cron("a, \"$libdir/pg_cron\",b", &bin), expected);
        }
    }

    #[test]
    fn only_the_original_or_an_activated_branch_is_active() {
        // Name, branched, ran before isolation existed, activated as, expected.
        let table = [
            ("main", false, false, None, true),
            ("main", false, true, Some(""), false),
            ("main", true, false, None, false),
            ("main-before", false, true, None, false),
            ("dev", true, false, None, false),
            ("dev", true, true, None, true),
            ("dev", true, false, Some("dev"), true),
            ("dev-before", true, true, Some("dev"), false),
        ];
        for (name, branched, predates_isolation, activated_as, expected) in table {
            let stored = v1::BranchConfiguration {
                branched,
                predates_isolation,
                activated_as: activated_as.map(str::to_owned),
                ..Default::default()
            };
            assert_eq!(is_active(name, &stored), expected, "{name}: {stored:?}");
        }
    }
}
