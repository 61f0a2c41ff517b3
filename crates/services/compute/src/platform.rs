//! Compares the host with the platform that the branch was written on. See `docs/internals/platforms.md`.

pub(crate) mod primary;
mod rehearsal;
pub(crate) mod replica;
pub(crate) mod single_user;
pub(crate) mod upgraded;

use std::collections::BTreeSet;

use lakebed_pghost::platform::COLUMN_VERSIONS;
use lakebed_proto::reason::Reason;
use lakebed_survey::{FINDING_FILE, Finding, Transition, Uses};

use crate::lifecycle::data_dir::write_file;
use crate::lifecycle::instance::Instance;

/// The restore point that precedes the WAL of another platform.
const MARKER: &str = "lakebed.platform";

/// Leaves a finding for the agent. It only guides placement, so a failure does not end the start.
fn publish(instance: &Instance, finding: &Finding) {
    let json = serde_json::to_vec(finding).expect("all keys are strings");
    if let Err(error) = write_file(
        &instance.config.dir.join(FINDING_FILE),
        &json,
        0o600,
        instance.owner(),
    ) {
        tracing::warn!(%error, "cannot write {FINDING_FILE}");
    }
}

fn refusal(
    instance: &Instance,
    (transition, components): (Transition<'_>, &BTreeSet<String>),
    uses: &Uses,
    remedy: &str,
) -> anyhow::Error {
    let remedy = match components.contains(COLUMN_VERSIONS) {
        true => "install such a release",
        false => remedy,
    };
    let gap = uses
        .gap
        .iter()
        .map(|gap| format!("\nThe check is incomplete: {gap}"));
    // No host matches indexes that are partly rebuilt.
    let advice = if transition.is_interrupted() && components.is_subset(&transition.suspect()) {
        "To finish,"
    } else {
        "Use a host that matches, or"
    };
    let message = format!(
        "this host does not suit the collations or extensions of branch {}: {}. {advice} {remedy}{}",
        instance.branch.name,
        transition.differences(uses, components).join("; "),
        String::from_iter(gap)
    );
    Reason::HostOrBranch.error(message).into()
}
