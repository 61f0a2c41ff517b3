//! Whether a branch's compute may act on other systems, and the settings that keep it from doing so.
//!
//! A branch inherits its parent's subscriptions, standby names and scheduled jobs. Running them would consume changes
//! that are meant for the parent, wait for its standbys and repeat its jobs.

use lakebed_control_client::branch::Branch;
use lakebed_page_client::configuration::is_active;
use lakebed_proto::v1;
use serde::Serialize;

/// See the module header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Isolation {
    /// Subscriptions, synchronous standbys and extensions' background workers are held off.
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

/// The settings of an isolated primary.
pub(crate) fn held_off(major: u32) -> Vec<(&'static str, &'static str)> {
    let mut settings = vec![
        ("max_logical_replication_workers", "0"),
        ("synchronous_standby_names", ""),
    ];
    if major >= 17 {
        settings.push(("synchronized_standby_slots", ""));
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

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
