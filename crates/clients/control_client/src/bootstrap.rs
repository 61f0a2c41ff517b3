//! A client that imports a Postgres cluster, stopped or from a base backup, as a tenant.
//!
//! ```text
//!  CreateTenant ─► lease ─► ImportTimeline on every shard ─► FinishImport ─► branch is ACTIVE
//! ```
//!
//! An import that fails or is cancelled deletes its tenant.
//!
//! It may die at any step. The next call finds what it left: an import that was finished is waited for; one that was
//! not is thrown away with its tenant and done again under fresh ids, so that pages of two runs of `initdb` never mix.
//! A lease keeps two clients from throwing away each other's work; the tenant's id in `FinishImport` keeps a client
//! that lost its lease from finishing another one's.

mod cluster_upload;
mod configuration;
mod error;
mod file_reader;
mod files;
mod report;
mod selection;
mod source;
mod upload;

use std::path::Path;
use std::time::Duration;

pub use lakebed_placement::Retention;
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tokio_util::sync::CancellationToken;
use tonic::Code;

pub use cluster_upload::{ClusterUpload, FileUpload};
pub use configuration::{Configuration, FileContents, Layout, Reported};
pub use error::BootstrapError;
pub use files::DataDirectory;
pub use report::ImportNote;
pub use selection::{Selection, select};
pub use source::{ImportSource, ImportTarget};
pub use upload::{Gone, ShardUpload};

use crate::controller::{Client, connect, retention_to_wire};
use crate::random;

/// Path of the control file, relative to the data directory.
pub const CONTROL_FILE: &str = "global/pg_control";

/// Timeout of each step of deleting an incomplete tenant.
const CLEAN_UP: Duration = Duration::from_secs(5);
const LEASE_MS: u32 = 15_000;
const RENEW_EVERY: Duration = Duration::from_secs(4);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// What is to be created.
#[derive(Clone, Debug)]
pub struct NewTenant {
    /// Its name.
    pub name: String,
    /// Name of its first branch; empty: `main`.
    pub branch: String,
    /// Number of shards; 0: as the controller is configured.
    pub shards: u32,
    /// Number of safekeepers; 0: as the controller is configured.
    pub safekeepers: u32,
    /// How long history is kept; none: the usual time.
    pub retention: Option<Retention>,
}

/// A tenant whose first branch can be used.
#[derive(Clone, Debug)]
pub struct Bootstrapped {
    /// Its first branch, as [`ResolveBranch`](v1::ResolveBranchRequest) tells it.
    pub branch: v1::BranchInfo,
    /// It was there before: the given data directory was not used.
    pub existed: bool,
}

/// Makes a tenant of a cleanly stopped data directory, or finds the tenant of that name. `patience` bounds what comes
/// before and after the import of its files. That itself takes as long as it takes: a pageserver that is gone is noticed
/// within seconds, since its connection is kept alive.
///
/// # Errors
/// See [`BootstrapError`]. It may be called again after any of them.
pub async fn create_tenant(
    controller: &str,
    tenant: &NewTenant,
    data_directory: &Path,
    patience: Duration,
) -> Result<Bootstrapped, BootstrapError> {
    let directory = DataDirectory::open(data_directory, None)?;
    create_tenant_from(controller, tenant, &directory, patience).await
}

/// As [`create_tenant`], of whatever `source` sends.
///
/// # Errors
/// See [`BootstrapError`]. It may be called again after any of them.
pub async fn create_tenant_from<S: ImportSource>(
    controller: &str,
    tenant: &NewTenant,
    source: &S,
    patience: Duration,
) -> Result<Bootstrapped, BootstrapError> {
    create_tenant_until(controller, tenant, source, patience, &CancellationToken::new()).await
}

/// As [`create_tenant_from`]. When `cancel` fires, the incomplete tenant is deleted.
///
/// # Errors
/// See [`BootstrapError`]. It may be called again after any of them.
pub async fn create_tenant_until<S: ImportSource>(
    controller: &str,
    tenant: &NewTenant,
    source: &S,
    patience: Duration,
    cancel: &CancellationToken,
) -> Result<Bootstrapped, BootstrapError> {
    create_tenant_with_key(controller, tenant, None, source, patience, cancel).await
}

/// As [`create_tenant_until`]. With the URI of a customer's `key`, the tenant is encrypted from its first byte.
///
/// # Errors
/// See [`BootstrapError`]. It may be called again after any of them.
pub async fn create_tenant_with_key<S: ImportSource>(
    controller: &str,
    tenant: &NewTenant,
    key: Option<&str>,
    source: &S,
    patience: Duration,
    cancel: &CancellationToken,
) -> Result<Bootstrapped, BootstrapError> {
    let client = connect(controller)
        .await
        .map_err(|error| BootstrapError::connect(controller, &error))?;
    let run = Run {
        client,
        tenant,
        key,
        source,
        patience,
    };
    run.run(cancel).await
}

struct Run<'a, S> {
    client: Client,
    tenant: &'a NewTenant,
    key: Option<&'a str>,
    source: &'a S,
    patience: Duration,
}

/// What the controller knew of the tenant.
// There is one at a time, and not for long: its size does not matter.
#[allow(clippy::large_enum_variant)]
enum Begun {
    /// It can be used.
    Ready(Bootstrapped),
    /// It was made just now.
    ToImport(Importing),
}

/// A tenant that is to be imported, with the right to do so.
struct Importing {
    id: TenantId,
    tenant: v1::TenantInfo,
    branch: v1::BranchInfo,
    lease: Lease,
}

impl<S: ImportSource> Run<'_, S> {
    async fn run(mut self, cancel: &CancellationToken) -> Result<Bootstrapped, BootstrapError> {
        let overdue = self.overdue();
        // A CreateTenant in flight gets time to complete, lest the tenant appear after the clean-up.
        let cancelled = async {
            cancel.cancelled().await;
            tokio::time::sleep(CLEAN_UP).await;
        };
        let begun = tokio::select! {
            begun = tokio::time::timeout(self.patience, self.begin()) => begun.unwrap_or(Err(overdue)),
            () = cancelled => Err(BootstrapError::Cancelled),
        };
        let importing = match begun {
            Ok(Begun::Ready(found)) => return Ok(found),
            Ok(Begun::ToImport(importing)) => importing,
            Err(error) => {
                // CreateTenant can fail after it has recorded the tenant, for example while a pageserver is down.
                let _ = tokio::time::timeout(CLEAN_UP, self.delete_unclaimed()).await;
                return Err(error);
            }
        };
        let imported = tokio::select! {
            imported = self.import(&importing) => imported,
            lost = importing.lease.keep() => Err(lost),
            () = cancel.cancelled() => Err(BootstrapError::Cancelled),
        };
        let imported = match imported {
            Err(error) => Err(self.abandon(importing.id, error).await),
            imported => imported,
        };
        importing.lease.release().await;
        Ok(Bootstrapped {
            branch: imported?,
            existed: false,
        })
    }

    /// Deletes the tenant of a failed import, and returns the error to report. A tenant whose files are all stored is kept
    /// unless the caller cancelled: the controller activates it once its safekeepers respond.
    async fn abandon(&mut self, id: TenantId, cause: BootstrapError) -> BootstrapError {
        let deletion = async {
            let unwanted = matches!(cause, BootstrapError::Cancelled) || self.lacks_files(id).await?;
            if unwanted {
                self.delete(id).await?;
            }
            Ok::<bool, BootstrapError>(unwanted)
        };
        match tokio::time::timeout(CLEAN_UP, deletion).await {
            Ok(Ok(true)) => {
                // The controller completes the deletion whether or not this client waits.
                let _ = tokio::time::timeout(CLEAN_UP, self.wait_until_gone(id)).await;
                cause
            }
            Ok(Ok(false)) => cause,
            _ => BootstrapError::LeftBehind {
                tenant: self.tenant.name.clone(),
                cause: Box::new(cause),
            },
        }
    }

    /// Deletes the tenant if it has no files yet and no client is importing it.
    async fn delete_unclaimed(&mut self) -> Result<(), BootstrapError> {
        let request = v1::GetTenantRequest {
            tenant: self.tenant.name.clone(),
        };
        let tenant = self.client.get_tenant(request).await?.into_inner();
        let id = TenantId::from_slice(&tenant.tenant)
            .map_err(|error| BootstrapError::Answer(error.to_string()))?;
        match tenant.state() {
            v1::TenantState::Importing => self.throw_away(id).await,
            _ => Ok(()),
        }
    }

    async fn lacks_files(&self, id: TenantId) -> Result<bool, BootstrapError> {
        let request = v1::ResolveBranchRequest {
            tenant: id.to_string(),
            branch: self.tenant.branch.clone(),
            ..Default::default()
        };
        match self.client.clone().resolve_branch(request).await {
            Err(status) if status.code() == Code::NotFound => Ok(false),
            branch => Ok(branch?.into_inner().state() == v1::BranchState::Importing),
        }
    }

    async fn delete(&self, id: TenantId) -> Result<(), BootstrapError> {
        tracing::info!(tenant = %id, "deleting the tenant of an incomplete import");
        let request = v1::DeleteTenantRequest {
            tenant: id.to_string(),
            purge: true,
        };
        self.client.clone().delete_tenant(request).await?;
        Ok(())
    }

    fn overdue(&self) -> BootstrapError {
        BootstrapError::Patience {
            tenant: self.tenant.name.clone(),
            patience: self.patience,
        }
    }

    async fn begin(&mut self) -> Result<Begun, BootstrapError> {
        loop {
            let answer = self.ask_for_tenant().await?;
            let (tenant, branch) = match (answer.tenant, answer.branch) {
                (Some(tenant), Some(branch)) => (tenant, branch),
                // Being deleted: its timelines may be gone before itself.
                (Some(tenant), None) => (tenant, v1::BranchInfo::default()),
                (None, _) => {
                    return Err(BootstrapError::Answer(
                        "CreateTenant returned no tenant".to_owned(),
                    ));
                }
            };
            let id = TenantId::from_slice(&tenant.tenant)
                .map_err(|error| BootstrapError::Answer(error.to_string()))?;
            // An older controller ignores the key.
            if self.key.is_some()
                && tenant.encryption.is_none()
                && tenant.state() != v1::TenantState::Deleting
            {
                let reason = "it does not support encryption; upgrade the controllers";
                return Err(BootstrapError::Answer(reason.to_owned()));
            }
            match (tenant.state(), branch.state()) {
                (v1::TenantState::Active, _) => {
                    return Ok(Begun::Ready(Bootstrapped {
                        branch,
                        existed: answer.existed,
                    }));
                }
                (v1::TenantState::Importing, v1::BranchState::Importing) if !answer.existed => {
                    let lease = Lease::new(self.client.clone(), id)?;
                    lease.acquire().await?;
                    return Ok(Begun::ToImport(Importing {
                        id,
                        tenant,
                        branch,
                        lease,
                    }));
                }
                (v1::TenantState::Importing, v1::BranchState::Importing) => self.throw_away(id).await?,
                // The import was finished, and its client did not live to see it.
                (v1::TenantState::Importing, _) => {
                    let finish = v1::FinishImportRequest {
                        tenant: id.to_string(),
                        start_lsn: branch.start_lsn,
                        last_record_start: branch.last_record_start,
                        cluster: branch.cluster,
                        consistent_lsn: branch.consistent_lsn,
                    };
                    self.client.finish_import(finish).await?;
                }
                (v1::TenantState::Deleting | v1::TenantState::Unspecified, _) => {
                    self.wait_until_gone(id).await?
                }
            }
        }
    }

    async fn ask_for_tenant(&mut self) -> Result<v1::CreateTenantResponse, BootstrapError> {
        let request = v1::CreateTenantRequest {
            name: self.tenant.name.clone(),
            branch: self.tenant.branch.clone(),
            shards: self.tenant.shards,
            safekeepers: self.tenant.safekeepers,
            retention: self.tenant.retention.map(retention_to_wire),
            encryption_key: self.key.unwrap_or_default().to_owned(),
        };
        Ok(self.client.create_tenant(request).await?.into_inner())
    }

    /// Deletes what a client that died left, unless that client is still at work.
    async fn throw_away(&mut self, id: TenantId) -> Result<(), BootstrapError> {
        let lease = Lease::new(self.client.clone(), id)?;
        lease.acquire().await?;
        // The previous holder may have completed the import while this client waited for the lease.
        if !self.lacks_files(id).await? {
            lease.release().await;
            return Ok(());
        }
        self.delete(id).await?;
        lease.release().await;
        self.wait_until_gone(id).await
    }

    async fn wait_until_gone(&mut self, id: TenantId) -> Result<(), BootstrapError> {
        loop {
            let request = v1::GetTenantRequest {
                tenant: id.to_string(),
            };
            match self.client.get_tenant(request).await {
                Err(status) if status.code() == Code::NotFound => return Ok(()),
                Err(status) => return Err(status.into()),
                Ok(_) => tokio::time::sleep(LOOK_AGAIN).await,
            }
        }
    }

    async fn import(&self, importing: &Importing) -> Result<v1::BranchInfo, BootstrapError> {
        let Importing {
            id, tenant, branch, ..
        } = importing;
        let target = ImportTarget {
            tenant: *id,
            timeline: branch.timeline.clone().unwrap_or_default().timeline,
            shards: tenant.shards.clone(),
        };
        let imported = self.source.import(&target).await?;
        let finished = tokio::time::timeout(self.patience, self.finish(*id, &branch.name, imported)).await;
        finished.unwrap_or_else(|_| Err(self.overdue()))
    }

    async fn finish(
        &self,
        id: TenantId,
        branch: &str,
        imported: v1::ImportResponse,
    ) -> Result<v1::BranchInfo, BootstrapError> {
        let consistent = imported.consistent_lsn;
        let mut client = self.client.clone();
        let finish = v1::FinishImportRequest {
            tenant: id.to_string(),
            start_lsn: imported.start_lsn,
            last_record_start: imported.last_record_start,
            cluster: imported.cluster,
            consistent_lsn: if consistent > imported.start_lsn {
                consistent
            } else {
                0
            },
        };
        client.finish_import(finish).await?;
        let resolve = v1::ResolveBranchRequest {
            tenant: id.to_string(),
            branch: branch.to_owned(),
            ..Default::default()
        };
        Ok(client.resolve_branch(resolve).await?.into_inner())
    }
}

/// The right to import one tenant, or to throw its import away.
struct Lease {
    client: Client,
    name: String,
    holder: String,
}

impl Lease {
    fn new(client: Client, tenant: TenantId) -> Result<Lease, BootstrapError> {
        let holder = random::number().map_err(BootstrapError::Random)?;
        Ok(Lease {
            client,
            name: format!("import-{tenant}"),
            holder: format!("{holder:016x}"),
        })
    }

    async fn take(&self) -> Result<(), tonic::Status> {
        let request = v1::AcquireLeaseRequest {
            name: self.name.clone(),
            holder: self.holder.clone(),
            duration_ms: LEASE_MS,
        };
        self.client.clone().acquire_lease(request).await.map(drop)
    }

    /// Waits for its former holder to finish or to be dead.
    async fn acquire(&self) -> Result<(), BootstrapError> {
        loop {
            match self.take().await {
                Ok(()) => return Ok(()),
                Err(status) if status.code() == Code::FailedPrecondition => {
                    tracing::debug!(lease = self.name, "another client imports this tenant; waiting");
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
                Err(status) => return Err(status.into()),
            }
        }
    }

    /// Extends it for as long as it is polled; returns when it is lost.
    async fn keep(&self) -> BootstrapError {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            match self.take().await {
                Err(status) if status.code() == Code::FailedPrecondition => return BootstrapError::LeaseLost,
                // It runs on for a while; the next attempt may succeed.
                Err(status) => tracing::debug!(lease = self.name, %status, "not extended"),
                Ok(()) => {}
            }
        }
    }

    /// Best effort: it ends by itself.
    async fn release(&self) {
        let request = v1::ReleaseLeaseRequest {
            name: self.name.clone(),
            holder: self.holder.clone(),
        };
        if let Err(status) = self.client.clone().release_lease(request).await {
            tracing::debug!(lease = self.name, %status, "not released");
        }
    }
}
