//! The admin service of a primary or replica.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context;
use lakebed_admin::AdminServer;
use lakebed_admin::axum::routing::get;
use lakebed_admin::axum::{Json, Router};
use lakebed_compute::ComputeConfig;
use lakebed_pghost::own_user::{self, ADMIN_SOCKET};
use lakebed_pghost::supervision::{PROGRESS_PATH, Progress};
use serde_json::json;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::{say_ready_with, serve_admin};

/// Where it listens.
pub enum AdminAddress {
    Port(SocketAddr),
    Socket(PathBuf),
}

impl AdminAddress {
    pub fn of(config: &ComputeConfig) -> AdminAddress {
        match own_user::is_assigned() {
            true => AdminAddress::Socket(config.dir.join(ADMIN_SOCKET)),
            false => AdminAddress::Port(config.admin_listen),
        }
    }

    /// Serves in the background, and announces that the compute is ready at `address`.
    pub async fn serve(
        self,
        server: AdminServer,
        address: String,
        notices: &[String],
        shutdown: CancellationToken,
    ) -> anyhow::Result<()> {
        match self {
            AdminAddress::Port(port) => {
                say_ready_with(address, serve_admin(port, server, shutdown).await?, notices);
            }
            AdminAddress::Socket(path) => {
                // This compute has locked the directory, so the socket is a predecessor's.
                let _ = std::fs::remove_file(&path);
                let listener = UnixListener::bind(&path)
                    .with_context(|| format!("the admin service cannot listen on {}", path.display()))?;
                tokio::spawn(shutdown.run_until_cancelled_owned(server.serve_socket(listener)));
                let line = json!({ "ready": true, "address": address, "admin": path, "notices": notices });
                // The parent may have exited.
                let _ = writeln!(std::io::stdout(), "{line}");
            }
        }
        Ok(())
    }
}

/// What the agent polls to detect a hang.
pub fn progress_route(progress: impl Fn() -> Progress + Clone + Send + Sync + 'static) -> Router {
    Router::new().route(PROGRESS_PATH, get(move || std::future::ready(Json(progress()))))
}
