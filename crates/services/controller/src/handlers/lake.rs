//! Lake jobs, as users manage them.

use lakebed_auth::{Principal, Target};
use lakebed_lake_spec::{Definition, Spec};
use lakebed_placement::lake::{CopyState, Job, LakeChange};
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::lake::LakeRecordChange;
use lakebed_placement::renewals::RenewalChange;
use lakebed_placement::{Name, State};
use lakebed_proto::access::MANAGERS;
use lakebed_proto::{convert, v1};
use lakebed_transport::Caller;
use tonic::Status;

use super::mask_keys::{self, draw_mask_key};
use super::{lists, renewals};
use crate::base::audit::{Entry, with_audit_result};
use crate::base::controller::Controller;
use crate::base::wire::{self, lake};
use crate::base::{AgentCalls, Result};
use crate::work::endpoints::get_endpoint;
use crate::work::{Log, Views};

/// The action under which the audit log records the use of a policy.
pub(crate) const USE_POLICY: &str = "UsePolicy";

/// How much of a job is described.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    Summary,
    Tables,
    Policy,
}

fn describe_job(
    views: Views<'_>,
    state: &State,
    (name, job): (&Name, &Job),
    detail: Detail,
) -> v1::LakeJobInfo {
    let mut progress = views.job_progress(state, job);
    let table_count = match &job.spec {
        Spec::Export(export) => export.tables.len(),
        Spec::Sync(_) => 1,
        Spec::Copy(_) => progress.status.tables.len(),
    };
    if detail == Detail::Summary {
        progress.status.tables.clear();
        progress.status.error = progress.status.short_error();
    }
    let endpoint = match (&job.spec, &job.copy) {
        (_, CopyState::Done(_)) => state.copy_endpoint(job),
        (Spec::Copy(_), _) => None,
        _ => state.job_endpoint(job),
    };
    let endpoint = endpoint.map(|found| views.describe(found)).unwrap_or_default();
    let (tenant_name, branch) = lake::branch_of(state, job);
    let mut definition = state.job_definition(job);
    definition.options.every_seconds = views.job_interval(job.id);
    if detail != Detail::Policy {
        definition.spec = definition.spec.without_policy_text();
    }
    let mut spec = definition.encode_for_display();
    if job.spec.policy().is_some()
        && state.plain_mask_key(job.tenant).is_some()
        && let Ok(mut fields) = spec.parse::<serde_json::Value>()
    {
        fields["plain_mask_key"] = true.into();
        spec = fields.to_string();
    }
    v1::LakeJobInfo {
        name: name.to_string(),
        id: job.id,
        tenant_name,
        branch,
        timeline: Some(convert::timeline_ref(job.tenant, job.timeline)),
        spec,
        policy_sha256: lake::policy_sha256(&job.spec).unwrap_or_default(),
        status: lake::json(&progress.status),
        paused: job.paused,
        deleting: job.deleting,
        refreshes: job.refreshes,
        worker: progress.worker.map(String::from).unwrap_or_default(),
        report_age_ms: progress.report_age.map(|age| age.as_millis() as u64),
        created_unix_micros: job.created_unix_micros,
        endpoint: endpoint.name,
        endpoint_state: endpoint.status.map_or(0, |status| status.state),
        table_count: table_count as u32,
    }
}

pub async fn get_job(
    log: Log<'_>,
    views: Views<'_>,
    reader: &Principal,
    name: &str,
) -> Result<v1::LakeJobInfo> {
    log.look(|state| {
        let found = lake::find(state, name)?;
        let detail = match reader.may(MANAGERS, Target::Named(Some(found.1.tenant), "")) {
            true => Detail::Policy,
            false => Detail::Tables,
        };
        Ok(describe_job(views, state, found, detail))
    })
    .await
}

/// Warns if the branch is a follower that is not current.
pub async fn create_job(
    controller: &Controller,
    caller: &Caller,
    request: v1::CreateLakeJobRequest,
) -> crate::base::Answer<v1::CreateLakeJobResponse> {
    let log = Log::of(controller);
    let views = Views::of(controller);
    let (name, branch) = (wire::name(&request.name)?, wire::branch_name(&request.branch)?);
    let Definition {
        spec, mut options, ..
    } = lake::definition(&request.spec)?;
    let interval = options.every_seconds.take();
    let found = log.look(|state| {
        let (tenant, owner) = wire::tenant(state, &request.tenant)?;
        let (timeline, found) = wire::branch(owner, &branch)?;
        let options = found.primary().map(|name| found.endpoints[name].options());
        let wal_level = options.map(|mut options| options.settings.remove("wal_level"));
        Ok((tenant, timeline, format!("{}/{branch}", owner.name), wal_level))
    });
    let (tenant, timeline, full_name, wal_level) = found.await?;
    if !matches!(spec, Spec::Copy(_)) && controller.raft.tables().followers().reserving(timeline).is_some() {
        return Err(Status::failed_precondition(format!(
            "branch {full_name} follows another server, and this job needs a primary; use a child branch, or first run `lakebed follow promote {full_name}`"
        )));
    }
    let set_wal_level = match (&spec, wal_level) {
        (Spec::Export(_), Some(Some(level))) => !level.eq_ignore_ascii_case("logical"),
        (Spec::Export(_), Some(None)) => !stores_logical(views, &tenant.to_string(), branch.as_str()).await?,
        _ => false,
    };
    let details = lake::audit_details(&name, &spec, &full_name);
    let entry = spec
        .policy()
        .map(|_| Entry::new(caller, USE_POLICY, &details, Some(tenant)));
    let (mask_key, wrapped) = match spec.policy() {
        Some(_) => draw_mask_key(controller, tenant).await?,
        None => (mask_keys::UNUSED, None),
    };
    if let Some(entry) = &entry {
        controller.audit_begin(entry).await?;
    }
    let create = LakeChange::Create {
        name,
        tenant,
        timeline,
        spec: Box::new(spec),
        mask_key,
        set_wal_level,
    };
    let created = if options.is_empty() && wrapped.is_none() && interval.is_none() {
        log.commit(create).await
    } else {
        let change = LakeRecordChange::Create {
            create: Box::new(create),
            options,
            mask_key: wrapped,
        };
        match interval {
            Some(seconds) => renewals::commit(log, RenewalChange::Create(change.into(), seconds)).await,
            None => log.commit_record(RecordChange::Lake(change)).await,
        }
    };
    if let Some(entry) = entry {
        let status = created.clone().err().unwrap_or_else(|| Status::ok("created"));
        controller.audit_end(entry, &status).await;
    }
    created?;
    tracing::info!(job = request.name, branch = full_name, "lake job created");
    let mut job = get_job(log, views, &caller.principal, &request.name).await?;
    // The last heartbeat may predate the start of a compute that lacks the setting.
    if set_wal_level
        && let Ok(endpoint) = get_endpoint(views, AgentCalls::of(controller), &job.endpoint).await
    {
        job.endpoint_state = endpoint.status.map_or(0, |status| status.state);
    }
    let details = format!("id={} {details}", job.id);
    let response = v1::CreateLakeJobResponse {
        job: Some(job),
        set_wal_level,
        no_worker: !controller.core().workers.any_alive(),
    };
    let warning = crate::work::followers::freshness::warning(controller, timeline).await;
    Ok(crate::base::notices::attach(
        with_audit_result(response, &details),
        warning,
    ))
}

/// Whether a branch's own configuration has `wal_level = logical`.
async fn stores_logical(views: Views<'_>, tenant: &str, branch: &str) -> Result<bool> {
    let (settings, _) = views.stored_configuration(tenant, branch).await?.settings();
    Ok(settings
        .iter()
        .any(|setting| setting.name == "wal_level" && setting.value.eq_ignore_ascii_case("logical")))
}

pub async fn list_jobs(
    log: Log<'_>,
    views: Views<'_>,
    reader: &Principal,
    request: v1::ListLakeJobsRequest,
) -> Result<v1::ListLakeJobsResponse> {
    if !request.page_token.is_empty() && wire::name(&request.page_token).is_err() {
        return Err(Status::invalid_argument("page_token is not from this list"));
    }
    log.look(|state| {
        let scope = wire::scope(state, &request.tenant, &request.branch)?;
        let selected = state
            .jobs()
            .filter(|(_, job)| scope.has(job.tenant, job.timeline) && reader.sees(Some(job.tenant)));
        let items = selected.map(|found| (found.0.to_string(), found)).collect();
        let (jobs, next_page_token) = lists::page(items, request.page_size, &request.page_token, |found| {
            describe_job(views, state, found, Detail::Summary)
        });
        Ok(v1::ListLakeJobsResponse {
            jobs,
            next_page_token,
        })
    })
    .await
}

pub async fn control_job(
    log: Log<'_>,
    views: Views<'_>,
    caller: &Principal,
    request: v1::ControlLakeJobRequest,
) -> Result<v1::LakeJobInfo> {
    let job = log
        .look(|state| Ok(lake::find(state, &request.name)?.1.id))
        .await?;
    let change = match request.action() {
        v1::LakeAction::Refresh if views.job_interval(job).is_some() => {
            renewals::commit(log, RenewalChange::Order(job)).await?;
            return get_job(log, views, caller, &request.name).await;
        }
        v1::LakeAction::Refresh => LakeChange::Refresh(job),
        v1::LakeAction::Pause => LakeChange::Pause { job, paused: true },
        v1::LakeAction::Resume => LakeChange::Pause { job, paused: false },
        v1::LakeAction::Unspecified => return Err(Status::invalid_argument("the request has no action")),
    };
    log.commit(change).await?;
    get_job(log, views, caller, &request.name).await
}

pub async fn erase_job(
    log: Log<'_>,
    views: Views<'_>,
    caller: &Principal,
    name: &str,
) -> Result<v1::LakeJobInfo> {
    let job = log.look(|state| Ok(lake::find(state, name)?.1.id)).await?;
    log.commit_record(RecordChange::Lake(LakeRecordChange::Erase(job)))
        .await?;
    get_job(log, views, caller, name).await
}

pub async fn delete_job(
    log: Log<'_>,
    request: v1::DeleteLakeJobRequest,
) -> Result<v1::DeleteLakeJobResponse> {
    let id = log
        .look(|state| Ok(lake::find(state, &request.name)?.1.id))
        .await?;
    log.commit(LakeChange::Delete {
        job: id,
        force: request.force,
    })
    .await?;
    let deleted = log.state().jobs().all(|(_, job)| job.id != id);
    Ok(v1::DeleteLakeJobResponse { id, deleted })
}
