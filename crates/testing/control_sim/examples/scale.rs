//! Compares the controllers' costs in two clusters, of 1,000 and 100,000 branches unless the arguments give other sizes.

fn main() -> anyhow::Result<()> {
    let sizes = match &Vec::from_iter(std::env::args().skip(1))[..] {
        [] => [1000, 100_000],
        [small, large] => [small.parse()?, large.parse()?],
        _ => anyhow::bail!("usage: scale [SMALL LARGE]"),
    };
    print!("{}", lakebed_control_sim::scale::compare(sizes));
    Ok(())
}
