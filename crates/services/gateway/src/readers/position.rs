//! Keeps a parked session from reading an earlier state. A replica's next compute may start behind the last one, if it reaches only
//! safekeepers that lag.

use std::time::Duration;

use lakebed_proto::v1;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::health::ask;
use crate::endpoints::Environment;
use crate::link::Link;
use crate::refusal::Failure;

const POLL: Duration = Duration::from_millis(100);

/// Records how far the sessions of a replica can have read. They must have stopped, and the compute must still run.
pub async fn record(link: &Link, agent: Channel) {
    let route = link.route();
    if route.mode() == v1::EndpointMode::Replica
        && let Ok(health) = ask(agent, &route).await
        && health.lag_ms.is_some()
    {
        link.last_visible_lsn.get_or_init(|| health.commit_lsn);
    }
}

/// Waits until the compute of `new` has replayed all that was visible on `old`.
pub async fn catch_up(environment: &Environment, old: &Link, new: &Link) -> Result<(), Failure> {
    let route = new.route();
    let agent = environment.agent(&route.agent_address)?;
    let refresh = |known: u64| {
        let (agent, route) = (agent.clone(), &route);
        async move {
            ask(agent, route)
                .await
                .map_or(known, |health| health.replay_lsn.max(known))
        }
    };
    let wanted = old.last_visible_lsn.get().copied();
    reach(
        wanted,
        &new.replay_lsn,
        environment.config.wake_timeout(),
        refresh,
    )
    .await
}

/// Sessions share `known`, so that resuming many takes one probe.
async fn reach<F: Future<Output = u64>>(
    wanted: Option<u64>,
    known: &tokio::sync::Mutex<u64>,
    limit: Duration,
    refresh: impl Fn(u64) -> F,
) -> Result<(), Failure> {
    let behind = || {
        Failure::Transient("its reader is not known to have all data that the session has seen".to_owned())
    };
    let wanted = wanted.ok_or_else(behind)?;
    let waiting = async {
        let mut known = known.lock().await;
        while *known < wanted {
            *known = refresh(*known).await;
            if *known < wanted {
                sleep(POLL).await;
            }
        }
    };
    timeout(limit, waiting).await.map_err(|_| behind())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_session_resumes_only_at_or_after_its_last_position() {
        let known = tokio::sync::Mutex::new(0);
        let replay = |known: u64| std::future::ready((known + 10).min(50));
        for (wanted, resumes, replayed) in [
            (None, false, 0),
            (Some(30), true, 30),
            (Some(30), true, 30),
            (Some(51), false, 50),
        ] {
            let result = reach(wanted, &known, 100 * POLL, replay).await;
            assert_eq!((result.is_ok(), *known.lock().await), (resumes, replayed));
        }
    }
}
