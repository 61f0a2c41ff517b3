//! Metrics by Prometheus conventions.
//!
//! Services register counters under the names that were released. At each scrape those are translated to the names, types and
//! units of the [`catalog`], so the data path counts everything once. Values that are computed at a scrape are [`Samples`].

pub mod catalog;
pub(crate) mod process;

use std::fmt::Write;

use catalog::{Metric, PREFIX};

/// How many tenants have a label value of their own in one metric.
pub const MAX_TENANT_LABELS: usize = 100;
/// The label value of all further tenants. No name or ID has parentheses.
pub const OTHER_TENANTS: &str = "(other)";

/// The samples of one metric.
#[derive(Debug)]
struct Family {
    /// With `_total` for a counter.
    name: String,
    kind: String,
    help: String,
    /// Each without the name: a histogram's suffix, labels and the value.
    samples: Vec<String>,
}

impl Family {
    fn of(metric: &Metric, samples: Vec<String>) -> Family {
        Family {
            name: metric.name.to_owned(),
            kind: metric.kind.to_owned(),
            help: format!("{}.", metric.help),
            samples,
        }
    }

    /// One that the catalog lacks is still served. The tests of whole tiers report it.
    fn conventional(&self) -> Family {
        let listed = catalog::all()
            .iter()
            .find(|metric| metric.registered == Some(&self.name));
        let Some(metric) = listed else {
            return Family {
                name: format!("{PREFIX}{}", self.name.trim_start_matches(PREFIX)),
                kind: self.kind.clone(),
                help: self.help.clone(),
                samples: self.samples.clone(),
            };
        };
        let convert = |sample: &String| {
            let (labels, value) = sample.rsplit_once(' ').filter(|_| metric.is_converted())?;
            Some(format!("{labels} {}", value.parse::<f64>().ok()? / 1e6))
        };
        let samples = self
            .samples
            .iter()
            .map(|sample| convert(sample).unwrap_or_else(|| sample.clone()));
        Family::of(metric, samples.collect())
    }

    fn write(&self, out: &mut String, is_open_metrics: bool) {
        let Family {
            name,
            kind,
            help,
            samples,
        } = self;
        let family = match name.strip_suffix("_total") {
            Some(family) if is_open_metrics && kind == "counter" => family,
            _ => name,
        };
        // Writing to a string cannot fail.
        let _ = writeln!(out, "# HELP {family} {help}\n# TYPE {family} {kind}");
        for sample in samples {
            let _ = writeln!(out, "{name}{sample}");
        }
    }
}

/// Reads what `prometheus_client` has encoded: for each family a `HELP` line, a `TYPE` line and its samples.
fn parse(text: &str) -> Vec<Family> {
    let (mut families, mut help) = (Vec::<Family>::new(), "");
    for line in text.lines() {
        let comment = |keyword: &str| line.strip_prefix(keyword)?.split_once(' ');
        if let Some((_, text)) = comment("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = comment("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            families.push(Family {
                name: format!("{name}{suffix}"),
                kind: kind.to_owned(),
                help: help.to_owned(),
                samples: Vec::new(),
            });
        } else if let Some(family) = families.last_mut() {
            family
                .samples
                .extend(line.strip_prefix(&family.name).map(str::to_owned));
        }
    }
    families
}

/// Values that are computed at a scrape. Their types and descriptions are in the [`catalog`].
#[derive(Debug, Default)]
pub struct Samples(Vec<Family>);

impl Samples {
    /// Adds a sample.
    pub fn add(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let label = |(name, value): &(&str, &str)| {
            let value = value
                .replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n");
            format!("{name}=\"{value}\"")
        };
        let sample = match labels {
            [] => format!(" {value}"),
            _ => format!(
                "{{{}}} {value}",
                labels.iter().map(label).collect::<Vec<_>>().join(",")
            ),
        };
        if let Some(family) = self.0.iter_mut().find(|family| family.name == name) {
            return family.samples.push(sample);
        }
        self.0
            .push(match catalog::all().iter().find(|metric| metric.name == name) {
                Some(metric) => Family::of(metric, vec![sample]),
                None => Family {
                    name: name.to_owned(),
                    kind: "gauge".to_owned(),
                    help: "Not in the catalog.".to_owned(),
                    samples: vec![sample],
                },
            });
    }

    /// Adds a sample without labels that is 1 or 0.
    pub fn flag(&mut self, name: &str, value: bool) {
        self.add(name, &[], u8::from(value).into());
    }
}

/// The [`MAX_TENANT_LABELS`] tenants with the largest values, and the sum of the others if there are any.
pub fn largest_tenants<T: Ord>(values: impl IntoIterator<Item = (T, u64)>) -> (Vec<(T, u64)>, Option<u64>) {
    let mut values: Vec<_> = values.into_iter().collect();
    // Ties are broken by the tenant, so that series do not come and go.
    values.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    let others = values.split_off(values.len().min(MAX_TENANT_LABELS));
    (
        values,
        others
            .into_iter()
            .map(|(_, value)| value)
            .reduce(u64::saturating_add),
    )
}

/// The body of `/metrics`, from an encoded registry. With `legacy` it has the earlier names too, and is OpenMetrics as
/// released. Without, it is in Prometheus's own text format, which `promtool` reads.
pub(crate) fn render(registry: &str, samples: &Samples, legacy: bool) -> String {
    let (mut out, registered) = (String::new(), parse(registry));
    let conventional: Vec<Family> = registered.iter().map(Family::conventional).collect();
    let renamed = registered
        .iter()
        .zip(&conventional)
        .filter(|(old, new)| legacy && old.name != new.name);
    for family in renamed.map(|(old, _)| old).chain(&conventional).chain(&samples.0) {
        family.write(&mut out, legacy);
    }
    if legacy {
        out.push_str("# EOF\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::gauge::Gauge;
    use prometheus_client::metrics::histogram::Histogram;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn registered_metrics_get_their_conventional_names_types_and_units() {
        let (mut registry, mut text) = (Registry::default(), String::new());
        let (count, paced, flush) = (
            Counter::<u64>::default(),
            Gauge::<i64>::default(),
            Histogram::new([0.5]),
        );
        count.inc_by(u64::MAX);
        paced.set(1_500_000);
        flush.observe(0.25);
        registry.register("lakebed_agent_starts", "Starts", count.clone());
        registry.register("pageserver_unlisted", "Unlisted", count);
        registry.register("lakebed_compute_wal_paced_us", "Paced", paced);
        registry.register("safekeeper_flush_seconds", "Flushes", flush);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let mut samples = Samples::default();
        samples.add("lakebed_build_info", &[("version", "a\"b\\\n")], 1.0);

        let (both, new) = (render(&text, &samples, true), render(&text, &samples, false));
        for line in text.lines().filter(|line| !line.starts_with("# HELP")) {
            assert_eq!(both.lines().filter(|served| *served == line).count(), 1, "{line}");
        }
        for line in [
            "lakebed_agent_starts_total 18446744073709551615",
            "lakebed_pageserver_unlisted_total 18446744073709551615",
            "# TYPE lakebed_compute_backpressure_seconds_total counter",
            "lakebed_compute_backpressure_seconds_total 1.5",
            "lakebed_safekeeper_flush_duration_seconds_bucket{le=\"0.5\"} 1",
            r#"lakebed_build_info{version="a\"b\\\n"} 1"#,
        ] {
            assert!(new.lines().any(|served| served == line), "{line} in\n{new}");
        }
        assert!(
            !new.contains("paced_us") && !new.contains("\nsafekeeper_"),
            "{new}"
        );
    }

    #[test]
    fn further_tenants_are_summed() {
        let (largest, others) = largest_tenants((0..103).map(|tenant| (tenant, tenant)));
        assert_eq!(
            (largest.len(), largest[0], others),
            (MAX_TENANT_LABELS, (102, 102), Some(3))
        );
        assert_eq!(
            largest_tenants([("b", 1), ("a", 1)]),
            (vec![("a", 1), ("b", 1)], None)
        );
    }
}
