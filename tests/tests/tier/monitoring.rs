//! Metrics, alerts and the dashboard, judged by `promtool` and a real Prometheus.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use lakebed_admin::metrics::catalog;
use lakebed_pgtest::{Cluster, free_port, run, wait_until};
use lakebed_s3test::http::{Method, request};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Process, http_get};
use serde_json::Value;

use crate::endpoints::{Hosted, value};

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/monitoring")
        .join(name)
}

/// The names of the families in a scrape, a counter's with `_total`.
fn families(text: &str) -> BTreeSet<String> {
    let types = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let name = |(name, kind): (&str, &str)| match kind {
        "counter" => format!("{}_total", name.trim_end_matches("_total")),
        _ => name.to_owned(),
    };
    types.map(name).collect()
}

#[test]
fn every_role_serves_the_catalog_under_new_and_earlier_names() {
    let cluster = Hosted::start(&["a1"]);
    let _session = cluster.client("acme-main");
    let replica = cluster.compute_with("acme/main", &["--replica"]);
    let (mut source, port) = (Cluster::init(), free_port());
    source.start_on(port, &[]);
    let arguments = [
        "wal-client".to_owned(),
        format!("--from=postgresql://postgres@127.0.0.1:{port}/"),
        "--tenant=outside".to_owned(),
        format!("--connect={}", cluster.connect("")),
    ];
    let wal_client = Process::start("wal-client", &arguments, &cluster.path("wal-client.log"));

    let nodes = ["c1", "s1", "p101", "a1", "g1"].map(|name| cluster.process(name));
    let processes = nodes.into_iter().chain([&replica.sidecar, &wal_client]);
    let scrapes = processes.map(|process| (process, "/metrics"));
    let (mut served, mut with_earlier) = (BTreeSet::new(), BTreeSet::new());
    for (process, path) in scrapes.chain([(cluster.process("a1"), "/metrics/computes/acme-main")]) {
        let text = http_get(&process.admin, &format!("{path}?legacy=false"));
        fs::write(cluster.path("scrape"), &text).unwrap();
        let mut promtool = Command::new("promtool");
        let linted = promtool
            .args(["check", "metrics"])
            .stdin(File::open(cluster.path("scrape")).unwrap())
            .output()
            .unwrap();
        assert!(
            linted.status.success(),
            "{}{text}",
            String::from_utf8_lossy(&linted.stderr)
        );
        assert!(
            text.contains("lakebed_build_info{version=\"0.") && text.contains("\nprocess_cpu_seconds_total "),
            "{text}"
        );
        served.extend(families(&text));
        with_earlier.extend(families(&http_get(&process.admin, path)));
    }
    for name in &served {
        assert!(
            catalog::all().iter().any(|metric| metric.name == name),
            "the metric {name} has no conventional name and description: add a line to crates/platform/admin/src/metrics/catalog.txt, \
             and run LAKEBED_UPDATE_DOCS=1 ./test --lib reference"
        );
    }
    // A metric with labels appears only with its first sample. The lake worker is another program.
    let is_expected = |metric: &&catalog::Metric| metric.labels.is_empty() && metric.section != "Lake worker";
    for metric in catalog::all().iter().filter(is_expected) {
        assert!(served.contains(metric.name), "no role serves {}", metric.name);
        for name in metric.legacy_name().into_iter().chain([metric.name]) {
            assert!(with_earlier.contains(name), "/metrics lacks {name}");
        }
    }
    let status = |path| {
        request(&cluster.process("a1").admin, Method::GET, path, "")
            .unwrap()
            .0
    };
    assert_eq!(
        ["/metrics?legacy=maybe", "/metrics/computes/none"].map(status),
        [400, 404]
    );
}

#[test]
fn each_alert_is_tested_reads_known_metrics_and_links_to_the_runbook() {
    run(Command::new("promtool")
        .args(["check", "rules", "--lint-fatal"])
        .arg(shipped("alerts.yml")));
    run(Command::new("promtool")
        .args(["test", "rules"])
        .arg(shipped("alerts.test.yml")));
    let [rules, tests, runbook] = ["alerts.yml", "alerts.test.yml", "../../docs/runbook.md"]
        .map(|name| fs::read_to_string(shipped(name)).unwrap());
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert_eq!(alerts.len(), runbook.matches("\n## ").count());
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        assert!(
            alert.contains(&format!("runbook.md#{}\n", name.to_lowercase())),
            "{name} has no link"
        );
        assert!(
            runbook.contains(&format!("\n## {name}\n")),
            "{name} is not in the runbook"
        );
        assert!(
            tests.matches(&format!("alertname: {name}\n")).count() >= 2,
            "{name} needs tests that fire it and do not"
        );
        let words = alert.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for word in words.filter(|word| word.starts_with("lakebed_") || word.starts_with("process_")) {
            let is_known = catalog::all()
                .iter()
                .any(|metric| metric.name == word.trim_end_matches("_bucket"));
            assert!(is_known, "{name} reads {word}, which is not in the catalog");
        }
    }
}

/// Killed when dropped.
struct Prometheus {
    child: Child,
    address: String,
    log: PathBuf,
}

impl Prometheus {
    /// With the shipped configuration, but for addresses and intervals.
    fn start(cluster: &Deployment) -> Prometheus {
        let mut config = fs::read_to_string(shipped("prometheus.yml"))
            .unwrap()
            .replace("15s", "1s");
        for id in 1..=3 {
            config = config.replace(
                &format!("controller-{id}.internal:7100"),
                &cluster.process(&format!("c{id}")).admin,
            );
        }
        assert!(!config.contains("https://controller"), "{config}");
        fs::write(cluster.path("prometheus.yml"), config).unwrap();
        fs::write(
            cluster.path("lakebed-token"),
            cluster.run(&["token", "create", "prometheus", "--role=viewer"]),
        )
        .unwrap();
        fs::copy(cluster.path("pki/ca/ca.crt"), cluster.path("lakebed-ca.crt")).unwrap();
        fs::copy(shipped("alerts.yml"), cluster.path("alerts.yml")).unwrap();
        let (address, log) = (
            format!("127.0.0.1:{}", free_port()),
            cluster.path("prometheus.log"),
        );
        let mut command = Command::new("prometheus");
        command
            .current_dir(cluster.path(""))
            .stderr(File::create(&log).unwrap());
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            "--web.listen-address",
            &address,
        ]);
        Prometheus {
            child: command.spawn().expect("prometheus"),
            address,
            log,
        }
    }

    /// The series with a value that is a number; none while Prometheus starts.
    fn query(&self, expression: &str) -> Vec<Value> {
        let encoded: String = expression
            .bytes()
            .flat_map(|byte| format!("%{byte:02X}").into_bytes())
            .map(char::from)
            .collect();
        let (status, body) = match request(
            &self.address,
            Method::GET,
            &format!("/api/v1/query?query={encoded}"),
            "",
        ) {
            Err(_) | Ok((503, _)) => return Vec::new(),
            Ok(response) => response,
        };
        assert_eq!(status, 200, "{expression}: {body}");
        let response: Value = serde_json::from_str(&body).unwrap();
        let series = response["data"]["result"].as_array().unwrap().iter();
        series
            .filter(|series| series["value"][1] != "NaN")
            .cloned()
            .collect()
    }

    fn labels(&self, expression: &str, label: &str) -> String {
        let series = self.query(expression);
        let mut values: Vec<&str> = series
            .iter()
            .filter_map(|series| series["metric"][label].as_str())
            .collect();
        values.sort_unstable();
        values.join(" ")
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let targets = request(&self.address, Method::GET, "/api/v1/targets", "");
            eprintln!(
                "{targets:?}\n{}",
                fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_slice(&fs::read(shipped("dashboard.json")).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels
        .filter(|panel| panel["type"] != "row")
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    let variables = dashboard["templating"]["list"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|variable| {
            let (series, label) = variable["query"]
                .as_str()?
                .strip_prefix("label_values(")?
                .strip_suffix(')')?
                .rsplit_once(", ")?;
            Some(format!("{series} and on ({label}) up{{{label}!=''}}"))
        });
    let all = targets
        .map(|target| target["expr"].as_str().unwrap().to_owned())
        .chain(variables);
    all.map(|query| {
        query
            .replace("$job", "lakebed")
            .replace("$tenant", "acme")
            .replace("$__rate_interval", "2m")
    })
    .collect()
}

#[test]
fn prometheus_discovers_a_tier_with_tls_and_every_dashboard_query_has_data() {
    let settings = Settings {
        controller: "default_safekeepers = 1".to_owned(),
        tls: Some("require"),
        ..Settings::default()
    };
    let cluster = Deployment::start(settings, &["s1", "s2", "p101", "a1", "g1"]);
    let prometheus = Prometheus::start(&cluster);
    let mut cluster = Hosted::on(cluster);
    cluster.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
    let _reader = cluster.client("reports");
    let roles =
        "agent compute compute controller controller controller gateway pageserver safekeeper safekeeper";
    wait_until("all targets to be scraped", || {
        prometheus.labels("up == 1", "role") == roles
    });

    // A wake, and the reads of a cold start.
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    let (mut writer, mut empty) = (cluster.client("acme-main"), dashboard_queries());
    assert!(empty.len() > 30);
    let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_until("data for every query", || {
            value(
                &mut writer,
                "select txid_current(), pg_logical_emit_message(true, 'test', 'test')",
            );
            empty.retain(|query| prometheus.query(query).is_empty());
            empty.is_empty()
        });
    }));
    assert!(waited.is_ok(), "no data for {empty:#?}");
    // A scrape that exceeds its second makes the series stale until the next one.
    wait_until("the tenant's branch count", || {
        prometheus.labels("lakebed_tenant_branches == 1", "tenant") == "acme"
    });
    assert_eq!(
        prometheus.labels(
            "{__name__=~'(controller|safekeeper|pageserver|blobstore)_.*'}",
            "__name__"
        ),
        ""
    );

    drop(writer);
    for name in ["s1", "s2"] {
        cluster.0.take(name).kill();
    }
    wait_until("the alerts", || {
        prometheus.labels("ALERTS{alertname='LakebedNodeDown'}", "node") == "safekeeper-1 safekeeper-2"
            && !prometheus
                .query("ALERTS{alertname='LakebedQuorumLost'}")
                .is_empty()
    });
    assert_eq!(
        prometheus.labels("up{role='safekeeper'} == 0", "instance"),
        "safekeeper-1 safekeeper-2"
    );
}
