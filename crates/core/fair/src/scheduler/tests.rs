use std::collections::VecDeque;
use std::iter::from_fn;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::owner::owner;

fn request(tenant: u128, branch: u128) -> Request {
    Request::new(owner(tenant, branch))
}

fn scheduler(common: u64, reserve: u64) -> Scheduler {
    let mut scheduler = Scheduler::default();
    scheduler.resize(common, reserve);
    scheduler
}

/// Each owner keeps a number of requests outstanding. Returns each one's percentage of the work.
fn shares<const N: usize>(scheduler: &mut Scheduler, owners: [(Request, usize); N]) -> [u64; N] {
    for (request, outstanding) in owners {
        for _ in 0..outstanding {
            scheduler.enqueue(request);
        }
    }
    let (mut running, mut work) = (VecDeque::new(), [0; N]);
    for _ in 0..20_000 {
        running.extend(from_fn(|| scheduler.grant_next()));
        let (_, grant) = running.pop_front().unwrap();
        let index = owners
            .iter()
            .position(|(request, _)| request.owner == grant.owner)
            .unwrap();
        work[index] += owners[index].0.cost;
        scheduler.release(grant);
        running.extend(from_fn(|| scheduler.grant_next()));
        scheduler.enqueue(owners[index].0);
    }
    let total: u64 = work.iter().sum();
    work.map(|work| (work * 100 + total / 2) / total)
}

#[test]
fn more_requests_or_branches_do_not_enlarge_a_share() {
    for units in [1, 16] {
        let owners = [(request(1, 1), 1000), (request(1, 2), 20), (request(2, 1), 20)];
        assert_eq!(shares(&mut scheduler(units, 0), owners), [25, 25, 50]);
    }
}

#[test]
fn larger_requests_get_fewer_turns_and_do_not_starve() {
    let small = (request(2, 1), 50);
    assert_eq!(
        shares(&mut scheduler(1, 0), [(request(1, 1).cost(32), 1), small]),
        [49, 51]
    );
    let [large, _] = shares(&mut scheduler(16, 0), [(request(1, 1).units(16), 2), small]);
    assert!((40..=60).contains(&large), "{large} %");
}

#[test]
fn the_reserve_serves_urgent_requests_and_light_users_up_to_half_for_a_tenant() {
    let mut scheduler = scheduler(16, 8);
    let mut granted = |request| from_fn(|| scheduler.try_grant(request)).count();
    assert_eq!(granted(request(1, 1)), 16);
    assert_eq!(granted(request(1, 1).urgent(true)), 4);
    assert_eq!(granted(request(1, 2)), 0);
    assert_eq!(granted(request(2, 1)), 4);
    assert_eq!(granted(request(3, 1).urgent(true)), 0);
}

#[test]
fn many_heavy_users_leave_the_reserve_free() {
    let mut scheduler = scheduler(16, 8);
    shares::<20>(
        &mut scheduler,
        std::array::from_fn(|tenant| (request(tenant as u128, 1), 30)),
    );
    assert_eq!((scheduler.common.held, scheduler.reserve.held), (16, 0));
}

#[test]
fn random_histories_keep_the_limits_idle_no_unit_and_leave_nothing_behind() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut scheduler, mut waiting, mut held) = (scheduler(8, 4), Requests::new(), Vec::new());
        for step in 0.. {
            let before = [scheduler.common.held, scheduler.reserve.held];
            match if step < 300 { random.random_range(0..10) } else { 9 } {
                0..5 => {
                    let request = request(random.random_range(0..4), random.random_range(0..3));
                    let request = request
                        .units(random.random_range(1..=1 + seed % 12))
                        .urgent(random.random_bool(0.1));
                    match scheduler.try_grant(request) {
                        Some(grant) => held.push(grant),
                        None => waiting.extend([(scheduler.enqueue(request), request)]),
                    }
                }
                5 if !waiting.is_empty() => {
                    let ticket = *waiting.keys().nth(random.random_range(0..waiting.len())).unwrap();
                    scheduler.cancel(ticket, waiting.remove(&ticket).unwrap());
                }
                6 => scheduler.resize(random.random_range(1..12), random.random_range(0..5)),
                _ if !held.is_empty() => {
                    scheduler.release(held.swap_remove(random.random_range(0..held.len())))
                }
                _ if step >= 300 => break,
                _ => {}
            }
            while let Some((ticket, grant)) = scheduler.grant_next() {
                let of_tenant = |owner: Owner| -> u64 {
                    held.iter()
                        .filter(|grant| grant.owner.tenant == owner.tenant)
                        .map(|grant| grant.units)
                        .sum()
                };
                waiting.remove(&ticket).expect("granted once");
                for (other, request) in &waiting {
                    assert!(of_tenant(request.owner) >= of_tenant(grant.owner), "seed {seed}");
                    assert!(request.owner != grant.owner || *other > ticket, "seed {seed}");
                }
                held.push(grant);
            }
            for (pool, before) in [&scheduler.common, &scheduler.reserve].into_iter().zip(before) {
                assert!(pool.held <= pool.limit.max(before), "seed {seed}");
            }
            assert_eq!(
                scheduler.held(),
                held.iter().map(|grant| grant.units).sum::<u64>()
            );
            let free = scheduler.common.limit.saturating_sub(scheduler.common.held);
            assert!(
                waiting.is_empty() || waiting.values().any(|request| request.units > free),
                "seed {seed}"
            );
        }
        assert!(
            waiting.is_empty() && scheduler.tenants.flows.is_empty(),
            "seed {seed}"
        );
    }
}
