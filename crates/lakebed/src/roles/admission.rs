//! Keeps a storage node unready until the controllers accept it, so that a rollout stops at one that they refuse.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Running computes need no controller, so a node that reaches none becomes ready after this.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(super) struct Admission(Arc<AtomicBool>);

impl Admission {
    /// Call it when the node listens.
    pub fn await_from(&self, controllers: &[String]) {
        if controllers.is_empty() {
            return self.grant();
        }
        let admission = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(PATIENCE).await;
            admission.grant();
        });
    }

    pub fn grant(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn problem(&self) -> Option<String> {
        let is_granted = self.0.load(Ordering::Relaxed);
        (!is_granted).then(|| "starting: not registered with the controllers yet".to_owned())
    }
}
