//! The name, type and description of every metric, read from `catalog.txt`.

use std::sync::LazyLock;

/// The prefix of all metrics but the standard `process_` ones.
pub const PREFIX: &str = "lakebed_";

/// One metric.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Heading in the reference.
    pub section: &'static str,
    /// Name of its samples; a counter's ends in `_total`.
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// Label names, separated by spaces.
    pub labels: &'static str,
    /// The name under which a service registers it. None: it is written through [`Samples`](super::Samples).
    pub registered: Option<&'static str>,
    /// Description, without a full stop.
    pub help: &'static str,
}

impl Metric {
    /// The other name under which it is served.
    pub fn legacy_name(&self) -> Option<&'static str> {
        self.registered.filter(|registered| *registered != self.name)
    }

    /// Whether the registered value is in microseconds.
    pub fn is_converted(&self) -> bool {
        self.registered
            .is_some_and(|name| name.split('_').any(|word| word == "us"))
    }
}

/// All metrics, in the order of the reference.
pub fn all() -> &'static [Metric] {
    static ALL: LazyLock<Vec<Metric>> = LazyLock::new(|| parse(include_str!("catalog.txt")));
    &ALL
}

fn parse(text: &'static str) -> Vec<Metric> {
    let (mut metrics, mut section) = (Vec::new(), "");
    for line in text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(heading) = line.strip_prefix('[') {
            section = heading.trim_end_matches(']');
            continue;
        }
        let fields: Vec<&str> = line.split('|').map(str::trim).collect();
        let [name, kind, labels, earlier, help] = fields[..] else {
            panic!("a line of catalog.txt has five fields, unlike `{line}`");
        };
        let registered = match earlier {
            "-" => None,
            "=" => Some(name),
            "^" => name.strip_prefix(PREFIX),
            other => Some(other),
        };
        metrics.push(Metric {
            section,
            name,
            kind,
            labels,
            registered,
            help,
        });
    }
    metrics
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_metric_follows_the_conventions() {
        let mut families = BTreeSet::new();
        for metric in all() {
            let Metric { name, kind, help, .. } = *metric;
            assert!(
                name.starts_with(PREFIX) || name.starts_with("process_"),
                "{name} lacks the prefix"
            );
            assert!(
                ["counter", "gauge", "histogram"].contains(&kind),
                "{name} has the type {kind}"
            );
            assert_eq!(
                name.ends_with("_total"),
                kind == "counter",
                "{name}: counters, and only they, end in _total"
            );
            let other_units = [
                "us", "ms", "ns", "s", "kb", "kib", "mb", "mib", "percent", "minutes", "hours",
            ];
            assert!(
                !name.split('_').any(|word| other_units.contains(&word)),
                "{name}: use seconds, bytes or a ratio"
            );
            assert!(
                !help.is_empty() && !help.contains(['"', '\\']),
                "{name} needs a plain description"
            );
            assert!(
                !metric.is_converted() || kind != "histogram",
                "{name}: register a histogram in seconds"
            );
            for served in [name].into_iter().chain(metric.legacy_name()) {
                assert!(
                    families.insert(served.trim_end_matches("_total")),
                    "{served} is listed twice"
                );
            }
        }
    }
}
