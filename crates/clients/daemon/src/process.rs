//! A daemon's process: its parent, its admin service and its standard output.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use lakebed_admin::AdminServer;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Ends this process when its parent ends.
pub fn stop_with_parent() -> anyhow::Result<()> {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};
    let parent = getppid();
    set_parent_process_death_signal(Some(Signal::TERM)).context("cannot set up --stop-with-parent")?;
    if getppid() != parent {
        bail!("the parent process has exited");
    }
    Ok(())
}

/// Serves the admin pages in the background and returns their address.
pub async fn serve_admin(
    listen: SocketAddr,
    server: AdminServer,
    shutdown: CancellationToken,
) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind(listen).await;
    let listener = listener.with_context(|| format!("the admin service cannot listen on {listen}"))?;
    let address = listener.local_addr()?;
    serve_admin_on(listener, server, shutdown);
    Ok(address)
}

/// As [`serve_admin`], on a socket that is bound already.
pub fn serve_admin_on(listener: TcpListener, server: AdminServer, shutdown: CancellationToken) {
    tokio::spawn(async move {
        if let Err(error) = server.serve(listener, shutdown).await {
            tracing::error!(%error, "the admin service failed");
        }
    });
}

/// Says on standard output, in one line of JSON, that this role serves, and where.
pub fn say_ready(address: impl ToString, admin: SocketAddr) {
    say_ready_with(address, admin, &[]);
}

/// As [`say_ready`], with notices for the operator.
pub fn say_ready_with(address: impl ToString, admin: SocketAddr, notices: &[String]) {
    use std::io::Write;
    let line = json!({ "ready": true, "address": address.to_string(), "admin": admin.to_string(), "notices": notices });
    let mut out = std::io::stdout().lock();
    // The parent may not be reading.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Admin pages that nobody asked for a place for.
pub fn any_local_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}
