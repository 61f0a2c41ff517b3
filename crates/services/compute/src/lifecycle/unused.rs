//! Starting a compute without taking the branch from another one.
//!
//! A compute that starts wins a higher term and so fences the one before it, which is what an operator wants who starts it by hand. A
//! machine that starts it again, after a reboot or since nobody answered, does not know whether another has taken its place
//! meanwhile. So with `if_unused` safekeepers are asked first whether somebody writes to the branch. Two that start at the same
//! moment both find it unused; then the later one fences the other, which ends and finds it used.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::future::join_all;
use lakebed_control_client::branch::Branch;
use lakebed_control_client::unanswered::Unanswered;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert};
use lakebed_quorum::membership::Membership;
use lakebed_types::NodeId;
use tokio::time::Instant;

use crate::config::default_lease_ms;

/// Safekeepers take so long, and some more, to notice that a machine is gone on which a compute ran.
const STILL_USED: Duration = Duration::from_secs(30);
/// How long it may take until they agree.
const UNCLEAR: Duration = Duration::from_secs(60);
/// How long one answer may take.
const PATIENCE: Duration = Duration::from_secs(2);
/// Pause before they are asked again.
const RETRY: Duration = Duration::from_millis(500);

/// Returns when nobody writes to the branch, as far as a quorum of its safekeepers can tell.
///
/// # Errors
/// Somebody goes on writing, or too few safekeepers answer ([`Unanswered`]).
pub async fn wait(branch: &Branch) -> anyhow::Result<()> {
    wait_with_lease(branch, default_lease_ms()).await
}

/// As [`wait`], for computes with this `lease_ms`.
pub(crate) async fn wait_with_lease(branch: &Branch, lease_ms: u64) -> anyhow::Result<()> {
    let stale = stale_after(lease_ms);
    let began = Instant::now();
    let mut since = (Seen::Unknown, began);
    loop {
        let asked = branch.safekeepers.iter();
        let said = join_all(asked.map(|(node, address)| ask(branch, *node, address))).await;
        let said: BTreeMap<NodeId, u32> = said.into_iter().flatten().collect();
        let seen = Seen::of(&branch.membership, &said);
        if seen != since.0 {
            since = (seen, Instant::now());
        }
        let lasted = since.1.elapsed();
        match seen {
            Seen::Unused => return Ok(()),
            Seen::ByFew if lasted >= stale => return Ok(()),
            Seen::Used if lasted >= STILL_USED => bail!(
                "a compute, a wal-client or `lakebed safekeepers finish` runs on branch {}: stop it first, or start this one without `if_unused`",
                branch.name
            ),
            _ if began.elapsed() >= UNCLEAR.max(2 * stale) => {
                let error = anyhow!(
                    "cannot determine whether a compute runs on branch {}: too few safekeepers respond, or their \
                     responses keep changing",
                    branch.name
                );
                return Err(error.context(Unanswered));
            }
            _ => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// When a minority's report of a writer is stale: a live one has regained its quorum or lost its lease by then. Its lease is
/// not known here, so this assumes the longer of our own and the default.
fn stale_after(lease_ms: u64) -> Duration {
    Duration::from_millis(lease_ms.max(default_lease_ms())) + PATIENCE
}

/// What safekeepers say together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// Somebody writes through a quorum.
    Used,
    /// Somebody is connected to some, but to none of a quorum, without which nothing can be committed: who is just connecting
    /// will be there soon, and one whose disk hangs does not notice that somebody is gone.
    ByFew,
    /// Nobody writes.
    Unused,
    /// Too few say the same.
    Unknown,
}

impl Seen {
    /// `said` is how many write through each that answers.
    fn of(membership: &Membership, said: &BTreeMap<NodeId, u32>) -> Seen {
        let says = |what: fn(u32) -> bool| {
            membership.is_quorum(|node| said.get(&node).is_some_and(|proposers| what(*proposers)))
        };
        let by_some = said.values().any(|proposers| *proposers > 0);
        match (says(|proposers| proposers > 0), says(|proposers| proposers == 0)) {
            (true, _) => Seen::Used,
            (_, true) if by_some => Seen::ByFew,
            (_, true) => Seen::Unused,
            _ => Seen::Unknown,
        }
    }
}

/// How many write to the branch through this safekeeper. `None`: it does not say.
async fn ask(branch: &Branch, node: NodeId, address: &str) -> Option<(NodeId, u32)> {
    let asked = async {
        let mut client = SafekeeperClient::new(connect(address).await.ok()?);
        let name = convert::timeline_ref(branch.tenant, branch.timeline);
        let status = client.get_timeline_status(name).await.ok()?.into_inner();
        Some((node, status.proposers))
    };
    tokio::time::timeout(PATIENCE, asked).await.ok()?
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lakebed_types::Generation;

    use super::*;

    #[test]
    fn a_minority_is_believed_for_longer_than_the_lease() {
        for (own_ms, writer_ms) in [(1000, default_lease_ms()), (120_000, 120_000)] {
            assert!(stale_after(own_ms) > Duration::from_millis(writer_ms));
        }
    }

    #[test]
    fn who_writes_is_connected_to_some_of_every_quorum() {
        let membership = Membership {
            generation: Generation(1),
            old: BTreeSet::from([1, 2, 3].map(NodeId)),
            new: None,
        };
        // What 1, 2 and 3 say.
        let table = [
            ([Some(0), Some(0), Some(0)], Seen::Unused),
            ([Some(0), None, Some(0)], Seen::Unused),
            ([Some(0), None, None], Seen::Unknown),
            ([None, None, None], Seen::Unknown),
            ([Some(1), Some(1), Some(0)], Seen::Used),
            ([Some(1), None, Some(0)], Seen::Unknown),
            ([Some(1), None, None], Seen::Unknown),
            ([Some(1), Some(1), None], Seen::Used),
            ([Some(1), Some(0), Some(0)], Seen::ByFew),
        ];
        for (said, expected) in table {
            let answers = (1..).map(NodeId).zip(said);
            let answers = answers.filter_map(|(node, said)| Some((node, said?))).collect();
            assert_eq!(Seen::of(&membership, &answers), expected, "{said:?}");
        }
    }
}
