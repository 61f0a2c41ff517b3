use lakebed_layer::PlanPolicy;

use crate::{DAY, Period, Scenario, Workload};

fn small(workload: Workload, days: u32) -> Scenario {
    Scenario::of(workload, 1, (0.2e9, 0.3e9), days)
}

fn mean(days: &[Period], of: fn(&Period) -> u64) -> f64 {
    days.iter().map(of).sum::<u64>() as f64 / days.len() as f64
}

/// The limit for random updates that take more than a day to reach an eighth of the database. Day 1 then pays for few compactions
/// of partitions, or none. In the long run each byte costs a flush and `rewrite` bytes of current layers, which alone exceeds the ratio.
fn assert_level_after_a_cheap_first_day(days: &[Period]) {
    let (wal, uploaded) = (mean(days, |day| day.wal), |days| mean(days, |day| day.uploaded));
    let least = (1 + PlanPolicy::default().rewrite) as f64 * wal;
    let (first, middle, late) = (
        uploaded(&days[..1]),
        uploaded(&days[30..60]),
        uploaded(&days[60..]),
    );
    let what = format!("{first}, {middle} and {late} bytes for {wal} of WAL");
    assert!(least > 1.5 * first, "the ratio to day 1 applies: {what}");
    assert!((least..=2.0 * least).contains(&late), "{what}");
    assert!(late <= 1.1 * middle, "{what}");
}

#[test]
fn equal_work_costs_the_same_at_any_age() {
    for workload in Workload::ALL {
        for has_branches in [false, true] {
            let days = Scenario {
                has_branches,
                ..small(workload, 90)
            }
            .run(90, DAY);
            let late = &days[83..];
            let what = format!(
                "{workload:?}, branches {has_branches}: {:?} {:?}",
                days[0], days[89]
            );
            let ratio = |late, early, count| mean(late, count) / mean(early, count);
            assert!(ratio(late, &days[..1], |day| day.writes) <= 1.5, "{what}");
            if workload == Workload::Trickle {
                assert_level_after_a_cheap_first_day(&days);
                assert!(ratio(late, &days[..7], |day| day.uploaded) <= 1.5, "{what}");
            } else {
                for late in [&days[34..], late, &days[89..]] {
                    assert!(ratio(late, &days[..1], |day| day.uploaded) <= 1.5, "{what}");
                }
            }
            assert!(days.iter().all(|day| day.pinned_writes <= 4), "{what}");
            assert!(days.iter().all(|day| day.history_writes <= 4), "{what}");
            if workload != Workload::Appends {
                // By then snapshots expire as fast as they are made.
                let sizes: [fn(&Period) -> u64; 4] = [
                    |day| day.stored,
                    |day| day.layers,
                    |day| day.partitions,
                    |day| day.manifest,
                ];
                for size in sizes {
                    assert!(mean(late, size) <= 1.25 * mean(&days[40..47], size), "{what}");
                }
            }
        }
    }
}

#[test]
fn a_database_of_twenty_days_of_wal_levels_off() {
    assert_level_after_a_cheap_first_day(&Scenario::of(Workload::Uniform, 1, (2e9, 0.1e9), 90).run(90, DAY));
}

#[test]
fn loads_beside_many_idle_partitions_keep_their_cost() {
    for (workload, most) in [(Workload::Appends, 1.2), (Workload::Reload, 1.5)] {
        let scenario = Scenario {
            has_branches: true,
            ..Scenario::of(workload, 4, (10e9, 5e9), 38)
        };
        let days = scenario.run(38, DAY);
        let ratio = mean(&days[14..], |day| day.uploaded) / days[0].uploaded as f64;
        assert!(ratio <= most, "{workload:?}: {ratio}");
    }
}

#[test]
fn history_is_written_at_most_four_times_however_long_it_is_retained() {
    let days = Scenario {
        retention: f64::INFINITY,
        ..small(Workload::Skewed, 45)
    }
    .run(45, DAY);
    let writes = days.iter().map(|day| day.history_writes).max();
    assert!(matches!(writes, Some(2..=4)), "{writes:?}");
    assert!(mean(&days[38..], |day| day.uploaded) <= 1.5 * days[0].uploaded as f64);
}

#[test]
fn the_released_planner_grows_with_age_and_its_layers_are_taken_over() {
    let days = Scenario {
        released_planner_until: 10.0 * DAY,
        ..small(Workload::Queue, 30)
    }
    .run(30, DAY);
    let uploaded: Vec<u64> = days.iter().map(|day| day.uploaded >> 20).collect();
    assert!(
        mean(&days[7..10], |day| day.uploaded) > 2.0 * days[0].uploaded as f64,
        "{uploaded:?}"
    );
    assert!(days[9].history_writes > 4);
    assert!(
        days[10..].iter().all(|day| day.uploaded < days[9].stored / 2),
        "{uploaded:?}"
    );
    assert!(days[29].stored < days[9].stored * 5 / 4);
}

#[test]
fn appends_do_not_rewrite_the_rest_of_a_database() {
    let scenario = Scenario::of(Workload::Appends, 1, (4e9, 1e9), 10);
    let days = scenario.run(10, DAY);
    assert!(
        mean(&days, |day| day.uploaded) < 4.0 * mean(&days, |day| day.wal),
        "{:#?}",
        days[9]
    );
}
