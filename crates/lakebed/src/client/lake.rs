//! `lakebed lake …`: the commands that manage jobs.

mod show;
mod spec;
mod wait;

use std::time::Duration;

use anyhow::Context;
use lakebed_control_client::controller::Client;
use lakebed_control_client::endpoint::control;
use lakebed_controller::http::{CreatedLakeJob, LakeJob};
use lakebed_lake_spec::{CopySpec, Definition, Options, Spec};
use lakebed_placement::records::lake::WRAPPING_KEY_VARIABLE;
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::lake_erasure_client::LakeErasureClient;
use lakebed_proto::v1::{self, EndpointAction, LakeAction};
use serde_json::json;

use super::{controller, reply, tier_of, told};
use crate::cli::{ClientArgs, LakeCommand, LakeJobTarget, NewLakeJob};
use crate::progress::during;

const PAGE_SIZE: u32 = 1000;
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);
const NO_WORKER: &str = "no lake worker is running, so the job waits; start one with `lakebed lake serve`, or use `lakebed up --lake`";

/// Runs one of them.
pub async fn run(command: LakeCommand, as_json: bool) -> anyhow::Result<()> {
    let info = match command {
        LakeCommand::Serve(args) => return crate::roles::lake::serve(args),
        LakeCommand::Export(args) => {
            return create(&args.job, spec::export(&args)?, args.restart, as_json).await;
        }
        LakeCommand::Sync(args) => return create(&args.job, spec::sync(&args)?, false, as_json).await,
        LakeCommand::Copy {
            job,
            policy,
            schema_only,
            into,
            every,
        } => {
            let mut policy = policy
                .as_deref()
                .map(spec::policy)
                .transpose()?
                .unwrap_or_default();
            if schema_only {
                policy = lakebed_policy::schema_only(&policy)?;
            }
            let copy = CopySpec {
                tenant: into.unwrap_or_else(|| job.name.clone()),
                policy,
            };
            let mut definition = Definition::new(Spec::Copy(copy), Options::default());
            definition.options.every_seconds = every;
            return create(&job, definition, false, as_json).await;
        }
        LakeCommand::List(args) => return show::list(list(&args).await?, as_json),
        LakeCommand::Delete { job, force, timeout } => return delete(job, force, timeout.0, as_json).await,
        LakeCommand::Show { job, policy: true } => return show::policy(&open(&job).await?.1, as_json),
        LakeCommand::Show { job, policy: false } => open(&job).await?.1,
        LakeCommand::Wait { job, timeout } => {
            let (mut controller, mut info) = open(&job).await?;
            if wait::needs_refresh(&info)? {
                (controller, info) = act(job, LakeAction::Refresh).await?;
            }
            wait::caught_up(&mut controller, info, timeout.0).await?
        }
        LakeCommand::Refresh { job, wait } => match act(job, LakeAction::Refresh).await? {
            (mut controller, info) if wait.wait => {
                wait::caught_up(&mut controller, info, wait.timeout.0).await?
            }
            (_, info) => info,
        },
        LakeCommand::Erase { job, timeout } => erase(job, timeout.0).await?,
        LakeCommand::DeleteMaskKey { tenant, yes, client } => {
            anyhow::ensure!(yes, "a deleted mask key cannot be restored; confirm with --yes");
            return delete_mask_key(&client, tenant, as_json).await;
        }
        LakeCommand::Pause(job) => act(job, LakeAction::Pause).await?.1,
        LakeCommand::Resume(job) => act(job, LakeAction::Resume).await?.1,
    };
    let job = view(info)?;
    match as_json {
        true => println!("{}", json!(job)),
        false => show::job(&job),
    }
    Ok(())
}

fn view(info: v1::LakeJobInfo) -> anyhow::Result<LakeJob> {
    LakeJob::try_from(info)
        .context("cannot read the controller's description of a job; use the same version of lakebed")
}

async fn get(controller: &mut Client, name: &str) -> Result<v1::LakeJobInfo, tonic::Status> {
    let request = v1::LakeJobRef {
        name: name.to_owned(),
    };
    Ok(controller.get_lake_job(request).await?.into_inner())
}

async fn open(job: &LakeJobTarget) -> anyhow::Result<(Client, v1::LakeJobInfo)> {
    let (_, mut controller) = controller(&job.client).await?;
    let info = get(&mut controller, &job.name).await.map_err(told)?;
    Ok((controller, info))
}

async fn act(job: LakeJobTarget, action: LakeAction) -> anyhow::Result<(Client, v1::LakeJobInfo)> {
    let (_, mut controller) = controller(&job.client).await?;
    let request = v1::ControlLakeJobRequest {
        name: job.name,
        action: action.into(),
    };
    let info = controller.control_lake_job(request).await.map_err(told)?;
    Ok((controller, info.into_inner()))
}

async fn erase(job: LakeJobTarget, timeout_s: u64) -> anyhow::Result<v1::LakeJobInfo> {
    let (address, mut controller) = controller(&job.client).await?;
    let mut erasure = LakeErasureClient::new(lakebed_transport::connect(&address).await?);
    let requested = erasure.erase_lake_job(v1::LakeJobRef { name: job.name }).await;
    wait::caught_up(&mut controller, reply(requested)?, timeout_s).await
}

async fn delete_mask_key(client: &ClientArgs, tenant: String, as_json: bool) -> anyhow::Result<()> {
    let (address, _) = controller(client).await?;
    let mut erasure = LakeErasureClient::new(lakebed_transport::connect(&address).await?);
    let response = erasure.delete_mask_key(v1::DeleteMaskKeyRequest { tenant }).await;
    match (as_json, reply(response)?.deleted) {
        (true, deleted) => println!("{}", json!({ "deleted": deleted })),
        (false, true) => eprintln!("the mask key is deleted"),
        (false, false) => eprintln!("the tenant has no mask key"),
    }
    Ok(())
}

async fn create(
    new: &NewLakeJob,
    definition: Definition,
    restart: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    definition.validate()?;
    let (mut controller, tenant, branch) = tier_of(&new.client, &new.branch).await?;
    let request = v1::CreateLakeJobRequest {
        name: new.name.clone(),
        tenant,
        branch,
        spec: definition.encode(),
    };
    let response =
        controller
            .create_lake_job(request)
            .await
            .map_err(|status| match Reason::received(&status) {
                Reason::UnsupportedSpec => {
                    anyhow::anyhow!("the controllers do not support an option of this job; upgrade them")
                }
                _ => told(status),
            })?;
    let (response, _) = super::restore::print_notices(response);
    let info = response.job.clone().unwrap_or_default();
    let mut created = CreatedLakeJob::try_from(response)?;
    let (name, endpoint) = (&new.name, info.endpoint.clone());
    eprintln!("lake job {name} is created");
    if created.no_worker {
        eprintln!("warning: {NO_WORKER}");
    }
    if created.job.settings["plain_mask_key"] == true {
        eprintln!(
            "warning: the tenant's mask key is plain text in the controllers' state and its backup; encrypt the tenant, or \
             set {WRAPPING_KEY_VARIABLE} on all controllers"
        );
    }
    if created.set_wal_level {
        eprintln!("added wal_level=logical, which exports need, to the settings of endpoint {endpoint}");
    }
    if created.needs_restart && restart {
        let restarted = controller.control_endpoint(control(&endpoint, EndpointAction::Restart));
        let restarted = during(format!("restarting endpoint {endpoint}"), restarted).await;
        restarted
            .map_err(told)
            .context("the job is created, but its endpoint did not restart")?;
        eprintln!("endpoint {endpoint} is restarted");
        created.needs_restart = false;
    } else if created.needs_restart {
        eprintln!(
            "warning: the endpoint is running; unless it was started with wal_level=logical, the export begins only after \
             `lakebed endpoint restart {endpoint}`, which ends its sessions"
        );
    } else if restart {
        eprintln!(
            "endpoint {endpoint} is not restarted: it is suspended, or wal_level=logical was stored already"
        );
    }
    if new.wait.wait {
        created.job = view(wait::caught_up(&mut controller, info, new.wait.timeout.0).await?)?;
        created.no_worker = false;
    }
    match as_json {
        true => println!("{}", json!(created)),
        false => show::job(&created.job),
    }
    Ok(())
}

async fn list(args: &crate::cli::ListArgs) -> anyhow::Result<Vec<LakeJob>> {
    let (mut controller, tenant, branch) = super::scope(args).await?;
    let mut request = v1::ListLakeJobsRequest {
        tenant,
        branch,
        page_size: PAGE_SIZE,
        page_token: String::new(),
    };
    let mut all = Vec::new();
    loop {
        let page = reply(controller.list_lake_jobs(request.clone()).await)?;
        all.extend(page.jobs);
        if page.next_page_token.is_empty() {
            return all.into_iter().map(view).collect();
        }
        request.page_token = page.next_page_token;
    }
}

/// The jobs of a branch, or with an empty `branch` of a tenant, for a note. None if the controller does not tell.
pub async fn names_of(controller: &mut Client, tenant: &str, branch: &str) -> Vec<String> {
    let request = v1::ListLakeJobsRequest {
        tenant: tenant.to_owned(),
        branch: branch.to_owned(),
        page_size: PAGE_SIZE,
        page_token: String::new(),
    };
    match tokio::time::timeout(NOTE_TIMEOUT, controller.list_lake_jobs(request)).await {
        Ok(Ok(page)) => page.into_inner().jobs.into_iter().map(|job| job.name).collect(),
        _ => Vec::new(),
    }
}

async fn delete(job: LakeJobTarget, force: bool, timeout_s: u64, as_json: bool) -> anyhow::Result<()> {
    let (_, mut controller) = controller(&job.client).await?;
    let request = v1::DeleteLakeJobRequest {
        name: job.name.clone(),
        force,
    };
    let response = reply(controller.delete_lake_job(request).await)?;
    if !response.deleted {
        wait::removed(&mut controller, &job.name, response.id, timeout_s).await?;
    }
    match as_json {
        true => println!("{}", json!({ "deleted": job.name })),
        false => eprintln!("lake job {} is deleted", job.name),
    }
    Ok(())
}
