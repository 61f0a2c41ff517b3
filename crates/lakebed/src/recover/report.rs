//! What a recovery tells the operator.

use std::collections::BTreeMap;

use lakebed_placement::{Tenant, TimelineState};
use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::table;

/// Where a branch's WAL comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Safekeepers,
    ObjectStore,
    Lost,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Branch {
    pub tenant: String,
    pub branch: String,
    pub timeline: TimelineId,
    pub deleted: bool,
    pub last_lsn: Option<Lsn>,
    pub wal: Source,
    /// The store has layers or WAL up to here, which are set aside.
    pub discarded_to_lsn: Option<Lsn>,
    /// The store lacks objects that it once had.
    pub incomplete: bool,
    pub notes: Vec<String>,
}

impl Branch {
    /// The branches that have WAL, before anything is known about it.
    pub fn all_of(tenant: &Tenant) -> impl Iterator<Item = Branch> {
        let live = tenant
            .branches
            .iter()
            .map(|(name, timeline)| (*timeline, name, false));
        // Including the purged ones that their descendants still read.
        let kept = tenant
            .timelines
            .iter()
            .filter(|(_, found)| found.state != TimelineState::Deleting);
        let deleted = kept.filter_map(|(id, found)| Some((*id, &found.deleted.as_ref()?.name, true)));
        live.chain(deleted)
            .filter(|(timeline, ..)| tenant.timelines[timeline].state != TimelineState::Importing)
            .map(|(timeline, name, deleted)| Branch {
                tenant: tenant.name.to_string(),
                branch: name.to_string(),
                timeline,
                deleted: deleted || tenant.is_restorable(),
                last_lsn: None,
                wal: Source::Safekeepers,
                discarded_to_lsn: None,
                incomplete: false,
                notes: Vec::new(),
            })
    }
}

/// Why a tenant is not recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Requested,
    NeedsConsent,
    Unusable,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeftOut {
    pub tenant: String,
    pub id: TenantId,
    pub cause: Cause,
    pub reason: String,
    /// Where each timeline's archive ended. The run that adds the tenant must find no less.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub archived_lsns: BTreeMap<TimelineId, Lsn>,
}

impl LeftOut {
    pub fn explain(&self) -> String {
        let LeftOut { tenant, reason, .. } = self;
        match self.cause {
            Cause::Requested => format!("tenant {tenant} is left out; `lakebed recover` can add it later"),
            Cause::NeedsConsent => format!(
                "tenant {tenant} is incomplete in this store: {reason}. Complete the store, or return to the last sound LSNs that --dry-run shows with --accept-loss {tenant}"
            ),
            Cause::Unusable => format!(
                "cannot recover tenant {tenant}: {reason}. Remove the cause and run this command again, or skip it with --without {tenant}"
            ),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub branches: Vec<Branch>,
    pub left_out: Vec<LeftOut>,
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The end of the hold.
    pub hold_until: Option<String>,
}

impl Report {
    pub fn extend(&mut self, other: Report) {
        self.branches.extend(other.branches);
        self.left_out.extend(other.left_out);
        self.warnings.extend(other.warnings);
        self.hold_until = other.hold_until.or(self.hold_until.take());
    }

    /// Adds what an interrupted recovery could not print. Its branches are on their safekeepers by now.
    pub fn continue_from(&mut self, interrupted: Report) {
        self.warnings.extend(interrupted.warnings);
        for before in interrupted
            .branches
            .into_iter()
            .filter(|branch| branch.wal != Source::Safekeepers)
        {
            match self
                .branches
                .iter_mut()
                .find(|now| now.timeline == before.timeline)
            {
                Some(now) if now.last_lsn == before.last_lsn => *now = before,
                None if before.wal == Source::Lost => self.branches.push(before),
                _ => {}
            }
        }
    }

    /// What makes the command fail, one line each.
    pub fn failures(&self, is_dry_run: bool) -> Vec<String> {
        let broken = self
            .branches
            .iter()
            .filter(|branch| branch.incomplete && branch.wal == Source::Safekeepers);
        let broken = broken.map(|Branch { tenant, branch, .. }| {
            format!("object storage lacks objects of {tenant}/{branch}; restore them before its pageservers need them")
        });
        let left_out = self
            .left_out
            .iter()
            .filter(|tenant| is_failure(tenant.cause, is_dry_run));
        left_out.map(LeftOut::explain).chain(broken).collect()
    }

    pub fn print(&mut self, cluster: &str, result: &str, as_json: bool) {
        self.branches
            .sort_by(|a, b| (&a.tenant, &a.branch).cmp(&(&b.tenant, &b.branch)));
        if as_json {
            let mut all = json!(self);
            (all["cluster"], all["result"]) = (json!(cluster), json!(result));
            println!("{all}");
        } else if !self.branches.is_empty() {
            println!("{}", self.table());
        }
        self.warnings
            .iter()
            .for_each(|warning| eprintln!("warning: {warning}"));
        for Branch {
            tenant,
            branch,
            notes,
            ..
        } in &self.branches
        {
            notes
                .iter()
                .for_each(|note| eprintln!("warning: {tenant}/{branch}: {note}"));
        }
        for tenant in self
            .left_out
            .iter()
            .filter(|tenant| !is_failure(tenant.cause, result == "dry_run"))
        {
            eprintln!("warning: {}", tenant.explain());
        }
        if self
            .branches
            .iter()
            .any(|branch| branch.wal == Source::ObjectStore)
        {
            eprintln!("a branch from object storage has no commits after its last LSN");
        }
        if let Some(until) = &self.hold_until {
            eprintln!("until {until}, nothing is purged or expired, and discarded objects stay in the store");
        }
    }

    fn table(&self) -> comfy_table::Table {
        let mut out = table(&["TENANT", "BRANCH", "LAST LSN", "WAL"]);
        for branch in &self.branches {
            let source = match (branch.wal, branch.discarded_to_lsn) {
                (Source::Safekeepers, _) => "intact on its safekeepers".to_owned(),
                (Source::ObjectStore, None) => "from object storage".to_owned(),
                (Source::ObjectStore, Some(lsn)) => format!("from object storage; discards data up to {lsn}"),
                (Source::Lost, _) => "LOST".to_owned(),
            };
            out.add_row([
                branch.tenant.clone(),
                branch.branch.clone() + if branch.deleted { " (deleted)" } else { "" },
                branch.last_lsn.map(|lsn| lsn.to_string()).unwrap_or_default(),
                source + if branch.incomplete { " (INCOMPLETE)" } else { "" },
            ]);
        }
        out
    }
}

/// A dry run that can show a loss has done its job.
fn is_failure(cause: Cause, is_dry_run: bool) -> bool {
    cause == Cause::Unusable || cause == Cause::NeedsConsent && !is_dry_run
}
