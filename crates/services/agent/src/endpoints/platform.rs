//! Tells the controllers what this host has and what its branches need. That guides placement; each compute checks for itself.

mod adoption;
mod survey;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_fs::beneath::Beneath;
use lakebed_pghost::platform::Host;
use lakebed_proto::v1;
use lakebed_survey::{FINDING_FILE, Finding, Mode};
use lakebed_types::PgVersion;
pub(super) use survey::check_successor;

use super::{Agent, Slot};
use crate::computes::Common;
use crate::{binaries, lock};

const TICK: Duration = Duration::from_millis(250);
/// A new leader knows the hosts after this long.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How often everything is probed and reported, although nothing is known to have changed.
const FULL_INTERVAL: Duration = Duration::from_secs(60);
const MAX_NEEDS_PER_REPORT: usize = 64;
const MAX_FINDING_BYTES: u64 = 2 << 20;

/// What the agent knows about one endpoint's platform.
#[derive(Default)]
pub(super) struct Knowledge {
    /// For the start that an adoption makes.
    order: Option<(v1::TimelineRef, Mode)>,
    /// Since the last adoption began.
    is_cancelled: bool,
    /// Of the last start.
    finding: Option<Finding>,
    needs: Option<v1::PlatformNeeds>,
    is_reported: bool,
    adoption: Option<v1::PlatformAdoption>,
    surveyed: Option<survey::Mark>,
}

impl Knowledge {
    fn learn(&mut self, endpoint: &v1::EndpointInfo, finding: &Finding) {
        let mut needs = v1::PlatformNeeds::default();
        (needs.endpoint, needs.generation) = (endpoint.name.clone(), endpoint.generation);
        (needs.timeline, needs.postgres_major) = (endpoint.timeline.clone(), finding.needs.major);
        // A tenant's superuser can forge a finding, and must not make the report too large.
        let bounded = lakebed_placement::platforms::Needs::new(
            0,
            finding.needs.components.clone(),
            finding.needs.suspect.iter().cloned().collect(),
        );
        (needs.components, needs.suspect) = (bounded.components, bounded.suspect.into_iter().collect());
        (self.needs, self.is_reported) = (Some(needs), false);
    }

    /// An adoption does not extend to the timeline that a restore puts in its place.
    pub fn mode(&self, endpoint: &v1::EndpointInfo) -> Mode {
        let order = self
            .order
            .as_ref()
            .filter(|(timeline, _)| Some(timeline) == endpoint.timeline.as_ref());
        order.map(|(_, mode)| *mode).unwrap_or_default()
    }

    /// A forced stop or a restore must not wait for a rebuild.
    pub fn cancel_adoption(&mut self) {
        self.is_cancelled = true;
    }

    pub fn is_adopting(&self) -> bool {
        self.adoption.as_ref().is_some_and(|adoption| adoption.running)
    }
}

/// Takes what a start has left in its directory.
pub(super) fn collect(slot: &Slot, endpoint: &v1::EndpointInfo, directory: &Path) {
    let read = || {
        let (home, mut json) = (Beneath::open(directory).ok()?, Vec::new());
        home.file(FINDING_FILE)
            .ok()?
            .take(MAX_FINDING_BYTES)
            .read_to_end(&mut json)
            .ok()?;
        home.remove(FINDING_FILE.as_ref()).ok()?;
        serde_json::from_slice::<Finding>(&json).ok()
    };
    let finding = read();
    let known = &mut lock(&slot.state).platform;
    if let Some(finding) = &finding {
        known.learn(endpoint, finding);
        // Such a start may have reported only a part of the needs.
        if !finding.needs.suspect.is_empty() {
            known.surveyed = None;
        }
    }
    known.finding = finding;
}

fn probe_all(common: &Common) -> Vec<Host> {
    let probe = |version| Host::probe(&binaries::find(common, None, version)?).ok();
    PgVersion::ALL.into_iter().filter_map(probe).collect()
}

fn describe(host: &Host) -> v1::PlatformOfHost {
    let mut described = v1::PlatformOfHost::default();
    (described.postgres_major, described.components) = (host.major, host.components.clone());
    described.postgres_minor = host.minor;
    described
}

/// Runs for as long as the agent serves.
pub(super) async fn report(agent: Arc<Agent>) {
    let (mut hosts, mut surveys) = (Vec::new(), tokio::task::JoinSet::new());
    let (mut next_probe, mut next_report, mut agents_differ) = (Instant::now(), Instant::now(), false);
    let (mut has_failed, mut probed) = (false, Vec::new());
    loop {
        // An upgrade may have brought another version.
        let preferred = || Vec::from_iter(binaries::preferred(&agent.computes.common));
        let is_full = Instant::now() >= next_probe
            || Instant::now() >= next_report
                && (preferred() != probed || hosts.iter().any(Host::is_outdated));
        if is_full {
            let (common, preferred) = (agent.computes.common.clone(), preferred());
            hosts = tokio::task::spawn_blocking(move || probe_all(&common))
                .await
                .unwrap_or_default();
            (next_probe, probed) = (Instant::now() + FULL_INTERVAL, preferred);
        }
        let (mut report, slots) = (v1::PlatformReport::default(), BTreeMap::from_iter(agent.slots()));
        for (name, slot) in &slots {
            let known = &mut lock(&slot.state).platform;
            known.is_reported &= !is_full;
            if !known.is_reported && report.needs.len() < MAX_NEEDS_PER_REPORT {
                report.needs.extend(known.needs.clone());
            }
            report.adopting.extend(known.is_adopting().then(|| name.clone()));
        }
        if agent.trouble().is_none()
            && (Instant::now() >= next_report || !report.needs.is_empty() && !has_failed)
        {
            (report.agent, report.hosts) = (agent.info.name.clone(), hosts.iter().map(describe).collect());
            let orders = agent.controllers.report_platform(&report).await;
            (has_failed, next_report) = (orders.is_err(), Instant::now() + REPORT_INTERVAL);
            if let Ok(orders) = orders {
                agents_differ = orders.agents_differ;
                for needs in &report.needs {
                    if let Some(slot) = slots.get(&needs.endpoint) {
                        let known = &mut lock(&slot.state).platform;
                        known.is_reported = known.needs.as_ref() == Some(needs);
                    }
                }
            }
            surveys.try_join_next();
            if surveys.is_empty() {
                surveys.spawn(survey::run_due(agent.clone(), agents_differ));
            }
        }
        drop(slots);
        tokio::time::sleep(TICK).await;
    }
}
