use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;

const GIB: u64 = 1 << 30;
const BOTTOM: Amounts = [250, GIB];
const TOP: Amounts = [4000, 16 * GIB];

fn sizer(buffers_for: Option<u64>) -> Sizer {
    let mut sizer = Sizer::new(buffers_for);
    sizer.set_range(BOTTOM, TOP);
    sizer
}

fn demand(cpu_millis: u64, working_set_bytes: u64) -> Demand {
    Demand {
        cpu_millis,
        working_set_bytes,
        ..Demand::default()
    }
}

fn after(sizer: &mut Sizer, samples: usize, demand: Demand) -> Amounts {
    (0..samples).for_each(|_| sizer.observe(demand));
    sizer.wanted()
}

#[test]
fn a_size_rises_after_two_samples_and_falls_after_a_quiet_window() {
    let (it, idle) = (&mut sizer(None), Demand::default());
    assert_eq!(after(it, 1, demand(9000, 99 * GIB)), BOTTOM);
    assert_eq!(after(it, 1, idle), BOTTOM);
    assert_eq!(after(it, 2, demand(1000, 3 * GIB)), [1250, 4 * GIB]);
    assert_eq!(after(it, 2, demand(u64::MAX, 0)), [4000, 4 * GIB]);
    assert_eq!(after(it, WINDOW - 1, idle), [4000, GIB]);
    assert_eq!(after(it, 1, idle), BOTTOM);
    after(it, 2, demand(9000, 0));
    it.set_range([100, 2 * GIB], [2000, 8 * GIB]);
    assert_eq!(it.wanted(), [2000, 2 * GIB]);
    assert_eq!(after(it, WINDOW, demand(80, 0))[0], 100);
}

#[test]
fn no_demand_makes_a_size_fall_soon_after_it_rose() {
    for seed in 0..200 {
        let (mut random, mut it) = (StdRng::seed_from_u64(seed), sizer(None));
        let (period, level) = (random.random_range(2..200), random.random_range(100..5000));
        let mut rose = None;
        for now in 0..2000 {
            let wave = level * u64::from(now % period < period / 2);
            let before = it.wanted()[0];
            it.observe(demand(wave + random.random_range(0..400), 0));
            match it.wanted()[0].cmp(&before) {
                Ordering::Greater => rose = Some(now),
                Ordering::Less => assert!(rose.is_none_or(|at| now >= at + WINDOW), "seed {seed}"),
                Ordering::Equal => {}
            }
        }
    }
}

#[test]
fn growth_fits_the_host_and_takes_nothing_from_a_neighbour() {
    let (mut first, mut second) = (sizer(None), sizer(None));
    let mut round = |room, [one, other]: [u64; 2]| {
        first.observe(demand(one, 0));
        second.observe(demand(other, 0));
        grant([room, 99 * GIB], &mut [&mut first, &mut second]);
        [&first, &second].map(|it| (it.granted()[0], it.outgrown().is_some()))
    };
    round(4000, [0, 2700]);
    assert_eq!(round(4000, [2700, 2700]), [(250, false), (3000, false)]);
    for _ in 0..PATIENCE {
        assert_eq!(round(4000, [2700, 2700]), [(1000, false), (3000, false)]);
    }
    assert_eq!(round(4000, [2700, 2700]), [(1000, true), (3000, false)]);
    assert_eq!(round(4000, [0, 2700]), [(1000, false), (3000, false)]);
    // What is left of a burst gives way before the neighbour has to move.
    for _ in 1..RECENT {
        assert_eq!(round(4000, [2700, 0]), [(1000, false), (3000, false)]);
    }
    assert_eq!(round(4000, [2700, 0]), [(3000, false), (1000, false)]);
    // Another endpoint's minimum has been placed here.
    assert_eq!(round(2000, [0, 0]), [(1750, false), (250, false)]);
    assert_eq!(round(0, [0, 0]), [(250, false), (250, false)]);
}

#[test]
fn buffers_change_only_after_a_long_and_large_difference() {
    let samples = BUFFER_SAMPLES as usize;
    let outlook = |it: &Sizer| (it.needs_buffers(), it.next_buffers_for() / GIB);
    let it = &mut sizer(Some(4 * GIB));
    after(it, 2 * samples, demand(0, 9 * GIB));
    assert_eq!(outlook(it), (false, 12));
    after(it, 1, demand(0, 0));
    after(it, 1, demand(0, 12 * GIB));
    assert_eq!(outlook(it), (false, 4), "one sample chooses no buffers");
    after(it, 1, demand(0, 0));
    after(it, samples - 1, demand(0, 12 * GIB));
    // The buffers themselves are no demand for buffers.
    let lull = Demand {
        shared_bytes: 3 * GIB,
        ..Demand::default()
    };
    after(it, samples - 1, lull);
    assert_eq!(outlook(it), (false, 4));
    assert_eq!(after(it, 1, lull)[1], 4 * GIB);
    assert_eq!(outlook(it), (true, 1));
    it.restart(None);
    assert_eq!(it.wanted()[1], 4 * GIB);
    after(it, samples, demand(0, 12 * GIB));
    assert!(!it.needs_buffers());
}

#[test]
fn a_maintenance_window_serves_the_peak_of_the_last_day() {
    let it = &mut sizer(Some(4 * GIB));
    it.set_window(true, true);
    let mut outlook = |samples: u32, demand| {
        for _ in 0..samples {
            it.observe(demand);
            grant([1000, 99 * GIB], &mut [&mut *it]);
        }
        (
            it.outgrown().map(|need| need[0]),
            it.needs_buffers().then(|| it.next_buffers_for() / GIB),
        )
    };
    let (busy, idle) = (demand(2700, 12 * GIB), Demand::default());
    assert_eq!(outlook(DAY / 2, idle), (None, None));
    assert_eq!(outlook(BUFFER_SAMPLES, busy), (Some(3000), Some(16)));
    assert_eq!(outlook(DAY, idle), (Some(3000), Some(16)));
    assert_eq!(outlook(1, idle), (None, Some(1)));

    // No window will move this one, so it lacks room only while it is busy.
    it.set_window(true, false);
    for (demand, has_outgrown) in [(busy, true), (idle, false)] {
        for _ in 0..2 * PATIENCE {
            it.observe(demand);
            grant([1000, 99 * GIB], &mut [&mut *it]);
        }
        assert_eq!(it.outgrown().is_some(), has_outgrown);
    }
}
