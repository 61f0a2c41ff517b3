//! Versions of the protocol between Lakebed's processes.
//!
//! Each node reports the range that it speaks in its heartbeat, and the leader answers with the newest version that all nodes
//! speak. A stored format or a message that an older node cannot handle belongs to a version, and is used only from then on.
//!
//! | version | adds |
//! |---|---|
//! | 1 | the first release |
//! | 2 | health in heartbeats, controller state format 4, folded term histories |
//! | 3 | objects in epochs; in use from the first recovery that moves any |
//! | 4 | branches of another Postgres version; in use while one exists |
//! | 5 | manifests of trimmed timelines, which the leader asks for once all nodes speak it |
//! | 6 | Postgres 19, which a build without that feature lacks; required from controller state format 12 |

use lakebed_types::PgVersion;

/// The newest version that this program speaks.
pub const PROTOCOL: u32 = match PgVersion::NEWEST.major() {
    ..=18 => TRIM_PROTOCOL,
    _ => POSTGRES_19_PROTOCOL,
};
/// The version that introduced controller state format 4.
pub const CLUSTER_PROTOCOL: u32 = 2;
/// The version that introduced epochs in object storage.
pub const EPOCH_PROTOCOL: u32 = 3;
/// The version that introduced branches of another Postgres version.
pub const BRANCH_VERSION_PROTOCOL: u32 = 4;
/// The version that introduced trimmed timelines.
pub const TRIM_PROTOCOL: u32 = 5;
/// The version that introduced Postgres 19.
pub const POSTGRES_19_PROTOCOL: u32 = 6;
/// The oldest.
pub const OLDEST_PROTOCOL: u32 = 1;

/// The newest version shared with a peer that speaks `oldest` to `newest`. Peers of version 1 send zeros.
pub fn negotiate(oldest: u32, newest: u32) -> Option<u32> {
    let shared = newest.clamp(1, PROTOCOL);
    (shared >= oldest.max(OLDEST_PROTOCOL)).then_some(shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_agree_on_the_newest_version_that_both_speak() {
        assert_eq!(negotiate(0, 0), Some(1));
        assert_eq!(negotiate(1, PROTOCOL + 5), Some(PROTOCOL));
        assert_eq!(negotiate(PROTOCOL + 1, PROTOCOL + 5), None);
    }
}
