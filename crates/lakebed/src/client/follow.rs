//! `lakebed follow …`.

pub mod show;
mod wait;

use anyhow::{Context as _, ensure};
use lakebed_control_client::endpoint::{Login, connection_string};
use lakebed_controller::http::{Follower, FollowerResult};
use lakebed_proto::v1;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::follower_tasks_client::FollowerTasksClient;
use lakebed_proto::v1::followers_client::FollowersClient;
use lakebed_types::Lsn;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{channel, confirm, refused, told};
use crate::cli::{ClientArgs, FollowCommand, FollowerTarget, NewFollowerArgs, PromoteArgs};
use crate::output::{self, invalid};
use crate::progress::during;
use crate::roles::shutdown_on_signals;

const MAX_LIST_BYTES: usize = 64 << 20;

/// Runs one of them.
pub async fn run(command: FollowCommand, as_json: bool) -> anyhow::Result<()> {
    let response = match command {
        FollowCommand::List { tenant, client } => {
            let selected = super::addresses(&client)?.1.filter(|_| client.connect.is_some());
            let followers = list(channel(&client).await?, tenant.or(selected).unwrap_or_default()).await?;
            match as_json {
                true => output::list(followers),
                false => show::table(&followers),
            }
            return Ok(());
        }
        FollowCommand::Show(target) => {
            let found = connect(&target.client)
                .await?
                .get_follower(reference(&target)?)
                .await;
            let follower = Follower::from(found.map_err(refused)?.into_inner());
            match as_json {
                true => println!("{}", json!(follower)),
                false => show::details(&follower),
            }
            return Ok(());
        }
        FollowCommand::Create(args) => create(args, as_json).await?,
        FollowCommand::Promote(args) => promote(args, as_json).await?,
        FollowCommand::Demote {
            target,
            from,
            force,
            yes,
        } => demote(&target, &from, force, yes, as_json).await?,
        FollowCommand::Update { target, from, every } => {
            let v1::FollowerRef { tenant, branch } = reference(&target)?;
            let request = v1::UpdateFollowerRequest {
                tenant,
                branch,
                source: from.as_deref().map(source).transpose()?,
                every_seconds: every.map(|every| every.some().map_or(0, |seconds| seconds.0)),
            };
            accepted(
                connect(&target.client).await?.update_follower(request).await,
                as_json,
            )?
        }
        FollowCommand::Refresh { target, no_wait } => {
            let ordered = connect(&target.client)
                .await?
                .refresh_follower(reference(&target)?)
                .await;
            let mut response = accepted(ordered, as_json)?;
            if let Some(before) = response.follower.as_mut().filter(|_| !no_wait) {
                *before = wait::for_copy(&target, before.copies + 1).await?;
            }
            response
        }
        FollowCommand::Pause(target) => {
            let response = accepted(
                tasks(&target.client)
                    .await?
                    .pause_follower(reference(&target)?)
                    .await,
                as_json,
            )?;
            eprintln!(
                "{0} is paused; migrate the source, and then run `lakebed follow refresh {0}`",
                target.follower
            );
            if !as_json {
                return Ok(());
            }
            response
        }
        FollowCommand::Delete {
            target,
            drop_way_back,
            force,
            yes,
        } => {
            let v1::FollowerRef { tenant, branch } = reference(&target)?;
            let before = connect(&target.client)
                .await?
                .get_follower(reference(&target)?)
                .await;
            if !drop_way_back && before.is_ok_and(|it| it.get_ref().promoted_lsn != 0) {
                eprintln!(
                    "note: without --drop-way-back, slots and publications named lakebed_way_back... stay on the branch and retain WAL, \
                     until you run pg_drop_replication_slot(); the next schema change then removes the publications and their triggers"
                );
            }
            if !yes {
                confirm::ask(&format!("Disconnect {tenant}/{branch} from its source?"))?;
            }
            let mut findings = Vec::new();
            if drop_way_back {
                let mut tasks = tasks(&target.client).await?;
                findings = accepted(tasks.drop_way_back(reference(&target)?).await, as_json)?.findings;
            }
            let request = v1::DeleteFollowerRequest {
                tenant,
                branch,
                force,
            };
            let mut response = accepted(
                connect(&target.client).await?.delete_follower(request).await,
                as_json,
            )?;
            wait::for_deletion(&target).await?;
            eprintln!("{} no longer has a source", target.follower);
            response.follower = None;
            response.findings.extend(findings);
            response
        }
    };
    if as_json {
        println!("{}", json!(FollowerResult::from(response)));
    } else if let Some(follower) = response.follower {
        show::details(&follower.into());
    }
    Ok(())
}

/// The followers of a tenant, or all. Older controllers have none.
pub async fn list(channel: Channel, tenant: String) -> anyhow::Result<Vec<Follower>> {
    let mut client = FollowersClient::new(channel).max_decoding_message_size(MAX_LIST_BYTES);
    match client.list_followers(v1::ListFollowersRequest { tenant }).await {
        Ok(listed) => Ok(listed
            .into_inner()
            .followers
            .into_iter()
            .map(Into::into)
            .collect()),
        Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
        Err(status) => Err(told(status)),
    }
}

async fn connect(args: &ClientArgs) -> anyhow::Result<FollowersClient<Channel>> {
    channel(args).await.map(FollowersClient::new)
}

pub(super) async fn tasks(args: &ClientArgs) -> anyhow::Result<FollowerTasksClient<Channel>> {
    channel(args).await.map(FollowerTasksClient::new)
}

fn reference(target: &FollowerTarget) -> anyhow::Result<v1::FollowerRef> {
    let (tenant, branch) = match super::split(&target.follower)? {
        (Some(tenant), branch) => (tenant, branch),
        (None, tenant) => (tenant, "main"),
    };
    Ok(v1::FollowerRef {
        tenant: tenant.to_owned(),
        branch: branch.to_owned(),
    })
}

/// Not parsed by clap, whose errors would print the password.
fn source(text: &str) -> anyhow::Result<v1::FollowerSource> {
    ensure!(!text.trim().is_empty(), invalid("--from is empty"));
    lakebed_walclient::source_from_environment(text).map_err(invalid)
}

/// Prints the findings, and fails if they are a refusal.
fn accepted(
    result: Result<Response<v1::FollowerResponse>, Status>,
    as_json: bool,
) -> anyhow::Result<v1::FollowerResponse> {
    let response = result.map_err(refused)?.into_inner();
    for finding in &response.findings {
        eprintln!("{}", show::finding(&finding.clone().into()));
    }
    let is_refused = response
        .findings
        .iter()
        .any(|it| it.severity() == Severity::Error);
    if is_refused && as_json {
        println!("{}", json!(FollowerResult::from(response.clone())));
    }
    ensure!(!is_refused, "the checks have failed; nothing was changed");
    Ok(response)
}

async fn create(args: NewFollowerArgs, as_json: bool) -> anyhow::Result<v1::FollowerResponse> {
    let target = &args.target;
    let v1::FollowerRef { tenant, branch } = reference(target)?;
    super::encryption::check(args.encryption_key.as_deref())?;
    let (source, mut client) = (source(&args.from)?, connect(&target.client).await?);
    let request = v1::CreateFollowerRequest {
        tenant: Some(v1::CreateTenantRequest {
            name: tenant,
            branch,
            shards: args.shards,
            safekeepers: super::safekeeper_count(&target.client, args.safekeepers)?,
            retention: None,
            encryption_key: args.encryption_key.unwrap_or_default(),
        }),
        source: Some(source),
        options: Some(v1::FollowerOptions {
            logical: args.logical,
            every_seconds: args.every.unwrap_or(0).into(),
            allow_unlimited_retention: args.allow_unlimited_retention,
            slot: args.slot.unwrap_or_default(),
            admin_role: args.admin_role.unwrap_or_default(),
            databases: args.databases,
            max_rate_kib: args.max_rate.unwrap_or(0),
        }),
        check: args.check,
    };
    let (mut scope, mut tasks) = (v1::FollowerScope::default(), tasks(&target.client).await?);
    (scope.omitted_schemas, scope.omitted_extensions) = (args.omit_schema, args.omit_extension);
    scope.publication = args.publication.unwrap_or_default();
    let created = async {
        if scope == Default::default() {
            return client.create_follower(request).await;
        }
        let mut scoped = v1::ScopedFollowerRequest::default();
        (scoped.follower, scoped.scope) = (Some(request), Some(scope));
        tasks.create_scoped_follower(scoped).await
    };
    let mut response = accepted(during("checking the source", created).await, as_json)?;
    if args.check {
        eprintln!("the source can be followed; nothing was changed");
    } else if !args.no_wait {
        response.follower = Some(wait::for_copy(target, 1).await?);
        let v1::FollowerRef { tenant, branch } = reference(target)?;
        super::config::warn_of_tls_rules(&target.client, format!("{tenant}/{branch}")).await;
        match during(
            "starting a trial branch",
            self::tasks(&target.client)
                .await?
                .try_follower(reference(target)?),
        )
        .await
        {
            Err(status) if status.code() == Code::Unimplemented => {
                eprintln!("warning: the controllers are too old to try a branch")
            }
            tried => {
                drop(tried.map_err(told).context(
                    "the follower exists, but is not shown to work; repeat the command to try again",
                )?)
            }
        }
    }
    Ok(response)
}

async fn promote(args: PromoteArgs, as_json: bool) -> anyhow::Result<v1::FollowerResponse> {
    let target = &args.target;
    let v1::FollowerRef { tenant, branch } = reference(target)?;
    if args.force && !args.check && !args.yes {
        confirm::ask(&format!(
            "Promote {tenant}/{branch} without the source's commits that have not arrived?"
        ))?;
    }
    let request = v1::PromoteFollowerRequest {
        tenant,
        branch,
        check: args.check,
        force: args.force,
        lsn: args.lsn.map_or(0, |lsn| lsn.0),
        no_way_back: args.no_way_back,
        way_back_url: args.way_back_url.unwrap_or_default(),
        timeout_seconds: args.timeout,
    };
    let mut client = connect(&target.client).await?;
    let interrupted = shutdown_on_signals()?;
    let mut response = accepted(
        during("checking the source", client.promote_follower(request)).await,
        as_json,
    )?;
    if args.check || args.no_wait || response.operation.is_empty() {
        return Ok(response);
    }
    eprintln!(
        "promotion {} has begun; Ctrl-C or SIGTERM cancels it, but it continues if this command is killed",
        response.operation
    );
    let must_stop = !args.force && args.lsn.is_none();
    let follower = wait::for_promotion(target, &mut response, must_stop, &interrupted).await?;
    if let Some([connection, standby]) = connections(&target.client, &follower).await {
        eprintln!("{} accepts writes at {connection}", target.follower);
        let is_physical = follower.options.as_ref().is_some_and(|options| !options.logical);
        let needs_copy = response.findings.iter().any(|it| it.check == "way-back");
        if must_stop && is_physical && !args.no_way_back && !needs_copy {
            eprintln!(
                "unless a warning rules out the way back, start the old source as a standby, with the file standby.signal, a password, and:\n  \
                 primary_conninfo = '{standby}'\n  primary_slot_name = 'lakebed_way_back'"
            );
        }
    }
    response.follower = Some(follower);
    Ok(response)
}

/// The connection strings of the admin role, and of the follower's own role, which may replicate.
async fn connections(args: &ClientArgs, follower: &v1::FollowerInfo) -> Option<[String; 2]> {
    let request = v1::EndpointRef {
        name: follower.endpoint.clone(),
    };
    let found = super::controller(args)
        .await
        .ok()?
        .1
        .get_endpoint(request)
        .await
        .ok()?;
    let (endpoint, source) = (
        found.get_ref(),
        lakebed_walclient::hosts_from_environment(&follower.source),
    );
    let mut standby = Login::admin(endpoint);
    if let Ok(hosts) = &source {
        standby.role = &hosts.targets()[0].user;
    }
    Some([
        crate::portable::connection_string(endpoint, Login::admin(endpoint))?,
        // Never portable: a standby replaces the database name.
        connection_string(endpoint, standby)?,
    ])
}

async fn demote(
    target: &FollowerTarget,
    from: &str,
    force: bool,
    yes: bool,
    as_json: bool,
) -> anyhow::Result<v1::FollowerResponse> {
    let (v1::FollowerRef { tenant, branch }, source) = (reference(target)?, Some(source(from)?));
    if !yes {
        confirm::ask(&format!("End all sessions and writes on {tenant}/{branch}?"))?;
    }
    let request = v1::DemoteBranchRequest {
        tenant,
        branch,
        source,
        force,
    };
    let mut client = connect(&target.client).await?;
    let response = accepted(
        during("stopping the primary", client.demote_branch(request)).await,
        as_json,
    )?;
    if let Some(follower) = &response.follower {
        eprintln!(
            "{} accepts no more writes; unless the other region is promoted already, run there:\n  lakebed follow promote TENANT/BRANCH --lsn {}\n\
             on a stock standby, run `pg_ctl promote` once it has replayed up to that LSN",
            target.follower,
            Lsn(follower.demoted_lsn)
        );
    }
    Ok(response)
}
