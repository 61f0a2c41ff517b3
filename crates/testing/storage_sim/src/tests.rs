use crate::{DAY, Period, Scenario, Workload};

fn small(workload: Workload, days: u32) -> Scenario {
    Scenario::of(workload, 1, (0.2e9, 0.3e9), days)
}

fn mean(days: &[Period], of: fn(&Period) -> u64) -> f64 {
    days.iter().map(of).sum::<u64>() as f64 / days.len() as f64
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
            // A trickle takes days to cause its first compaction of a partition.
            let span = if workload == Workload::Trickle { 7 } else { 1 };
            let (early, late) = (&days[..span], &days[83..]);
            let what = format!(
                "{workload:?}, branches {has_branches}: {:?} {:?}",
                days[0], days[89]
            );
            let counts: [fn(&Period) -> u64; 2] = [|day| day.uploaded, |day| day.writes];
            for count in counts {
                assert!(mean(late, count) <= 1.5 * mean(early, count), "{what}");
            }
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
