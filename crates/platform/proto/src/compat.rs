//! The only code that interprets the text of Lakebed's own messages. It serves peers that send no [`Reason`].

use crate::reason::{Reason, Topic};

/// Whether an older release's text is about a topic. Those releases look for the same words, so messages must keep them.
pub(crate) fn mentions(text: &str, topic: Topic<'_>) -> bool {
    let any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let reason = match topic {
        Topic::Tenant(id) | Topic::Timeline(id) => return any(&[id]),
        Topic::Node(id) => return any(&[&format!(" {id} ")]),
        Topic::Reason(reason) => reason,
    };
    match reason {
        Reason::HostFailure => any(&[
            "No space left on device",
            "Disk quota exceeded",
            "Read-only file system",
            "Too many open files",
            "error while loading shared libraries",
            "failed to lookup address information",
            "(--pg-bin)",
            "incomplete PostgreSQL installation",
            // From Postgres, which prints no number, these can mean a bad setting or an unavailable page.
            "Input/output error (os error",
            "Permission denied (os error",
            "Cannot allocate memory (os error",
            "Resource temporarily unavailable (os error",
        ]),
        Reason::KeyRevoked => any(&["the tenant's encryption key is revoked"]),
        Reason::BranchNotReady => any(&["is being created or restored"]),
        Reason::ShuttingDown => any(&["shutting down"]),
        Reason::UnsupportedSpec => text.starts_with("`spec` is not the JSON"),
        Reason::UnsafeToStart => text.starts_with("the new branch is not started"),
        Reason::DrainBlocked => any(&["cannot be drained"]),
        Reason::PlainMaskKey => text.starts_with("the mask key of tenant"),
        Reason::AttachingShard => any(&["attach shard"]),
        _ => false,
    }
}

/// The reason of an older release's error or notice.
pub(crate) fn reason(text: &str) -> Reason {
    use Reason::{BranchNotReady, HostFailure, KeyRevoked, ShuttingDown, UnsafeToStart, UnsupportedSpec};
    [
        UnsafeToStart,
        UnsupportedSpec,
        KeyRevoked,
        HostFailure,
        BranchNotReady,
        ShuttingDown,
    ]
    .into_iter()
    .find(|reason| mentions(text, Topic::Reason(*reason)))
    .unwrap_or_default()
}
