//! The feed of a logical follower: a private compute whose subscriptions apply the source's changes.

mod compute;
mod first_start;
mod steps;
mod task;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use lakebed_logical::{Connect, Destination, Finding, Plan, Scope, Severity, Source};
use lakebed_pgwire::{Hosts, SslMode};
use lakebed_proto::v1::{self, follower_finding};

use super::directory::Directory;
use crate::computes::Access;
use crate::endpoints::Agent;
pub(in crate::endpoints) use first_start::detach;
pub(super) use steps::step;
pub(super) use task::run;

/// The superuser that `initdb` makes.
const ADMIN_ROLE: &str = "postgres";

/// The feeds that run, by ID and epoch.
#[derive(Default)]
pub(super) struct Running(Mutex<BTreeMap<(u64, u64), task::Handle>>);

/// A feed's source and options.
pub(super) struct Order {
    pub source: Source,
    plan: Plan,
    /// Has the source's root certificate.
    _directory: Directory,
}

impl Order {
    pub fn new(agent: &Agent, feed: &v1::Feed, chosen: v1::FollowerScope) -> anyhow::Result<Order> {
        let (given, options) = (
            feed.source.clone().unwrap_or_default(),
            feed.options.clone().unwrap_or_default(),
        );
        let (hosts, directory): (Hosts, _) = (given.url.parse()?, Directory::create(agent)?);
        let root = (!given.root_certificate.is_empty()).then(|| directory.path().join("source.crt"));
        if let Some(path) = &root {
            std::fs::write(path, &given.root_certificate)?;
        }
        let mut targets = hosts.targets().to_vec();
        for target in &mut targets {
            target.password = Some(given.password.clone()).filter(|password| !password.is_empty());
            target.ssl.root.clone_from(&root);
            if root.is_some() && target.ssl.mode == SslMode::Require {
                target.ssl.mode = SslMode::VerifyCa;
            }
        }
        let mut plan = Plan::default();
        (plan.id, plan.only_copies) = (feed.id, options.every_seconds != 0);
        plan.allows_unlimited_retention = options.allow_unlimited_retention;
        let mut scope = Scope::default();
        (scope.omitted_schemas, scope.omitted_extensions) =
            (chosen.omitted_schemas, chosen.omitted_extensions);
        scope.publication = Some(chosen.publication).filter(|name| !name.is_empty());
        Ok(Order {
            source: Source::new(targets, hosts.options().unwrap_or_default(), options.databases)
                .limited_to(scope, options.logical && plan.only_copies),
            plan,
            _directory: directory,
        })
    }

    async fn check(&self, agent: &Agent) -> lakebed_logical::Survey {
        let binaries = |version| {
            tokio::task::block_in_place(|| {
                std::path::absolute(crate::binaries::find(&agent.computes.common, None, version)?).ok()
            })
        };
        lakebed_logical::check(&self.source, &self.plan, binaries).await
    }
}

fn destination(access: &Access) -> Destination {
    destination_as(access, ADMIN_ROLE)
}

pub(super) fn destination_as(access: &Access, role: &str) -> Destination {
    let shared = access.clone();
    let connect: Connect = Arc::new(move || {
        let access = shared.clone();
        Box::pin(async move { access.connect_as_owner().await })
    });
    Destination::new(access.directory.clone(), access.port, access.owner, role, connect)
}

pub(super) fn to_wire(findings: impl IntoIterator<Item = Finding>) -> Vec<v1::FollowerFinding> {
    let convert = |finding: Finding| v1::FollowerFinding {
        severity: i32::from(match finding.severity {
            Severity::Note => follower_finding::Severity::Note,
            Severity::Warning => follower_finding::Severity::Warning,
            _ => follower_finding::Severity::Error,
        }),
        check: finding.check.to_owned(),
        message: finding.message,
        fix: finding.fix,
    };
    findings.into_iter().map(convert).collect()
}
