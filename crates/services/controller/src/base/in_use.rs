//! Whether a compute, or another proposer, is connected to the safekeepers of a timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::FuturesUnordered;
use lakebed_placement::{State, Timeline};
use lakebed_proto::v1::witness_client::WitnessClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, NodeId, TenantId, Term, TimelineId};
use tokio::time::{Instant, timeout_at};

use crate::base::nodes::{NodeError, Nodes, OVERLOAD_TIMEOUT, PEER_PATIENCE};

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
        let timeline = state.timeline(tenant, id)?;
        Some(Members::of(state, tenant, (id, timeline)))
    }

    /// The members' responses, as they arrive.
    fn statuses<'a>(
        &'a self,
        nodes: &'a Nodes,
    ) -> FuturesUnordered<BoxFuture<'a, (NodeId, Result<v1::SafekeeperTimelineStatus, NodeError>)>> {
        let all = FuturesUnordered::new();
        for (node, address) in &self.addresses {
            let status = nodes.timeline_status(address, OVERLOAD_TIMEOUT, self.name.clone());
            all.push(async move { (*node, status.await) }.boxed());
        }
        all
    }

    /// Whether a quorum has a proposer, as soon as a quorum agrees, with the highest term reported. No writer that was elected
    /// before has a higher one.
    pub async fn writer_and_term(&self, nodes: &Nodes) -> Option<(bool, Term)> {
        let (mut asked, mut said) = (self.statuses(nodes), BTreeMap::new());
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

    /// Whether a quorum has heard nothing from the writer for this long.
    pub async fn miss_writer(&self, nodes: &Nodes, time: Duration) -> bool {
        let (mut asked, mut witnesses) = (FuturesUnordered::new(), Vec::new());
        for (node, address) in &self.addresses {
            let name = self.name.clone();
            let call = async |channel| WitnessClient::new(channel).get_writer_silence(name).await;
            asked.push(async move { (*node, nodes.call(address, time, call).await) }.boxed());
        }
        while let Some((node, response)) = asked.next().await {
            let silence = response.ok().and_then(|it| it.millis).map(Duration::from_millis);
            witnesses.extend((silence >= Some(time)).then_some(node));
            if self.set.is_quorum(|node| witnesses.contains(&node)) {
                return true;
            }
        }
        false
    }

    /// Whether a quorum stays without a proposer for [`STALE_AFTER`]. A safekeeper whose disk hangs goes on reporting one that
    /// has left.
    pub async fn stay_without_writer(&self, nodes: &Nodes) -> bool {
        let began = Instant::now();
        while matches!(self.writer_and_term(nodes).await, Some((false, _))) {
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
        let (mut asked, mut commits, mut errors) = (self.statuses(nodes), BTreeMap::new(), Vec::new());
        let has_quorum = |commits: &BTreeMap<_, _>| self.set.is_quorum(|node| commits.contains_key(&node));
        let stragglers = Instant::now() + PEER_PATIENCE;
        while let Some((node, status)) = match has_quorum(&commits) {
            true => timeout_at(stragglers, asked.next()).await.ok().flatten(),
            false => asked.next().await,
        } {
            match status {
                Ok(status) if status.proposers > 0 => return Ok(None),
                Ok(status) => commits.extend([(node, Lsn(status.commit_lsn))]),
                Err(error) => errors.push(error.to_string()),
            }
        }
        has_quorum(&commits)
            .then(|| commits.into_values().max())
            .ok_or_else(|| errors.join("; "))
    }
}
