//! The end of a compute's processes: a stop, a failure, or a kill.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use lakebed_pghost::supervision::CONFIGURATION_PREFIX;
use lakebed_proto::reason::{Failure, Reason};
use tokio::sync::{SetOnce, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::child::{COMPUTE_END, Running};
use crate::lock;
use crate::tasks::Task;

/// Killed processes that remain after this long are stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);

/// Requests to the task that waits for a compute.
#[derive(Debug, Default)]
pub(crate) struct Exit {
    kill: SetOnce<Failure>,
    configuration: Mutex<Option<oneshot::Sender<String>>>,
}

impl Exit {
    /// Ends the compute as a crash would, also during a stop.
    pub fn kill(&self, failure: Failure) {
        let _ = self.kill.set(failure);
    }

    /// After a clean stop, this has the configuration with which the compute started, if that may have changed since.
    pub fn keep_configuration(&self) -> oneshot::Receiver<String> {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.configuration) = Some(sender);
        receiver
    }

    /// Returns `None` after a stop.
    pub(super) async fn wait(&self, mut running: Running, stop: &CancellationToken) -> Option<Failure> {
        let sidecar = running.id().and_then(Task::find);
        let mut exited = pin!(async {
            tokio::select! {
                () = stop.cancelled() => {}
                failure = running.failed() => return Some(failure),
            }
            let printed = running.stop_and_read(COMPUTE_END).await;
            if let Some(text) = printed.strip_prefix(CONFIGURATION_PREFIX)
                && let Some(sender) = lock(&self.configuration).take()
            {
                let _ = sender.send(text.to_owned());
            }
            None
        });
        let failure = tokio::select! {
            failure = &mut exited => return failure,
            failure = self.kill.wait() => failure,
        };
        // A hung process would not act on the signal that it gets when its parent dies.
        let all = sidecar.filter(Task::exists).map(Task::tree).unwrap_or_default();
        all.iter().for_each(Task::kill);
        let gone = async {
            exited.await;
            while all.iter().any(Task::exists) {
                sleep(POLL).await;
            }
        };
        Some(match timeout(KILL_TIMEOUT, gone).await {
            Ok(()) => failure.clone(),
            Err(_) => Reason::HostFailure.error(format!(
                "{failure}; its processes do not exit, so check the host's disks"
            )),
        })
    }
}
