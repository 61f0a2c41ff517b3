//! Follows the controllers' changes to a branch while its proposer runs, and reports progress to them. A proposer does not
//! need the controllers while nothing changes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lakebed_control_client::branch::{Branch, Placement, ShardAddress};
use lakebed_control_client::controller::{Client, told};
use lakebed_control_client::controllers::Controllers;
use lakebed_control_client::named::{Deleted, Named, ONE_CONTROLLER, RETRY};
use lakebed_control_client::ticks::next_tick;
use lakebed_proto::{convert, v1};
use lakebed_types::Generation;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::quorum::{Members, Safekeepers, replace};

/// Pause between two looks for changes of a branch's nodes, besides those that have a reason.
const FOLLOW: Duration = Duration::from_secs(1);

/// What a proposer tells the controllers.
#[derive(Clone, Copy, Debug)]
enum News {
    /// This generation of safekeepers is in force.
    Settled(Generation),
    /// The learners of this attempt have caught up.
    CaughtUp(u64),
}

/// Follows what the controllers decide about a branch while its proposer runs, and tells them what came of it.
#[derive(Debug)]
pub struct Follower {
    named: Named,
    /// Its proposer is the controllers' own, which need not yield to itself.
    pub(crate) read_only: bool,
    timeline: v1::TimelineRef,
    shards: watch::Sender<Vec<ShardAddress>>,
    safekeepers: watch::Sender<Safekeepers>,
    /// Something is not where it was.
    stale: Arc<Notify>,
    /// Generation of safekeepers that is in force.
    settled: watch::Receiver<Generation>,
    /// Attempt whose learners have caught up.
    caught_up: watch::Receiver<Option<u64>>,
}

impl Follower {
    /// Begins with what is known of the branch; what it follows comes out of the other two.
    pub fn new(named: Named, branch: &Branch) -> (Follower, Placement, Members) {
        let (tell, shards) = watch::channel(branch.shards.clone());
        let stale = Arc::new(Notify::new());
        let placement = Placement {
            shards,
            stale: stale.clone(),
        };
        let (tell_members, told) = watch::channel(Safekeepers::from(branch));
        let (settle, settled) = watch::channel(Generation::default());
        let (tell_caught_up, caught_up) = watch::channel(None);
        let members = Members::new(told, stale.clone(), settle, tell_caught_up);
        let follower = Follower {
            named,
            read_only: false,
            shards: tell,
            safekeepers: tell_members,
            stale,
            settled,
            caught_up,
            timeline: convert::timeline_ref(branch.tenant, branch.timeline),
        };
        (follower, placement, members)
    }

    /// The same for a compute that does not write, to which background maintenance need not yield.
    pub fn read_only(self) -> Follower {
        Follower {
            read_only: true,
            ..self
        }
    }

    /// Works until it is told to stop, or until the name is another timeline's: then what is written from now on would be missed
    /// by all who know the branch by its name. A restore refuses while somebody writes, but may not have seen one who just began.
    pub async fn run(mut self, stop: CancellationToken) {
        let (mut reported, mut trouble) = (Generation::default(), false);
        let controllers = self.named.client();
        let mut earliest = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.stale.notified() => {}
                Ok(()) = self.settled.changed() => {}
                Ok(()) = self.caught_up.changed() => {}
                () = next_tick(FOLLOW) => {}
            }
            if earliest > Instant::now() {
                tokio::time::sleep_until(earliest).await;
            }
            let settled = *self.settled.borrow_and_update();
            self.caught_up.mark_unchanged();
            match self.look(&controllers, settled, &mut reported).await {
                Ok(true) => trouble = false,
                Ok(false) => {
                    let name = &self.named.name;
                    tracing::error!(
                        name,
                        "the branch name now refers to another timeline: the branch was restored, or deleted and \
                         recreated"
                    );
                    return;
                }
                Err(error) if error.is::<Deleted>() => {
                    tracing::error!(name = self.named.name, "the branch was deleted");
                    return;
                }
                // Nobody needs the controllers while nothing changes: said once.
                Err(error) if !trouble => {
                    tracing::info!(
                        error = format!("{error:#}"),
                        "cannot watch the controllers for branch changes; retrying"
                    );
                    trouble = true;
                }
                Err(_) => {}
            }
            earliest = Instant::now() + RETRY;
        }
    }

    /// Whether the branch still has its name.
    async fn look(
        &self,
        controllers: &Controllers,
        settled: Generation,
        reported: &mut Generation,
    ) -> anyhow::Result<bool> {
        if settled != *reported {
            self.tell(controllers, News::Settled(settled)).await?;
            *reported = settled;
        }
        // Each time: it is so now, and says nothing of later.
        let caught_up = *self.caught_up.borrow();
        if let Some(attempt) = caught_up {
            self.tell(controllers, News::CaughtUp(attempt)).await?;
        }
        let branch = self
            .named
            .resolve_with(controllers, self.read_only)
            .await
            .map_err(|(error, _)| error)?;
        if convert::timeline_ref(branch.tenant, branch.timeline) != self.timeline {
            return Ok(false);
        }
        let safekeepers = Safekeepers::from(&branch);
        replace(&self.shards, branch.shards);
        replace(&self.safekeepers, safekeepers);
        Ok(true)
    }

    /// Tells the first controller that takes it.
    async fn tell(&self, controllers: &Controllers, news: News) -> anyhow::Result<()> {
        let report = |mut client: Client| async move {
            let timeline = Some(self.timeline.clone());
            Ok(match news {
                News::Settled(Generation(generation)) => {
                    let request = v1::ReportSettledRequest { timeline, generation };
                    client.report_settled(request).await?.map(drop)
                }
                News::CaughtUp(attempt) => {
                    let request = v1::ReportCaughtUpRequest { timeline, attempt };
                    client.report_caught_up(request).await?.map(drop)
                }
            })
        };
        let (address, result) = controllers
            .call_idempotent(ONE_CONTROLLER, report, |_| false)
            .await;
        result
            .map_err(told)
            .with_context(|| format!("controller {address}"))
    }
}
