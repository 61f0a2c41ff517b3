//! Creating a tenant, the end of its import, and what is set for it.

use std::collections::BTreeSet;

use lakebed_control_client::tenant::{merge_images, merge_retention};
use lakebed_controller_core::tenants::{check_equal, reads_updates, shard_count};
use lakebed_placement::encryption::EncryptionChange;
use lakebed_placement::entry::{LogEntry, TENANT_UPDATE_FORMAT, TenantUpdate};
use lakebed_placement::followers::Stage;
use lakebed_placement::records::BranchRef;
use lakebed_placement::state::NodeRole;
use lakebed_placement::{
    Change, Command, Rejection, Retention, State, Tenant, TenantState, TimelineState, choose,
};
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, TenantId, TimelineId};
use tokio::sync::Mutex;
use tonic::Status;

use super::encryption::{self, new_key};
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::mask_keys::Owner;
use crate::base::raft_node::Applied;
use crate::base::{Result, random_id, wire};
use crate::work::{Log, Views, operations};

pub async fn create_tenant(
    controller: &Controller,
    request: v1::CreateTenantRequest,
) -> Result<v1::CreateTenantResponse> {
    create_tenant_as(controller, request, |command| command).await
}

/// The command that creates a tenant, with its first branch and its key. `None` if the name is taken.
pub async fn creation(
    controller: &Controller,
    request: &v1::CreateTenantRequest,
) -> Result<Option<(Command, BranchRef, Owner)>> {
    let (name, branch) = (wire::name(&request.name)?, wire::branch_name(&request.branch)?);
    let count = shard_count(match request.shards {
        0 => controller.config.default_shards.into(),
        shards => shards,
    })?;
    let safekeepers = match request.safekeepers {
        0 => usize::from(controller.config.default_safekeepers),
        safekeepers => usize::try_from(safekeepers).unwrap_or(usize::MAX),
    };
    let retention = match &request.retention {
        Some(told) => wire::retention(told)?,
        None => Retention::USUAL,
    };
    let key = Some(request.encryption_key.as_str()).filter(|uri| !uri.is_empty());
    key.map(encryption::check_uri).transpose()?;
    let chosen = Log::of(controller).look(|state| {
        if state.find_tenant(name.as_str()).is_some() {
            return Ok(None);
        }
        let conditions = controller.conditions(state);
        let shards =
            choose::weighted_shards(state, &conditions, count, None, controller.shard_loads().extra())
                .map_err(wire::cannot_place)?;
        let safekeepers =
            choose::live_safekeepers(state, &conditions, safekeepers).map_err(wire::cannot_place)?;
        Ok(Some((shards, safekeepers)))
    });
    let Some((shards, safekeepers)) = chosen.await? else {
        return Ok(None);
    };
    let (tenant, timeline) = (TenantId(random_id()?), TimelineId(random_id()?));
    let holders = shards.iter().chain(&safekeepers).copied().collect();
    let mut command = Command::CreateTenant {
        tenant,
        name,
        branch: branch.clone(),
        timeline,
        shards,
        safekeepers,
        retention,
    };
    let mut owner = Owner { tenant, key: None };
    if let Some(uri) = key {
        let (create, key) = (
            Box::new(command),
            new_key(controller, tenant, uri, holders).await?,
        );
        owner.key = Some(key.clone());
        command = Change::Encryption(EncryptionChange::Create { create, key }).into();
    }
    Ok(Some((
        command,
        BranchRef {
            tenant,
            name: branch,
            timeline,
        },
        owner,
    )))
}

/// Gives a tenant that is being created secondaries, if pageservers are in several zones.
pub async fn cache_in_two_zones(log: Log<'_>, name: &str) -> Result<()> {
    let tenant = {
        let state = log.state();
        let open = state
            .nodes
            .values()
            .filter(|node| node.role == NodeRole::Pageserver && !node.draining);
        let zones = BTreeSet::from_iter(open.map(|node| &node.zone).filter(|zone| !zone.is_empty()));
        let tenant = state.find_tenant(name).filter(|_| zones.len() > 1);
        tenant.and_then(|(id, tenant)| (tenant.state == TenantState::Importing).then_some(id))
    };
    if let Some(tenant) = tenant {
        log.propose(Change::SetSecondaries { tenant, wanted: true })
            .await?;
    }
    Ok(())
}

/// `wrap` makes the creation part of another command.
pub async fn create_tenant_as(
    controller: &Controller,
    request: v1::CreateTenantRequest,
    wrap: impl FnOnce(Command) -> Command,
) -> Result<v1::CreateTenantResponse> {
    let (name, branch) = (wire::name(&request.name)?, wire::branch_name(&request.branch)?);
    let mut existed = true;
    if let Some((command, ..)) = creation(controller, &request).await? {
        let proposed = controller.raft.propose(wrap(command), PROPOSE_TIMEOUT).await;
        match proposed {
            Ok(_) => existed = false,
            // Two asked at the same time; the answer is the same as if one had come later.
            Err(crate::base::raft_node::ProposeError::Rejected(Rejection::TenantExists(_))) => {}
            Err(error) => return Err(wire::not_proposed(error)),
        }
    }
    if !request.encryption_key.is_empty() {
        controller.keys.changed();
    }
    if !existed {
        cache_in_two_zones(Log::of(controller), name.as_str()).await?;
    }
    let what = format!("tenant '{name}'");
    let wait = controller.wait_until(&what, |state, observed| {
        let (id, tenant) = wire::tenant(state, name.as_str())?;
        // The client would take a first copy for an abandoned import, and delete it.
        if controller
            .raft
            .tables()
            .followers()
            .all()
            .any(|row| row.branch.tenant == id && row.stage == Stage::Copying)
        {
            return Err(wire::rejected(&Rejection::TenantExists(name.clone())));
        }
        if existed {
            check_equal(tenant, &branch, &request)?;
        }
        // Only the leader hears that a shard is attached.
        if !controller.raft.status().borrow().in_charge {
            return Err(Status::unavailable(
                "the controllers' leader has changed; try again",
            ));
        }
        let attached = |(shard, placed)| observed.is_attached(id, shard, &placed);
        let ready = tenant.state == TenantState::Deleting || tenant.shards_in_force().all(attached);
        Ok(ready.then(|| answer(Log::of(controller), state, (id, tenant), &branch, existed)))
    });
    wait.await
}

pub async fn update_tenant(
    controller: &Controller,
    changing_settings: &Mutex<()>,
    request: v1::UpdateTenantRequest,
) -> Result<v1::TenantInfo> {
    let raft = &controller.raft;
    controller.active().await?;
    // The lock excludes this leader's other changes, and the term those of any other leader.
    let settings = changing_settings.lock().await;
    let term = raft.flush(PROPOSE_TIMEOUT).await.map_err(wire::not_proposed)?;
    let (tenant, update) = merge(&raft.applied(), &request)?;
    tracing::info!(%tenant, ?update, "changing tenant settings");
    let commands = update.commands(tenant);
    // A controller that joins later starts from a snapshot, so it never reads this entry.
    let membership = controller.changing_members.lock().await;
    if commands.len() > 1 && may_log_updates(controller)? {
        let entry = |at_unix_micros| LogEntry::UpdateTenant {
            at_unix_micros,
            tenant,
            update,
        };
        let updated = raft.propose_entry(Some(term), entry, PROPOSE_TIMEOUT).await;
        updated.map_err(wire::not_proposed)?;
    } else {
        // Older releases read these, so a rollback stays possible.
        for (applied, command) in commands.into_iter().enumerate() {
            let proposed = raft.propose_in(Some(term), command, PROPOSE_TIMEOUT).await;
            proposed.map_err(|error| match applied {
                0 => wire::not_proposed(error),
                _ => Status::unavailable(format!("only some of the settings were changed: {error}")),
            })?;
        }
    }
    drop((membership, settings));
    controller.backed_up().await;
    Views::of(controller).get_tenant(&tenant.to_string()).await
}

fn may_log_updates(controller: &Controller) -> Result<bool> {
    let raft = controller.raft_status();
    let format = |id: &u64| match *id == controller.config.node_id {
        true => Some(TENANT_UPDATE_FORMAT),
        false => controller.peers.format(*id),
    };
    // The first release must be able to open the log until the cluster is initialized.
    if controller.raft.state().cluster.is_none() {
        return Ok(false);
    }
    reads_updates(&raft.voters, &raft.learners, format).ok_or_else(|| {
        Status::unavailable("some controllers have yet to report their release to the leader; try again, or change one setting at a time")
    })
}

pub async fn set_retention(
    log: Log<'_>,
    views: Views<'_>,
    changing_settings: &Mutex<()>,
    request: v1::SetRetentionRequest,
) -> Result<v1::TenantInfo> {
    let retention = request
        .retention
        .as_ref()
        .ok_or_else(|| Status::invalid_argument("the message lacks its field 'retention'"))?;
    let retention = wire::retention(retention)?;
    let set = |tenant| Command::SetRetention { tenant, retention };
    set_for_tenant(log, views, changing_settings, &request.tenant, set).await
}

pub async fn set_image_bounds(
    log: Log<'_>,
    views: Views<'_>,
    changing_settings: &Mutex<()>,
    request: v1::SetImageBoundsRequest,
) -> Result<v1::TenantInfo> {
    let images = request.images.as_ref();
    let images = images.ok_or_else(|| Status::invalid_argument("the message lacks its field 'images'"))?;
    let images = convert::image_bounds(Some(images));
    let set = |tenant| Command::SetImageBounds { tenant, images };
    set_for_tenant(log, views, changing_settings, &request.tenant, set).await
}

/// Changes a setting of a tenant, by name or id; the answer has it.
pub async fn set_for_tenant(
    log: Log<'_>,
    views: Views<'_>,
    changing_settings: &Mutex<()>,
    name_or_id: &str,
    command: impl FnOnce(TenantId) -> Command,
) -> Result<v1::TenantInfo> {
    let tenant = log.tenant_id(name_or_id).await?;
    let command = command(tenant);
    tracing::info!(tenant = name_or_id, command = %serde_json::json!(command), "changing a tenant setting");
    let settings = changing_settings.lock().await;
    log.propose_in_term(command).await?;
    drop(settings);
    log.backed_up().await;
    views.get_tenant(&tenant.to_string()).await
}

pub async fn set_secondaries(
    log: Log<'_>,
    views: Views<'_>,
    changing_settings: &Mutex<()>,
    request: v1::SetTenantSecondariesRequest,
) -> Result<v1::TenantInfo> {
    let set = |tenant| {
        Change::SetSecondaries {
            tenant,
            wanted: request.secondaries,
        }
        .into()
    };
    set_for_tenant(log, views, changing_settings, &request.tenant, set).await
}

pub async fn finish_import(
    controller: &Controller,
    request: v1::FinishImportRequest,
) -> Result<v1::TenantInfo> {
    finish_import_as(controller, request, |command| command).await
}

/// `wrap` makes the end of the import part of another command.
pub async fn finish_import_as(
    controller: &Controller,
    request: v1::FinishImportRequest,
    wrap: impl FnOnce(Command) -> Command,
) -> Result<v1::TenantInfo> {
    let log = Log::of(controller);
    let tenant = log.tenant_id(&request.tenant).await?;
    let cluster = log.admit_cluster(request.cluster.as_ref()).await?;
    let finish = wrap(Command::FinishImport {
        tenant,
        start_lsn: Lsn(request.start_lsn),
        start_last_record: Lsn(request.last_record_start),
        cluster,
        consistent_lsn: Lsn(request.consistent_lsn),
    });
    operations::isolation::finish_import(controller, tenant, finish).await?;
    let what = format!("the import of tenant {tenant}");
    let wait = controller.wait_until(&what, |state, _| {
        let found = state.tenants.get(&tenant);
        let found = found.ok_or_else(|| wire::rejected(&Rejection::NoTenant(tenant.to_string())))?;
        match found.state {
            TenantState::Importing => Ok(None),
            TenantState::Active => Ok(Some(wire::tenant_info(state, tenant, found))),
            state => Err(wire::rejected(&Rejection::TenantIs {
                name: found.name.clone(),
                state,
            })),
        }
    });
    let info = wait.await?;
    // A compute without an agent does not wait for the activation.
    operations::await_others(controller, |other| {
        other.branch.tenant == tenant && other.activate_as.is_some()
    })
    .await;
    controller.backed_up().await;
    Ok(info)
}

pub async fn protect_tenant(
    log: Log<'_>,
    views: Views<'_>,
    changing_settings: &Mutex<()>,
    request: v1::ProtectTenantRequest,
) -> Result<v1::TenantInfo> {
    let protect = |tenant| {
        Change::Protect {
            tenant,
            branch: None,
            protected: request.protected,
        }
        .into()
    };
    set_for_tenant(log, views, changing_settings, &request.tenant, protect).await
}

/// Completes the settings of which a request gives only a part.
fn merge(state: &Applied<'_>, request: &v1::UpdateTenantRequest) -> Result<(TenantId, TenantUpdate)> {
    let (id, tenant) = wire::tenant(state, &request.tenant)?;
    if state.cluster.is_none() && request.protected.or(request.secondaries).is_some() {
        return Err(wire::rejected(&Rejection::UpgradeIncomplete));
    }
    let known = wire::tenant_info(state, id, tenant);
    let retention = merge_retention(request, known.retention.unwrap_or_default())?;
    let images = merge_images(request, known.images.unwrap_or_default());
    let mut update = TenantUpdate::default();
    update.retention = retention.as_ref().map(wire::retention).transpose()?;
    update.images = images.map(|images| convert::image_bounds(Some(&images)));
    (update.protected, update.secondaries) = (request.protected, request.secondaries);
    Ok((id, update))
}

fn answer(
    log: Log<'_>,
    state: &State,
    tenant: (TenantId, &Tenant),
    branch: &lakebed_placement::Name,
    existed: bool,
) -> v1::CreateTenantResponse {
    // Branches that were detached have no parent either, and are younger.
    let roots = tenant
        .1
        .timelines
        .iter()
        .filter(|(_, timeline)| timeline.parent.is_none());
    let root = roots.min_by_key(|(id, timeline)| {
        let leaving = timeline.state == TimelineState::Deleting;
        (leaving, timeline.created_unix_micros, **id)
    });
    // The first branch may have been renamed, and its first timeline may be a backup by now.
    let successor = root
        .and_then(|(id, _)| state.backup_of(*id))
        .filter(|id| tenant.1.name_of(*id).is_some());
    let present = tenant.1.branches.get(branch).copied().or(successor);
    let first = present
        .and_then(|id| tenant.1.timelines.get_key_value(&id))
        .or(root);
    v1::CreateTenantResponse {
        tenant: Some(wire::tenant_info(state, tenant.0, tenant.1)),
        branch: first
            .map(|(id, timeline)| log.with_history(state, wire::branch_info(state, tenant, (*id, timeline)))),
        existed,
    }
}
