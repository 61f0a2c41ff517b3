//! One member across restarts and tears, and three members in one process.

use std::sync::Mutex;
use std::sync::mpsc::{Sender, channel};

use lakebed_placement::NodeRole;
use lakebed_placement::replicated::TableChange;
use lakebed_types::NodeId;

use super::*;

const WAIT: Duration = Duration::from_secs(10);

fn config(directory: &std::path::Path, node_id: u64, voters: &[u64]) -> RaftConfig {
    RaftConfig {
        node_id,
        voters: voters.to_vec(),
        directory: directory.to_owned(),
        tick: Duration::from_millis(10),
        snapshot_every_entries: 1000,
    }
}

fn alone(directory: &std::path::Path) -> Result<RaftNode, RaftError> {
    RaftNode::start(config(directory, 1, &[1]), Box::new(|_| ()))
}

fn register(node: u64) -> Command {
    let (role, address) = (NodeRole::Safekeeper, format!("h{node}:1"));
    Command::RegisterNode {
        node: NodeId(node),
        role,
        address,
        incarnation: 1,
    }
}

fn nodes(node: &RaftNode) -> Vec<u64> {
    node.state().nodes.keys().map(|id| id.0).collect()
}

async fn in_charge(node: &RaftNode) {
    let mut status = node.status();
    tokio::time::timeout(WAIT, status.wait_for(|s| s.in_charge))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn replaying_the_log_counts_as_progress() {
    let dir = tempfile::tempdir().unwrap();
    let without_ticks = || {
        let config = RaftConfig {
            tick: Duration::from_secs(3600),
            ..config(dir.path(), 1, &[1])
        };
        RaftNode::start(config, Box::new(|_| ())).unwrap()
    };
    let node = without_ticks();
    in_charge(&node).await;
    for n in 1..=30 {
        node.propose(register(n), WAIT).await.unwrap();
    }
    drop(node);
    let node = without_ticks();
    in_charge(&node).await;
    assert!(node.progress().0 >= 30, "{:?}", node.progress());
}

#[tokio::test]
async fn a_log_that_is_slow_to_apply_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let config = RaftConfig {
        // Any entry takes longer than fifty of these.
        tick: Duration::from_nanos(1),
        ..config(dir.path(), 1, &[1])
    };
    let node = RaftNode::start(config, Box::new(|_| ())).unwrap();
    in_charge(&node).await;
    node.propose(register(1), WAIT).await.unwrap();
    drop(node);
    let log = storage::DurableLog::open(dir.path(), &[1]).unwrap();
    assert!(String::from_utf8_lossy(&log.last_snapshot().data).contains("h1:1"));
}

#[tokio::test]
async fn what_was_applied_is_there_after_every_restart() {
    let dir = tempfile::tempdir().unwrap();
    for round in 1..=4u64 {
        let node = RaftNode::start(
            RaftConfig {
                snapshot_every_entries: 7,
                ..config(dir.path(), 1, &[1])
            },
            Box::new(|_| ()),
        )
        .unwrap();
        node.read_barrier(WAIT).await.unwrap();
        assert!(node.had_no_timeout(node.status().borrow().term));
        let before = nodes(&node);
        assert_eq!(before, (1..=(round - 1) * 10).collect::<Vec<_>>());
        for n in before.len() as u64 + 1..=round * 10 {
            assert_eq!(node.propose(register(n), WAIT).await, Ok(Outcome::Applied));
        }
        assert_eq!(node.propose(register(1), WAIT).await, Ok(Outcome::Unchanged));
        let refused = node.propose(
            Command::DeleteTenant {
                tenant: lakebed_types::TenantId([1; 16]),
            },
            WAIT,
        );
        assert!(matches!(
            refused.await,
            Err(ProposeError::Rejected(Rejection::NoTenant(_)))
        ));
    }
    let bytes = std::fs::metadata(dir.path().join("log")).unwrap().len();
    assert!(
        bytes < 4000,
        "the log was replaced by snapshots, yet has {bytes} bytes"
    );
}

#[tokio::test]
async fn tables_survive_a_restart_from_the_log_and_from_a_snapshot() {
    for snapshot_every_entries in [1000, 1] {
        let dir = tempfile::tempdir().unwrap();
        let config = RaftConfig {
            snapshot_every_entries,
            ..config(dir.path(), 1, &[1])
        };
        let node = RaftNode::start(config, Box::new(|_| ())).unwrap();
        in_charge(&node).await;
        let cluster = "c".to_owned();
        node.propose(Command::Initialize { cluster }, WAIT).await.unwrap();
        // A reader that keeps the tables does not block the driver.
        let before = node.tables();
        let begin = |at_unix_micros| LogEntry::Tables {
            at_unix_micros,
            change: TableChange::Begin,
        };
        assert_eq!(node.propose_entry(None, begin, WAIT).await, Ok(Outcome::Applied));
        assert!(!before.is_enabled() && node.tables().is_enabled());
        drop(node);
        let node = alone(dir.path()).unwrap();
        in_charge(&node).await;
        assert!(node.tables().is_enabled());
    }
}

#[tokio::test]
async fn a_directory_has_one_owner_and_is_free_after_a_drop() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).unwrap();
    assert!(matches!(
        alone(dir.path()),
        Err(RaftError::Disk(DiskError::InUse(_)))
    ));
    drop(node);
    alone(dir.path()).unwrap();
}

#[tokio::test]
async fn a_torn_tail_is_cut_off_and_damage_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).unwrap();
    in_charge(&node).await;
    for n in 1..=5 {
        node.propose(register(n), WAIT).await.unwrap();
    }
    drop(node);
    let log = dir.path().join("log");
    let good = std::fs::read(&log).unwrap();

    // The power failed in the middle of a sixth append.
    std::fs::write(&log, [&good[..], &good[20..60]].concat()).unwrap();
    let node = alone(dir.path()).unwrap();
    node.read_barrier(WAIT).await.unwrap();
    assert_eq!(nodes(&node), [1, 2, 3, 4, 5]);
    drop(node);

    let mut bad = good.clone();
    bad[100] ^= 1;
    std::fs::write(&log, &bad).unwrap();
    let error = alone(dir.path()).err().unwrap().to_string();
    assert!(error.contains("log is corrupt: the frame at byte"), "{error}");
    assert!(error.contains("restore"), "{error}");

    std::fs::write(&log, &good).unwrap();
    std::fs::remove_file(dir.path().join("snapshot")).unwrap();
    let error = alone(dir.path()).err().unwrap().to_string();
    assert!(error.contains("snapshot is corrupt: it is missing"), "{error}");
}

#[tokio::test]
async fn many_proposals_share_the_disk_and_each_gets_its_answer() {
    let dir = tempfile::tempdir().unwrap();
    let node = Arc::new(alone(dir.path()).unwrap());
    in_charge(&node).await;
    let tasks: Vec<_> = (1..=300)
        .map(|n| {
            let node = node.clone();
            tokio::spawn(async move { node.propose(register(n), WAIT).await })
        })
        .collect();
    for task in tasks {
        assert_eq!(task.await.unwrap(), Ok(Outcome::Applied));
    }
    assert_eq!(nodes(&node).len(), 300);
}

#[tokio::test]
async fn a_flush_applies_abandoned_proposals_and_its_term_fences_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).unwrap();
    in_charge(&node).await;
    let _ = futures::FutureExt::now_or_never(node.propose(register(1), WAIT));
    let term = Some(node.flush(WAIT).await.unwrap());
    assert_eq!(nodes(&node), [1]);
    assert_eq!(
        node.propose_in(term, register(2), WAIT).await,
        Ok(Outcome::Applied)
    );
    drop(node);
    let node = alone(dir.path()).unwrap();
    in_charge(&node).await;
    assert_eq!(
        node.propose_in(term, register(3), WAIT).await,
        Err(ProposeError::NoLeader)
    );
}

type Wires = Arc<Mutex<std::collections::BTreeMap<u64, Sender<Message>>>>;

/// A member whose messages travel through `wires`; removing a wire cuts the member off.
fn member(directory: &std::path::Path, id: u64, wires: &Wires) -> Arc<RaftNode> {
    let (sender, receiver) = channel::<Message>();
    wires.lock().unwrap().insert(id, sender);
    let out = wires.clone();
    let outgoing = move |message: Message| {
        let wires = out.lock().unwrap();
        if wires.contains_key(&message.from)
            && let Some(wire) = wires.get(&message.to)
        {
            let _ = wire.send(message);
        }
    };
    let directory = directory.join(id.to_string());
    let settings = RaftConfig {
        snapshot_every_entries: 20,
        ..config(&directory, id, &[1, 2, 3])
    };
    let node = Arc::new(RaftNode::start(settings, Box::new(outgoing)).unwrap());
    let weak = Arc::downgrade(&node);
    std::thread::spawn(move || {
        for message in receiver {
            match weak.upgrade() {
                Some(node) => node.step(message),
                None => return,
            }
        }
    });
    node
}

/// Proposes on any member until it is certainly applied.
async fn insist(members: &[Arc<RaftNode>], command: Command) {
    for attempt in 0..200 {
        let node = &members[attempt % members.len()];
        if node
            .propose(command.clone(), Duration::from_secs(1))
            .await
            .is_ok()
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("no leader within the time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_go_on_without_one_and_it_catches_up_by_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let wires = Wires::default();
    let mut members: Vec<_> = (1..=3).map(|id| member(dir.path(), id, &wires)).collect();
    insist(&members, register(1)).await;

    // The leader disappears.
    let leader = members
        .iter()
        .position(|m| m.status().borrow().in_charge)
        .unwrap();
    let id = leader as u64 + 1;
    wires.lock().unwrap().remove(&id);
    drop(members.remove(leader));
    for n in 2..=60 {
        insist(&members, register(n)).await;
    }
    assert!(
        !members
            .iter()
            .any(|it| it.had_no_timeout(it.status().borrow().term))
    );
    let back = member(dir.path(), id, &wires);
    tokio::time::timeout(WAIT, async {
        while back.read_barrier(Duration::from_secs(1)).await.is_err() || nodes(&back).len() < 60 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .unwrap();
    assert_eq!(nodes(&back), (1..=60).collect::<Vec<_>>());
}
