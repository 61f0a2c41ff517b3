//! Lake jobs and their workers.

mod new;
pub(super) mod view;

use self::new::NewLakeJob;
use self::view::{CreatedLakeJob, LakeJob};
use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use lakebed_lake_spec::Spec;
use lakebed_proto::v1::lake_erasure_client::LakeErasureClient;
use lakebed_proto::v1::{self, LakeAction};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::{Problem, internal};
use super::values::{self, Page};
use super::{Answer, Api};
use crate::base::wire::values::text;

super::rules::routes! {
    list_lake_jobs: ListLakeJobs,
    create_lake_job: CreateLakeJob,
    get_lake_job: GetLakeJob,
    delete_lake_job: DeleteLakeJob,
    // A policy can hold values, so viewers may not read it.
    get_lake_policy: ControlLakeJob,
    refresh_lake_job: ControlLakeJob,
    erase_lake_job: EraseLakeJob,
    pause_lake_job: ControlLakeJob,
    resume_lake_job: ControlLakeJob,
    list_lake_workers: GetStatus,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct JobPath {
    /// Name of the job.
    #[param(min_length = 1, example = "shop")]
    job: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Selection {
    /// Only those of this tenant.
    tenant: Option<String>,
    /// Only those of this branch of the tenant.
    branch: Option<String>,
    /// The most items in the response.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

fn shown(info: v1::LakeJobInfo) -> Result<LakeJob, Problem> {
    LakeJob::try_from(info).map_err(internal)
}

/// List lake jobs by name, without their tables.
#[utoipa::path(get, path = "/v1/lake/jobs", tag = "lake", params(Selection), responses((status = 200, description = "One page", body = Page<LakeJob>)))]
async fn list_lake_jobs(State(api): State<Api>, Query(query): Query<Selection>) -> Answer<Page<LakeJob>> {
    let request = v1::ListLakeJobsRequest {
        tenant: query.tenant.unwrap_or_default(),
        branch: query.branch.unwrap_or_default(),
        page_size: values::page_size(query.page_size)?,
        page_token: query.page_token.unwrap_or_default(),
    };
    let page = api.client().await?.list_lake_jobs(request).await?.into_inner();
    let jobs = page.jobs.into_iter().map(shown).collect::<Result<Vec<_>, _>>()?;
    Ok(Json(Page::of(jobs, page.next_page_token)))
}

/// Create an export, a synced table or a masked copy.
///
/// An export adds `wal_level=logical` to the settings of the branch's primary endpoint if it is missing. An endpoint that
/// is running then needs a restart.
#[utoipa::path(post, path = "/v1/lake/jobs", tag = "lake", responses((status = 201, description = "Created", body = CreatedLakeJob)))]
async fn create_lake_job(
    State(api): State<Api>,
    Json(new): Json<NewLakeJob>,
) -> Result<(StatusCode, Json<CreatedLakeJob>), Problem> {
    let request = new.into_request()?;
    let created = api.client().await?.create_lake_job(request).await?.into_inner();
    let created = CreatedLakeJob::try_from(created).map_err(internal)?;
    Ok((StatusCode::CREATED, Json(created)))
}

async fn get(api: &Api, path: JobPath) -> Result<v1::LakeJobInfo, Problem> {
    let request = v1::LakeJobRef { name: path.job };
    Ok(api.client().await?.get_lake_job(request).await?.into_inner())
}

/// Show a lake job with its tables.
#[utoipa::path(get, path = "/v1/lake/jobs/{job}", tag = "lake", params(JobPath), responses((status = 200, description = "The job", body = LakeJob)))]
async fn get_lake_job(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakeJob> {
    shown(get(&api, path).await?).map(Json)
}

/// The policy of a job.
#[derive(Serialize, ToSchema)]
struct LakePolicy {
    text: String,
    sha256: String,
}

/// Show the text of a job's policy.
///
/// Its filters and constants may quote values, so viewers see only its hash.
#[utoipa::path(get, path = "/v1/lake/jobs/{job}/policy", tag = "lake", params(JobPath), responses((status = 200, description = "The policy", body = LakePolicy)))]
async fn get_lake_policy(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakePolicy> {
    let info = get(&api, path).await?;
    let spec: Spec = serde_json::from_str(&info.spec).map_err(internal)?;
    let text = spec
        .policy()
        .ok_or_else(|| Problem::not_found("the job has no policy"))?;
    Ok(Json(LakePolicy {
        text: text.to_owned(),
        sha256: info.policy_sha256,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Removal {
    /// Do not wait for a worker to remove the job's publication and triggers from Postgres.
    force: Option<bool>,
}

/// Delete a lake job.
///
/// The lake tables, the synced table or the complete copy stay.
#[utoipa::path(delete, path = "/v1/lake/jobs/{job}", tag = "lake", params(JobPath, Removal), responses((status = 202, description = "It is `deleting` until a worker has cleaned up"), (status = 204, description = "Deleted")))]
async fn delete_lake_job(
    State(api): State<Api>,
    Path(path): Path<JobPath>,
    Query(query): Query<Removal>,
) -> Result<StatusCode, Problem> {
    let request = v1::DeleteLakeJobRequest {
        name: path.job,
        force: query.force.unwrap_or_default(),
    };
    let response = api.client().await?.delete_lake_job(request).await?;
    Ok(match response.into_inner().deleted {
        true => StatusCode::NO_CONTENT,
        false => StatusCode::ACCEPTED,
    })
}

async fn act(api: &Api, path: JobPath, action: LakeAction) -> Answer<LakeJob> {
    let request = v1::ControlLakeJobRequest {
        name: path.job,
        action: action.into(),
    };
    let done = api.client().await?.control_lake_job(request).await?;
    shown(done.into_inner()).map(Json)
}

/// Refresh a synced table, retry an export's stopped tables, or repeat a failed or deleted copy.
///
/// The request is served when `refreshed` has reached `refreshes`; for a copy, when its state is `done`.
#[utoipa::path(post, path = "/v1/lake/jobs/{job}/refresh", tag = "lake", params(JobPath), responses((status = 200, description = "The job", body = LakeJob)))]
async fn refresh_lake_job(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakeJob> {
    act(&api, path, LakeAction::Refresh).await
}

/// Erase deleted and overwritten values from an export's files now.
///
/// Superseded snapshots expire, except tagged ones. The request is served when `refreshed` has reached `refreshes`.
#[utoipa::path(post, path = "/v1/lake/jobs/{job}/erase", tag = "lake", params(JobPath), responses((status = 200, description = "The job", body = LakeJob)))]
async fn erase_lake_job(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakeJob> {
    let mut client = LakeErasureClient::new(api.channel().await?);
    let requested = client.erase_lake_job(v1::LakeJobRef { name: path.job }).await?;
    shown(requested.into_inner()).map(Json)
}

/// Stop a lake job until it is resumed.
#[utoipa::path(post, path = "/v1/lake/jobs/{job}/pause", tag = "lake", params(JobPath), responses((status = 200, description = "The job", body = LakeJob)))]
async fn pause_lake_job(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakeJob> {
    act(&api, path, LakeAction::Pause).await
}

/// Continue a paused lake job.
#[utoipa::path(post, path = "/v1/lake/jobs/{job}/resume", tag = "lake", params(JobPath), responses((status = 200, description = "The job", body = LakeJob)))]
async fn resume_lake_job(State(api): State<Api>, Path(path): Path<JobPath>) -> Answer<LakeJob> {
    act(&api, path, LakeAction::Resume).await
}

/// A process that runs lake jobs.
#[derive(Serialize, ToSchema)]
struct LakeWorker {
    name: String,
    zone: Option<String>,
    version: String,
    /// A silent worker is forgotten after an hour.
    alive: bool,
    jobs: u32,
    max_jobs: u32,
}

impl From<v1::LakeWorkerInfo> for LakeWorker {
    fn from(info: v1::LakeWorkerInfo) -> LakeWorker {
        LakeWorker {
            name: info.name,
            zone: text(info.zone),
            version: info.version,
            alive: info.alive,
            jobs: info.jobs,
            max_jobs: info.max_jobs,
        }
    }
}

/// List lake workers by name.
#[utoipa::path(get, path = "/v1/lake/workers", tag = "lake", responses((status = 200, description = "All of them", body = Page<LakeWorker>)))]
async fn list_lake_workers(State(api): State<Api>) -> Answer<Page<LakeWorker>> {
    let status = super::cluster::status(&api).await?;
    Ok(Json(Page::of(status.lake_workers, String::new())))
}
