//! Periodic looks at a source's servers, beside the copy or the stream and after a promotion.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{join_all, select_all};
use lakebed_pgtls::connection::Connection;
use lakebed_types::Lsn;
use tokio::time::sleep;

use super::{Worker, steps};
use crate::server::{Server, is_lakebed, size};
use crate::slot;
use crate::source::Address;

const INTERVAL: Duration = Duration::from_secs(5);
const PROMOTION_INTERVAL: Duration = Duration::from_secs(600);
/// Another host's slot that lags and has not advanced for this long is maintained by nobody.
const ABANDONED: Duration = Duration::from_secs(60);

/// Reports how much WAL the slot retains on the primary, and returns from where.
pub(super) async fn retention(
    worker: &Worker,
    connection: &mut Connection,
    server: &Server,
    address: &Address,
) -> anyhow::Result<Option<Lsn>> {
    let limit = size(&connection.show("max_slot_wal_keep_size").await?);
    let restart = slot::restart_lsn(connection, &worker.options.slot).await?;
    worker.progress.heard();
    worker
        .progress
        .server_end
        .store(server.flush.0, Ordering::Relaxed);
    worker.show(|progress| {
        progress.retained_bytes = restart.map_or(0, |restart| server.flush.0.saturating_sub(restart.0));
        progress.retention_limit_bytes = limit;
        progress.host = address.target.to_string();
    });
    Ok(restart)
}

pub(super) async fn during_copy(worker: &Worker) -> Infallible {
    loop {
        // The copy reports a source that fails.
        if let Ok((mut connection, server, address)) = worker.source.primary(&worker.name).await {
            let _ = retention(worker, &mut connection, &server, &address).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Keeps what a promotion would not carry over, since the source may be down by then.
pub(super) async fn note_promotion(worker: &Worker) -> Infallible {
    sleep(INTERVAL).await;
    loop {
        if let Ok(findings) = steps::promotion_findings(worker).await {
            worker.show(|progress| {
                progress.findings.retain(|it| it.check != "configuration");
                progress.findings.extend(crate::checks::drift(&findings));
            });
            worker.status.send_modify(|status| status.promotion = findings);
        }
        sleep(PROMOTION_INTERVAL).await;
    }
}

/// Returns a host that was promoted although `primary` still runs.
pub(super) async fn until_replaced<'a>(worker: &'a Worker, primary: &Server) -> &'a Address {
    let addresses = worker.source.addresses();
    if addresses.len() == 1 {
        return std::future::pending().await;
    }
    let hosts = addresses
        .iter()
        .map(|address| Box::pin(until_promoted(worker, address, primary)));
    &addresses[select_all(hosts).await.1]
}

/// Meanwhile it drops the slot that a former primary keeps, which would fill its disk.
async fn until_promoted(worker: &Worker, address: &Address, primary: &Server) {
    let mut unchanged = (None, Instant::now());
    loop {
        sleep(INTERVAL).await;
        let Ok((mut connection, server)) = address.connect(&worker.name).await else {
            continue;
        };
        if server.format.system_identifier != primary.format.system_identifier {
            continue;
        }
        if !server.is_standby && server.format.timeline > primary.format.timeline {
            return;
        }
        let restart = slot::restart_lsn(&mut connection, &worker.options.slot)
            .await
            .unwrap_or_default();
        let committed = Lsn(worker.progress.committed.load(Ordering::Relaxed));
        let is_other = server.is_standby || server.format.timeline < primary.format.timeline;
        let lagging = restart.filter(|restart| is_other && *restart < committed);
        if lagging.is_none() || lagging != unchanged.0 {
            unchanged = (lagging, Instant::now());
        } else if unchanged.1.elapsed() > ABANDONED {
            drop_slot(worker, &mut connection).await;
        }
    }
}

/// Reports if a server of the old source writes after the promotion, and drops the slot from each that returns.
pub(super) async fn watch_old_source(worker: &Worker) -> anyhow::Result<()> {
    let system_id = worker.branch()?.system_id;
    worker.show(|progress| progress.activity = "watching the old source".to_owned());
    let addresses = worker.source.addresses();
    let stopped = Vec::from_iter(addresses.iter().map(|_| AtomicBool::new(false)));
    let watch = async |(address, is_stopped): (&Address, &AtomicBool)| {
        // Asking leaves an error in a stock server's log.
        let mut is_stock = false;
        loop {
            let connected = address.connect(&worker.name).await;
            let takes_no_writes = match &connected {
                Ok((_, server)) => server.is_standby || server.format.system_identifier != system_id,
                Err(error) => lakebed_feed_job::is_refused(&format!("{error:#}")),
            };
            is_stopped.store(takes_no_writes, Ordering::Relaxed);
            let are_stopped = stopped.iter().all(|it| it.load(Ordering::Relaxed));
            worker.show(|progress| progress.findings = lakebed_feed_job::old_source(are_stopped));
            if let Ok((mut connection, server)) = connected
                && server.format.system_identifier == system_id
            {
                worker.progress.heard();
                if !server.is_standby && server.flush.0 > worker.feed.end_lsn {
                    worker
                        .progress
                        .server_end
                        .store(server.flush.0, Ordering::Relaxed);
                    worker.show(|progress| progress.host = address.target.to_string());
                    worker.report(|report| report.source_wrote_again = true);
                }
                // A region that is promoted in turn creates a slot of the same name, for this one.
                is_stock = is_stock || matches!(is_lakebed(&mut connection).await, Ok(false));
                if is_stock {
                    drop_slot(worker, &mut connection).await;
                }
            }
            sleep(INTERVAL).await;
        }
    };
    join_all(addresses.iter().zip(&stopped).map(watch)).await;
    Ok(())
}

async fn drop_slot(worker: &Worker, connection: &mut Connection) {
    if let Err(error) = slot::remove(connection, &worker.options.slot).await {
        tracing::warn!(
            error = format!("{error:#}"),
            "an unused slot retains WAL on the source"
        );
    }
}
