//! The configuration reference. Descriptions are the doc comments of the structs; defaults come from deserializing a
//! table that has only the required keys.

use std::time::Duration;

use lakebed_controller::ControllerConfig;
use lakebed_gateway::GatewayConfig;
use lakebed_input::retention_text;
use lakebed_pageserver::config::{PageserverConfig, PageserverLimits};
use lakebed_safekeeper::SafekeeperConfig;
use lakebed_safekeeper::backup::BackupConfig;
use lakebed_safekeeper::scrub::ScrubConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::row;
use crate::cli::{Cli, Command};
use crate::roles::{NodeSettings, compute_config};

pub fn page() -> String {
    [
        include_str!("configuration-intro.md").to_owned(),
        section::<NodeSettings>("node", "clients/daemon/src/config.rs"),
        section::<ControllerConfig>("controller", "services/controller/src/base/config.rs"),
        section::<lakebed_controller::oidc::OidcConfig>(
            "controller.oidc",
            "services/controller/src/base/config/oidc.rs",
        ),
        section::<SafekeeperConfig>("safekeeper", "services/safekeeper/src/config.rs"),
        section::<BackupConfig>("safekeeper.backup", "services/safekeeper/src/backup/mod.rs"),
        section::<ScrubConfig>("safekeeper.scrub", "services/safekeeper/src/scrub/mod.rs"),
        section::<PageserverConfig>("pageserver", "services/pageserver/src/config.rs"),
        rows(
            &PageserverLimits::default(),
            "services/pageserver/src/config.rs",
            &[],
        ),
        section::<GatewayConfig>("gateway", "services/gateway/src/config.rs"),
        rows(
            &lakebed_gateway::GatewayOptions::default(),
            "services/gateway/src/config.rs",
            &[],
        ),
        compute_section(),
        section::<lakebed_agent::config::AgentConfig>("agent", "services/agent/src/config.rs"),
        rows(
            &lakebed_agent::config::AgentOptions::default(),
            "services/agent/src/config.rs",
            &[],
        ),
        section::<lakebed_agent::config::IsolationConfig>("agent.isolation", "services/agent/src/config.rs"),
        section::<lakebed_daemon::lake::LakeConfig>("lake", "clients/daemon/src/lake.rs"),
    ]
    .concat()
}

fn heading(table: &str) -> String {
    format!("\n## `[{table}]`\n\n| Key | Default | Description |\n|---|---|---|\n")
}

fn section<T: Serialize + DeserializeOwned>(table: &str, source: &str) -> String {
    let mut required = Map::new();
    // serde names one missing key at a time.
    let config: T = loop {
        let error = match serde_json::from_value(Value::Object(required.clone())) {
            Ok(config) => break config,
            Err(error) => error.to_string(),
        };
        let key = error
            .strip_prefix("missing field ")
            .expect(&error)
            .trim_matches('`');
        required.insert(
            key.to_owned(),
            if key == "node_id" {
                json!(1)
            } else {
                json!("127.0.0.1:0")
            },
        );
    };
    let required: Vec<_> = required.keys().map(|key| (key.as_str(), "required")).collect();
    heading(table) + &rows(&config, source, &required)
}

/// A compute takes its defaults from the command line.
fn compute_section() -> String {
    let Command::Compute(args) = Cli::from_line("compute --connect c --shim s").unwrap().0.command else {
        panic!("not a compute");
    };
    let config = compute_config::resolve(args.run).unwrap().config;
    let computed = [
        ("dir", "`./lakebed-compute-PORT`"),
        ("pg_bin", "the installed binaries of the branch's version"),
        ("shim", "the one inside `lakebed`"),
    ];
    heading("compute")
        + &row([
            "`connect`",
            "required",
            "Branch to run on: `lakebed://HOST:PORT/TENANT/BRANCH`.",
        ])
        + &rows(&config, "services/compute/src/config.rs", &computed)
}

/// One row for each field of `T`, which is declared in `source`. `special` replaces the defaults of some keys.
fn rows<T: Serialize>(config: &T, source: &str, special: &[(&str, &str)]) -> String {
    let defaults = serde_json::to_value(config).unwrap();
    let name = std::any::type_name::<T>().rsplit("::").next().unwrap();
    let code = std::fs::read_to_string(format!("{}/../{source}", env!("CARGO_MANIFEST_DIR"))).expect(source);
    let (_, body) = code.split_once(&format!("pub struct {name} {{")).expect(name);
    let (mut rows, mut comment) = (Vec::new(), String::new());
    for line in body.lines().take_while(|line| *line != "}").map(str::trim) {
        comment.extend(line.strip_prefix("///"));
        if let Some((key, _)) = line.strip_prefix("pub ").and_then(|field| field.split_once(':')) {
            let default = match special.iter().find(|(name, _)| *name == key) {
                Some((_, text)) => (*text).to_owned(),
                None => default_text(key, defaults.get(key).expect(key)),
            };
            rows.push(row([
                &format!("`{key}`"),
                &default,
                &std::mem::take(&mut comment),
            ]));
        }
    }
    assert_eq!(
        rows.len(),
        defaults.as_object().unwrap().len(),
        "fields of {name}"
    );
    rows.concat()
}

fn default_text(key: &str, value: &Value) -> String {
    let duration = |duration| humantime::format_duration(duration).to_string();
    let with_unit = match (value, value.as_u64()) {
        (Value::Null, _) => return "unset".to_owned(),
        (Value::Object(_), _) if key == "roles" => return "required".to_owned(),
        (Value::Object(_), _) => return "see below".to_owned(),
        (_, Some(bytes @ 1..)) if key.contains("bytes") => retention_text(None, Some(bytes)),
        (_, Some(ms)) if key.ends_with("_ms") => duration(Duration::from_millis(ms)),
        (_, Some(s)) if key.ends_with("_s") => duration(Duration::from_secs(s)),
        _ => return format!("`{value}`"),
    };
    format!("`\"{with_unit}\"`")
}
