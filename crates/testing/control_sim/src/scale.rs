//! What requests, idleness and a change of leader cost the real controllers in clusters of different sizes.
//!
//! Processor time is that of the whole thread, so it includes the models and a second member that applies each entry.

mod aged;
mod cost;
pub(crate) mod lean;

use std::fmt;
use std::time::Duration;

use futures::future::join;
use lakebed_placement::plan;
use lakebed_placement::replicated::Replicated;
use prost::Message;
use tokio::time::sleep;

use crate::grpc::Pending;
use crate::site::{site, wait};
use aged::{BRANCHES, TENANTS};
use cost::{COLUMNS, Cost};

/// Requests of each kind.
const SAMPLES: usize = 20;
/// Between requests, so that the loops that react to a change do so for each. All samples take a minute, like the idle one.
const PAUSE_SECONDS: u64 = 3;
/// The default of the HTTP API.
const PAGE_SIZE: u32 = 100;

type Rows = Vec<(&'static str, Cost)>;

struct Run {
    branches: usize,
    /// One request of each kind, and an idle minute. A request's processor time is what it adds to idleness.
    steady: Rows,
    others: Rows,
    /// Of the leader.
    resident_bytes: f64,
}

/// The costs in a small and a large cluster. It is displayed as a table.
pub struct Comparison([Run; 2]);

/// Measures two clusters with these numbers of branches, rounded up to a multiple of 50.
pub fn compare(sizes: [usize; 2]) -> Comparison {
    compare_with(sizes, true)
}

/// If `is_timed`, the clock runs in real time from an election until its wakes are served. Other runs are repeatable.
fn compare_with(sizes: [usize; 2], is_timed: bool) -> Comparison {
    let template = aged::template();
    Comparison(sizes.map(|branches| {
        let copies = branches.div_ceil(TENANTS * BRANCHES).max(1);
        lean::simulate(0, measure(aged::multiply(&template, copies), copies, is_timed))
    }))
}

async fn measure(state: Replicated, copies: usize, is_timed: bool) -> Run {
    sleep(Duration::from_micros(state.state().clock_unix_micros as u64)).await;
    let sleepers = aged::sleepers(state.state());
    // The copy fills the memory that decoding has freed, which would hide the leader's.
    site(|s| s.install(state.clone()));
    let (before, stored) = (cost::resident_bytes(), Cost::now().stored_bytes);
    lean::form();
    settle().await;
    let resident_bytes = cost::resident_bytes() - before - (Cost::now().stored_bytes - stored);
    let steady = requests(copies).await;
    let mut others = reads().await;
    others.extend(change_leader(sleepers, is_timed).await);
    Run {
        branches: copies * TENANTS * BRANCHES,
        steady,
        others,
        resident_bytes,
    }
}

/// Waits until a new leader has brought the nodes up to date, and has asked for every retention horizon.
async fn settle() {
    let last = || site(|s| [s.lean().reconciled.millis, s.lean().surveyed.millis]);
    let mut known = None;
    while known.replace(last()) != Some(last()) {
        wait(10).await;
    }
    cost::label("check");
    let planned = site(|s| plan(&s.log.state, &s.group.leader().observed()));
    assert_eq!(planned.first(), None, "the reconciler has stalled");
}

/// The mean cost of a request with the pause after it.
async fn sample(name: &'static str, mut request: impl AsyncFnMut(usize)) -> (&'static str, Cost) {
    cost::label(name);
    let began = Cost::now();
    for number in 0..SAMPLES {
        join(request(number), wait(PAUSE_SECONDS)).await;
    }
    (name, Cost::now().since(began, SAMPLES))
}

/// Takes new branches through their life, in tenants of every kind all over the state.
async fn requests(copies: usize) -> Rows {
    let tenant = |number| aged::tenant_name(number % TENANTS, number * copies / SAMPLES);
    let branch = |number| format!("new{number}");
    // A leader reads the branches' platforms once, at the first start of a compute.
    lean::visit(&aged::create(&tenant(0), "first", 0).await).await;
    let mut endpoints = Vec::new();
    let create = async |it| endpoints.push(aged::create(&tenant(it), &branch(it), 0).await);
    let mut rows = vec![sample("create", create).await];
    for name in ["first wake", "later wake"] {
        rows.push(sample(name, async |it| lean::visit(&endpoints[it]).await).await);
    }
    rows.push(sample("reset", async |it| aged::reset(&tenant(it), &branch(it)).await).await);
    let delete = async |it| {
        let purge = rpc!(
            delete_branch,
            DeleteBranchRequest {
                tenant: tenant(it),
                name: branch(it),
                purge: true
            }
        );
        purge.await.expect("a deletion");
    };
    rows.push(sample("delete", delete).await);
    wait(10).await;
    cost::label("idle minute");
    let began = Cost::now();
    wait(60).await;
    let idle = Cost::now().since(began, 1);
    for (_, cost) in &mut rows {
        cost.processor_millis -= idle.processor_millis / SAMPLES as f64;
    }
    rows.push(("idle minute", idle));
    rows
}

async fn read<T: Message>(name: &'static str, request: impl Fn() -> Pending<T>) -> (&'static str, Cost) {
    cost::label(name);
    let (began, mut bytes) = (Cost::now(), 0);
    for _ in 0..SAMPLES {
        bytes = request().await.expect(name).encoded_len();
    }
    let cost = Cost {
        processor_millis: Cost::now().since(began, SAMPLES).processor_millis,
        sent_bytes: bytes as f64,
        ..Cost::default()
    };
    (name, cost)
}

async fn reads() -> Rows {
    let tenants = || rpc!(list_tenants, ListTenantsRequest { page_size: PAGE_SIZE });
    let branches = || {
        rpc!(
            list_branches,
            ListBranchesRequest {
                tenant: aged::tenant_name(0, 0),
                page_size: PAGE_SIZE
            }
        )
    };
    let endpoints = || rpc!(list_endpoints, ListEndpointsRequest { page_size: PAGE_SIZE });
    let status = || rpc!(get_status, GetControllerStatusRequest { inventory: false });
    vec![
        read("list tenants", tenants).await,
        read("list branches", branches).await,
        read("list endpoints", endpoints).await,
        read("status", status).await,
    ]
}

async fn change_leader([woken, unused]: [String; 2], is_timed: bool) -> Rows {
    // A real follower already has the state and its snapshot.
    cost::label("setup");
    site(|s| s.elect(Duration::ZERO));
    site(|s| s.group.leader().log.take_snapshot());
    cost::label("election");
    is_timed.then(tokio::time::resume);
    lean::repeat_heartbeats();
    let began = Cost::now();
    let wake = async |endpoint: &str| {
        while let Err(status) = lean::wake(endpoint).await {
            assert!(Cost::now().millis < began.millis + 600_000.0, "{status}");
            sleep(Duration::from_millis(50)).await;
        }
        let served = Cost::now();
        cost::label("new leader");
        served
    };
    let (later, first) = join(wake(&woken), wake(&unused)).await;
    is_timed.then(tokio::time::pause);
    settle().await;
    let ends = [
        ("new leader: later wake", later),
        ("new leader: first wake", first),
        ("new leader: reconciled", site(|s| s.lean().reconciled)),
        ("new leader: horizons", site(|s| s.lean().surveyed)),
    ];
    // A leader may have had nothing to do.
    let done = ends.into_iter().filter(|(_, end)| end.millis > began.millis);
    done.map(|(name, end)| (name, end.since(began, 1))).collect()
}

fn cell(small: f64, large: f64) -> String {
    let digits = usize::from(large < 100.0);
    match (small > 0.0, large > 0.0) {
        (false, false) => "-".to_owned(),
        _ => format!("{large:.digits$} x{:<5.1}", large / small),
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [small, large] = &self.0;
        let (few, many) = (small.branches, large.branches);
        writeln!(
            out,
            "Costs among {many} branches, and as a multiple of those among {few}"
        )?;
        let mut line = |name: &str, cells: [String; COLUMNS.len()]| {
            let cells = cells.map(|cell| format!("{cell:>16}")).concat();
            writeln!(out, "{name:<22}{}", cells.trim_end())
        };
        line("", COLUMNS.map(str::to_owned))?;
        for (name, cost) in large.steady.iter().chain(&large.others) {
            let base = small.steady.iter().chain(&small.others).find(|it| it.0 == *name);
            let [base, own] = [base.map(|it| it.1).unwrap_or_default(), *cost].map(Cost::columns);
            line(name, std::array::from_fn(|at| cell(base[at], own[at])))?;
        }
        let bytes = large.resident_bytes / many as f64;
        writeln!(out, "The leader's resident memory is {bytes:.0} bytes a branch.")
    }
}

/// `LAKEBED_SCALE_BRANCHES=SMALL,LARGE` sets other sizes.
#[test]
fn traffic_does_not_grow_with_the_cluster() {
    let sizes = std::env::var("LAKEBED_SCALE_BRANCHES").unwrap_or("100,3000".to_owned());
    let (few, many) = sizes.split_once(',').expect("SMALL,LARGE");
    let comparison = compare_with([few, many].map(|size| size.parse().unwrap()), false);
    println!("{comparison}");
    let ([small, large], mut grown) = (&comparison.0, Vec::new());
    for ((name, small), (_, large)) in small.steady.iter().zip(&large.steady) {
        let counts = [
            ("calls", small.calls, large.calls),
            ("bytes to nodes", small.sent_bytes, large.sent_bytes),
            ("bytes to the store", small.stored_bytes, large.stored_bytes),
        ];
        let excess = counts
            .into_iter()
            .filter(|(_, small, large)| *large > 2.0 * small);
        grown.extend(excess.map(|(count, ..)| format!("{name}: {count}")));
    }
    assert!(grown.is_empty(), "more than doubled: {grown:?}");
}
