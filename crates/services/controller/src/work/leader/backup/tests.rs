//! A real log and a directory store. Each test takes the backups itself.

use lakebed_placement::entry::LogEntry;
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::lake::LakeRecordChange;
use lakebed_placement::replicated::Replicated;
use lakebed_placement::{Command, NodeRole, Retention, Stamped, State};
use lakebed_storage_format::control::{self, ChainError};
use lakebed_types::{NodeId, TenantId, TimelineId};
use tempfile::TempDir;

use super::*;
use crate::ControllerConfig;
use crate::base::raft_node::MemberChange;

const WAIT: Duration = Duration::from_secs(3600);
const TENANT: TenantId = TenantId([1; 16]);
/// A log that takes 50 ticks to apply is replaced, which would make the snapshots depend on the machine's speed.
const LONGEST_TICK_MS: u64 = 10_000;

fn register(node: u64, role: NodeRole, incarnation: u64) -> Command {
    Command::RegisterNode {
        node: NodeId(node),
        role,
        address: format!("{}{incarnation}:{node}", "h".repeat(100)),
        incarnation,
    }
}

fn create_tenant() -> Command {
    Command::CreateTenant {
        tenant: TENANT,
        name: "acme".parse().unwrap(),
        branch: "main".parse().unwrap(),
        timeline: TimelineId([255; 16]),
        shards: vec![NodeId(2)],
        safekeepers: [NodeId(1)].into(),
        retention: Retention::USUAL,
    }
}

fn entry(command: Command) -> LogEntry {
    LogEntry::Command(Box::new(Stamped {
        at_unix_micros: 1,
        command,
    }))
}

fn state(branches: u128, store: &str) -> State {
    let (mut state, cluster, store) = (State::default(), "c".to_owned(), store.to_owned());
    for command in [
        Command::Initialize { cluster },
        Change::SetStore { store }.into(),
        register(1, NodeRole::Safekeeper, 1),
        register(2, NodeRole::Pageserver, 1),
        create_tenant(),
    ] {
        entry(command).apply(&mut state).unwrap();
    }
    let tenant = state.tenants.get_mut(&TENANT).unwrap();
    let timeline = tenant.timelines.values().next().unwrap().clone();
    for number in 1..branches {
        let id = TimelineId(number.to_be_bytes());
        tenant.branches.insert(format!("b{number}").parse().unwrap(), id);
        tenant.timelines.insert(id, timeline.clone());
    }
    state
}

struct Leader {
    controller: Arc<Controller>,
    opened: Opened,
    changes: u64,
    home: TempDir,
}

impl Leader {
    async fn start(home: TempDir, changes: u64, tick_ms: u64) -> Leader {
        let mut config = ControllerConfig::new(1, home.path().join("c"), "127.0.0.1:0".parse().unwrap());
        (config.snapshot_every_entries, config.raft_tick_ms) = (5, tick_ms);
        let controller = Controller::open(config).unwrap();
        controller.raft.flush(WAIT).await.ok();
        controller
            .raft
            .status()
            .wait_for(|it| it.in_charge)
            .await
            .unwrap();
        let address = format!("file://{}", home.path().join("store").display());
        let opened = Opened {
            store: BlobStore::open(&address).unwrap(),
            address,
            incumbent: Incumbent::default(),
            chain: Chain::default(),
            deleting: Default::default(),
        };
        Leader {
            controller,
            opened,
            changes,
            home,
        }
    }

    async fn recovered(branches: u128) -> Leader {
        Leader::recovered_with_tick(branches, LONGEST_TICK_MS).await
    }

    async fn recovered_with_tick(branches: u128, tick_ms: u64) -> Leader {
        let leader = Leader::start(tempfile::tempdir().unwrap(), 1, tick_ms).await;
        leader.controller.initialize().await.unwrap();
        let install = Change::install_recovered(state(branches, &leader.opened.address).into()).unwrap();
        leader
            .controller
            .raft
            .propose(install.into(), WAIT)
            .await
            .unwrap();
        leader.controller.raft.flush(WAIT).await.unwrap();
        leader
    }

    async fn successor(self) -> Leader {
        drop(self.controller);
        Leader::start(self.home, self.changes, LONGEST_TICK_MS).await
    }

    async fn back_up(&mut self) {
        assert_eq!(
            synchronize(&self.controller, &mut self.opened).await.unwrap(),
            None
        );
    }

    /// Makes a revision and a rejected entry, and returns the new backup.
    async fn change(&mut self) -> bytes::Bytes {
        self.changes += 1;
        let (raft, change) = (
            &self.controller.raft,
            register(3, NodeRole::Pageserver, self.changes),
        );
        raft.propose(change, WAIT).await.unwrap();
        let tenant = TenantId([9; 16]);
        raft.propose(Command::DeleteTenant { tenant }, WAIT)
            .await
            .unwrap_err();
        // A snapshot that is due has been taken afterwards.
        raft.flush(WAIT).await.unwrap();
        self.back_up().await;
        let newest = self.listed().await.pop().unwrap();
        self.opened.store.get(&backups::path(&newest)).await.unwrap()
    }

    async fn listed(&self) -> Vec<StateVersion> {
        backups::list(&self.opened.store).await.unwrap()
    }

    async fn read(&self) -> anyhow::Result<Replicated> {
        backups::read_whole(&self.opened.store, self.listed().await.last().unwrap()).await
    }

    async fn assert_recoverable(&self) {
        let (read, raft) = (self.read().await.unwrap(), &self.controller.raft);
        assert!(*read.state() == *raft.state() && *read.tables() == *raft.tables());
    }

    fn snapshot(&self) -> (u64, usize) {
        let raft = &self.controller.raft;
        raft.journal(|_, journal| (journal.number, journal.snapshot.as_ref().unwrap().len()))
    }
}

fn is_base(object: &[u8]) -> bool {
    control::is_part(object) && object[16..28] == [255; 12]
}

#[tokio::test]
async fn a_change_costs_the_same_bytes_in_a_state_of_four_times_the_size() {
    let mut costs = Vec::new();
    for branches in [700, 2800] {
        let mut leader = Leader::recovered(branches).await;
        assert!(is_base(&leader.change().await));
        let (first, mut changes, mut bytes) = (leader.snapshot().0, 0, 0);
        // One whole cycle, with its base. No other snapshot is taken, although one is allowed every five entries.
        loop {
            let object = leader.change().await;
            (changes, bytes) = (changes + 1, bytes + object.len());
            assert!(leader.listed().await.len() < 16);
            if changes % 60 == 0 || is_base(&object) {
                leader.assert_recoverable().await;
            }
            if is_base(&object) {
                break;
            }
        }
        assert_eq!(leader.snapshot().0, first + 1);
        println!(
            "{branches} branches, {} bytes: {changes} changes of {} bytes",
            leader.snapshot().1,
            bytes / changes
        );
        costs.push(bytes / changes);
    }
    assert!(costs[1] < 20_000 && 2 * costs[1] < 3 * costs[0], "{costs:?}");
}

#[tokio::test]
async fn backups_are_whole_while_the_state_is_small_or_a_controller_is_old() {
    let mut leader = Leader::recovered(10).await;
    for _ in 0..20 {
        State::decode(control::open(&leader.change().await).unwrap()).unwrap();
    }
    assert!((8..=16).contains(&leader.listed().await.len()));

    let mut leader = Leader::recovered(700).await;
    let raft = &leader.controller.raft;
    raft.change_members(MemberChange::AddLearner(2), WAIT)
        .await
        .unwrap();
    for (format, is_part) in [(10, false), (12, true), (12, true), (10, false)] {
        crate::lock(&leader.controller.peers.formats).insert(2, format);
        assert_eq!(control::is_part(&leader.change().await), is_part);
    }
    leader.assert_recoverable().await;
}

#[tokio::test]
async fn a_lost_base_is_an_error_until_the_leader_replaces_it() {
    let mut leader = Leader::recovered(700).await;
    leader.change().await;
    leader.change().await;
    let base = backups::path(&leader.listed().await[0]);
    leader.opened.store.delete(&base).await.unwrap();
    assert!(leader.read().await.unwrap_err().is::<ChainError>());
    leader.back_up().await;
    leader.assert_recoverable().await;
}

#[tokio::test]
async fn the_leader_finds_and_replaces_a_corrupt_base() {
    let mut leader = Leader::recovered(700).await;
    let base = leader.change().await;
    leader.change().await;
    let (path, torn) = (backups::path(&leader.listed().await[0]), base.slice(..1000));
    leader.opened.store.put(&path, torn).await.unwrap();
    leader.back_up().await;
    assert!(leader.read().await.unwrap_err().is::<ChainError>());
    leader.opened.chain.checked.as_mut().unwrap().0 -= chain::CHECK_INTERVAL;
    leader.back_up().await;
    leader.assert_recoverable().await;
}

#[tokio::test]
async fn no_earlier_backup_stands_in_for_a_torn_difference() {
    let mut leader = Leader::recovered(700).await;
    leader.change().await;
    let difference = leader.change().await;
    let listed = leader.listed().await;
    let file = leader.home.path().join("store").join(backups::path(&listed[1]));
    for length in [0, 5, 20, difference.len() - 1] {
        std::fs::write(&file, &difference[..length]).unwrap();
        let read = backups::read_newest(&leader.opened.store, &listed, |_| ()).await;
        assert!(read.is_err(), "{length} bytes");
    }
}

#[tokio::test]
async fn the_purge_of_a_tenant_leads_to_a_new_base() {
    let mut leader = Leader::recovered_with_tick(700, 1).await;
    leader.change().await;
    let (before, tenant) = (leader.snapshot().0, TenantId([9; 16]));
    let purge = leader
        .controller
        .raft
        .propose(Command::TenantDeleted { tenant }, WAIT);
    purge.await.unwrap();
    let renewed = async {
        while leader.snapshot().0 == before {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), renewed)
        .await
        .unwrap();
    assert!(is_base(&leader.change().await));
}

#[tokio::test]
async fn a_new_leader_encodes_nothing_and_keeps_what_its_predecessors_backup_needs() {
    let mut leader = Leader::recovered(700).await;
    leader.change().await;
    let first = leader.listed().await.remove(0);
    leader.change().await;
    // As if the predecessor had failed to delete its older backups.
    for _ in 0..20 {
        let change = Change::SkipGenerations.into();
        leader.controller.raft.propose(change, WAIT).await.unwrap();
        let version = leader.controller.raft.state().version().cloned().unwrap();
        backups::write(&leader.opened.store, &version, b"").await.unwrap();
    }
    leader
        .controller
        .raft
        .propose(Change::SkipGenerations.into(), WAIT)
        .await
        .unwrap();
    let (listed, opened) = (leader.listed().await, &mut leader.opened);
    let store = (opened.address.as_str(), &opened.store);
    opened
        .chain
        .extend(&leader.controller, store, &listed)
        .await
        .unwrap();

    let mut leader = leader.successor().await;
    let snapshot = leader.snapshot();
    leader.back_up().await;
    leader.assert_recoverable().await;
    assert!(is_base(&leader.change().await));
    assert_eq!(leader.snapshot(), snapshot);
    assert!(!leader.listed().await.contains(&first));
    leader.assert_recoverable().await;
}

#[tokio::test]
async fn no_backup_builds_on_one_that_had_a_removed_secret() {
    let mut leader = Leader::recovered(700).await;
    leader.change().await;
    let remove = |at_unix_micros| LogEntry::Records {
        at_unix_micros,
        change: RecordChange::Lake(LakeRecordChange::DeleteKey(TENANT)),
    };
    leader
        .controller
        .raft
        .propose_entry(None, remove, WAIT)
        .await
        .ok();
    assert!(is_base(&leader.change().await));
    leader.assert_recoverable().await;
}

#[tokio::test]
async fn a_full_state_refuses_only_growth_and_a_deletion_makes_room() {
    let leader = Leader::recovered(10).await;
    let (bytes, create) = (leader.snapshot().1, entry(create_tenant()));
    leader.controller.raft.journal(|state, journal| {
        assert!(journal.exceeds(bytes, state, &create));
        assert!(!journal.exceeds(bytes + 1, state, &create));
        assert!(!journal.exceeds(bytes, state, &entry(Command::DeleteTenant { tenant: TENANT })));
        assert!(!journal.exceeds(bytes, &self::state(9, "memory:"), &create));
    });
}

#[tokio::test]
#[ignore = "a state beyond 64 MiB: run ./test --full"]
async fn a_large_state_is_recovered_and_backed_up() {
    let branches = std::env::var("BRANCHES").map_or(200_000, |count| count.parse().unwrap());
    let mut leader = Leader::recovered(branches).await;
    assert!(leader.snapshot().1 > 64 << 20);
    assert!(is_base(&leader.change().await));
    let difference = leader.change().await.len();
    println!(
        "{branches} branches: {} bytes, a difference of {difference}",
        leader.snapshot().1
    );
    assert!(difference < 1000);
    leader.assert_recoverable().await;
}

#[test]
fn format_2_keeps_its_bytes() {
    let fixtures = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures");
    let read = |name| std::fs::read(fixtures.join(name)).unwrap();
    let (state, commands) = (
        read("controller-state-4.json"),
        read("controller-commands-4.jsonl"),
    );
    let entries = commands.split(|byte| *byte == b'\n');
    let records: Vec<&[u8]> = [&state[..]].into_iter().chain(entries.take(3)).collect();
    let (base, checksum) = control::seal_part(None, &records[..2]);
    let (difference, _) = control::seal_part(Some((7, checksum)), &records[2..]);
    assert!(base == read("control-backup-2/base") && difference == read("control-backup-2/difference"));
    let mut chain = control::Chain::new(9);
    chain.push(&difference).unwrap();
    assert_eq!(chain.wanted(), Some(7));
    chain.push(&base).unwrap();
    assert!(chain.wanted().is_none() && chain.records().eq(records));
    let whole = Replicated::replay(chain.records()).unwrap();
    assert_eq!(whole.state().clock_unix_micros, 2002);
}
