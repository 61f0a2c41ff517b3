//! The requests of `lakebed follow`.

pub mod ending;

use std::time::Duration;

use futures::future::join_all;
use lakebed_auth::{Principal, Target};
use lakebed_controller_core::followers::info;
use lakebed_controller_core::inheritance::options_of;
use lakebed_controller_core::operations::follow::check_promotion;
use lakebed_placement::Rejection;
use lakebed_placement::followers::{Edit, FeedOptions, Follower, FollowerChange, Stage};
use lakebed_placement::operation::follow::{Follow, Goal, Promotion};
use lakebed_placement::operation::{Kind, Operation};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::access::MANAGERS;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::{self, FeedStep, FollowerFinding, follower_finding::Severity};
use lakebed_types::Lsn;
use tonic::Status;

use super::restore::branch_in_turn;
use super::tenants;
use crate::base::controller::Controller;
use crate::base::mask_keys::Owner;
use crate::base::{Result, wire};
use crate::random;
use crate::work::followers::steps::{self, warning};
use crate::work::followers::{self, sources, trial};
use crate::work::{Log, Views, operations};

const DEFAULT_PROMOTION_SECONDS: u32 = 3600;

const LISTED_FINDINGS: usize = 3;

const INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);

type Response = Result<v1::FollowerResponse>;

/// A name means the live tenant if there is one, because the caller was authorised for that.
async fn find(controller: &Controller, tenant: &str, branch: &str) -> Result<Follower> {
    let name = wire::branch_name(branch)?;
    controller.read_barrier().await?;
    followers::decide(controller, |_, state, tables| {
        let id = state
            .find_tenant(tenant)
            .map(|(id, _)| id)
            .or(tenant.parse().ok());
        let named = tables.followers().all().filter(|row| {
            row.branch.name == name
                && id.map_or(row.tenant_name.as_str() == tenant, |id| id == row.branch.tenant)
        });
        let shown = named.filter(|row| row.is_live(state) || !row.is_cleaned_up);
        shown
            .min_by_key(|row| (!row.is_live(state), row.stage == Stage::Deleting))
            .cloned()
    })
    .ok_or_else(|| {
        Status::not_found(format!(
            "{}/{name} is not a follower; see `lakebed follow list`",
            wire::bounded(tenant)
        ))
    })
}

fn describe(controller: &Controller, id: u64) -> Option<v1::FollowerInfo> {
    followers::decide(controller, |core, state, tables| {
        Some(info::describe(
            &core.feeds,
            state,
            tables,
            tables.followers().get(id)?,
        ))
    })
}

fn respond(controller: &Controller, id: u64, findings: Vec<FollowerFinding>) -> Response {
    Ok(v1::FollowerResponse {
        follower: describe(controller, id),
        findings,
        operation: String::new(),
    })
}

/// The findings of a check. With `force`, its failure is only a warning.
fn findings_of(checked: Result<v1::FeedStepResponse>, force: bool) -> Result<Vec<FollowerFinding>> {
    match checked {
        Err(status) if force => Ok(vec![warning(
            "source",
            format!("the source was not checked: {}", status.message()),
        )]),
        checked => Ok(checked?.findings),
    }
}

/// A warning if `url` replaces the source of `old`, because nothing drops the slot from a server that is no longer named.
fn abandoned_slot(old: &Follower, url: &str) -> Option<FollowerFinding> {
    (old.source.url != url && !old.options.only_copies()).then(|| {
        let (slot, former) = (&old.options.slot, &old.source.url);
        warning("slot", format!("if the new URL omits a server of {former}, slot {slot} may remain there; drop it with pg_drop_replication_slot"))
    })
}

/// Exports and synced tables need a primary.
fn lake_jobs(controller: &Controller, branch: &BranchRef) -> Vec<FollowerFinding> {
    let state = controller.raft.state();
    let own = state
        .jobs()
        .filter(|(_, job)| job.timeline == branch.timeline && !job.is_copy());
    own.map(|(name, _)| FollowerFinding {
        severity: Severity::Error.into(),
        check: "lake".to_owned(),
        message: format!("lake job {name} cannot run on a follower"),
        fix: format!("run `lakebed lake delete {name}`, and create it where the primary runs"),
    })
    .collect()
}

/// Whether a check refuses the request. With `force`, its errors become warnings.
fn refuses(findings: &mut [FollowerFinding], force: bool) -> bool {
    for finding in findings.iter_mut().filter(|it| force && steps::is_error(it)) {
        finding.set_severity(Severity::Warning);
    }
    findings.iter().any(steps::is_error)
}

fn check_idle(controller: &Controller, row: &Follower) -> Result<()> {
    match controller.raft.tables().operations().of_follower(row.id) {
        Some(other) => Err(lakebed_controller_core::operations::busy(other)),
        None => Ok(()),
    }
}

/// Applies a user's edit, whichever epoch the feed has reached.
async fn commit(controller: &Controller, id: u64, edit: impl Fn(&Follower) -> Edit) -> Result<()> {
    loop {
        let row = followers::get(controller, id)?;
        check_idle(controller, &row)?;
        let result = followers::propose(controller, row.edit(edit(&row))).await;
        if result
            .as_ref()
            .is_err_and(|status| status.code() == tonic::Code::Aborted)
            && followers::get(controller, id)?.epoch != row.epoch
        {
            continue;
        }
        controller.backed_up().await;
        return result;
    }
}

async fn run(controller: &Controller, branch: &BranchRef, follow: Follow) -> Result<Operation> {
    let plan = async { operations::new(branch.clone(), Kind::Follow(follow), None) };
    operations::run(controller, &branch.tenant.to_string(), None, plan).await
}

async fn check_source(
    controller: &Controller,
    feed: v1::Feed,
    source: &v1::FollowerSource,
    options: &FeedOptions,
) -> Result<v1::FeedStepResponse> {
    let feed = v1::Feed {
        source: Some(source.clone()),
        ..feed
    };
    steps::check(controller, feed, info::scope(options)).await
}

pub async fn create(
    controller: &Controller,
    request: v1::CreateFollowerRequest,
    scope: Option<v1::FollowerScope>,
) -> Response {
    let (id, tenant) = (random::number()?, request.tenant.unwrap_or_default());
    let (name, source) = (wire::name(&tenant.name)?, sources::checked(request.source)?);
    let is_slot_generated = request.options.as_ref().is_none_or(|it| it.slot.is_empty());
    let mut options = sources::options(id, request.options.unwrap_or_default())?;
    options.scope = sources::scope(&options, scope)?;
    let Some((create, branch, owner)) = tenants::creation(controller, &tenant).await? else {
        let essence = |it: &FeedOptions| {
            (
                it.logical,
                it.every_seconds,
                it.databases.clone(),
                it.scope.clone(),
            )
        };
        return match find(controller, &tenant.name, &tenant.branch).await {
            Ok(row)
                if row.is_reserved()
                    && row.source.url == source.url
                    && essence(&row.options) == essence(&options) =>
            {
                respond(controller, row.id, Vec::new())
            }
            _ => Err(wire::rejected(&Rejection::TenantExists(name))),
        };
    };
    let feed = v1::Feed {
        id,
        options: Some(info::options(&options)),
        ..Default::default()
    };
    let checked = check_source(controller, feed, &source, &options).await?;
    let mut findings = checked.findings;
    let free = controller.core().roster.pageserver_bytes();
    if let Some(free) = free.filter(|free| *free < checked.data_bytes) {
        let message = format!(
            "the source has {} MiB, but the pageservers' disks have only {} MiB free",
            checked.data_bytes >> 20,
            free >> 20
        );
        findings.push(warning("disk", message));
    }
    let source = sources::seal(controller, &owner, source, &mut findings).await?;
    if refuses(&mut findings, false) || request.check {
        // The next request generates another name.
        for finding in findings.iter_mut().filter(|_| is_slot_generated) {
            finding.fix = finding.fix.replace(&options.slot, "SLOT");
        }
        return respond(controller, id, findings);
    }
    if options.admin_role.is_empty() {
        options.admin_role = Some(checked.admin_role)
            .filter(|role| !role.is_empty())
            .unwrap_or_else(|| "postgres".to_owned());
    }
    let log = Log::of(controller);
    log.require_tables().await?;
    tracing::info!(tenant = %name, source = source.url, "creating a follower");
    let row = Follower::new(id, name, branch, source, options);
    let change = FollowerChange::Create(row.into(), create.into());
    log.propose_table(TableChange::Follower(change)).await?;
    controller.keys.changed();
    controller.follower_news.notify_one();
    tenants::cache_in_two_zones(log, &tenant.name).await?;
    controller.backed_up().await;
    respond(controller, id, findings)
}

pub async fn try_branch(controller: &Controller, request: v1::FollowerRef) -> Response {
    let row = find_in_turn(controller, &request.tenant, &request.branch).await?;
    Box::pin(trial::run(
        controller,
        &row,
        &format!("{:x}", random::number()?),
        None,
    ))
    .await?;
    respond(controller, row.id, Vec::new())
}

/// `None` if the reader may not see it.
fn shown_to(reader: &Principal, mut info: v1::FollowerInfo) -> Option<v1::FollowerInfo> {
    let tenant = Some(info.tenant_id.parse().ok()?);
    if !reader.may(MANAGERS, Target::Named(tenant, "")) {
        info::redact(&mut info);
    }
    reader.sees(tenant).then_some(info)
}

pub async fn get(
    controller: &Controller,
    reader: &Principal,
    request: v1::FollowerRef,
) -> Result<v1::FollowerInfo> {
    let row = find(controller, &request.tenant, &request.branch).await?;
    let pageserver_lsn = ingested(controller, &row).await.unwrap_or(0);
    let info = describe(controller, row.id).and_then(|info| shown_to(reader, info));
    Ok(v1::FollowerInfo {
        pageserver_lsn,
        ..info.ok_or_else(|| Status::not_found("the follower was deleted"))?
    })
}

/// How far the slowest shard has come. The LSNs of a logical follower cannot be compared with its source's.
async fn ingested(controller: &Controller, row: &Follower) -> Option<u64> {
    if row.stage != Stage::Following || row.options.logical {
        return None;
    }
    let branch = Views::of(controller)
        .timeline_info(row.branch.tenant, row.branch.timeline)
        .await
        .ok()?;
    let name = &branch.timeline?;
    let asked = branch.shards.into_iter().map(|shard| async move {
        let request = v1::InspectShardRequest {
            shard: Some(v1::ShardRef {
                tenant: name.tenant.clone(),
                index: shard.index,
                count: shard.count,
            }),
            timeline: name.timeline.clone(),
            ..Default::default()
        };
        let call = async |channel| PageserverClient::new(channel).inspect_shard(request).await;
        let found = controller
            .nodes
            .call(&shard.node?.address, INSPECTION_TIMEOUT, call)
            .await
            .ok()?;
        Some(
            found
                .timelines
                .iter()
                .find(|it| it.timeline == name.timeline)?
                .last_record_lsn,
        )
    });
    join_all(asked).await.into_iter().min()?
}

pub async fn list(
    controller: &Controller,
    reader: &Principal,
    request: v1::ListFollowersRequest,
) -> Result<v1::FollowerList> {
    let tenant = Log::of(controller).look(|state| match request.tenant.as_str() {
        "" => Ok(None),
        name => Ok(Some(wire::tenant(state, name)?.0.to_string())),
    });
    let tenant = tenant.await?;
    let selected = followers::list(controller)
        .into_iter()
        .filter(|it| tenant.as_ref().is_none_or(|id| *id == it.tenant_id));
    let mut followers: Vec<_> = selected.filter_map(|info| shown_to(reader, info)).collect();
    for progress in followers.iter_mut().filter_map(|it| it.progress.as_mut()) {
        progress.findings.truncate(LISTED_FINDINGS);
    }
    followers.sort_by(|a, b| (&a.tenant, &a.branch).cmp(&(&b.tenant, &b.branch)));
    Ok(v1::FollowerList { followers })
}

pub async fn update(controller: &Controller, request: v1::UpdateFollowerRequest) -> Response {
    let row = find(controller, &request.tenant, &request.branch).await?;
    let (mut findings, mut source) = (Vec::new(), None);
    if request.source.is_some() {
        let new = sources::checked(request.source)?;
        findings = check_source(
            controller,
            followers::feed_without_source(controller, &row),
            &new,
            &row.options,
        )
        .await?
        .findings;
        // The next copy of a broken follower may come from another cluster, such as an upgraded one.
        if refuses(
            &mut findings,
            row.broken.is_some() || row.stage != Stage::Following,
        ) {
            return respond(controller, row.id, findings);
        }
        findings.extend(abandoned_slot(&row, &new.url));
        let owner = Owner::of(&controller.raft.state(), row.branch.tenant);
        source = Some(sources::seal(controller, &owner, new, &mut findings).await?);
    }
    if row.options.only_copies() && request.every_seconds == Some(0) {
        return Err(Status::failed_precondition(
            "this follower only takes copies, and its source was not checked for replication; create another follower",
        ));
    }
    let edit = |now: &Follower| {
        Edit::Update(
            source.as_ref().unwrap_or(&now.source).clone(),
            request.every_seconds.unwrap_or(now.options.every_seconds),
        )
    };
    commit(controller, row.id, edit).await?;
    respond(controller, row.id, findings)
}

pub async fn refresh(controller: &Controller, request: v1::FollowerRef) -> Response {
    let row = find(controller, &request.tenant, &request.branch).await?;
    if !row.is_reserved() || !row.is_live(&controller.raft.state()) {
        return Err(Status::failed_precondition(format!(
            "branch '{}' no longer follows its source",
            row.branch.name
        )));
    }
    // A copy that is under way is not started over.
    if !row.is_copying() || row.broken.is_some() {
        commit(controller, row.id, |_| Edit::Refresh { is_scheduled: false }).await?;
    }
    respond(controller, row.id, Vec::new())
}

/// Lets a rewind or the switch of a refresh finish.
async fn find_in_turn(controller: &Controller, tenant: &str, branch: &str) -> Result<Follower> {
    let id = find(controller, tenant, branch).await?.id;
    operations::await_others(controller, |other| {
        other.stops_feed() && other.kind.follow().is_some_and(|own| own.follower == id)
    })
    .await;
    followers::get(controller, id)
}

pub async fn promote(controller: &Controller, request: v1::PromoteFollowerRequest) -> Response {
    let row = find_in_turn(controller, &request.tenant, &request.branch).await?;
    check_promotion(&row, request.force)?;
    if request.lsn != 0 && row.options.logical {
        return Err(Status::invalid_argument(
            "only a physical follower can be promoted at an LSN",
        ));
    } else if !request.way_back_url.is_empty() {
        sources::check_url(&request.way_back_url)?;
    }
    let mut promotion = Promotion::default();
    promotion.lsn = Some(Lsn(request.lsn)).filter(|lsn| lsn.is_valid());
    (promotion.way_back, promotion.way_back_url) = (!request.no_way_back, request.way_back_url);
    promotion.timeout_seconds = if request.timeout_seconds == 0 {
        DEFAULT_PROMOTION_SECONDS
    } else {
        request.timeout_seconds
    };
    let mut follow = Follow::new(row.id, Goal::Promote(promotion));
    follow.force = request.force;
    let operation = operations::new(row.branch.clone(), Kind::Follow(follow.clone()), None)?;
    let check = async {
        let feed = followers::feed(controller, &row).await?;
        let step = operations::follow::request(&operation, &follow, FeedStep::CheckPromotion, feed);
        match row.agent {
            Some(_) => steps::run_on(controller, row.agent.as_ref(), step, steps::TIMEOUT).await,
            None => steps::run_anywhere(controller, step).await,
        }
    };
    let mut findings = findings_of(check.await, request.force)?;
    if request.check && !request.force && !refuses(&mut findings, false) {
        let id = operation.id.to_string();
        findings.extend(
            Box::pin(trial::run(controller, &row, &id, Some(!request.no_way_back)))
                .await?
                .0,
        );
    }
    if refuses(&mut findings, request.force) || request.check {
        return respond(controller, row.id, findings);
    }
    let id = operations::begin(controller, &request.tenant, None, async { Ok(operation) }).await?;
    Ok(v1::FollowerResponse {
        operation: id.to_string(),
        ..respond(controller, row.id, findings)?
    })
}

pub async fn demote(controller: &Controller, request: v1::DemoteBranchRequest) -> Response {
    let (log, source) = (Log::of(controller), sources::checked(request.source)?);
    let branch = branch_in_turn(
        controller,
        &request.tenant,
        wire::branch_name(&request.branch)?.as_str(),
    )
    .await?;
    let known = controller
        .raft
        .tables()
        .followers()
        .reserving(branch.timeline)
        .cloned();
    match known {
        Some(row) if row.demoted_lsn.is_valid() && row.source.url == source.url => {
            return respond(controller, row.id, Vec::new());
        }
        Some(_) => {
            return Err(Status::failed_precondition(format!(
                "branch '{}' is a follower already",
                branch.name
            )));
        }
        None => {}
    }
    let planned = log.look(|state| {
        super::branch_import::active(state, &request.tenant, branch.name.as_str())?;
        wire::check_writable(state, branch.timeline)?;
        let mut options = FeedOptions::default();
        (options.slot, options.allow_unlimited_retention) = (steps::WAY_BACK_SLOT.to_owned(), true);
        options.admin_role = options_of(state, branch.tenant, branch.timeline).admin_role;
        let name = wire::tenant(state, &request.tenant)?.1.name.clone();
        Ok((
            Follower::new(
                random::number()?,
                name,
                branch.clone(),
                Default::default(),
                options,
            ),
            Owner::of(state, branch.tenant),
        ))
    });
    let (mut row, owner) = planned.await?;
    row.stage = Stage::Following;
    let feed = followers::feed_without_source(controller, &row);
    let mut findings = findings_of(
        check_source(controller, feed, &source, &row.options).await,
        request.force,
    )?;
    findings.extend(lake_jobs(controller, &branch));
    let id = row.id;
    if refuses(&mut findings, request.force) {
        return respond(controller, id, findings);
    }
    // The demotion replaces the row that watches the former source.
    if let Ok(old) = find(controller, &request.tenant, &request.branch).await
        && old.stage == Stage::Promoted
    {
        findings.extend(abandoned_slot(&old, &source.url));
    }
    row.source = sources::seal(controller, &owner, source, &mut findings).await?;
    log.require_tables().await?;
    let mut follow = Follow::new(id, Goal::Demote(row.into()));
    follow.force = request.force;
    let ended = run(controller, &branch, follow).await?;
    findings.extend(
        ended
            .notices
            .into_iter()
            .map(|notice| warning("demotion", notice)),
    );
    Ok(v1::FollowerResponse {
        operation: ended.id.to_string(),
        ..respond(controller, id, findings)?
    })
}
