//! Whether the store is still there at a stop, and has the controllers' state. They accept changes while their backup fails.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::ensure;
use lakebed_agent::layout::UpDirectory;
use lakebed_agent::tenant;
use lakebed_blobstore::{BlobStore, address};
use lakebed_control_client::controller::connect_any;
use lakebed_proto::v1;

/// Covers an election, and several attempts of the backup.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// The error for a stop during the start.
pub const UNCHECKED: &str = "it was not ready yet, so object storage may lack what an earlier crash or failed stop has left out; \
                             keep the data directory";

/// The tier's store, if it is a directory. A daemon that starts would create a missing one again.
pub struct Objects(Option<BlobStore>);

impl Objects {
    /// Call it before the daemons start.
    pub fn open(directory: &UpDirectory) -> anyhow::Result<Objects> {
        let url = directory.store();
        let Some(path) = address::check(&url)? else {
            return Ok(Objects(None));
        };
        // A mount point exists without its file system.
        let is_empty = match path.read_dir() {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        ensure!(
            !(is_empty && tenant::was_created(directory)),
            "the object store {} is missing or empty, and the tier's data was there; put it back, or mount its file system",
            path.display()
        );
        Ok(Objects(Some(BlobStore::open(&url)?)))
    }

    /// The error for the user, if the directory is no longer the one that was opened.
    pub async fn failure(&self) -> Option<String> {
        let error = self.0.as_ref()?.size("control").await.err()?;
        Some(format!(
            "{error}; it may lack the newest commits until the next start"
        ))
    }
}

/// Waits until the present state is backed up. Returns the error for the user if that takes too long.
pub async fn failure(controllers: &[String]) -> Option<&'static str> {
    let stored = async {
        let mut goal = None;
        loop {
            if let Some((revision, stored)) = revisions(controllers).await
                && stored >= *goal.get_or_insert(revision)
            {
                break;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, stored).await.is_err().then_some(
        "object storage may lack the newest branches and settings, so keep the data directory; a start stores them \
         once the cause is removed, which the controller's log names",
    )
}

/// The revisions of the leader's state and of its newest backup.
async fn revisions(controllers: &[String]) -> Option<(u64, u64)> {
    let (_, mut client) = connect_any(controllers).await.ok()?;
    let status = client.get_status(v1::GetControllerStatusRequest::default()).await;
    let status = status.ok()?.into_inner();
    (status.leader_id == status.node_id).then_some((status.state?.revision, status.stored_revision))
}
