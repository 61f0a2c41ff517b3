//! The value of `--size`: `CPUS`, or `CPUSxMEMORY`.

use std::fmt;
use std::str::FromStr;

use lakebed_input::Bytes;
use serde::Deserialize;

const MIB_PER_CPU: u64 = 4096;

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Size {
    pub cpu_millis: u32,
    pub memory_bytes: u64,
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Size, Self::Err> {
        let parse = || {
            let (cpus, memory) = text
                .split_once('x')
                .map_or((text, None), |(cpus, memory)| (cpus, Some(memory)));
            let cpus = cpus
                .trim()
                .parse()
                .ok()
                .filter(|cpus: &f64| (0.1..=1024.0).contains(cpus))?;
            let cpu_millis = (cpus * 1000.0).round() as u32;
            let memory_bytes = match memory {
                Some(memory) => memory.parse::<Bytes>().ok()?.0,
                None => (u64::from(cpu_millis) * MIB_PER_CPU / 1000) << 20,
            };
            (memory_bytes >= 256 << 20).then_some(Size {
                cpu_millis,
                memory_bytes,
            })
        };
        parse().ok_or(
            "a size is 0.1 to 1024 CPUs, optionally with at least 256MiB of memory, such as 2 or 2x16GiB",
        )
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
        let (shift, unit) = match self.memory_bytes.trailing_zeros() {
            30.. => (30, "GiB"),
            20.. => (20, "MiB"),
            _ => (0, "B"),
        };
        write!(
            out,
            "{}x{}{unit}",
            f64::from(self.cpu_millis) / 1000.0,
            self.memory_bytes >> shift
        )
    }
}
