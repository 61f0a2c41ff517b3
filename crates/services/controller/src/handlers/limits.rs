//! The limits of tenants.

use lakebed_auth::Principal;
use lakebed_controller_core::Leader;
use lakebed_controller_core::balance::sizes::check_top;
use lakebed_controller_core::limits::{self, Occasion};
use lakebed_placement::State;
use lakebed_placement::limits::LimitChange;
use lakebed_placement::policies::SizeRange;
use lakebed_placement::replicated::{TableChange, Tables};
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tonic::{Code, Status};

use super::lists;
use crate::base::controller::Controller;
use crate::base::wire::endpoints::size::Size;
use crate::base::{Result, wire};
use crate::work::Log;
use crate::work::followers::decide;
use crate::work::leader::limits::{make_room, settle};

const PAGE_SIZE: u32 = 1000;

/// How often a start makes room, which concurrent starts may take.
const MAX_YIELDS: u32 = 32;

/// A smaller limit is probably a number that lacks its unit.
const MIN_DATABASE_BYTES: u64 = 1 << 20;

pub async fn list_limits(
    controller: &Controller,
    reader: &Principal,
    request: v1::ListLimitsRequest,
) -> Result<v1::LimitList> {
    controller.read_barrier().await?;
    let only = match request.tenant.as_str() {
        "" => None,
        name => Some(wire::tenant(&controller.raft.applied(), name)?.0),
    };
    if let Some(tenant) = only {
        settle(controller, tenant, Occasion::Listing).await;
    }
    decide(controller, |core, state, tables| {
        let tenants = only.map_or_else(|| limits::limited(core, state, tables), |id| [id].into());
        let visible = tenants.into_iter().filter(|id| reader.sees(Some(*id)));
        let (items, mut list) = (
            visible.map(|id| (id.to_string(), id)).collect(),
            v1::LimitList::default(),
        );
        (list.tenants, list.next_page_token) = lists::page(items, PAGE_SIZE, &request.page_token, |id| {
            describe(core, state, tables, id)
        });
        Ok(list)
    })
}

/// The stored form of a new limit, which is 0 for none.
pub(super) fn checked(limit: Option<v1::NewLimit>, least: u64, rule: &str) -> Result<Option<u64>> {
    match limit.map(|limit| limit.value) {
        Some(Some(value)) if value < least => {
            Err(Status::invalid_argument(format!("the limit on {rule}, or none")))
        }
        value => Ok(value.map(Option::unwrap_or_default)),
    }
}

fn describe(core: &Leader, state: &State, tables: &Tables, tenant: TenantId) -> v1::LimitsOfTenant {
    let mut info = limits::describe(core, state, tables, tenant);
    info.size = tables
        .limits()
        .of(tenant)
        .size
        .map(|size| Size(size).to_string())
        .unwrap_or_default();
    info
}

fn default_size(controller: &Controller, text: &str) -> Result<Option<SizeRange>> {
    if text.is_empty() {
        return Ok(None);
    }
    let Size(size) = text.parse().map_err(Status::invalid_argument)?;
    if size.bottom.is_some() {
        check_top(&controller.core(), Resources::new(size.top[0], size.top[1]))?;
    }
    Ok(Some(size))
}

pub async fn set_limits(
    controller: &Controller,
    request: v1::SetLimitsRequest,
) -> Result<v1::LimitsOfTenant> {
    let log = Log::of(controller);
    let tenant = log.tenant_id(&request.tenant).await?;
    let change = LimitChange::Set {
        database_bytes: checked(
            request.database_bytes,
            MIN_DATABASE_BYTES,
            "database size must be at least 1MiB",
        )?,
        branches: checked(request.branches, 1, "branches must be at least 1")?,
        computes: checked(request.computes, 1, "computes must be at least 1")?,
        running: controller.decide(|core, state| limits::active(core, state, tenant)),
    };
    let size = request
        .size
        .as_deref()
        .map(|text| default_size(controller, text))
        .transpose()?;
    if let Some(bytes) = checked(
        request.local_disk_bytes,
        128 << 20,
        "the local disk must be at least 128MiB",
    )? {
        log.commit_table(TableChange::Limits(tenant, LimitChange::LocalDisk(bytes)))
            .await?;
    }
    if let Some(size) = size.filter(|size| *size != controller.raft.tables().limits().of(tenant).size) {
        log.commit_table(TableChange::Limits(tenant, LimitChange::Size(size)))
            .await?;
    }
    let occasion = match controller.raft.tables().limits().of(tenant).computes {
        0 => Occasion::NewLimit,
        _ => Occasion::Listing,
    };
    log.commit_table(TableChange::Limits(tenant, change)).await?;
    settle(controller, tenant, occasion).await;
    Ok(decide(controller, |core, state, tables| {
        describe(core, state, tables, tenant)
    }))
}

/// Gets an endpoint its permit for a start, if its tenant limits computes.
pub async fn admit(controller: &Controller, endpoint: &str) -> Result<()> {
    let limited = decide(controller, |core, state, tables| {
        let found = core.index.find(state, endpoint)?;
        let permits = tables.limits().permits_of(found.tenant.0);
        Ok::<_, Status>(permits.map(|_| (found.tenant.0, found.name.clone(), limits::is_exempt(found))))
    });
    let Some((tenant, name, is_exempt)) = limited? else {
        return Ok(());
    };
    let propose = async |change| {
        let change = TableChange::Limits(tenant, change);
        Log::of(controller).propose_table(change).await.map(drop)
    };
    if is_exempt {
        return propose(LimitChange::Count(name)).await;
    }
    // The log decides. This only keeps repeated refusals out of it.
    let check = || decide(controller, |_, state, tables| tables.admit(state, tenant, &name));
    let attempt = async || {
        if check().is_err() {
            settle(controller, tenant, Occasion::WaitingStart).await;
            check().map_err(|rejection| wire::rejected(&rejection))?;
        }
        propose(LimitChange::Admit(name.clone())).await
    };
    for _ in 0..MAX_YIELDS {
        match attempt().await {
            Err(status)
                if status.code() == Code::ResourceExhausted && make_room(controller, endpoint).await => {}
            result => return result,
        }
    }
    attempt().await
}
