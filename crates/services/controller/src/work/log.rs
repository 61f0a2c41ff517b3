//! Reads and changes the replicated state. A command of a newer format is proposed only when every controller reads it.

use lakebed_auth::Authority;
use lakebed_blobstore::BlobStore;
use lakebed_placement::access::AuditRecord;
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::operation::{Operation, OperationId};
use lakebed_placement::records::{RECORD_FORMAT, RecordChange};
use lakebed_placement::replicated::Recall;
use lakebed_placement::replicated::{TABLE_FORMAT, TableChange, Tables};
use lakebed_placement::versions::{BRANCH_VERSION_FORMAT, POSTGRES_19_FORMAT};
use lakebed_placement::{ClusterIdentity, Command, Outcome, Rejection, State};
use lakebed_proto::{convert, v1};
use lakebed_transport::version::{BRANCH_VERSION_PROTOCOL, POSTGRES_19_PROTOCOL};
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment::unix_micros;
use crate::base::raft_node::Applied;
use crate::base::{Result, wire};

#[derive(Clone, Copy)]
pub(crate) struct Log<'a>(&'a Controller);

impl<'a> Log<'a> {
    pub fn of(controller: &'a Controller) -> Self {
        Log(controller)
    }

    /// The applied state, which may be stale.
    pub fn state(self) -> Applied<'a> {
        self.0.raft.applied()
    }

    /// Adds the start of a branch's history, for which the state alone does not suffice. The caller holds `state`.
    pub fn with_history(self, state: &State, mut info: v1::BranchInfo) -> v1::BranchInfo {
        if let Ok((tenant, timeline)) = convert::timeline(info.timeline.as_ref())
            && let Some(since) = self.0.raft.tables().history_since(state, tenant, timeline)
        {
            info.horizon_unix_micros = since;
        }
        info
    }

    pub async fn audit(self, record: AuditRecord) -> Result<()> {
        self.0.record(record).await
    }

    /// Opens the store that has the state's backup and the archived audit log.
    pub fn open_store(self, address: &str) -> anyhow::Result<BlobStore> {
        self.0.open_store(address)
    }

    pub fn publish_trust(self, authority: &Authority) {
        self.0.publish_trust(authority);
    }

    pub async fn propose(self, command: impl Into<Command>) -> Result<Outcome> {
        self.0.active().await?;
        let proposed = self.0.raft.propose(command.into(), PROPOSE_TIMEOUT).await;
        proposed.map_err(wire::not_proposed)
    }

    /// As [`propose`](Self::propose), and waits for the backup, so that what a user is told survives the controllers.
    pub async fn commit(self, command: impl Into<Command>) -> Result<Outcome> {
        let outcome = self.propose(command).await?;
        self.0.backed_up().await;
        Ok(outcome)
    }

    /// Fails at once if this controller no longer leads.
    pub async fn propose_in_term(self, command: Command) -> Result<Outcome> {
        let term = Some(self.0.raft_status().term);
        let proposed = self.0.raft.propose_in(term, command, PROPOSE_TIMEOUT).await;
        proposed.map_err(wire::not_proposed)
    }

    async fn append(self, entry: impl FnOnce(i64) -> LogEntry) -> Result<Outcome> {
        let proposed = self.0.raft.propose_entry(None, entry, PROPOSE_TIMEOUT).await;
        proposed.map_err(wire::not_proposed)
    }

    /// Every controller must read tables.
    pub async fn append_table_change(self, change: TableChange) -> Result<Outcome> {
        let entry = |at_unix_micros| LogEntry::Tables {
            at_unix_micros,
            change,
        };
        self.append(entry).await
    }

    pub async fn backed_up(self) {
        self.0.backed_up().await;
    }

    /// Looks at a state that is as new as any answer given before.
    pub async fn look<T>(self, look: impl FnOnce(&Applied<'_>) -> Result<T, Status>) -> Result<T> {
        self.0.read_barrier().await?;
        look(&self.state())
    }

    /// The running and recent operations, as current as a [`look`](Self::look).
    pub async fn operations(self) -> Result<Vec<Operation>> {
        self.0.read_barrier().await?;
        Ok(crate::work::operations::all(self.0))
    }

    /// Whether an operation survives its leader.
    pub fn stores(self, id: OperationId) -> bool {
        self.0.raft.tables().operations().get(id).is_some()
    }

    /// Refuses unless every controller and storage node can handle a branch with its own version.
    pub fn check_branch_versions(self) -> Result<()> {
        let feature = "branches of another Postgres version";
        self.check_support(feature, BRANCH_VERSION_FORMAT, BRANCH_VERSION_PROTOCOL)
    }

    /// Refuses a major version of Postgres unless every controller and storage node can serve it.
    pub fn check_major(self, major: u32) -> Result<()> {
        if major < 19 || self.format() >= POSTGRES_19_FORMAT {
            return Ok(());
        }
        self.check_support("Postgres 19", POSTGRES_19_FORMAT, POSTGRES_19_PROTOCOL)
    }

    /// The cluster of an import, which may then be proposed. From then on, no node is admitted that cannot serve it.
    pub async fn admit_cluster(self, cluster: Option<&v1::ClusterIdentity>) -> Result<ClusterIdentity> {
        let cluster = wire::cluster(cluster)?;
        let major = cluster.postgres_major.major();
        if major >= 19 && self.format() < POSTGRES_19_FORMAT {
            self.0.active().await?;
            self.check_major(major)?;
            self.require_tables().await?;
            self.propose_table(TableChange::AdmitPostgres19).await?;
        }
        Ok(cluster)
    }

    fn check_support(self, feature: &str, format: u32, protocol: u32) -> Result<()> {
        let controllers = self.controllers_before(format).into_iter();
        let nodes = self
            .0
            .decide(|core, state| core.nodes.older_than(state, protocol));
        let old: Vec<String> = controllers
            .chain(nodes.iter().map(|id| format!("node {id}")))
            .collect();
        if old.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "not known to support {feature}: {}; upgrade, start or remove each, and try again",
            old.join(", ")
        )))
    }

    pub async fn propose_step(self, of: (TenantId, TimelineId), step: UpgradeStep) -> Result<()> {
        self.0.active().await?;
        let _members = self.0.changing_members.lock().await;
        // Once the feature is in use, older controllers and pageservers are not admitted.
        if !self.0.raft.state().has_branch_versions() {
            self.check_branch_versions()?;
        }
        let (tenant, timeline) = of;
        let entry = |at_unix_micros| LogEntry::Upgrade {
            at_unix_micros,
            tenant,
            timeline,
            step,
        };
        self.append(entry).await.map(drop)
    }

    /// The other controllers that are not known to read a format, as a message names them.
    pub fn controllers_before(self, format: u32) -> Vec<String> {
        let raft = self.0.raft_status();
        let members = raft.voters.iter().chain(&raft.learners);
        members
            .filter(|id| **id != self.0.config.node_id && self.0.peers.format(**id) < Some(format))
            .map(|id| format!("controller {id}"))
            .collect()
    }

    /// Refuses unless every controller reads a format.
    pub fn require(self, format: u32) -> Result<()> {
        let old = self.controllers_before(format).join(", ");
        if old.is_empty() || format <= self.format() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "not known to support this operation: {old}; upgrade, start or remove each, and try again"
        )))
    }

    /// Repeats a change that the limit on branches has refused. Only then does it need format 10.
    pub async fn past_limit(
        self,
        tenant: TenantId,
        result: Result<Outcome>,
        recall: Recall,
    ) -> Result<Outcome> {
        let is_full = self.0.raft.tables().limits().is_full(&self.state(), tenant);
        match result {
            Err(status) if is_full && status.code() == Code::FailedPrecondition => {
                self.commit_table(TableChange::PastLimit(recall.into())).await
            }
            result => result,
        }
    }

    /// Raises the state to format 8, after which no older controller is admitted.
    pub async fn begin_records(self) -> Result<()> {
        self.0.active().await?;
        if self.0.raft.state().records_since().is_some() {
            return Ok(());
        }
        let _members = self.0.changing_members.lock().await;
        if self.0.raft.state().cluster.is_none() {
            return Err(wire::rejected(&Rejection::UpgradeIncomplete));
        }
        self.require(RECORD_FORMAT)?;
        let entry = |at_unix_micros| LogEntry::Records {
            at_unix_micros,
            change: RecordChange::Begin,
        };
        self.append(entry).await.map(drop)
    }

    /// For a released operation, which must also work during a rolling upgrade. A reset that lacks its record asks for the source.
    pub async fn begin_records_if_possible(self) -> Result<()> {
        match self.begin_records().await {
            Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
            result => result,
        }
    }

    /// Raises the state to format 9 if every controller reads it, and otherwise to format 8 if possible. Returns whether it has tables.
    pub async fn begin_tables_if_possible(self) -> Result<bool> {
        self.begin_records_if_possible().await?;
        if self.0.raft.tables().is_enabled() {
            return Ok(true);
        }
        let _members = self.0.changing_members.lock().await;
        if self.state().cluster.is_none() || !self.controllers_before(TABLE_FORMAT).is_empty() {
            return Ok(false);
        }
        self.append_table_change(TableChange::Begin).await?;
        Ok(true)
    }

    /// As [`commit`](Self::commit).
    pub async fn commit_record(self, change: RecordChange) -> Result<Outcome> {
        self.begin_records().await?;
        let entry = |at_unix_micros| LogEntry::Records {
            at_unix_micros,
            change,
        };
        let outcome = self.append(entry).await?;
        self.0.backed_up().await;
        Ok(outcome)
    }

    pub fn format(self) -> u32 {
        let state = self.state();
        self.0.raft.tables().format(&state)
    }

    pub fn has_tables(self) -> bool {
        self.0.raft.tables().is_enabled()
    }

    /// As [`propose`](Self::propose). The state must have tables already.
    pub async fn propose_table(self, change: TableChange) -> Result<Outcome> {
        self.0.active().await?;
        let has_format = || change.format() <= self.format().max(TABLE_FORMAT);
        if has_format() {
            return self.append_table_change(change).await;
        }
        // No older controller may join between the check and the entry.
        let _members = self.0.changing_members.lock().await;
        self.require(change.format())?;
        if !has_format() && self.rehearse(change.clone()).await? == Outcome::Unchanged {
            return Ok(Outcome::Unchanged);
        }
        self.append_table_change(change).await
    }

    /// Applies the change to a copy. In the log, even an entry without effect raises the format, which rules out a downgrade.
    async fn rehearse(self, change: TableChange) -> Result<Outcome> {
        let copy = self.look(|state| Ok((State::clone(state), Tables::clone(&self.0.raft.tables()))));
        let (mut state, mut tables) = copy.await?;
        let entry = LogEntry::Tables {
            at_unix_micros: unix_micros().max(state.clock_unix_micros),
            change,
        };
        tables.apply(&mut state, &entry).map_err(|it| wire::rejected(&it))
    }

    /// Refuses until every controller reads tables.
    pub async fn require_tables(self) -> Result<()> {
        match self.begin_tables_if_possible().await? {
            true => Ok(()),
            false => Err(Status::failed_precondition(
                "not every controller is known to support this operation; upgrade, start or remove each, and try again",
            )),
        }
    }

    /// As [`commit`](Self::commit), after [`require_tables`](Self::require_tables).
    pub async fn commit_table(self, change: TableChange) -> Result<Outcome> {
        self.require_tables().await?;
        let outcome = self.propose_table(change).await?;
        self.0.backed_up().await;
        Ok(outcome)
    }

    pub async fn tenant_id(self, name_or_id: &str) -> Result<TenantId> {
        self.look(|state| Ok(wire::tenant(state, name_or_id)?.0)).await
    }
}
