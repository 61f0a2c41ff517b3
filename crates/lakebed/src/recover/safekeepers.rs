//! What running safekeepers hold of a timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use lakebed_placement::recovery::MembershipSearch;
use lakebed_placement::{SafekeeperSet, State, TimelineState};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_types::{Generation, Lsn, NodeId};

use super::Name;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The safekeepers cannot be trusted. That concerns all their tenants, so it ends the recovery.
#[derive(Debug, thiserror::Error)]
pub enum Untrusted {
    #[error(
        "none of its safekeepers answered that it has the branch; run this command where it can reach them, and check that their disks are no old copies"
    )]
    Silent,
    #[error("too few of its safekeepers answered to tell which are its members; start {0}")]
    TooFew(String),
    #[error(
        "object storage reaches {stored}, but the safekeepers, or most of them, only {held}. If their disks are old copies, such as snapshots, move their data directories aside and restart them empty; otherwise start the other safekeepers"
    )]
    Behind { stored: Lsn, held: Lsn },
}

/// A timeline that is intact on its safekeepers.
pub struct Held {
    pub commit: Lsn,
    /// Earlier WAL is only in the archive.
    pub local_start: Lsn,
    pub membership: SafekeeperSet,
}

/// What a safekeeper has of a timeline; none if it has nothing or does not answer.
pub async fn timeline_status(address: &str, name: Name) -> Option<v1::SafekeeperTimelineStatus> {
    ask(address, name).await?
}

/// None if the safekeeper does not say whether it has the timeline.
async fn ask(address: &str, (tenant, timeline): Name) -> Option<Option<v1::SafekeeperTimelineStatus>> {
    let call = async {
        let mut client = SafekeeperClient::new(connect(address).await.ok()?);
        match client
            .get_timeline_status(convert::timeline_ref(tenant, timeline))
            .await
        {
            Ok(status) => Some(Some(status.into_inner())),
            Err(status) => (status.code() == tonic::Code::NotFound).then_some(None),
        }
    };
    tokio::time::timeout(TIMEOUT, call).await.ok()?
}

fn membership_of(status: &v1::SafekeeperTimelineStatus) -> Option<SafekeeperSet> {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    status.membership.as_ref().map(|members| SafekeeperSet {
        generation: Generation(members.generation),
        current: nodes(&members.current),
        next: (!members.next.is_empty()).then(|| nodes(&members.next)),
    })
}

/// Asks a timeline's safekeepers, which must have all that object storage had `stored` before this call.
pub async fn held(state: &State, name: Name, stored: Lsn) -> anyhow::Result<Held> {
    let known = &state.tenants[&name.0].timelines[&name.1];
    let (mut search, mut answers) = (MembershipSearch::new(known), BTreeMap::new());
    while let Some(round) = search.next_round() {
        let ask = async |node| Some((node, ask(state.address(node)?, name).await?));
        let round = futures::future::join_all(round.into_iter().map(ask)).await;
        for (node, status) in round.into_iter().flatten() {
            let members = |status| membership_of(status).unwrap_or_else(|| known.safekeepers.clone());
            search.answer(node, status.as_ref().map(members));
            answers.extend(status.map(|status| (node, status)));
        }
    }
    ensure!(
        !answers.is_empty() || known.state == TimelineState::Creating,
        Untrusted::Silent
    );
    let membership = search.finish().map_err(|silent| {
        let ids: Vec<String> = silent.iter().map(NodeId::to_string).collect();
        Untrusted::TooFew(ids.join(", "))
    })?;
    // A timeline that is not loaded, as for lack of its key, reports no end.
    let loaded = || answers.iter().filter(|(_, status)| status.flush_lsn > 0);
    let ends = loaded()
        .map(|(node, status)| (*node, Lsn(status.flush_lsn)))
        .collect();
    check_ends(&membership, &ends, stored)?;
    Ok(Held {
        commit: answers
            .values()
            .map(|status| Lsn(status.commit_lsn))
            .fold(known.start_lsn, Lsn::max),
        local_start: loaded()
            .map(|(_, status)| Lsn(status.truncate_lsn))
            .min()
            .unwrap_or(Lsn::INVALID),
        membership,
    })
}

/// What is `stored` was committed, so every quorum has a member that holds it.
fn check_ends(members: &SafekeeperSet, ends: &BTreeMap<NodeId, Lsn>, stored: Lsn) -> Result<(), Untrusted> {
    let is_behind = |node| ends.get(&node).is_some_and(|end| *end < stored);
    match ends.values().copied().filter(|end| *end < stored).max() {
        Some(held) if members.is_quorum(is_behind) || ends.keys().copied().all(is_behind) => {
            Err(Untrusted::Behind { stored, held })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_minority_may_be_behind_the_store() {
        let members = SafekeeperSet {
            generation: Generation(1),
            current: [1, 2, 3].map(NodeId).into(),
            next: None,
        };
        let is_trusted = |ends: &[u64]| {
            let ends = (1..).map(NodeId).zip(ends.iter().copied().map(Lsn)).collect();
            check_ends(&members, &ends, Lsn(5)).is_ok()
        };
        assert!(is_trusted(&[5, 6, 4]) && is_trusted(&[5, 4]));
        assert!(!is_trusted(&[6, 4, 4]) && !is_trusted(&[4]));
    }
}
