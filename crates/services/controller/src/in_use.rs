//! Whether a compute, or another proposer, is connected to the safekeepers of a timeline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use lakebed_placement::{State, Timeline};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, NodeId, TenantId, Term, TimelineId};

use crate::nodes::Nodes;
use crate::reconciler::PEER_PATIENCE;

/// Longer than a compute's default lease, within which it may regain its quorum.
const STALE_AFTER: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(250);

/// Who is to be asked, taken from the state before any of them is.
pub(crate) struct Members {
    name: v1::TimelineRef,
    set: lakebed_placement::SafekeeperSet,
    addresses: Vec<(NodeId, String)>,
}

impl Members {
    pub fn of(state: &State, tenant: TenantId, (id, timeline): (TimelineId, &Timeline)) -> Members {
        let set = timeline.safekeepers.clone();
        let address = |node: NodeId| Some((node, state.address(node)?.to_owned()));
        Members {
            name: convert::timeline_ref(tenant, id),
            addresses: set.members().into_iter().filter_map(address).collect(),
            set,
        }
    }

    pub fn find(state: &State, tenant: TenantId, id: TimelineId) -> Option<Members> {
        let timeline = state.tenants.get(&tenant)?.timelines.get(&id)?;
        Some(Members::of(state, tenant, (id, timeline)))
    }

    /// Whether a quorum has a proposer, as soon as a quorum agrees. None if none does.
    pub async fn have_writer(&self, nodes: &Nodes) -> Option<bool> {
        self.writer_and_term(nodes)
            .await
            .map(|(has_writer, _)| has_writer)
    }

    /// As [`Members::have_writer`], with the highest term reported. No writer that was elected before has a higher one.
    pub async fn writer_and_term(&self, nodes: &Nodes) -> Option<(bool, Term)> {
        let ask = |(node, address): &(NodeId, String)| {
            let (node, address, request) = (*node, address.clone(), self.name.clone());
            async move {
                let call = async |channel| SafekeeperClient::new(channel).get_timeline_status(request).await;
                (node, nodes.call(&address, PEER_PATIENCE, call).await)
            }
        };
        let (mut asked, mut said) = (
            self.addresses.iter().map(ask).collect::<FuturesUnordered<_>>(),
            BTreeMap::new(),
        );
        let mut term = Term(0);
        while let Some((node, answer)) = asked.next().await {
            let Ok(status) = answer else { continue };
            term = term.max(Term(status.term));
            said.insert(node, status.proposers > 0);
            let agreed = [true, false]
                .into_iter()
                .find(|used| self.set.is_quorum(|node| said.get(&node) == Some(used)));
            if let Some(has_writer) = agreed {
                return Some((has_writer, term));
            }
        }
        None
    }

    /// Whether a quorum stays without a proposer for [`STALE_AFTER`]. A safekeeper whose disk hangs goes on reporting one that
    /// has left.
    pub async fn stay_without_writer(&self, nodes: &Nodes) -> bool {
        let began = Instant::now();
        while self.have_writer(nodes).await == Some(false) {
            if began.elapsed() >= STALE_AFTER {
                return true;
            }
            tokio::time::sleep(POLL).await;
        }
        false
    }

    /// The highest commit LSN, if a quorum responds and none has a proposer.
    pub async fn final_lsn(&self, nodes: &Nodes) -> Option<Lsn> {
        self.commit_unless_written(nodes).await.ok()?
    }

    /// True when one of them has a proposer, false when a quorum has none: a compute is connected to more than the others.
    ///
    /// # Errors
    /// Too few answer to tell; what each said.
    pub async fn have_proposer(&self, nodes: &Nodes) -> Result<bool, String> {
        Ok(self.commit_unless_written(nodes).await?.is_none())
    }

    async fn commit_unless_written(&self, nodes: &Nodes) -> Result<Option<Lsn>, String> {
        let asked = self.addresses.iter().map(async |(node, address)| {
            let request = self.name.clone();
            let said = nodes.call(address, PEER_PATIENCE, async |channel| {
                SafekeeperClient::new(channel).get_timeline_status(request).await
            });
            (*node, said.await)
        });
        let said = join_all(asked).await;
        let statuses = || said.iter().filter_map(|(_, status)| status.as_ref().ok());
        if statuses().any(|status| status.proposers > 0) {
            return Ok(None);
        }
        let silent = |node: NodeId| {
            let answered = said.iter().find(|(who, _)| *who == node);
            answered.is_some_and(|(_, status)| status.is_ok())
        };
        match self.set.is_quorum(silent) {
            true => Ok(statuses().map(|status| Lsn(status.commit_lsn)).max()),
            false => {
                let errors = said.iter().filter_map(|(_, said)| said.as_ref().err());
                let errors: Vec<String> = errors.map(ToString::to_string).collect();
                Err(errors.join("; "))
            }
        }
    }
}
