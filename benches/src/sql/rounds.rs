//! Alternating measurements and their summary.
//!
//! `ratio` is the median, over the rounds, of the speed divided by the baseline's speed in the same round: above 1 is faster.
//! Other figures are medians too, except for peak memory, which is the maximum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use serde_json::{Map, Value, json};

use super::usage::{RoleUsage, Usage};
use crate::pgbench::Ran;
use crate::stats::Samples;

/// One side of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Measured,
    Baseline,
}

/// What was done in one measurement.
#[derive(Debug)]
pub struct Work {
    /// Units of work per second.
    pub speed: f64,
    /// Further figures, by their names in the result.
    pub figures: BTreeMap<&'static str, f64>,
}

impl Work {
    /// Times a fixed amount of work.
    pub fn timed(units: u64, run: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Work> {
        let began = Instant::now();
        run()?;
        let seconds = began.elapsed().as_secs_f64();
        Ok(Work {
            speed: units as f64 / seconds,
            figures: BTreeMap::from([("seconds", seconds)]),
        })
    }

    /// The transactions of a pgbench run.
    pub fn of(ran: &Ran) -> Work {
        let mut figures = BTreeMap::from([("transactions", ran.transactions as f64)]);
        for (name, percent) in [("p50_ms", 50.0), ("p99_ms", 99.0)] {
            figures.extend(ran.latencies_ms.percentile(percent).map(|value| (name, value)));
        }
        Work {
            speed: ran.tps,
            figures,
        }
    }
}

/// One measurement.
#[derive(Debug)]
pub struct Turn {
    pub work: Work,
    pub usage: Usage,
}

/// The measurement and the baseline's measurement of each round.
pub type Rounds = Vec<[Turn; 2]>;

/// Runs both sides in each round. They take turns to go first, so that neither always inherits the other's caches.
pub fn alternate(rounds: u32, mut turn: impl FnMut(Side) -> anyhow::Result<Turn>) -> anyhow::Result<Rounds> {
    let mut all = Vec::new();
    for round in 1..=rounds {
        eprintln!("round {round}");
        all.push(if round % 2 == 1 {
            [turn(Side::Measured)?, turn(Side::Baseline)?]
        } else {
            let baseline = turn(Side::Baseline)?;
            [turn(Side::Measured)?, baseline]
        });
    }
    Ok(all)
}

/// Everything about one row.
#[derive(Debug)]
pub struct Comparison {
    /// What it is compared with.
    pub against: &'static str,
    /// The unit of work.
    pub unit: &'static str,
    /// An object with sizes and the state of caches.
    pub conditions: Value,
    pub rounds: Rounds,
}

impl Comparison {
    /// The line that is printed.
    pub fn result(&self, row: &str) -> Value {
        let mut ratios = Samples::default();
        ratios.extend(
            self.rounds
                .iter()
                .map(|[own, baseline]| own.work.speed / baseline.work.speed),
        );
        let side = |at: usize| summary(&self.rounds.iter().map(|round| &round[at]).collect::<Vec<_>>());
        json!({
            "row": row,
            "against": self.against,
            "ratio": ratios.percentile(50.0),
            "ratio_lowest": ratios.percentile(0.0),
            "ratio_highest": ratios.percentile(100.0),
            "rounds": self.rounds.len(),
            "unit": self.unit,
            "conditions": self.conditions,
            "settled": self.rounds.iter().flatten().all(|turn| turn.usage.settled),
            "measured": side(0),
            "baseline": side(1),
        })
    }
}

fn percentile(percent: f64, values: impl Iterator<Item = f64>) -> Value {
    let mut samples = Samples::default();
    samples.extend(values);
    json!(samples.percentile(percent))
}

fn summary(turns: &[&Turn]) -> Value {
    let mut summary = Map::new();
    let speeds = turns.iter().map(|turn| turn.work.speed);
    summary.insert("per_second".to_owned(), percentile(50.0, speeds));
    let figures: BTreeSet<&str> = turns
        .iter()
        .flat_map(|turn| turn.work.figures.keys().copied())
        .collect();
    for name in figures {
        let values = turns
            .iter()
            .filter_map(|turn| turn.work.figures.get(name).copied());
        summary.insert(name.to_owned(), percentile(50.0, values));
    }
    let names: BTreeSet<&str> = turns
        .iter()
        .flat_map(|turn| turn.usage.roles.keys().copied())
        .collect();
    let mut roles = Map::new();
    for name in names {
        let of = |percent, field: fn(&RoleUsage) -> f64| {
            percentile(
                percent,
                turns
                    .iter()
                    .filter_map(|turn| turn.usage.roles.get(name))
                    .map(field),
            )
        };
        let role = json!({
            "cpu_seconds": of(50.0, |role| role.cpu_seconds),
            "cpu_seconds_after": of(50.0, |role| role.cpu_seconds_after),
            "peak_memory_mib": of(100.0, |role| role.peak_kib as f64 / 1024.0),
        });
        roles.insert(name.to_owned(), role);
    }
    summary.insert("roles".to_owned(), Value::Object(roles));
    Value::Object(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_alternate_and_are_compared_within_each_round() {
        let (mut order, mut speeds) = (Vec::new(), [10.0, 5.0, 40.0, 20.0, 90.0, 30.0].into_iter());
        let rounds = alternate(3, |side| {
            order.push(side);
            let speed: f64 = speeds.next().unwrap();
            let role = RoleUsage {
                cpu_seconds: speed,
                cpu_seconds_after: 0.0,
                peak_kib: speed as u64 * 1024,
            };
            let usage = Usage {
                roles: BTreeMap::from([("postgres", role)]),
                settled: speed != 40.0,
            };
            let figures = BTreeMap::new();
            let work = Work { speed, figures };
            Ok(Turn { work, usage })
        });
        let (own, baseline) = (Side::Measured, Side::Baseline);
        assert_eq!(order, [own, baseline, baseline, own, own, baseline]);
        let comparison = Comparison {
            against: "stock",
            unit: "rows",
            conditions: json!({}),
            rounds: rounds.unwrap(),
        };
        let result = comparison.result("load");
        for (field, expected) in [
            ("/ratio", 2.0),
            ("/ratio_lowest", 0.5),
            ("/ratio_highest", 3.0),
            ("/baseline/per_second", 30.0),
            ("/measured/roles/postgres/cpu_seconds", 20.0),
            ("/measured/roles/postgres/peak_memory_mib", 90.0),
        ] {
            assert_eq!(result.pointer(field), Some(&json!(expected)), "{field}");
        }
        assert_eq!(result["settled"], json!(false));
    }
}
