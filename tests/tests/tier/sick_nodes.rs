//! A node that has work fails halfway: its disk, a link, its resolver, its clock or its processor. Without an operator, clients
//! must work again while the fault lasts, and no acknowledged commit may be missing.
//!
//! Each cell has a new cluster in a sandbox of its own. `docs/internals/verification.md` lists the environment variables.

mod cells;
mod clients;
pub mod computes;
mod trial;

use std::sync::Mutex;
use std::time::Duration;
use std::{env, thread};

use cells::{Cell, Fault, Role};
use lakebed_tests::sandbox;
use trial::Trial;

use crate::campaign::number;

/// Reported and not asserted, because it depends on the machine.
const TARGET: Duration = Duration::from_secs(30);
/// Tells the process in a sandbox which cell is its own.
const OWN_CELL: &str = "LAKEBED_SANDBOX_CELL";
/// Marks the line with which that process reports success.
const PASSED: &str = "passed with a stall in ms of ";

/// The longest stall and a summary, or the reason for the failure.
type Outcome = Result<(Duration, String), String>;

fn run_in_sandbox(test: &str, cell: &str) -> Outcome {
    let output = sandbox::command(test).env(OWN_CELL, cell).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let report = text
        .lines()
        .find_map(|line| line.split_once(PASSED)?.1.split_once(' '));
    match report {
        Some((stall, summary)) if output.status.success() => {
            Ok((Duration::from_millis(stall.parse().unwrap()), summary.to_owned()))
        }
        _ => {
            println!("===== output of {cell}\n{text}");
            let reason = text
                .lines()
                .skip_while(|line| !line.contains("panicked at"))
                .nth(1);
            Err(reason.unwrap_or("see its output").to_owned())
        }
    }
}

fn row(cell: &str, outcome: &Outcome) -> String {
    match outcome {
        Ok((stall, summary)) => {
            let verdict = if *stall > TARGET { "slow" } else { "ok" };
            format!("{cell:26}{verdict:6}{:5.1} s  {summary}", stall.as_secs_f64())
        }
        Err(reason) => format!("{cell:26}FAILED {reason}"),
    }
}

/// Runs the calling test again in a sandbox for each cell. There, this function calls `run`.
fn campaign<C: Copy + ToString>(cells: &[C], run: impl Fn(C) -> (Duration, String)) {
    let names: Vec<String> = cells.iter().map(C::to_string).collect();
    if let Ok(own) = env::var(OWN_CELL) {
        let (stall, summary) = run(cells[names.iter().position(|name| *name == own).unwrap()]);
        println!("{PASSED}{} {summary}", stall.as_millis());
        return;
    }
    let test = thread::current().name().expect("the test's name").to_owned();
    let (queue, outcomes) = (Mutex::new(names.iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..number("LAKEBED_SICK_JOBS", 2).max(1) {
            scope.spawn(|| {
                while let Some(cell) = next() {
                    let outcome = run_in_sandbox(&test, cell);
                    println!("done: {}", row(cell, &outcome));
                    outcomes.lock().unwrap().push((cell, outcome));
                }
            });
        }
    });
    let mut outcomes = outcomes.into_inner().unwrap();
    outcomes.sort();
    println!("\n{:26}result  stall  slowest client", "cell");
    for (cell, outcome) in &outcomes {
        println!("{}", row(cell, outcome));
    }
    let stalls = outcomes
        .iter()
        .filter_map(|(cell, outcome)| Some((outcome.as_ref().ok()?.0, cell)));
    if let Some((stall, cell)) = stalls.max() {
        println!("longest stall of a passed cell: {stall:.1?} in {cell}; the target is {TARGET:?}");
    }
    let failed = outcomes.iter().filter(|(_, outcome)| outcome.is_err()).count();
    assert!(failed == 0, "{failed} of {} cells failed", cells.len());
}

#[test]
fn a_shard_leaves_a_pageserver_whose_disk_is_full() {
    campaign(&[Cell(Role::Pageserver, Fault::DiskFull)], Trial::run);
}

#[test]
fn a_shard_leaves_a_pageserver_that_computes_cannot_reach() {
    campaign(&[Cell(Role::Pageserver, Fault::FromComputes)], Trial::run);
}

#[test]
fn an_endpoint_leaves_an_agent_that_accepts_no_connections() {
    campaign(&[Cell(Role::Agent, Fault::Incoming)], Trial::run);
}

#[test]
fn clients_leave_an_agent_whose_disk_hangs() {
    campaign(&[Cell(Role::Agent, Fault::DiskHung)], Trial::run);
}

#[test]
fn clients_survive_an_agent_that_resolves_no_names() {
    campaign(&[Cell(Role::Agent, Fault::Resolver)], Trial::run);
}

#[test]
#[ignore = "a further cell: run ./test --full"]
fn clients_survive_a_leader_whose_clock_is_ahead() {
    campaign(&[Cell(Role::Controller, Fault::ClockAhead)], Trial::run);
}

#[test]
#[ignore = "a further cell: run ./test --full"]
fn a_shard_leaves_a_frozen_pageserver() {
    campaign(&[Cell(Role::Pageserver, Fault::Frozen)], Trial::run);
}

#[test]
#[ignore = "a longer run: run ./test --full"]
fn every_role_survives_every_fault() {
    let patterns = env::var("LAKEBED_SICK_CELLS").unwrap_or_default().to_lowercase();
    let matches = |cell: Cell, pattern: &str| cell.to_string().to_lowercase().contains(pattern);
    for pattern in patterns.split(',') {
        assert!(
            Cell::all().any(|cell| matches(cell, pattern)),
            "LAKEBED_SICK_CELLS: `{pattern}` matches none of {:?}",
            Vec::from_iter(Cell::all().map(|cell| cell.to_string()))
        );
    }
    let cells = Cell::all().filter(|cell| patterns.split(',').any(|pattern| matches(*cell, pattern)));
    campaign(&Vec::from_iter(cells), Trial::run);
}

#[test]
#[ignore = "a longer run: run ./test --full"]
fn saturated_processors_move_nothing() {
    let length = Duration::from_secs(number("LAKEBED_SATURATION_SECONDS", 600));
    campaign(&["Saturated"], |_| Trial::saturate(length));
}
