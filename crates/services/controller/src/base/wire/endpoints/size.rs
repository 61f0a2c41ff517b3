//! The value of `--size`: `CPUS` or `CPUSxMEMORY`, or a range between two of those.

use std::fmt;
use std::str::FromStr;

use indicatif::HumanBytes;
use lakebed_input::Bytes;
use lakebed_placement::policies::SizeRange;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const MIB_PER_CPU: u64 = 4096;
/// In thousandths of a processor, and bytes.
pub const SMALLEST: [u64; 2] = [100, 256 << 20];

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Size(pub SizeRange);

/// Thousandths of a processor, and bytes.
fn parse(text: &str) -> Option<[u64; 2]> {
    let (cpus, memory) = text
        .split_once('x')
        .map_or((text, None), |(cpus, memory)| (cpus, Some(memory)));
    let cpus = cpus
        .trim()
        .parse()
        .ok()
        .filter(|cpus: &f64| (0.1..=1024.0).contains(cpus))?;
    let cpu_millis = (cpus * 1000.0).round() as u64;
    let memory_bytes = match memory {
        Some(memory) => memory.parse::<Bytes>().ok()?.0,
        None => (cpu_millis * MIB_PER_CPU / 1000) << 20,
    };
    (SMALLEST[1]..=1 << 50)
        .contains(&memory_bytes)
        .then_some([cpu_millis, memory_bytes])
}

fn text([cpu_millis, memory_bytes]: [u64; 2]) -> String {
    let (shift, unit) = match memory_bytes.trailing_zeros() {
        30.. => (30, "GiB"),
        20.. => (20, "MiB"),
        _ => (0, "B"),
    };
    format!("{}x{}{unit}", cpu_millis as f64 / 1000.0, memory_bytes >> shift)
}

impl Size {
    /// That of an endpoint, if it has one.
    pub fn of(policy: v1::EndpointPolicy, options: &v1::EndpointOptions) -> Option<Size> {
        let top = [options.cpu_millis.into(), options.memory_bytes];
        let least = Resources::minimum(|name| options.settings.get(name));
        let bottom = policy.autosize.then_some([least.cpu_millis, least.memory_bytes]);
        (policy.sized && !top.contains(&0)).then(|| Size(SizeRange::new(bottom, top)))
    }
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Size, Self::Err> {
        let part = |text| {
            parse(text).ok_or(
                "a size is 0.1 to 1024 CPUs, optionally with at least 256MiB of memory, such as 2 or 2x16GiB, or a range such as 0.25..4",
            )
        };
        let Some((bottom, top)) = text.split_once("..") else {
            return Ok(Size(SizeRange::new(None, part(text)?)));
        };
        // 1...5 could be either range.
        let (bottom, top) = (part(bottom)?, part(if top.starts_with('.') { "" } else { top })?);
        match bottom[0] <= top[0] && bottom[1] <= top[1] {
            true => Ok(Size(SizeRange::new(Some(bottom), top))),
            false => Err(
                "a range begins with its smaller size, which has neither more CPUs nor more memory, such as 0.25..4",
            ),
        }
    }
}

impl TryFrom<String> for Size {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Size, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Size {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bottom = self.0.bottom.map(|bottom| text(bottom) + "..");
        write!(out, "{}{}", bottom.unwrap_or_default(), text(self.0.top))
    }
}

/// What is reserved for an endpoint with a range of sizes, and the demand that it follows.
#[derive(Serialize, ToSchema)]
pub struct CurrentSize {
    cpus: f64,
    memory_bytes: u64,
    /// Processors that it used or waited for in the last sample. A size falls only five minutes after the demand.
    demand_cpus: f64,
    /// Memory that the kernel cannot reclaim.
    used_memory_bytes: u64,
    /// Pages that it has read twice within ten minutes.
    working_set_bytes: u64,
}

impl From<v1::ComputeSize> for CurrentSize {
    fn from(size: v1::ComputeSize) -> CurrentSize {
        CurrentSize {
            cpus: size.cpu_millis as f64 / 1000.0,
            memory_bytes: size.memory_bytes,
            demand_cpus: size.demand_cpu_millis as f64 / 1000.0,
            used_memory_bytes: size.used_memory_bytes,
            working_set_bytes: size.working_set_bytes,
        }
    }
}

impl fmt::Display for CurrentSize {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [memory, used, pages] =
            [self.memory_bytes, self.used_memory_bytes, self.working_set_bytes].map(HumanBytes);
        write!(
            out,
            "{} CPUs and {memory}; its demand is {:.2} CPUs, {used} in use and a working set of {pages}",
            self.cpus, self.demand_cpus
        )
    }
}
