//! Commands about lake jobs, and what becomes of jobs when their branch is restored or deleted.

use lakebed_lake_spec::Spec;
use lakebed_types::{TenantId, TimelineId};

use super::{Applied, changed};
use crate::change::Change;
use crate::command::{Command, Outcome, Rejection};
use crate::encryption::EncryptionChange;
use crate::endpoint::{Endpoint, EndpointName, Mode};
use crate::index::Draft;
use crate::lake::{
    Claim, CopyEntry, CopyState, CopyStep, Halt, Job, Lake, LakeChange, LakeRejection, MAX_JOBS,
    MAX_SPECS_BYTES, MaskKey,
};
use crate::name::Name;
use crate::state::{TenantState, TimelineState};

/// The errors of failed copies share this much of the state.
const MAX_REASONS_BYTES: usize = 1 << 20;
/// Each keeps at least its beginning.
const MIN_REASON_BYTES: usize = 1000;
/// The summaries of complete copies share this much of the state.
const MAX_SUMMARIES_BYTES: usize = 1 << 20;
/// Each keeps at least this much.
const MIN_SUMMARY_BYTES: usize = 4 << 10;
/// The source of a copy gets these settings of the primary endpoint, and the worker passes them on to the new tenant.
const LIBRARY_SETTINGS: [&str; 3] = [
    "shared_preload_libraries",
    "dynamic_library_path",
    "extension_control_path",
];

impl Draft<'_> {
    pub(crate) fn change_lake(&mut self, change: LakeChange) -> Applied {
        match change {
            LakeChange::Create {
                name,
                tenant,
                timeline,
                spec,
                mask_key,
                set_wal_level,
            } => self.create_job(name, (tenant, timeline), *spec, mask_key, set_wal_level),
            LakeChange::Refresh(job) => self.refresh_job(job),
            LakeChange::Pause { job, paused } => {
                if self.job_to_stay(job)?.1.paused == paused {
                    return Ok(Outcome::Unchanged);
                }
                self.job_mut(job)?.paused = paused;
                self.restart_job(job)
            }
            LakeChange::Delete { job, force } => self.delete_job(job, force),
            LakeChange::Assign(moves) => {
                let mut any = false;
                for (claim, worker) in moves {
                    if self.claimed_job(claim).is_ok() {
                        self.job_mut(claim.job)?.worker = worker;
                        self.restart_job(claim.job)?;
                        any = true;
                    }
                }
                Ok(changed(any))
            }
            LakeChange::Refreshed(claim, served) => {
                self.claimed_job(claim)?;
                let job = self.job_mut(claim.job)?;
                let before = job.refreshed;
                job.refreshed = before.max(served.min(job.refreshes));
                Ok(changed(job.refreshed != before))
            }
            LakeChange::Removed(claim) => match self.claimed_job(claim)?.1.deleting {
                true => self.remove_job(claim.job),
                false => Ok(Outcome::Unchanged),
            },
            LakeChange::Copy(claim, step) => self.advance_copy(claim, step),
        }
    }

    fn lake_mut(&mut self) -> Result<&mut Lake, Rejection> {
        let cluster = self.cluster_mut().ok_or(Rejection::UpgradeIncomplete)?;
        Ok(&mut cluster.lake)
    }

    fn job(&self, id: u64) -> Result<(&Name, &Job), Rejection> {
        let found = self.jobs().find(|(_, job)| job.id == id);
        found.ok_or_else(|| LakeRejection::Superseded.into())
    }

    pub(crate) fn job_mut(&mut self, id: u64) -> Result<&mut Job, Rejection> {
        let found = self.lake_mut()?.jobs.values_mut().find(|job| job.id == id);
        found.ok_or_else(|| LakeRejection::Superseded.into())
    }

    pub(crate) fn job_to_stay(&self, id: u64) -> Result<(&Name, &Job), Rejection> {
        match self.job(id)? {
            (name, job) if job.deleting => Err(LakeRejection::Deleting(name.clone()).into()),
            found => Ok(found),
        }
    }

    /// Refuses a tenant that a masked copy is still writing, and would purge with all that was added to it.
    pub(crate) fn check_complete(&self, tenant: TenantId) -> Result<(), Rejection> {
        match self
            .jobs()
            .find(|(_, job)| job.copy == CopyState::Running(Some(tenant)))
        {
            Some((name, _)) => Err(LakeRejection::Incomplete(name.clone()).into()),
            None => Ok(()),
        }
    }

    fn check_tenant_is_free(&self, name: &str) -> Result<(), Rejection> {
        match self.find_tenant(name) {
            Some((_, tenant)) if tenant.state != TenantState::Deleting => {
                Err(LakeRejection::TenantExists(tenant.name.clone()).into())
            }
            _ => Ok(()),
        }
    }

    fn create_job(
        &mut self,
        name: Name,
        (tenant, timeline): (TenantId, TimelineId),
        spec: Spec,
        mask_key: MaskKey,
        set_wal_level: bool,
    ) -> Applied {
        if self.find_job(name.as_str()).is_some() {
            return Err(LakeRejection::Exists(name).into());
        }
        let owner = self.live_tenant(tenant);
        let owner = owner.ok_or_else(|| Rejection::NoTenant(tenant.to_string()))?;
        let found = owner.name_of(timeline).zip(owner.timelines.get(&timeline));
        let (branch, found) = found.ok_or(Rejection::NoTimeline(timeline))?;
        found.require(timeline, TimelineState::Active)?;
        self.check_complete(tenant)?;
        for (other, job) in self.jobs() {
            if let Some(target) = spec.shared_target(&job.spec, job.timeline == timeline) {
                let job = other.clone();
                return Err(LakeRejection::SameTarget { job, target }.into());
            }
        }
        match &spec {
            Spec::Copy(copy) => self.check_tenant_is_free(&copy.tenant)?,
            _ if found.primary().is_none() => {
                return Err(LakeRejection::NoPrimary(format!("{}/{branch}", owner.name)).into());
            }
            _ => {}
        }
        let specs = self.jobs().map(|(_, job)| &job.spec).chain([&spec]);
        let bytes = specs.map(|spec| serde_json::to_vec(spec).map_or(MAX_SPECS_BYTES, |json| json.len()));
        if self.jobs().count() >= MAX_JOBS || bytes.sum::<usize>() > MAX_SPECS_BYTES {
            return Err(LakeRejection::Full.into());
        }

        let endpoints = self.timeline_mut(tenant, timeline)?.endpoints.values_mut();
        for primary in endpoints.filter(|endpoint| set_wal_level && endpoint.mode == Mode::Primary) {
            let settings = &mut primary.options.get_or_insert_default().settings;
            settings.insert("wal_level".to_owned(), "logical".to_owned());
        }
        let created_unix_micros = self.clock_unix_micros;
        let is_wrapped = self.wrapped_mask_key(tenant).is_some();
        let lake = self.lake_mut()?;
        let known = lake.tenants.entry(tenant).or_default();
        known.has_exported |= matches!(spec, Spec::Export(_));
        if spec.policy().is_some() && !is_wrapped {
            known.mask_key.get_or_insert(mask_key);
        }
        lake.last_id = lake.last_id.saturating_add(1);
        let job = Job {
            id: lake.last_id,
            tenant,
            timeline,
            spec,
            created_unix_micros,
            paused: false,
            deleting: false,
            refreshes: 0,
            refreshed: 0,
            generation: 0,
            worker: None,
            copy: CopyState::Waiting,
            summary: Vec::new(),
        };
        lake.jobs.insert(name, job);
        Ok(Outcome::Applied)
    }

    fn refresh_job(&mut self, id: u64) -> Applied {
        let (name, job) = self.job_to_stay(id)?;
        if job.paused {
            return Err(LakeRejection::Paused(name.clone()).into());
        }
        match (&job.spec, &job.copy) {
            (Spec::Copy(_), CopyState::Waiting | CopyState::Running(_)) => Ok(Outcome::Unchanged),
            (Spec::Copy(copy), _) => {
                self.check_tenant_is_free(&copy.tenant)?;
                let job = self.job_mut(id)?;
                (job.copy, job.summary) = (CopyState::Waiting, Vec::new());
                self.restart_job(id)
            }
            _ => {
                let job = self.job_mut(id)?;
                job.refreshes = job.refreshes.saturating_add(1);
                Ok(Outcome::Applied)
            }
        }
    }

    fn delete_job(&mut self, id: u64, force: bool) -> Applied {
        let (name, job) = self.job(id)?;
        if force || job.is_copy() {
            return self.remove_job(id);
        }
        if self.halt(job) == Some(Halt::BranchDeleted) || self.job_endpoint(job).is_none() {
            return Err(LakeRejection::Unreachable(name.clone()).into());
        }
        if job.deleting {
            return Ok(Outcome::Unchanged);
        }
        self.job_mut(id)?.deleting = true;
        self.restart_job(id)
    }

    fn remove_job(&mut self, id: u64) -> Applied {
        self.discard_copy(id)?;
        self.lake_mut()?.jobs.retain(|_, job| job.id != id);
        Ok(Outcome::Applied)
    }

    /// Discards the unfinished masked copies from or into these tenants. Without its job, a copy would be open to clients.
    pub(crate) fn restart_copies_of(&mut self, tenants: &std::collections::BTreeSet<TenantId>) {
        let is_affected = |job: &Job| match job.copy {
            CopyState::Running(target) => target.iter().chain([&job.tenant]).any(|id| tenants.contains(id)),
            _ => false,
        };
        let affected = self.jobs().filter(|(_, job)| is_affected(job));
        for id in affected.map(|(_, job)| job.id).collect::<Vec<_>>() {
            // It is rejected only if the job's branch is gone, and `settle_lake` removes such a job.
            self.restart_job(id).ok();
        }
    }

    /// Ends the present run of a job.
    pub(crate) fn restart_job(&mut self, id: u64) -> Applied {
        self.discard_copy(id)?;
        let job = self.job_mut(id)?;
        job.generation = job.generation.saturating_add(1);
        Ok(Outcome::Applied)
    }

    /// Removes the source endpoint and the tenant of a copy that is running.
    fn discard_copy(&mut self, id: u64) -> Result<(), Rejection> {
        let CopyState::Running(target) = self.job(id)?.1.copy else {
            return Ok(());
        };
        self.end_copy(id, CopyState::Waiting)?;
        let now = self.clock_unix_micros;
        if let Some((target, tenant)) = target.and_then(|target| Some((target, self.get_mut(target)?))) {
            tenant.protected = false;
            tenant
                .timelines
                .values_mut()
                .for_each(|timeline| timeline.protected = false);
            // Frees the name for the next attempt.
            tenant.purge_unix_micros = Some(now);
            self.delete_tenant(target)?;
        }
        Ok(())
    }

    /// Leaves the state `Running`, and removes the source endpoint.
    fn end_copy(&mut self, id: u64, state: CopyState) -> Applied {
        let job = self.job_mut(id)?;
        job.copy = state;
        let (tenant, timeline) = (job.tenant, job.timeline);
        if let Ok(source) = self.timeline_mut(tenant, timeline) {
            source
                .endpoints
                .retain(|_, endpoint| endpoint.lake_job != Some(id));
        }
        Ok(Outcome::Applied)
    }

    pub(crate) fn publish_copy(&mut self, id: u64, target: TenantId, summary: Vec<CopyEntry>) -> Applied {
        let stored = self
            .jobs()
            .flat_map(|(_, job)| &job.summary)
            .map(CopyEntry::bytes);
        let room = MAX_SUMMARIES_BYTES
            .saturating_sub(stored.sum())
            .max(MIN_SUMMARY_BYTES);
        self.job_mut(id)?.summary = CopyEntry::fit(summary, room);
        self.end_copy(id, CopyState::Done(target))
    }

    fn target_endpoints(&mut self, tenant: TenantId) -> impl Iterator<Item = &mut Endpoint> {
        let timelines = self.get_mut(tenant).into_iter();
        let timelines = timelines.flat_map(|tenant| tenant.timelines.values_mut());
        timelines.flat_map(|timeline| timeline.endpoints.values_mut())
    }

    fn advance_copy(&mut self, claim: Claim, step: CopyStep) -> Applied {
        let (name, job) = self.claimed_job(claim)?;
        let (id, source) = (job.id, (job.tenant, job.timeline));
        let out_of_order = || Rejection::Lake(LakeRejection::OutOfOrder);
        match (step, job.copy.clone()) {
            (CopyStep::Publish(_), CopyState::Done(_)) | (CopyStep::Fail(_), CopyState::Failed(_)) => {
                Ok(Outcome::Unchanged)
            }
            _ if !job.is_copy() || self.halt(job).is_some() => Err(out_of_order()),
            (CopyStep::Begin { .. }, CopyState::Running(_)) => self.restart_job(id),
            (CopyStep::Begin { lsn, endpoint_id }, _) => {
                let is_taken = |name: &EndpointName| self.find_endpoint(name.as_str()).is_some();
                let name = EndpointName::free(&format!("lake-{name}-source"), endpoint_id, is_taken);
                let timeline = self.timeline_mut(source.0, source.1)?;
                let mut options = timeline.inherited_options();
                if let Some(primary) = timeline.primary() {
                    options.settings = timeline.endpoints[primary].options().settings;
                    options
                        .settings
                        .retain(|name, _| LIBRARY_SETTINGS.contains(&name.as_str()));
                }
                let endpoint = Endpoint {
                    id: endpoint_id,
                    mode: Mode::Fixed(lsn),
                    options: Some(Box::new(options)),
                    lake_job: Some(id),
                    ..Endpoint::default()
                };
                self.create_endpoint(source, Some(name), endpoint)?;
                self.job_mut(id)?.copy = CopyState::Running(None);
                Ok(Outcome::Applied)
            }
            (CopyStep::CreateTenant(create), CopyState::Running(None)) => {
                let tenant = created_tenant(&create).ok_or_else(out_of_order)?;
                self.execute(*create)?;
                self.job_mut(id)?.copy = CopyState::Running(Some(tenant));
                Ok(Outcome::Applied)
            }
            (CopyStep::Import { finish, admin_role }, CopyState::Running(Some(target))) => {
                if !matches!(*finish, Command::FinishImport { tenant, .. } if tenant == target) {
                    return Err(out_of_order());
                }
                let outcome = self.execute(*finish)?;
                for endpoint in self
                    .target_endpoints(target)
                    .filter(|_| outcome == Outcome::Applied)
                {
                    endpoint.lake_job = Some(id);
                    endpoint
                        .options
                        .get_or_insert_default()
                        .admin_role
                        .clone_from(&admin_role);
                }
                Ok(outcome)
            }
            (CopyStep::Publish(summary), CopyState::Running(Some(target))) => {
                let endpoint = self.copy_endpoint(job);
                if endpoint.is_none_or(|found| found.tenant.1.state != TenantState::Active) {
                    return Err(out_of_order());
                }
                self.target_endpoints(target)
                    .for_each(|endpoint| endpoint.lake_job = None);
                self.publish_copy(id, target, summary)
            }
            (CopyStep::Fail(mut reason), _) => {
                let stored = self.jobs().map(|(_, job)| match &job.copy {
                    CopyState::Failed(reason) => reason.len(),
                    _ => 0,
                });
                let room = MAX_REASONS_BYTES
                    .saturating_sub(stored.sum())
                    .max(MIN_REASON_BYTES);
                reason.truncate(reason.floor_char_boundary(room));
                self.discard_copy(id)?;
                self.job_mut(id)?.copy = CopyState::Failed(reason);
                Ok(Outcome::Applied)
            }
            _ => Err(out_of_order()),
        }
    }

    /// Jobs follow the name of a restored branch.
    pub(super) fn move_jobs(&mut self, from: TimelineId, to: TimelineId) -> Result<(), Rejection> {
        let moving = self.jobs().filter(|(_, job)| job.timeline == from);
        for id in moving.map(|(_, job)| job.id).collect::<Vec<_>>() {
            self.restart_job(id)?;
            self.job_mut(id)?.timeline = to;
        }
        Ok(())
    }

    /// After any change: removes what belonged to purged branches and tenants, and ends the copies of deleted ones.
    pub(super) fn settle_lake(&mut self) -> Result<(), Rejection> {
        let is_purged = |job: &Job| {
            self.timeline(job.tenant, job.timeline)
                .is_none_or(|timeline| timeline.state == TimelineState::Deleting || timeline.is_retained())
        };
        let is_cut_off = |job: &Job| matches!(job.copy, CopyState::Running(_)) && self.is_branch_deleted(job);
        let affected = self.jobs().filter(|(_, job)| is_purged(job) || is_cut_off(job));
        let affected: Vec<(u64, bool)> = affected.map(|(_, job)| (job.id, is_purged(job))).collect();
        for (id, is_purged) in affected {
            match is_purged {
                true => self.remove_job(id)?,
                false => self.restart_job(id)?,
            };
        }
        crate::records::lake::settle(self);
        Ok(())
    }
}

fn created_tenant(command: &Command) -> Option<TenantId> {
    match command {
        Command::CreateTenant { tenant, .. } => Some(*tenant),
        Command::Change(Change::Encryption(EncryptionChange::Create { create, .. })) => {
            created_tenant(create)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
