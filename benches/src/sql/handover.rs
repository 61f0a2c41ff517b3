//! The longest pause that a client sees during a handover, against a wake. A ratio of 0.33 is a pause of three wakes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use lakebed_agent::tenant::BRANCH;
use lakebed_control_client::controller::told;
use lakebed_control_client::endpoint::hand_over;
use lakebed_proto::v1::{self, EndpointAction};
use postgres::{Client, NoTls};
use serde_json::json;

use super::rounds::{Comparison, Side, Work, alternate};
use super::usage::System;
use super::{Bench, wait};
use crate::gateway::{act, start_agent};

const CLIENTS: i32 = 16;
const IDLE_PER_SCALE: u32 = 10;
const MAX_IDLE: u32 = 1000;

pub fn pause(bench: &Bench) -> anyhow::Result<Comparison> {
    let idle = (bench.args.scale * IDLE_PER_SCALE).min(MAX_IDLE);
    wait(bench.tier.start())?;
    let (agent, port) = wait(start_agent(
        bench.tier,
        vec![format!("max_connections={}", idle + 50)],
    ))?;
    let url = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres@{BRANCH}");
    let rounds = alternate(bench.args.rounds, |side| {
        Client::connect(&url, NoTls)?.batch_execute(&format!(
            "create table if not exists counters as select generate_series(1, {CLIENTS}) id, 0 n"
        ))?;
        if side == Side::Baseline {
            wait(act(bench.tier, EndpointAction::ForceSuspend))?;
        }
        bench.turn(System::Lakebed, || match side {
            Side::Measured => under_load(bench, &url, idle),
            Side::Baseline => Work::timed(1, || Ok(Client::connect(&url, NoTls)?.batch_execute("select 1")?)),
        })
    });
    wait(agent.stop());
    Ok(Comparison {
        against: "a wake",
        unit: "pauses",
        conditions: json!({ "clients": CLIENTS, "idle_connections": idle }),
        rounds: rounds?,
    })
}

fn under_load(bench: &Bench, url: &str, idle: u32) -> anyhow::Result<Work> {
    let connect = || Client::connect(url, NoTls);
    let mut idle = (0..idle).map(|_| connect()).collect::<Result<Vec<_>, _>>()?;
    let busy = (0..CLIENTS).map(|_| connect()).collect::<Result<Vec<_>, _>>()?;
    let channel = lakebed_transport::connect_lazy(&bench.tier.directory.layout.controller())?;
    let request = v1::HandOverRequest {
        endpoint: BRANCH.to_owned(),
        timeout_ms: 60_000,
        ..Default::default()
    };
    let is_done = &AtomicBool::new(false);
    let pauses = std::thread::scope(|scope| {
        let threads: Vec<_> = (1..)
            .zip(busy)
            .map(|(id, client)| scope.spawn(move || longest_update(client, id, is_done)))
            .collect();
        let result = wait(hand_over(channel, request));
        is_done.store(true, Ordering::Relaxed);
        let ended = result.map_err(told)?.ended;
        ensure!(ended.is_empty(), "the handover ended {ended:?}");
        let joined = threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?);
        joined.collect::<anyhow::Result<Vec<_>>>()
    })?;
    idle.iter_mut()
        .try_for_each(|client| client.batch_execute("select 1"))?;
    let seconds = pauses.iter().max().context("no clients")?.as_secs_f64();
    Ok(Work {
        speed: 1.0 / seconds,
        figures: [("seconds", seconds)].into(),
    })
}

/// Includes one update that begins after the handover.
fn longest_update(mut client: Client, id: i32, is_done: &AtomicBool) -> anyhow::Result<Duration> {
    let mut began = Instant::now();
    let update = client.prepare("update counters set n = n + 1 where id = $1")?;
    let mut longest = Duration::ZERO;
    loop {
        let is_last = is_done.load(Ordering::Relaxed);
        ensure!(client.execute(&update, &[&id])? == 1, "a counter is missing");
        (longest, began) = (longest.max(began.elapsed()), Instant::now());
        if is_last {
            return Ok(longest);
        }
    }
}
