//! Which durable writes something waited for, from what the roles log of them.
//!
//! Each role tells at level `debug` what it made durable and how long that took: a safekeeper a new timeline, a controller an append to
//! its log, and whoever creates an object, that. Each may be several files and flushes (docs/internals/controller.md, *Creating a branch*).
//! Who calls has the times of the call, on the same clock.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use lakebed_input::rfc3339;
use serde_json::{Value, json};

use super::stats::round;

/// What the roles are to log.
pub const FILTER: &str = "info,lakebed_safekeeper::storage::data_dir=debug,lakebed_controller::base::raft_node::log_file=debug,\
                          lakebed_blobstore::put=debug";

/// Microseconds since 1970, as by the clock that logs have.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or_default()
}

/// Something that was made durable.
#[derive(Clone, Debug)]
struct Write {
    process: String,
    what: String,
    ended: i64,
    us: i64,
}

/// All that the roles of a tier told.
#[derive(Debug)]
pub struct Writes(Vec<Write>);

/// What was made durable during one call.
#[derive(Debug)]
pub struct During {
    /// In which order, for people.
    pub list: Value,
    /// Milliseconds of those that followed each other.
    pub in_a_row_ms: f64,
}

impl Writes {
    /// Reads the logs of this directory.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn read(logs: &Path) -> anyhow::Result<Writes> {
        let mut writes = Vec::new();
        for entry in fs::read_dir(logs).with_context(|| format!("reading {}", logs.display()))? {
            let path = entry?.path();
            let process = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
            writes.extend(text.lines().filter_map(|line| parse(&process, line)));
        }
        Ok(Writes(writes))
    }

    /// Those of a call, with its begin and its end, that the controller answered when a majority of `safekeepers` and every pageserver were done.
    pub fn during(&self, (from, to): (i64, i64), safekeepers: usize) -> During {
        let within = |write: &&Write| (from..=to).contains(&write.ended);
        let mut found: Vec<(i64, &Write)> = self
            .0
            .iter()
            .filter(within)
            .map(|write| (write.ended - from - write.us, write))
            .collect();
        found.sort_by_key(|(began, _)| *began);
        let mut processes: Vec<&str> = found.iter().map(|(_, write)| write.process.as_str()).collect();
        processes.sort_unstable();
        processes.dedup();
        let busy = |process: &str| {
            let own = found.iter().filter(|(_, write)| write.process == process);
            let (mut us, mut until) = (0, 0);
            // What is written at the same time counts once.
            for (began, write) in own {
                let end = began + write.us;
                us += (end - until.max(*began)).max(0);
                until = until.max(end);
            }
            (until, us)
        };
        let of = |role: &str| {
            let own = processes.iter().filter(|name| name.starts_with(role));
            let mut busy: Vec<(i64, i64)> = own.map(|name| busy(name)).collect();
            busy.sort_unstable();
            busy
        };
        // Who was done later than a majority was not waited for.
        let majority = of("safekeeper").get(safekeepers / 2).copied();
        let nodes = of("pageserver").into_iter().chain(majority).max();
        let controllers: i64 = of("controller").iter().map(|(_, us)| us).sum();
        let ms = |us: i64| round(us as f64 / 1e3);
        let one = |(began, write): &(i64, &Write)| json!({ "process": write.process, "what": write.what, "began_ms": ms(*began), "ms": ms(write.us) });
        During {
            list: found.iter().map(one).collect(),
            in_a_row_ms: ms(controllers + nodes.map_or(0, |(_, us)| us)),
        }
    }
}

/// A line such as `2026-12-22T10:58:31.039557Z DEBUG …: durable path=/x/control us=120`.
fn parse(process: &str, line: &str) -> Option<Write> {
    let (head, told) = line.split_once(": durable path=")?;
    let (path, us) = told.rsplit_once(" us=")?;
    let path = path.trim_matches('"');
    let mut parts: Vec<&str> = path.rsplit('/').take(2).collect();
    parts.reverse();
    Some(Write {
        process: process.to_owned(),
        what: parts.join("/"),
        ended: rfc3339::parse(head.split_once(' ')?.0)?,
        us: us.trim().parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_waited_for_is_what_followed_each_other() {
        let line = |process: &str, at: &str, us: u32| {
            let text =
                format!("2026-12-{at}Z DEBUG span{{a=b}}: lakebed_x::y: durable path=/d/t/control us={us}");
            parse(process, &text).unwrap()
        };
        let writes = Writes(vec![
            line("controller", "22T23:59:59.999900", 100),
            // A majority needs one and two; what two writes at the same time counts once.
            line("safekeeper-1", "23T00:00:00.000300", 200),
            line("safekeeper-2", "23T00:00:00.000400", 200),
            line("safekeeper-2", "23T00:00:00.000500", 200),
            line("safekeeper-3", "23T00:00:00.000900", 800),
            line("pageserver-1", "23T00:00:00.000350", 50),
            line("controller", "23T00:00:00.001000", 100),
            // Of another call.
            line("controller", "23T00:00:00.002000", 100),
        ]);
        let call = ["2026-12-22T23:59:59.999700Z", "2026-12-23T00:00:00.001100Z"];
        let [from, to] = call.map(|time| rfc3339::parse(time).unwrap());
        let during = writes.during((from, to), 3);
        assert_eq!(during.in_a_row_ms, 0.5);
        assert_eq!(during.list.as_array().unwrap().len(), 7);
        assert_eq!(
            during.list[0],
            json!({ "process": "controller", "what": "t/control", "began_ms": 0.1, "ms": 0.1 })
        );
        assert!(parse("x", "2026-12-22T10:58:31.039557Z  INFO a: b: ready path=/x us=1").is_none());
    }
}
