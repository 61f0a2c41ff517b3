//! Three sites in turn on one in-memory store, with a recovery between each two (invariant 11).
//!
//! The seed decides whose request the store executes next, and freezes each process for any length of time. The old sites never stop:
//! they commit, upload, compact, expire and purge. Recoveries are frozen at every step, run beside each other, and may thaw later.
//! The store reports success for some copies that it has lost or left empty.

mod network;
mod nodes;
mod stores;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, ensure};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use lakebed_blobstore::{BlobStore, Limits};
use lakebed_control_client::backups;
use lakebed_control_client::recoveries::{self, ControlListing, Incumbent};
use lakebed_placement::{ClusterIdentity, Command, NodeRole, Retention, Stamped, State};
use lakebed_storage_format::recovery::Record;
use lakebed_types::{Lsn, NodeId, TenantId, TimelineId};
use object_store::memory::InMemory;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::attempt::{Attempt, Placement};
use super::backup::{Backup, decode};
use super::complete;
use super::report::Report;
use network::Connection;
use nodes::{Branch, CLUSTER, ROW};

const TENANT: TenantId = TenantId([1; 16]);
const MAIN: TimelineId = TimelineId([1; 16]);
const CHILD: TimelineId = TimelineId([2; 16]);
const START: Lsn = Lsn(1 << 24);
const CHILD_START: Lsn = Lsn(START.0 + 2 * ROW);
/// More than the requests of one recovery.
const STEPS: u64 = 200;

/// A safety rule that is taken away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// An old safekeeper's uploads reach the new site's archive.
    SharedWal,
    /// An old pageserver's manifest can follow the rewound one.
    SharedManifests,
    /// An old safekeeper's deletions reach the new site's archive.
    SharedDeletions,
    /// A leader deletes without looking for a recovery after its backup.
    UncheckedPurge,
    /// The check of a copy looks at its source.
    UncheckedCopy,
}

struct Process {
    connection: Connection,
    work: LocalBoxFuture<'static, ()>,
    frozen_until: u64,
}

impl Process {
    /// Lets one request through. Returns whether the process has ended.
    fn step(&mut self) -> bool {
        self.connection.open();
        self.work.as_mut().now_or_never().is_some()
    }
}

#[derive(Clone)]
struct Site {
    state: State,
    branches: BTreeMap<TimelineId, Rc<Branch>>,
    /// Its leader has decided to purge the child, and has told the nodes.
    has_deleted: Rc<Cell<bool>>,
    has_purged: Rc<Cell<bool>>,
}

struct World {
    random: StdRng,
    objects: Arc<InMemory>,
    /// The checks' own connection, which never waits.
    store: BlobStore,
    mutant: Option<Mutant>,
    processes: Vec<Process>,
    sites: Vec<Site>,
    now: u64,
}

impl World {
    fn new(seed: u64, mutant: Option<Mutant>) -> World {
        let objects = Arc::new(InMemory::new());
        World {
            random: StdRng::seed_from_u64(seed),
            store: BlobStore::over(objects.clone(), Limits::default()),
            objects,
            mutant,
            processes: Vec::new(),
            sites: Vec::new(),
            now: 0,
        }
    }

    /// An error ends a process, as a crash does.
    fn process(&self, work: impl AsyncFnOnce(BlobStore) -> anyhow::Result<()> + 'static) -> Process {
        let connection = Connection::new(&self.objects, self.mutant);
        let store = connection.store();
        Process {
            connection,
            work: async move { drop(work(store).await) }.boxed_local(),
            frozen_until: 0,
        }
    }

    fn spawn(
        &mut self,
        longest_delay: u64,
        work: impl AsyncFnOnce(BlobStore) -> anyhow::Result<()> + 'static,
    ) {
        let frozen_until = self.now + self.random.random_range(0..=longest_delay);
        self.processes.push(Process {
            frozen_until,
            ..self.process(work)
        });
    }

    fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            self.now += 1;
            for (number, site) in (1..).zip(&self.sites) {
                for branch in site.branches.values() {
                    if self.random.random_ratio(1, 20) {
                        branch.rows.borrow_mut().push(number);
                    }
                }
            }
            let at = self.random.random_range(0..self.processes.len());
            let process = &mut self.processes[at];
            if process.frozen_until > self.now {
            } else if self.random.random_ratio(1, 25) {
                process.frozen_until = self.now + (1 << self.random.random_range(3..12));
            } else if process.step() {
                self.processes.swap_remove(at);
            }
        }
    }

    fn start_site(&mut self, state: State, rows: BTreeMap<TimelineId, Vec<u8>>) {
        let site = Site {
            branches: rows
                .into_iter()
                .map(|(id, rows)| (id, Branch::new(&state, id, rows)))
                .collect(),
            state,
            has_deleted: Rc::default(),
            has_purged: Rc::default(),
        };
        for branch in site.branches.values() {
            for shard in 0..branch.shards.len() {
                let branch = branch.clone();
                self.spawn(100, async move |store| branch.serve(&store, shard).await);
            }
            let branch = branch.clone();
            self.spawn(0, async move |store| {
                loop {
                    branch.upload(&store).await?;
                }
            });
        }
        let (leader, state, mutant) = (site.clone(), site.state.clone(), self.mutant);
        self.spawn(1500, async move |store| purge_child(&store, leader, mutant).await);
        self.spawn(1000, async move |store| {
            recoveries::delete_set_aside(&store, &state).await
        });
        self.sites.push(site);
    }

    /// Recovers until that succeeds. The first attempt freezes after `steps` requests.
    fn recover(&mut self, mut steps: u64) -> anyhow::Result<Record> {
        let mut failure = None;
        for round in 0..20 {
            let result = Rc::new(RefCell::new(None));
            let (shared, incarnation) = (result.clone(), self.random.random::<u64>());
            let mut process = self.process(async move |store| {
                shared.replace(Some(recover(&store, incarnation).await));
                Ok(())
            });
            if round < 3 && incarnation % 2 == 0 {
                process
                    .connection
                    .spoil_copy(incarnation / 2 % 8, incarnation / 16 % 2 == 0);
            }
            // One that has not listed the store yet is simply a later recovery.
            process.step();
            let has_ended = (0..steps).any(|_| {
                let others = self.random.random_range(0..3);
                self.run(if round < 10 { others } else { 0 });
                process.step()
            });
            if !has_ended {
                process.frozen_until = self.now + (1 << self.random.random_range(0..11));
                self.processes.push(process);
            }
            match result.take() {
                Some(Ok(record)) => return Ok(record),
                other => (failure, steps) = (other.and_then(Result::err), u64::MAX),
            }
        }
        Err(failure
            .context("no attempt ended")?
            .context("no recovery succeeds"))
    }

    /// Replaces the newest site by a recovered one.
    fn disaster(&mut self, steps: u64) -> anyhow::Result<()> {
        let old = self.sites.last().unwrap().clone();
        let archived: BTreeMap<_, _> = old
            .branches
            .iter()
            .map(|(id, branch)| (*id, branch.archived.get()))
            .collect();
        let record = self.recover(steps)?;
        let mut rows = BTreeMap::new();
        for branch in serde_json::from_value::<Report>(record.report.clone())?.branches {
            if let Some(end) = branch.last_lsn {
                let before = &old.branches[&branch.timeline];
                ensure!(archived[&before.id] <= end, "lost rows: {branch:?}");
                ensure!(end <= before.commit(), "wrong rows: {branch:?}");
                rows.insert(before.id, before.rows_between(Lsn::INVALID, end));
            }
        }
        let needs_child =
            old.branches.contains_key(&CHILD) && archived[&MAIN] >= CHILD_START && !old.has_deleted.get();
        ensure!(
            rows.contains_key(&MAIN) && (rows.contains_key(&CHILD) || !needs_child),
            "lost a branch: {}",
            record.report
        );
        self.start_site(decode(&record.state)?, rows);
        // A released version purges without asking anyone.
        for branch in old.branches.into_values() {
            self.spawn(1200, async move |store| branch.purge(&store).await);
        }
        Ok(())
    }

    async fn run_and_verify(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.random.random_range(1..12) {
            let (newest, older) = self.sites.split_last().unwrap();
            for branch in newest
                .branches
                .values()
                .filter(|branch| branch.id == MAIN || !newest.has_deleted.get())
            {
                branch.verify(&self.store).await?;
            }
            // If only the controllers are lost, both sites have the same nodes and objects.
            ensure!(
                !newest.branches.contains_key(&CHILD) || !older.iter().any(|site| site.has_purged.get()),
                "an old leader has purged a branch that was recovered"
            );
            self.run(60);
        }
        Ok(())
    }

    async fn create_cluster(&mut self) -> anyhow::Result<()> {
        let state = first_state()?;
        backups::write(&self.store, state.version().unwrap(), &state.encode()?).await?;
        self.start_site(state, [MAIN, CHILD].map(|id| (id, Vec::new())).into());
        self.sites[0].branches[&MAIN].rows.replace(vec![1, 1]);
        for branch in self.sites[0].branches.values() {
            branch.create(&self.store).await?;
        }
        Ok(())
    }
}

fn apply(state: &mut State, command: Command) -> anyhow::Result<()> {
    state.apply(&Stamped {
        at_unix_micros: 1,
        command,
    })?;
    Ok(())
}

fn with_nodes(incarnation: u64) -> anyhow::Result<State> {
    let mut state = State::default();
    for (node, role) in [
        (NodeId(1), NodeRole::Safekeeper),
        (NodeId(2), NodeRole::Pageserver),
    ] {
        let address = format!("127.0.0.1:{node}");
        apply(
            &mut state,
            Command::RegisterNode {
                node,
                role,
                address,
                incarnation,
            },
        )?;
    }
    Ok(state)
}

pub(super) fn first_state() -> anyhow::Result<State> {
    let (mut state, tenant) = (with_nodes(1)?, TENANT);
    let ready = |timeline| Command::TimelineReady {
        tenant,
        timeline,
        created_on: [NodeId(1)].into(),
    };
    for command in [
        Command::Initialize {
            cluster: "c".to_owned(),
        },
        Command::CreateTenant {
            tenant,
            name: "acme".parse()?,
            branch: "main".parse()?,
            timeline: MAIN,
            shards: vec![NodeId(2); 2],
            safekeepers: [NodeId(1)].into(),
            retention: Retention::USUAL,
        },
        Command::FinishImport {
            tenant,
            start_lsn: START,
            start_last_record: Lsn(START.0 - ROW),
            consistent_lsn: Lsn::INVALID,
            cluster: ClusterIdentity {
                system_identifier: CLUSTER.system_identifier,
                postgres_major: CLUSTER.postgres_major,
                wal_segment_bytes: CLUSTER.wal_segment_bytes,
                data_checksums: false,
            },
        },
        ready(MAIN),
        Command::CreateBranch {
            tenant,
            name: "child".parse()?,
            timeline: CHILD,
            parent: MAIN,
            lsn: CHILD_START,
            last_record: Lsn(CHILD_START.0 - ROW),
            safekeepers: None,
            expires_unix_micros: None,
        },
        ready(CHILD),
    ] {
        apply(&mut state, command)?;
    }
    Ok(state)
}

async fn purge_child(store: &BlobStore, mut site: Site, mutant: Option<Mutant>) -> anyhow::Result<()> {
    apply(
        &mut site.state,
        Command::DeleteBranch {
            tenant: TENANT,
            name: "child".parse()?,
        },
    )?;
    site.has_deleted.set(true);
    let version = site.state.version().unwrap();
    backups::write(store, version, &site.state.encode()?).await?;
    let prevails = Incumbent::default()
        .prevails(store, &ControlListing::read(store).await?, version)
        .await?;
    ensure!(prevails || mutant == Some(Mutant::UncheckedPurge), "superseded");
    site.has_purged.set(true);
    site.branches[&CHILD].purge(store).await
}

/// The command's steps in the store, for nodes on empty disks.
async fn recover(store: &BlobStore, incarnation: u64) -> anyhow::Result<Record> {
    let mut backup = Backup::find(store, "the store", None).await?;
    let (none, unreached) = (BTreeSet::new(), BTreeMap::new());
    if let Some(record) = backup.interrupted.take() {
        complete::run(store, &record, &unreached).await?;
        backup.listing.note_backup(&backup.version);
    }
    let placement = Placement::new(&backup, &none, &with_nodes(incarnation)?.nodes, &BTreeSet::new())?;
    // A child may be archived before its branch point is.
    let mut attempt = Attempt::plan(store, &backup, &placement, &[TENANT].into()).await?;
    let record = attempt.execute(|| 0..0, &|_| {}).await?;
    let record = record.with_context(|| attempt.report().failures(false).join("; "))?;
    complete::run(store, &record, &unreached).await?;
    Ok(record)
}

/// After how many requests each of a seed's two recoveries freezes.
fn freezes(seed: u64) -> [u64; 2] {
    [seed % STEPS, seed * 7 % STEPS]
}

/// Enough seeds to freeze a recovery at every step. A full run does that to both recoveries.
fn seeds() -> Vec<u64> {
    if let Ok(count) = std::env::var("LAKEBED_RECOVERY_SEEDS") {
        return (0..count.parse::<u64>().unwrap()).collect();
    }
    let is_full = std::env::var("LAKEBED_TEST_FULL").is_ok_and(|full| full == "1");
    let (mut seeds, mut frozen) = (Vec::new(), BTreeSet::<u64>::new());
    for seed in 0..STEPS {
        if is_full || !frozen.contains(&seed) {
            frozen.extend(freezes(seed));
            seeds.push(seed);
        }
    }
    seeds
}

async fn simulate(seed: u64, mutant: Option<Mutant>) -> anyhow::Result<()> {
    let mut world = World::new(seed, mutant);
    let story = async {
        world.create_cluster().await?;
        for steps in freezes(seed) {
            world.run_and_verify().await?;
            world.disaster(steps)?;
        }
        world.run_and_verify().await
    };
    // The processes are polled by hand, so the runtime must not ration their turns.
    tokio::task::coop::unconstrained(story).await
}

#[tokio::test]
async fn no_request_of_an_old_site_changes_what_a_recovered_one_reads() {
    // In the first, parts of the last WAL page are old enough to expire.
    for seed in [1029].into_iter().chain(seeds()) {
        simulate(seed, None)
            .await
            .unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

#[tokio::test]
async fn every_mutant_is_caught() {
    'mutants: for (mutant, symptom) in [
        (Mutant::SharedWal, "wrong rows"),
        (Mutant::SharedManifests, "wrong rows"),
        (Mutant::SharedDeletions, "has no WAL"),
        (Mutant::UncheckedPurge, "has purged"),
        (Mutant::UncheckedCopy, "does not exist"),
    ] {
        for seed in 0..STEPS {
            if simulate(seed, Some(mutant))
                .await
                .is_err_and(|error| format!("{error:#}").contains(symptom))
            {
                continue 'mutants;
            }
        }
        panic!("{mutant:?} is not caught");
    }
}
