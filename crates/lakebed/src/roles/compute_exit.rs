//! Tells a compute's agent why it has failed.

use std::io::Write;
use std::time::Duration;

use lakebed_agent::exit_report;
use lakebed_compute::Unanswered;
use lakebed_proto::reason::Reason;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints the exit report, if an agent wants it. `peers` are the addresses that the compute needed.
pub async fn report(error: &anyhow::Error, peers: &[String]) {
    if std::env::var_os(exit_report::VARIABLE).is_some() {
        let line = exit_report::line(reason(error, peers).await);
        // The agent may have exited.
        let _ = writeln!(std::io::stdout(), "{line}");
    }
}

async fn reason(error: &anyhow::Error, peers: &[String]) -> Reason {
    match exit_report::reason_of(error) {
        // A resolver's errors have no number, and connections are retried until a timeout.
        Reason::Unspecified if error.is::<Unanswered>() && !can_resolve(peers).await => Reason::HostFailure,
        reason => reason,
    }
}

async fn can_resolve(addresses: &[String]) -> bool {
    let lookups = futures::future::try_join_all(addresses.iter().map(tokio::net::lookup_host));
    matches!(tokio::time::timeout(LOOKUP_TIMEOUT, lookups).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_peers_blame_the_host_only_if_it_cannot_resolve_them() {
        let error = anyhow::anyhow!("no quorum").context(Unanswered);
        // Neither address reaches a name server.
        for (peer, expected) in [
            ("127.0.0.1:1", Reason::Unspecified),
            ("no port", Reason::HostFailure),
        ] {
            assert_eq!(reason(&error, &[peer.to_owned()]).await, expected);
        }
    }
}
