//! Tenants and their shards.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use lakebed_control_client::bootstrap::{self, BootstrapError};
use lakebed_control_client::{lookup, tenant};
use lakebed_fs::owner::owner_of;
use lakebed_pghost::initdb::Initial;
use lakebed_pghost::installed;
use lakebed_proto::v1;
use lakebed_transport::{delegated, on_behalf_of};
use lakebed_types::PgVersion;
use serde::{Deserialize, Serialize};
use tonic::Code;
use utoipa::{IntoParams, ToSchema};

use super::encryption::Encryption;
use super::operations::{Accepted, Operation, Target, accepted};
use super::problem::{Problem, internal};
use super::values::{self, Deletion, Listing, NewName, Page, TenantPath, Undelete};
use super::{Answer, Api, MAX_CREATIONS, json_of};
use crate::base::wire::values::{time, word};
use crate::base::wire::{self, fields};
use crate::random;

/// How long the steps before and after the import of a new tenant's files may take.
const CREATE_TIMEOUT: Duration = Duration::from_secs(120);

super::rules::routes! {
    list_tenants: ListTenants,
    create_tenant: CreateTenant,
    get_tenant: GetTenant,
    update_tenant: UpdateTenant,
    delete_tenant: DeleteTenant,
    undelete_tenant: UndeleteTenant,
    split_tenant: SplitTenant,
    abort_split: AbortSplit,
    move_shard: MoveShard,
}

/// A Postgres cluster with all its branches.
#[derive(Serialize, ToSchema)]
pub struct Tenant {
    id: String,
    name: String,
    /// `importing`, `active`, `deleted` (it can be restored) or `deleting`.
    state: String,
    /// Major version; null while it is importing.
    postgres_version: Option<u32>,
    shards: Vec<Shard>,
    /// The number of shards that a split in progress will give it.
    splitting_into: Option<usize>,
    retention: Retention,
    images: Images,
    /// Deletion is refused.
    protected: bool,
    /// Each shard has a warm secondary.
    secondaries: bool,
    /// Null if its data is not encrypted.
    encryption: Option<Encryption>,
    #[schema(format = DateTime)]
    restorable_until: Option<String>,
}

/// A part of a tenant's pages.
#[derive(Serialize, ToSchema)]
struct Shard {
    index: u32,
    /// Its pageserver.
    node: u64,
    /// The pageserver that keeps its hot layers.
    secondary: Option<u64>,
    generation: u64,
    /// Its pageserver is up and serves it.
    attached: bool,
}

/// How much history is retained. The tighter limit applies; null is no limit.
#[derive(Serialize, ToSchema)]
struct Retention {
    #[schema(minimum = 1)]
    seconds: Option<u64>,
    /// Bytes of WAL.
    #[schema(minimum = 1)]
    bytes: Option<u64>,
}

/// Retention limits to change. One that is left out stays; null removes it.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RetentionChanges {
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    seconds: Option<Option<u64>>,
    /// Bytes of WAL.
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    bytes: Option<Option<u64>>,
}

impl RetentionChanges {
    fn applied_to(self, known: v1::Retention) -> v1::Retention {
        v1::Retention {
            window_seconds: self.seconds.unwrap_or(known.window_seconds),
            window_bytes: self.bytes.unwrap_or(known.window_bytes),
        }
    }
}

/// Image thresholds to change. One that is left out stays; null uses the pageserver's setting.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ImageChanges {
    #[schema(value_type = Option<u32>, minimum = 1, maximum = 10000)]
    #[serde(default, deserialize_with = "fields::present")]
    deltas: Option<Option<u32>>,
    #[schema(value_type = Option<u64>, minimum = 1, maximum = 16777216)]
    #[serde(default, deserialize_with = "fields::present")]
    bytes: Option<Option<u64>>,
}

/// When a page image is stored; null uses the pageserver's setting.
#[derive(Serialize, ToSchema)]
struct Images {
    /// After this many changes to the page.
    #[schema(minimum = 1, maximum = 10000)]
    deltas: Option<u32>,
    /// After this volume of changes.
    #[schema(minimum = 1, maximum = 16777216)]
    bytes: Option<u64>,
}

impl From<v1::TenantInfo> for Tenant {
    fn from(info: v1::TenantInfo) -> Tenant {
        let shard = |shard: &v1::ShardLocation| Shard {
            index: shard.index,
            node: shard.node.as_ref().map_or(0, |node| node.node_id),
            secondary: (shard.secondary != 0).then_some(shard.secondary),
            generation: shard.generation,
            attached: shard.attached,
        };
        let (retention, images) = (
            info.retention.unwrap_or_default(),
            info.images.unwrap_or_default(),
        );
        Tenant {
            id: values::hex(&info.tenant),
            state: if info.purge_unix_micros == 0 {
                word(info.state().as_str_name())
            } else {
                "deleted".to_owned()
            },
            postgres_version: info.cluster.map(|cluster| cluster.postgres_major),
            shards: info.shards.iter().map(shard).collect(),
            splitting_into: (!info.split.is_empty()).then_some(info.split.len()),
            retention: Retention {
                seconds: retention.window_seconds,
                bytes: retention.window_bytes,
            },
            images: Images {
                deltas: images.deltas,
                bytes: images.bytes,
            },
            protected: info.protected,
            secondaries: info.secondaries,
            encryption: info.encryption.map(Encryption::from),
            restorable_until: time(info.purge_unix_micros),
            name: info.name,
        }
    }
}

/// List tenants by name.
#[utoipa::path(get, path = "/v1/tenants", tag = "tenants", params(Listing), responses((status = 200, description = "One page", body = Page<Tenant>)))]
async fn list_tenants(State(api): State<Api>, Query(query): Query<Listing>) -> Answer<Page<Tenant>> {
    let request = v1::ListTenantsRequest {
        page_size: values::page_size(query.page_size)?,
        page_token: query.page_token.unwrap_or_default(),
        deleted: query.deleted.unwrap_or_default(),
    };
    let page = api.client().await?.list_tenants(request).await?.into_inner();
    Ok(Json(Page::of(page.tenants, page.next_page_token)))
}

/// A tenant to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewTenant {
    name: NewName,
    /// Name of its first branch. Default: main.
    branch: Option<NewName>,
    /// Default: the controller's `default_shards`.
    #[schema(minimum = 1, maximum = 128)]
    shards: Option<u32>,
    /// Default: the controller's `default_safekeepers`.
    #[schema(minimum = 1, maximum = 9)]
    safekeepers: Option<u32>,
    /// Default: seven days.
    retention: Option<RetentionChanges>,
    /// Major version, which must be installed on this controller's host. Default: that of the controller's `pg_bin`.
    #[schema(minimum = 15, maximum = 19)]
    postgres_version: Option<u32>,
    /// Encrypt its data under this key: `file:///PATH`, `vault://MOUNT/KEY` or `aws-kms://KEY`.
    encryption_key: Option<String>,
}

/// Create an empty tenant.
///
/// Runs initdb on this controller's host, and responds once the first branch can be used. A repeated request returns the
/// existing tenant.
#[utoipa::path(post, path = "/v1/tenants", tag = "tenants", responses(
    (status = 201, description = "Created", body = Tenant),
    (status = 200, description = "It existed already", body = Tenant),
))]
async fn create_tenant(
    State(api): State<Api>,
    Json(new): Json<NewTenant>,
) -> Result<(StatusCode, Json<Tenant>), Problem> {
    let usual = wire::retention_to_wire(lakebed_placement::Retention::USUAL);
    let retention = new.retention.map(|changes| changes.applied_to(usual));
    let tenant = bootstrap::NewTenant {
        name: new.name.into(),
        branch: NewName::or_default(new.branch),
        shards: fields::positive("shards", new.shards).map_err(Problem::invalid)?,
        safekeepers: fields::positive("safekeepers", new.safekeepers).map_err(Problem::invalid)?,
        retention: retention.as_ref().map(wire::retention).transpose()?,
    };
    if tenant.shards > 128 || tenant.safekeepers > 9 {
        return Err(Problem::invalid(
            "a tenant has at most 128 shards and 9 safekeepers",
        ));
    }
    let key = new.encryption_key;
    let parsed = key.as_deref().map(str::parse::<lakebed_keys::KeyUri>).transpose();
    parsed.map_err(|error| Problem::invalid(error.to_string()))?;
    let version = new
        .postgres_version
        .map(PgVersion::try_from)
        .transpose()
        .map_err(|error| Problem::invalid(error.to_string()))?;
    let (mut client, name) = (api.client().await?, tenant.name.clone());
    let found = lookup::tenant(&mut client, &name).await;
    match found.map(tonic::Response::into_inner) {
        Ok(found) if found.state() == v1::TenantState::Active => {
            let differs = tenant.shards != 0 && tenant.shards as usize != found.shards.len()
                || new.postgres_version.is_some_and(|major| {
                    found
                        .cluster
                        .is_some_and(|cluster| cluster.postgres_major != major)
                })
                || retention.is_some_and(|retention| found.retention != Some(retention))
                || key.is_some() && key.as_ref() != found.encryption.as_ref().map(|known| &known.key)
                || has_other_branch(&api, &tenant).await?;
            return match differs {
                true => Err(Problem::new(
                    StatusCode::CONFLICT,
                    format!("tenant '{}' already exists, with other settings", tenant.name),
                )),
                false => Ok((StatusCode::OK, Json(found.into()))),
            };
        }
        Err(status) if status.code() != Code::NotFound => return Err(status.into()),
        _ => {}
    }
    let busy = |_| {
        Problem::new(
            StatusCode::TOO_MANY_REQUESTS,
            format!("{MAX_CREATIONS} tenants are being created; retry"),
        )
    };
    let slot = api.creations.clone().try_acquire_owned().map_err(busy)?;
    // In a task of its own, so that a client that disconnects leaves no half of a tenant.
    let creation = tokio::spawn(on_behalf_of(delegated(), async move {
        let _slot = slot;
        initialize(&api, &tenant, key.as_deref(), version).await
    }));
    let existed = creation.await.map_err(internal)??;
    let status = if existed {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    };
    Ok((status, json_of(lookup::tenant(&mut client, &name).await?)?))
}

/// Whether an existing tenant lacks the first branch that a request names, or has it on another number of safekeepers.
async fn has_other_branch(api: &Api, tenant: &bootstrap::NewTenant) -> Result<bool, Problem> {
    if tenant.branch.is_empty() && tenant.safekeepers == 0 {
        return Ok(false);
    }
    match lookup::branch(&mut api.client().await?, &tenant.name, &tenant.branch).await {
        Ok(branch) => Ok(![
            0,
            branch.into_inner().membership.unwrap_or_default().current.len(),
        ]
        .contains(&(tenant.safekeepers as usize))),
        Err(status) if status.code() == Code::NotFound => Ok(true),
        Err(status) => Err(status.into()),
    }
}

/// Returns whether the tenant existed.
async fn initialize(
    api: &Api,
    tenant: &bootstrap::NewTenant,
    key: Option<&str>,
    version: Option<PgVersion>,
) -> Result<bool, Problem> {
    let config = api.controller.config.clone();
    let home = std::env::temp_dir().join(format!(
        "lakebed-initdb-{:x}",
        random::number().map_err(internal)?
    ));
    let initdb = tokio::task::spawn_blocking(move || {
        let mut pg_bin = config.pg_bin.unwrap_or_else(installed::default);
        if let Some(version) =
            version.filter(|version| lakebed_pghost::initdb::check_programs(&pg_bin).ok() != Some(*version))
        {
            pg_bin = installed::of_version(version)
                .ok_or_else(|| anyhow::anyhow!("Postgres {} is not installed", version.major()))?;
        }
        Initial::make(&pg_bin, home, owner_of(&config.run_as)?)
    });
    let initial = initdb.await.map_err(internal)?.map_err(|error| {
        Problem::new(StatusCode::CONFLICT, format!("cannot run initdb on this controller's host: {error:#}; install Postgres there, or set `pg_bin` in [controller]"))
    })?;
    let (address, stop) = (api.controller.own_address().to_string(), &api.controller.ending);
    let source = bootstrap::DataDirectory::open(&initial.data(), None).map_err(internal)?;
    match bootstrap::create_tenant_with_key(&address, tenant, key, &source, CREATE_TIMEOUT, stop).await {
        Ok(made) => Ok(made.existed),
        Err(BootstrapError::Controller(status)) => Err((*status).into()),
        Err(error) => Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    }
}

/// Show a tenant and where its shards are.
#[utoipa::path(get, path = "/v1/tenants/{tenant}", tag = "tenants", params(TenantPath), responses((status = 200, description = "The tenant", body = Tenant)))]
async fn get_tenant(State(api): State<Api>, Path(path): Path<TenantPath>) -> Answer<Tenant> {
    let request = v1::GetTenantRequest { tenant: path.name()? };
    json_of(api.client().await?.get_tenant(request).await?)
}

/// Settings to change. Those that are left out stay.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TenantChanges {
    retention: Option<RetentionChanges>,
    images: Option<ImageChanges>,
    protected: Option<bool>,
    secondaries: Option<bool>,
}

/// Change a tenant's settings.
///
/// Applies all of them or none.
#[utoipa::path(patch, path = "/v1/tenants/{tenant}", tag = "tenants", params(TenantPath), responses((status = 200, description = "The tenant", body = Tenant)))]
async fn update_tenant(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(changes): Json<TenantChanges>,
) -> Answer<Tenant> {
    let (retention, images) = (changes.retention, changes.images);
    let limit = |value| v1::NewLimit { value };
    let request = v1::UpdateTenantRequest {
        tenant: path.name()?,
        window_seconds: retention.and_then(|new| new.seconds).map(limit),
        window_bytes: retention.and_then(|new| new.bytes).map(limit),
        image_deltas: images
            .and_then(|new| new.deltas)
            .map(|deltas| limit(deltas.map(u64::from))),
        image_bytes: images.and_then(|new| new.bytes).map(limit),
        protected: changes.protected,
        secondaries: changes.secondaries,
    };
    Ok(Json(tenant::update(api.channel().await?, request).await?.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Purge {
    /// Delete the data at once, also of a tenant that is deleted already.
    purge: Option<bool>,
}

/// Delete a tenant with all its branches.
///
/// Its computes stop and its name is free at once. Give the ID, so that a retry cannot delete a new tenant of the same name.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}", tag = "tenants", params(TenantPath, Purge), responses((status = 200, description = "Deleted", body = Deletion)))]
async fn delete_tenant(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Query(query): Query<Purge>,
) -> Answer<Deletion> {
    let request = v1::DeleteTenantRequest {
        tenant: path.name()?,
        purge: query.purge.unwrap_or_default(),
    };
    let deleted = api.client().await?.delete_tenant(request).await?.into_inner();
    Ok(Json(Deletion {
        restorable_until: time(deleted.purge_unix_micros),
    }))
}

/// Restore a deleted tenant.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/undelete", request_body = Option<Undelete>, tag = "tenants", params(TenantPath), responses((status = 200, description = "The tenant", body = Tenant)))]
async fn undelete_tenant(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    body: Option<Json<Undelete>>,
) -> Answer<Tenant> {
    let request = v1::UndeleteTenantRequest {
        tenant: path.name()?,
        name: NewName::or_default(body.and_then(|Json(body)| body.name)),
    };
    json_of(api.client().await?.undelete_tenant(request).await?)
}

/// The goal of a split.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Split {
    /// A multiple of the present number.
    #[schema(minimum = 1, maximum = 128)]
    shards: u32,
}

/// Split a tenant into more shards while it is in use.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/split", tag = "tenants", params(TenantPath), responses((status = 202, description = "Started", body = Operation)))]
async fn split_tenant(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(Split { shards }): Json<Split>,
) -> Accepted {
    let info = api
        .client()
        .await?
        .split_tenant(v1::SplitTenantRequest {
            tenant: path.name()?,
            shards,
        })
        .await?;
    accepted(
        &api,
        Target::Split {
            tenant: values::hex(&info.get_ref().tenant),
            shards,
        },
    )
    .await
}

/// Abort a split that has not taken effect.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/split/abort", tag = "tenants", params(TenantPath), responses((status = 200, description = "The tenant", body = Tenant)))]
async fn abort_split(State(api): State<Api>, Path(path): Path<TenantPath>) -> Answer<Tenant> {
    json_of(
        api.client()
            .await?
            .abort_split(v1::AbortSplitRequest { tenant: path.name()? })
            .await?,
    )
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ShardPath {
    /// Name or ID of the tenant.
    #[param(min_length = 1, example = "acme")]
    tenant: String,
    /// Index of the shard.
    #[param(maximum = 127)]
    shard: u32,
}

/// The new owner of a shard.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Owner {
    /// ID of a pageserver.
    node: u64,
}

/// Move a shard to another pageserver.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/shards/{shard}", tag = "tenants", params(ShardPath), responses((status = 202, description = "Started", body = Operation)))]
async fn move_shard(
    State(api): State<Api>,
    Path(ShardPath { tenant, shard }): Path<ShardPath>,
    Json(Owner { node }): Json<Owner>,
) -> Accepted {
    let info = api
        .client()
        .await?
        .move_shard(v1::MoveShardRequest {
            tenant: values::existing(tenant)?,
            shard,
            node_id: node,
        })
        .await?;
    accepted(
        &api,
        Target::Move {
            tenant: values::hex(&info.get_ref().tenant),
            shard,
            node,
        },
    )
    .await
}
