//! A branch's stored Postgres configuration, for the command line and the HTTP API.

mod edit;

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_control_client::branch::{Placement, ShardAddress};
use lakebed_control_client::controller::Client;
use lakebed_control_client::{Branch, lookup};
use lakebed_pgconf::{Configuration, managed};
use lakebed_proto::v1;
use lakebed_types::Lsn;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::catalogue::CatalogueClient;

/// Name of a tenant's first branch.
const FIRST_BRANCH: &str = "main";
/// How long the pageserver may take.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long safekeepers may take to notice that a compute has exited.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

type Files = BTreeMap<String, Vec<u8>>;

/// Whether a branch of this name may act on other systems. Activation is tied to the name, so that it ends when a restore renames the former head.
pub fn is_active(name: &str, stored: &v1::BranchConfiguration) -> bool {
    match &stored.activated_as {
        Some(activated_as) => activated_as == name,
        // It may be in production, and an upgrade must not stop its replication.
        None if stored.branched => stored.predates_isolation,
        None => name == FIRST_BRANCH,
    }
}

/// A setting in effect in the stored files.
#[derive(Clone, Debug, Serialize)]
pub struct Setting {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
    /// `FILE:LINE`.
    pub source: String,
    /// Why a compute does not apply it.
    pub not_applied: Option<String>,
}

/// A branch's configuration as it was read.
pub struct Stored {
    /// The branch.
    pub branch: Branch,
    /// What its pageserver returned.
    pub configuration: v1::BranchConfiguration,
    controller: Client,
    names: v1::GetSafekeepersRequest,
    pageserver: CatalogueClient,
    _shards: watch::Sender<Vec<ShardAddress>>,
}

impl Stored {
    /// Reads the configuration of a branch.
    ///
    /// # Errors
    /// The branch does not exist, or its pageserver does not respond.
    pub async fn read(mut controller: Client, tenant: &str, name: &str) -> Result<Stored, Status> {
        let resolved = lookup::branch(&mut controller, tenant, name).await?;
        // `name` may be the ID of a timeline.
        let names = v1::GetSafekeepersRequest {
            tenant: tenant.to_owned(),
            branch: resolved.get_ref().name.clone(),
        };
        let branch = Branch::from_wire(resolved.get_ref())
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let (sender, shards) = watch::channel(branch.shards.clone());
        let pageserver = CatalogueClient::new(
            &branch,
            Lsn::INVALID,
            &Placement {
                shards,
                stale: Default::default(),
            },
        )
        .ending_at_refusals();
        let configuration = timeout(TIMEOUT, pageserver.configuration(true)).await;
        let configuration = configuration.map_err(|_| {
            Status::unavailable("the branch's pageserver does not respond; check `lakebed status`")
        })??;
        Ok(Stored {
            branch,
            configuration,
            controller,
            names,
            pageserver,
            _shards: sender,
        })
    }

    fn files(&self) -> Files {
        self.configuration
            .files
            .iter()
            .map(|file| (file.path.clone(), file.content.to_vec()))
            .collect()
    }

    /// The settings in effect, and what is wrong with the files.
    pub fn settings(&self) -> (Vec<Setting>, Vec<String>) {
        let loaded = Configuration::of_data_directory(&self.files());
        let describe = |setting: &lakebed_pgconf::Setting| Setting {
            name: setting.name.clone(),
            value: setting.value.clone(),
            source: format!("{}:{}", setting.file.display(), setting.line),
            not_applied: managed::refusal(&setting.name, &setting.value).map(|reason| reason.to_string()),
        };
        (
            loaded.effective().map(describe).collect(),
            loaded.problems.clone(),
        )
    }

    /// The names and values that [`change`](Self::change) would store for `set`.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn parse(set: &[String]) -> Result<BTreeMap<String, String>, Status> {
        let mut files = Files::from([(lakebed_pgconf::MAIN_FILE.to_owned(), Vec::new())]);
        let edited = set.iter().try_for_each(|setting| edit::set(&mut files, setting));
        edited.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        let loaded = Configuration::of_data_directory(&files);
        Ok(loaded
            .effective()
            .map(|it| (it.name.clone(), it.value.clone()))
            .collect())
    }

    /// Whether subscriptions, synchronous standbys and job schedulers are off.
    pub fn is_isolated(&self) -> bool {
        !is_active(self.short_name(), &self.configuration)
    }

    fn short_name(&self) -> &str {
        self.branch.name.rsplit('/').next().unwrap_or_default()
    }

    /// Atomically removes the settings in `unset`, applies each `NAME=VALUE` of `set`, and isolates or activates the branch.
    /// Returns the files that changed.
    ///
    /// # Errors
    /// A setting is invalid, a compute owns the files, or the pageserver fails.
    pub async fn change(
        &self,
        set: &[String],
        unset: &[String],
        isolated: Option<bool>,
    ) -> Result<Vec<String>, Status> {
        let edit = |files: &mut Files| {
            unset.iter().try_for_each(|name| edit::unset(files, name))?;
            set.iter().try_for_each(|setting| edit::set(files, setting))
        };
        self.edit(edit, !set.is_empty() || !unset.is_empty(), isolated)
            .await
    }

    /// Replaces `pg_hba.conf`, and returns the files that changed.
    ///
    /// # Errors
    /// As for [`change`](Self::change).
    pub async fn set_rules(&self, rules: &[u8]) -> Result<Vec<String>, Status> {
        self.edit(|files| edit::set_rules(files, rules), true, None).await
    }

    /// Repeats the changes that were made in another copy of the same source. Idempotent.
    ///
    /// # Errors
    /// As for [`change`](Self::change).
    pub async fn inherit(&self, old: &Stored) -> Result<(), Status> {
        self.edit(|files| edit::inherit(files, &old.files()), false, None)
            .await
            .map(drop)
    }

    async fn edit(
        &self,
        edit: impl FnOnce(&mut Files) -> anyhow::Result<()>,
        must_be_stopped: bool,
        isolated: Option<bool>,
    ) -> Result<Vec<String>, Status> {
        let (before, mut after) = (self.files(), self.files());
        edit(&mut after).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        after.retain(|path, content| before.get(path) != Some(content));
        if must_be_stopped || !after.is_empty() {
            self.check_stopped().await?;
        }
        let edits = after.iter().map(|(path, content)| v1::ConfigurationEdit {
            path: path.clone(),
            before: before.get(path).cloned().unwrap_or_default().into(),
            after: content.clone().into(),
        });
        let activated_as = isolated.map(|isolated| if isolated { "" } else { self.short_name() }.to_owned());
        let change = self
            .pageserver
            .change_configuration(&self.configuration, edits.collect(), activated_as);
        let late = "the change was not confirmed but may still complete; check the pageserver and object storage, then retry";
        timeout(TIMEOUT, change)
            .await
            .map_err(|_| Status::deadline_exceeded(late))??;
        Ok(after.into_keys().collect())
    }

    /// Makes the branch active for as long as it has this name.
    ///
    /// # Errors
    /// The pageserver fails.
    pub async fn activate_as(&self, name: &str) -> Result<(), Status> {
        let change =
            self.pageserver
                .change_configuration(&self.configuration, Vec::new(), Some(name.to_owned()));
        timeout(TIMEOUT, change)
            .await
            .map_err(|_| Status::deadline_exceeded("the pageserver did not confirm the activation"))?
    }

    /// A running compute owns the files and would overwrite the change. The pageserver detects one that starts later.
    async fn check_stopped(&self) -> Result<(), Status> {
        // No compute has ever started, so a writer can only be a wal-client.
        if self.configuration.term == 0 {
            return Ok(());
        }
        let (name, deadline) = (&self.branch.name, Instant::now() + DISCONNECT_TIMEOUT);
        loop {
            let all = self
                .controller
                .clone()
                .get_safekeepers(self.names.clone())
                .await?
                .into_inner()
                .safekeepers;
            let idle = all
                .iter()
                .filter(|safekeeper| safekeeper.error.is_empty() && safekeeper.proposers == 0);
            let idle: Vec<u64> = idle
                .filter_map(|safekeeper| Some(safekeeper.node.as_ref()?.node_id))
                .collect();
            if self.branch.membership.is_quorum(|node| idle.contains(&node.0)) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(match all.iter().any(|safekeeper| safekeeper.proposers > 0) {
                    true => Status::failed_precondition(format!(
                        "a compute is running on branch {name}: use ALTER SYSTEM there, or stop it and retry; `lakebed endpoint suspend NAME --force` stops an endpoint's compute"
                    )),
                    false => Status::unavailable(format!(
                        "too few safekeepers respond to rule out a running compute on branch {name}; check `lakebed status`"
                    )),
                });
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
