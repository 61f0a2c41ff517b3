//! Whether a timeline has fenced its former owners.
//!
//! A node opens timelines without writing to object storage. The *claim* follows before the first write, and compares the
//! newest manifest with the one that was opened. `docs/internals/pageserver.md` explains why that is safe.

use std::sync::atomic::{AtomicBool, Ordering};

use lakebed_types::Lsn;
use tokio::sync::watch;

use crate::storage::manifest::{Manifest, Version};

/// The manifest from which a timeline is opened without a claim.
#[derive(Debug)]
pub(crate) struct Unclaimed {
    pub version: Version,
    pub manifest: Manifest,
    pub origin: Origin,
    /// No other node has owned the shard since the manifest was stored.
    pub exclusive: bool,
}

/// Where the content of an [`Unclaimed`] manifest comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    ObjectStorage,
    LocalCopy,
    /// The listing suggests a branch that was never written, so it was derived from the controller's description.
    Assumed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimState {
    /// A former owner may still store manifests. Requests wait for the claim.
    Unfenced,
    /// Every former owner is fenced or has exited. Only writes wait for the claim.
    Exclusive,
    Claimed,
    /// The timeline stores nothing more, and has to be reopened from a newer manifest.
    Outdated,
}

#[derive(Clone, Copy, Debug)]
struct Signals {
    state: ClaimState,
    wanted: bool,
    used: bool,
    closed: bool,
}

/// Shared by a timeline's manifest writer, which sets the state, and the node, which acts on it.
#[derive(Debug)]
pub(crate) struct Claim {
    signals: watch::Sender<Signals>,
    /// Saves later requests the walk over the ancestors.
    admitted: AtomicBool,
    /// The horizon of the manifest that was opened.
    horizon: Lsn,
}

impl Claim {
    pub fn new(state: ClaimState, horizon: Lsn) -> Claim {
        Claim {
            signals: watch::Sender::new(Signals {
                state,
                wanted: false,
                used: false,
                closed: false,
            }),
            admitted: AtomicBool::new(false),
            horizon,
        }
    }

    pub fn state(&self) -> ClaimState {
        self.signals.borrow().state
    }

    pub(super) fn set(&self, state: ClaimState) {
        self.signals.send_modify(|signals| signals.state = state);
    }

    /// Until the claim, the archive must keep the WAL from this LSN on. The writer of the opened manifest may take it for
    /// failed, and store one that ends earlier. But no horizon exceeds an LSN that its writer knew to be durable.
    pub fn held_wal(&self) -> Option<Lsn> {
        (self.state() != ClaimState::Claimed).then_some(self.horizon)
    }

    /// Asks for a claim in the background.
    pub fn want(&self) {
        self.signals.send_modify(|signals| signals.wanted = true);
    }

    /// Notes that the timeline or a descendant is read. That needs a claim if a former owner may still delete layers.
    pub fn note_use(&self) {
        self.signals.send_modify(|signals| {
            signals.used = true;
            signals.wanted |= signals.state == ClaimState::Unfenced;
        });
    }

    /// Notes that lookups no longer return this instance of the timeline.
    pub fn close(&self) {
        self.signals.send_modify(|signals| signals.closed = true);
    }

    pub fn is_admitted(&self) -> bool {
        self.admitted.load(Ordering::Relaxed)
    }

    pub fn admit(&self) {
        self.admitted.store(true, Ordering::Relaxed);
    }

    pub fn is_pending(&self) -> bool {
        is_pending(self.state())
    }

    /// Whether a claim is wanted, and not made yet.
    pub fn is_awaited(&self) -> bool {
        let now = *self.signals.borrow();
        now.wanted && is_pending(now.state)
    }

    /// Returns when a claim is wanted, or has been made.
    pub async fn wanted(&self) {
        self.until(|now| now.wanted || !is_pending(now.state)).await;
    }

    /// Returns at the first read or write.
    pub async fn used(&self) {
        self.until(|now| now.used || now.state == ClaimState::Claimed)
            .await;
    }

    pub async fn closed(&self) {
        self.until(|now| now.closed).await;
    }

    async fn until(&self, condition: impl FnMut(&Signals) -> bool) {
        // It cannot fail, because `self` has the sender.
        let _ = self.signals.subscribe().wait_for(condition).await;
    }
}

fn is_pending(state: ClaimState) -> bool {
    matches!(state, ClaimState::Unfenced | ClaimState::Exclusive)
}
