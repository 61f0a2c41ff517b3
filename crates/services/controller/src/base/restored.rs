//! What the HTTP API and the command line share of a restore.

use lakebed_placement::Name;
use lakebed_types::TimelineId;
use tonic::Status;

use crate::base::wire;

const ACTIVATE: &str = "+activate";

/// What a restore does besides rewinding data, for people.
pub fn effects(isolated: bool) -> &'static str {
    if isolated {
        "Subscriptions, synchronous standbys and scheduled jobs are off until the branch is activated. Replication slots are \
         dropped, and lake exports copy their tables again."
    } else {
        "Subscriptions, synchronous standbys and scheduled jobs are on; subscriptions do not receive the rewound changes again. \
         Replication slots are dropped, and lake exports copy their tables again."
    }
}

/// The `branch` of a restore request: `NAME[@TIMELINE][+activate]`. Unlike further fields or metadata, which a controller of an
/// earlier release would ignore, the additions make it refuse the request.
#[derive(Debug)]
#[non_exhaustive]
pub struct Target {
    /// The branch.
    pub name: Name,
    /// The restore is refused unless the branch has this timeline.
    pub timeline: Option<TimelineId>,
    /// The branch is activated before any of its endpoints starts.
    pub activate: bool,
}

impl Target {
    /// The text for a request.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn encode(name: &str, timeline: Option<TimelineId>, activate: bool) -> Result<String, Status> {
        let timeline = timeline.map(|id| format!("@{id}")).unwrap_or_default();
        Ok(format!(
            "{}{timeline}{}",
            wire::name(name)?,
            if activate { ACTIVATE } else { "" }
        ))
    }

    pub(crate) fn decode(text: &str) -> Result<Target, Status> {
        let rest = text.strip_suffix(ACTIVATE).unwrap_or(text);
        let pinned = rest
            .split_once('@')
            .and_then(|(name, id)| Some((name, Some(id.parse().ok()?))));
        let (name, timeline) = pinned.unwrap_or((rest, None));
        Ok(Target {
            name: wire::name(name)?,
            timeline,
            activate: rest != text,
        })
    }
}
