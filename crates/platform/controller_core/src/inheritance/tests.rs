//! Checks the manual's table of branch properties against the state machine and the steps of operations.

use std::collections::BTreeSet;

use lakebed_placement::endpoint::{IdlePolicy, Located};
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::operation::{
    Effect, Kind, Operation, OperationChange, OperationId, Operations, Replacement, Upgrade,
};
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::records::snapshots::{NewSnapshot, Period};
use lakebed_placement::records::succession::NewBranch;
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_placement::replicated::{Replicated, TableChange};
use lakebed_placement::{Change, ClusterIdentity, Command, Name, NodeRole, Retention, Tenant, Timeline};
use lakebed_proto::v1;
use lakebed_types::{Lsn, NodeId, PgVersion};

use super::*;
use crate::agents::Agents;
use crate::operations::{self, Action, Context, Report, Step, View};
use crate::peers::testing::TIMEOUTS;
use crate::{Leader, endpoints};

const MANUAL: &str = include_str!("../../../../../docs/reference/branch-properties.md");
/// The controllers do not store these. `tests/tests/tier/endpoints/properties.rs` checks them.
const ELSEWHERE: [&str; 4] = ["Activation", "Passwords", "Configuration files", "Log"];
const TENANT: TenantId = TenantId([1; 16]);
const SAFEKEEPERS: [NodeId; 1] = [NodeId(1)];
const HEAD: Lsn = Lsn(2000);
const SECOND: i64 = 1_000_000;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn cluster(postgres_major: PgVersion) -> ClusterIdentity {
    ClusterIdentity {
        system_identifier: 42,
        postgres_major,
        wal_segment_bytes: 16 << 20,
        data_checksums: false,
    }
}

#[derive(Clone, Default)]
struct Site {
    log: Replicated,
    now: i64,
    ids: u8,
}

impl Site {
    /// The branches `dev` and `other`, which differ in every property, and `plain`, which has none.
    fn new(first: &str) -> Site {
        let mut site = Site::default();
        for (id, role) in [(1, NodeRole::Safekeeper), (2, NodeRole::Pageserver)] {
            site.command(Command::RegisterNode {
                node: NodeId(id),
                role,
                address: format!("n{id}:1"),
                incarnation: 1,
            });
        }
        site.command(Command::Initialize { cluster: "c".into() });
        site.table(TableChange::Begin);
        let timeline = site.fresh();
        site.command(Command::CreateTenant {
            tenant: TENANT,
            name: name("acme"),
            branch: name(first),
            timeline,
            shards: vec![NodeId(2)],
            safekeepers: SAFEKEEPERS.into(),
            retention: Retention::USUAL,
        });
        site.command(Command::FinishImport {
            tenant: TENANT,
            start_lsn: Lsn(1000),
            start_last_record: Lsn(900),
            consistent_lsn: Lsn::INVALID,
            cluster: cluster(PgVersion::V15),
        });
        site.ready(timeline);
        site.create("plain", first, first);
        for (number, branch, source) in [(1, "dev", first), (2, "other", "plain")] {
            site.create(branch, source, source);
            site.furnish(branch, number);
        }
        site
    }

    fn furnish(&mut self, branch: &str, number: u32) {
        let found = self.branch(branch);
        let change = edit_primary(self.log.state(), TENANT, found.timeline, |options| {
            options.allowed_networks = vec![format!("10.{number}.0.0/16")];
            options.admin_role = branch.into();
            options.settings.insert(format!("app.{branch}"), "on".into());
            options.settings.insert("work_mem".into(), format!("{number}MB"));
            (options.idle_policy, options.pool_size) = (IdlePolicy::Park, number);
            (options.idle_timeout_ms, options.cpu_millis) = (number.into(), number);
        });
        self.command(change.unwrap());
        let mut policy = Policy::default();
        (policy.readers, policy.local_disk_bytes) = (number, number.into());
        self.table(TableChange::Policy(
            PolicyChange::of(self.primary(branch), policy).into(),
        ));
        let mut update = BranchUpdate::default();
        (update.ttl_seconds, update.protected) = (Some(1000 * u64::from(number)), Some(number == 1));
        let snapshot = NewSnapshot {
            name: name(&format!("{branch}-snapshot")),
            timeline: self.fresh(),
            lsn: HEAD,
            last_record: Lsn(1),
            safekeepers: SAFEKEEPERS.into(),
            scheduled: None,
        };
        for change in [
            RecordChange::UpdateBranch(found.clone(), update),
            RecordChange::Schedule(found.clone(), [(Period::Daily, number)].into()),
            RecordChange::Snapshot(found, snapshot),
        ] {
            self.effect(Effect::Records(Box::new(change)));
        }
    }

    fn fresh(&mut self) -> TimelineId {
        self.ids += 1;
        TimelineId([self.ids; 16])
    }

    fn tenant(&self) -> &Tenant {
        &self.log.state().tenants[&TENANT]
    }

    fn branch(&self, branch: &str) -> BranchRef {
        BranchRef {
            tenant: TENANT,
            name: name(branch),
            timeline: self.tenant().branches[&name(branch)],
        }
    }

    fn timeline(&self, branch: &str) -> &Timeline {
        &self.tenant().timelines[&self.branch(branch).timeline]
    }

    fn primary(&self, branch: &str) -> Located<'_> {
        let name = self.timeline(branch).primary().unwrap();
        self.log.state().find_endpoint(name.as_str()).unwrap()
    }

    fn effect(&mut self, effect: Effect) {
        self.log.apply(&effect.into_entry(self.now)).unwrap();
    }

    fn command(&mut self, command: impl Into<Command>) {
        self.effect(Effect::of(command));
    }

    fn table(&mut self, change: TableChange) {
        let at_unix_micros = self.now;
        self.log
            .apply(&LogEntry::Tables {
                at_unix_micros,
                change,
            })
            .unwrap();
    }

    fn ready(&mut self, timeline: TimelineId) {
        if let Some(change) = for_new_branch(self.log.state(), TENANT, timeline) {
            self.command(change);
        }
        if let Some(change) =
            super::policy_for_new_branch(self.log.state(), self.log.tables(), TENANT, timeline)
        {
            self.table(TableChange::Policy(change.into()));
        }
        self.command(Command::TimelineReady {
            tenant: TENANT,
            timeline,
            created_on: SAFEKEEPERS.into(),
        });
    }

    fn create(&mut self, branch: &str, source: &str, parent: &str) {
        let timeline = self.fresh();
        let create = Command::CreateBranch {
            tenant: TENANT,
            name: name(branch),
            timeline,
            parent: self.branch(parent).timeline,
            lsn: HEAD,
            last_record: Lsn(1),
            safekeepers: None,
            expires_unix_micros: None,
        };
        match source == parent {
            true => self.command(create),
            false => self.table(TableChange::Branch(
                NewBranch::new(create, self.branch(source)).into(),
            )),
        }
        self.ready(timeline);
    }

    fn import(&mut self, name: Name) {
        let (timeline, parent) = (self.fresh(), self.branch("dev").timeline);
        let begin = UpgradeStep::Begin {
            name,
            parent,
            lsn: HEAD,
            last_record: Lsn(1),
            safekeepers: SAFEKEEPERS.into(),
        };
        let finish = UpgradeStep::Finish {
            cluster: cluster(PgVersion::V18),
            start_lsn: Lsn(5000),
            last_record: Lsn(4000),
            shards: 1,
            generation: self.tenant().shards[0].generation,
            expires_unix_micros: None,
        };
        self.effect(Effect::Upgrade(TENANT, timeline, begin));
        self.effect(Effect::Upgrade(TENANT, timeline, finish));
        self.ready(timeline);
    }

    /// Runs an operation on `dev`. A previous state is named `old`, and a new or renamed branch `new`.
    fn operate(&mut self, what: &str, keep_for_seconds: Option<u64>) {
        let parent = self
            .branch(if what == "Reset" { "other" } else { "dev" })
            .timeline;
        let mut new = Replacement::new(
            self.fresh(),
            (parent, HEAD, Lsn(1)),
            SAFEKEEPERS.into(),
            name("old"),
        );
        let (mut update, mut upgrade) = (BranchUpdate::default(), Upgrade::default());
        update.name = Some(name("new"));
        upgrade.name = update.name.clone().filter(|_| what == "Upgrade");
        let kind = match what {
            "Restore" => Kind::Restore(new),
            "Reset" => {
                new.settings_from = parent;
                Kind::Reset(new)
            }
            "Rename" => Kind::Rename(update),
            "Upgrade" | "Switch" => Kind::Upgrade(upgrade),
            _ => panic!("no test for the operation {what}"),
        };
        let mut operation = Operation::new(OperationId(self.ids.into()), self.branch("dev"), kind, 1);
        operation.keep_for_seconds = keep_for_seconds;
        self.table(TableChange::Operation(
            OperationChange::new(operation, None).into(),
        ));
        while let Some((operation, step)) = self.decide(|context| {
            let operation = context.view.running().next()?;
            Some((operation.clone(), operations::next(context, operation)))
        }) {
            assert_eq!(operation.failure, None);
            match step {
                Step::Store(change) => self.table(TableChange::Operation(change)),
                Step::Propose(effect) => self.effect(*effect),
                Step::Act(action) => {
                    let report = self.act(action);
                    let next = self.decide(|context| operations::after(context, &operation, Ok(report)));
                    self.table(TableChange::Operation(OperationChange::new(next, None).into()));
                }
                Step::Wait => panic!("{operation:?} waits"),
            }
        }
    }

    fn decide<T>(&self, decide: impl FnOnce(Context<'_>) -> T) -> T {
        let (unstored, agents) = (Operations::default(), Agents::new(TIMEOUTS));
        let view = View::new(self.log.tables().operations(), &unstored);
        decide(Context::new(self.log.state(), view, &agents, 1, self.now))
    }

    fn act(&mut self, action: Action) -> Report {
        match action {
            Action::Upgrade { import_as, .. } => {
                import_as.into_iter().for_each(|name| self.import(name));
                Report::Upgraded {
                    new_bytes: 0,
                    stays_stopped: None,
                }
            }
            Action::PrepareSwitch(_) => Report::Head {
                lsn: HEAD,
                is_active: true,
                keep_as: name("old"),
            },
            Action::AwaitTimeline(timeline) => {
                self.ready(timeline);
                Report::Done
            }
            _ => Report::Done,
        }
    }

    /// Applies a column of the table to `dev`, and returns the resulting branch.
    fn run(&mut self, column: &str) -> &'static str {
        let (tenant, timeline) = (TENANT, self.branch("dev").timeline);
        match column {
            "Create" => self.create("new", "dev", "dev"),
            "Create `--at`" => self.create("new", "dev", "other"),
            "Detach" => {
                self.command(Command::DetachBranch {
                    tenant,
                    name: name("dev"),
                });
                self.command(Command::BranchDetached { tenant, timeline });
            }
            "Undelete" => {
                self.command(Change::Protect {
                    tenant,
                    branch: Some(name("dev")),
                    protected: false,
                });
                let both = ["dev-snapshot", "dev"].map(|branch| self.branch(branch));
                for BranchRef { timeline, .. } in both.clone() {
                    self.command(Change::SoftDeleteBranch {
                        tenant,
                        timeline,
                        purge_unix_micros: SECOND,
                    });
                }
                for BranchRef { timeline, name, .. } in both.into_iter().rev() {
                    self.command(Change::UndeleteBranch {
                        tenant,
                        timeline,
                        name,
                    });
                }
            }
            _ => self.operate(column, None),
        }
        if self.tenant().branches.contains_key(&name("new")) {
            "new"
        } else {
            "dev"
        }
    }

    fn property(&self, row: &str, branch: &str) -> BTreeSet<String> {
        let (state, id, found) = (
            self.log.state(),
            self.branch(branch).timeline,
            self.timeline(branch),
        );
        let mut options = options_of(state, TENANT, id);
        let work_mem = options.settings.remove("work_mem");
        let one = |value: &dyn std::fmt::Debug| BTreeSet::from([format!("{value:?}")]);
        let named = |id| self.tenant().name_of(id).unwrap().to_string();
        match row {
            "Source" => state.reset_source(TENANT, id).into_iter().map(named).collect(),
            "Connection string" => one(&found.primary()),
            "Allowed networks, admin role" => one(&(options.allowed_networks, options.admin_role)),
            "Endpoint settings" => options.settings.into_keys().collect(),
            "Idle policy, pool size" => one(&(options.idle_policy, options.pool_size)),
            "Size, idle timeout" => one(&(options.cpu_millis, work_mem, options.idle_timeout_ms)),
            "Readers, further options" => {
                let (policies, primary) = (self.log.tables().policies(), self.primary(branch));
                let readers: Vec<_> = policies.readers(id).collect();
                assert_eq!(found.endpoints.len(), readers.len() + 1);
                one(&(
                    policies.of(primary).readers,
                    policies.read_only_name(primary),
                    readers,
                ))
            }
            "Local disk limit" => one(&self
                .log
                .tables()
                .policies()
                .of(self.primary(branch))
                .local_disk_bytes),
            "Expiry" => one(&found.expires_unix_micros),
            "Protection" => one(&found.protected),
            "Snapshot schedule" => one(&state.schedule(id)),
            "Snapshots" => {
                let is_own = |other: &TimelineId| state.snapshot(*other).is_some_and(|it| it.of == id);
                self.tenant()
                    .branches
                    .values()
                    .copied()
                    .filter(is_own)
                    .map(named)
                    .collect()
            }
            _ => panic!("no test for the property {row}"),
        }
    }
}

#[test]
fn every_operation_treats_every_property_as_the_manual_says() {
    let lines = MANUAL.lines().filter(|line| line.starts_with("| "));
    let table: Vec<Vec<_>> = lines
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    let (columns, rows) = table.split_first().unwrap();
    assert!(rows.len() > ELSEWHERE.len());
    for first in ["main", "production"] {
        let before = Site::new(first);
        for (index, &column) in columns.iter().enumerate().skip(1) {
            let is_backup = column == "Backup";
            let operations = if is_backup {
                vec!["Restore", "Reset", "Switch"]
            } else {
                vec![column]
            };
            let origin = if column == "Reset" { "other" } else { "dev" };
            for operation in operations {
                let mut after = before.clone();
                let result = after.run(operation);
                let result = if is_backup { "old" } else { result };
                for row in rows.iter().filter(|row| !ELSEWHERE.contains(&row[0])) {
                    let was = |branch| before.property(row[0], branch);
                    assert!(was("dev") != was("other") && was("dev") != was(first));
                    let expected = match row[index] {
                        "kept" => was("dev"),
                        "copied" => was(origin),
                        "merged" => &was("dev") | &was(origin),
                        "none" => was(first),
                        "origin" => [origin.to_owned()].into(),
                        "new" => was("dev")
                            .iter()
                            .map(|text| text.replace("dev", result))
                            .collect(),
                        other => panic!("no test for the value {other}"),
                    };
                    let found = after.property(row[0], result);
                    assert_eq!(found, expected, "{} of {result} after {operation}", row[0]);
                }
            }
        }
    }
}

#[test]
fn a_backup_gets_its_own_expiry_and_leaves_the_branch_alone() {
    for operation in ["Restore", "Reset", "Switch"] {
        let mut site = Site::new("main");
        site.now = 5 * SECOND;
        site.operate(operation, Some(60));
        let found = ["old", "dev"].map(|branch| site.timeline(branch));
        assert_eq!(
            found.map(|it| (it.expires_unix_micros, it.protected)),
            [(Some(65 * SECOND), false), (Some(1000 * SECOND), true)],
            "{operation}"
        );
    }
}

#[test]
fn a_restore_drops_an_expiry_that_has_passed() {
    let mut site = Site::new("main");
    site.now = 1000 * SECOND;
    site.operate("Restore", None);
    assert_eq!(site.timeline("dev").expires_unix_micros, None);
}

#[test]
fn readers_that_are_placed_at_once_get_different_agents() {
    let (site, mut core) = (Site::new("main"), Leader::new(TIMEOUTS));
    for (agent, max_computes) in [("idle", 100), ("busy", 2)] {
        let request = v1::RegisterAgentRequest {
            agent: Some(v1::AgentInfo {
                max_computes,
                ..Default::default()
            }),
            ..Default::default()
        };
        core.agents
            .record(&name(agent), request, &Default::default(), &Default::default())
            .unwrap();
    }
    core.agents.expect(&name("busy"), "unrelated", Default::default());
    for (reader, agent) in [("acme-other-ro-1", "idle"), ("acme-other-ro-2", "busy")] {
        endpoints::place(&mut core, site.log.state().find_endpoint(reader).unwrap()).unwrap();
        assert!(core.agents.expecting(reader).eq([&name(agent)]), "{reader}");
    }
}

#[test]
fn a_compute_that_starts_while_its_endpoint_moves_is_fenced_or_refused() {
    use lakebed_placement::endpoint::EndpointChange;

    for starts_first in [true, false] {
        let (mut site, mut core) = (Site::new("main"), Leader::new(TIMEOUTS));
        let place = |core: &mut Leader, site: &Site, agent| {
            let info = v1::AgentInfo {
                max_computes: 9,
                ..Default::default()
            };
            let request = v1::RegisterAgentRequest {
                agent: Some(info),
                ..Default::default()
            };
            core.agents
                .record(&name(agent), request, &Default::default(), &Default::default())
                .unwrap();
            match endpoints::place(core, site.primary("dev")).unwrap() {
                endpoints::Step::Assign(change) => Some(*change),
                _ => None,
            }
        };
        let wait = |core: &mut Leader| {
            let until = core.agents.peers.now().as_secs() + 600;
            crate::peers::testing::wait(&mut core.agents.peers, until);
        };
        wait(&mut core);
        site.command(place(&mut core, &site, "frozen").unwrap());
        // The claim expires, and the agent then freezes.
        wait(&mut core);
        assert_eq!(place(&mut core, &site, "frozen"), None);
        wait(&mut core);
        core.agents.orphans();
        if starts_first {
            endpoints::admit(&mut core.agents, site.primary("dev")).unwrap();
        }
        let is_fenced = matches!(
            place(&mut core, &site, "next").unwrap(),
            EndpointChange::Assign { take_over: true, .. }
        );
        let beat = v1::RegisterAgentRequest {
            agent: Some(Default::default()),
            ..Default::default()
        };
        core.agents
            .record(&name("frozen"), beat, &Default::default(), &Default::default())
            .unwrap();
        let serves = endpoints::admit(&mut core.agents, site.primary("dev")).is_ok();
        assert_eq!([is_fenced, serves], [starts_first; 2]);
    }
}
