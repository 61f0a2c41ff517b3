//! Computes with a range of sizes. Their agents make the real decisions, and lose a tenth of the samples.

use lakebed_controller_core::balance::sizes;
use lakebed_sizing::{Demand, Sizer, grant};

use super::*;

const SAMPLES_A_ROUND: usize = 3;
const BOTTOM: [u64; 2] = [250, 1 << 30];
const TOP: [u64; 2] = [4000, 16 << 30];

/// A compute that has moved starts at its bottom.
pub(super) fn hand_over(sizer: &mut Sizer, is_move: bool) {
    let buffers_for = Some(sizer.next_buffers_for());
    if is_move {
        *sizer = Sizer::default();
        sizer.set_range(BOTTOM, TOP);
    }
    sizer.restart(buffers_for);
}

impl World {
    fn with_ranges(seed: u64, hosts: usize, places: &[usize], edit: impl Fn(&mut Policy)) -> World {
        let computes = Vec::from_iter(places.iter().map(|host| (*host, [0.0; 2], true)));
        let mut world = World::new(seed, hosts, &computes);
        for name in Vec::from_iter(world.computes.keys().cloned()) {
            let mut policy = Policy::default();
            (policy.autosize, policy.auto_move) = (true, true);
            edit(&mut policy);
            let change = PolicyChange::of(world.log.state.find_endpoint(&name).unwrap(), policy);
            world.store(TableChange::Policy(Box::new(change)));
            let mut sizer = Sizer::new(Some(BOTTOM[1]));
            sizer.set_range(BOTTOM, TOP);
            world.computes.get_mut(&name).unwrap().sizer = Some(sizer);
        }
        world.elect();
        world
    }

    pub(super) fn report_sizes(&mut self, host: usize, load: &mut v1::HostLoad) {
        let capacity = CAPACITY.map(|amount| amount as u64);
        [load.sizing_cpu_millis, load.sizing_memory_bytes] = capacity;
        let own = self.computes.iter_mut().filter(|(_, it)| it.host == host);
        let mut own =
            Vec::from_iter(own.filter_map(|(name, it)| Some((name, it.demand, it.sizer.as_mut()?))));
        for (name, _, sizer) in &mut own {
            let (state, tables) = (&self.log.state, self.log.state.0.tables());
            let policy = tables.policies().of(state.find_endpoint(name).unwrap());
            sizer.set_window(policy.maintenance_window.is_some(), policy.auto_move);
        }
        for _ in 0..SAMPLES_A_ROUND {
            for (_, shares, sizer) in &mut own {
                let mut demand = Demand::default();
                demand.cpu_millis = (shares[0] * CAPACITY[0] * self.random.random_range(0.8..1.2)) as u64;
                demand.working_set_bytes = (shares[1] * CAPACITY[1]) as u64;
                if self.random.random_bool(0.9) {
                    sizer.observe(demand);
                }
            }
            grant(capacity, &mut Vec::from_iter(own.iter_mut().map(|it| &mut *it.2)));
        }
        for (name, _, sizer) in own {
            let mut size = v1::ComputeSize::default();
            [size.cpu_millis, size.memory_bytes] = sizer.granted();
            [size.wanted_cpu_millis, size.wanted_memory_bytes] = sizer.outgrown().unwrap_or(sizer.wanted());
            size.has_outgrown_host = sizer.outgrown().is_some();
            (size.needs_buffers, size.buffers_for_bytes) = (sizer.needs_buffers(), sizer.next_buffers_for());
            load.sizes.insert(name.clone(), size);
        }
        assert!(load.sizes.values().map(|it| it.cpu_millis).sum::<u64>() <= capacity[0]);
        assert!(load.sizes.values().map(|it| it.memory_bytes).sum::<u64>() <= capacity[1]);
    }

    fn set_demand(&mut self, demand: impl Fn(usize) -> [f64; 2]) {
        let all = self.computes.values_mut().enumerate();
        all.for_each(|(number, it)| it.demand = demand(number));
    }

    fn notices(&self) -> String {
        let all = self.log.state.endpoints();
        all.filter_map(|found| sizes::status(&self.core, found).1)
            .collect()
    }
}

/// Three of these fill a host's sizes, but not its memory, so only their sizes can move them.
const LARGE: [f64; 2] = [0.0, 0.27];

#[test]
fn a_step_on_a_full_host_causes_one_move_and_rare_changes_of_buffers() {
    for seed in super::super::seeds() {
        let mut world = World::with_ranges(seed, 3, &[0; 3], |_| {});
        assert_eq!(world.run(HOUR), 0, "seed {seed}");
        world.set_demand(|_| LARGE);
        assert_eq!(world.run(HOUR / 10), 1, "seed {seed}");
        assert_eq!(world.notices(), "", "seed {seed}");
        // The one that has moved has its buffers already.
        assert_eq!(world.run(HOUR / 2), 2, "seed {seed}");
        world.elect();
        assert_eq!(world.run(4 * HOUR), 0, "seed {seed}");
    }
}

#[test]
fn a_compute_that_stays_says_why() {
    let stays = |hosts, edit: fn(&mut Policy), reason: &str| {
        let mut world = World::with_ranges(0, hosts, &[0; 3], edit);
        world.set_demand(|_| LARGE);
        assert_eq!(world.run(HOUR / 10), 0);
        assert!(world.notices().contains(reason), "{}", world.notices());
        assert!(world.core.agents.shortages().any(|it| it.what.contains(reason)));
    };
    stays(1, |_| {}, "no suitable agent has room");
    stays(2, |it| it.auto_move = false, "--auto-move on");
    stays(
        2,
        |it| it.maintenance_window = Some([720, 780]),
        "maintenance window",
    );
}

#[test]
fn a_compute_does_not_move_to_a_host_that_other_programs_fill() {
    let mut world = World::with_ranges(0, 2, &[0; 3], |_| {});
    world.hosts[1].other_programs = [0.0, 0.7];
    world.set_demand(|_| LARGE);
    assert_eq!(world.run(HOUR / 10), 0);
    world.hosts[1].other_programs = [0.0, 0.1];
    assert_eq!(world.run(HOUR / 10), 1);
}

#[test]
fn a_window_after_the_busy_hours_brings_their_move_and_buffers() {
    let mut world = World::with_ranges(0, 2, &[0; 3], |it| it.maintenance_window = Some([720, 780]));
    world.set_demand(|_| LARGE);
    assert_eq!(world.run(HOUR), 0);
    world.set_demand(|_| [0.0; 2]);
    assert_eq!(world.run(HOUR), 0);
    let minute = world.log.unix_micros() as u64 / 60_000_000 % 1440;
    world.log.now += Duration::from_secs((720 + 1440 - minute) % 1440 * 60);
    world.elect();
    assert_eq!(world.run(HOUR), 3);
    assert_eq!(world.computes.values().map(|it| it.host).sum::<usize>(), 1);
}

#[test]
fn a_start_gets_its_last_buffers_only_if_its_agent_has_room_for_them() {
    let mut world = World::with_ranges(0, 1, &[0; 3], |_| {});
    let buffers = |world: &World| {
        let found = world.log.state.find_endpoint("t0-main").unwrap();
        sizes::buffers_for(&world.core, found) >> 30
    };
    world.set_demand(|number| [0.0, if number == 0 { 0.375 } else { 0.0 }]);
    world.run(10);
    assert_eq!(buffers(&world), 16);
    world.computes.remove("t0-main");
    world.set_demand(|_| [0.0, 0.28125]);
    world.run(10);
    assert_eq!(buffers(&world), 8);

    let found = world.log.state.find_endpoint("t0-main").unwrap();
    let mut namesake = found.endpoint.clone();
    namesake.id += 1;
    let namesake = lakebed_placement::endpoint::Located {
        endpoint: &namesake,
        ..found
    };
    assert_eq!(sizes::buffers_for(&world.core, namesake), 0);
}

#[test]
fn staggered_days_and_spikes_share_a_host_at_half_of_their_peaks() {
    for seed in super::super::seeds().take(4) {
        let mut world = World::with_ranges(seed, 2, &[0; 5], |_| {});
        let (day, mut reserved) = (24 * HOUR as usize, 0);
        for round in 0..day {
            let is_busy = |number| round * 5 / day == number || (round + 40 * number) % 500 == 0;
            world.set_demand(|number| [if is_busy(number) { 0.4 } else { 0.01 }, 0.01]);
            assert_eq!(world.round(), 0, "seed {seed}, round {round}");
            let sizers = world.computes.values().filter_map(|it| it.sizer.as_ref());
            reserved += sizers.map(|it| it.granted()[0]).sum::<u64>();
        }
        assert!(reserved / day as u64 <= 5 * TOP[0] / 2, "seed {seed}");
    }
}

#[test]
fn demand_that_keeps_swinging_gets_new_buffers_ever_less() {
    let mut world = World::with_ranges(0, 1, &[0], |_| {});
    let half_hour = |number: usize| {
        world.set_demand(|_| [0.0, 0.3 * (number % 2) as f64]);
        world.run(HOUR / 2)
    };
    assert_eq!((0..32).map(half_hour).sum::<usize>(), 4);
}
