//! Prints what a heartbeat and a wake cost the leader with 100 and with 1,000 agents, each with 100 branches.

fn main() {
    let rounds = [(); 9].map(|()| [100, 1000].map(lakebed_control_sim::scale::measure));
    for (column, name) in ["heartbeat", "wake", "first wake"].into_iter().enumerate() {
        let [small, large] = [0, 1].map(|size| {
            let mut times = rounds.map(|round| round[size][column]);
            times.sort();
            times[times.len() / 2]
        });
        println!(
            "{name}: {small:.1?}, {large:.1?}, ratio {:.2}",
            large.div_duration_f64(small)
        );
    }
}
