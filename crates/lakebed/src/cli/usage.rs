//! Arguments of `lakebed usage`.

use clap::Args;

use super::ListArgs;

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Count requests and compute time over this period, from 1h to 31d. It is extended to begin on the hour.
    #[arg(long = "last", default_value = "24h", value_name = "DURATION", value_parser = hours)]
    pub hours: u32,
    #[command(flatten)]
    pub scope: ListArgs,
}

fn hours(text: &str) -> Result<u32, String> {
    match lakebed_input::seconds(text).map_err(|error| error.to_string())? {
        seconds @ 3600..=2_678_400 => Ok(seconds.div_ceil(3600) as u32),
        _ => Err("expected a period from 1h to 31d".to_owned()),
    }
}
