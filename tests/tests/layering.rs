//! The folder of a crate says what it may depend on. Tests may use anything.

#[path = "layering/controller.rs"]
mod controller;
#[path = "layering/messages.rs"]
mod messages;
#[path = "layering/profiles.rs"]
mod profiles;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Each folder, and the folders whose crates it may use. The program and the test crates may use all.
const RULES: [(&str, &[&str]); 9] = [
    ("core", &["core"]),
    ("platform", &["core", "platform"]),
    ("postgres", &["core", "platform", "postgres"]),
    ("clients", &["core", "platform", "postgres", "clients"]),
    ("lake", &["core", "platform", "postgres", "lake"]),
    ("services", &["core", "platform", "postgres", "clients"]),
    ("tools", &["core", "platform", "postgres", "clients"]),
    ("compute_shim", &["platform", "postgres"]),
    (
        "benches",
        &["core", "platform", "postgres", "clients", "services", "tools"],
    ),
];
/// Crates that would give `core` a runtime, a network or randomness.
const NOT_IN_CORE: [&str; 6] = ["tokio", "futures", "tonic", "rand", "rustix", "libc"];

/// `services` for `crates/services/agent`, and `benches` for `benches`.
fn folder(root: &Path, package: &Value) -> String {
    let manifest = Path::new(package["manifest_path"].as_str().expect("a manifest"));
    let relative = manifest.strip_prefix(root).expect("a member of the workspace");
    let first = relative.iter().find(|part| *part != "crates").expect("a folder");
    first.to_string_lossy().into_owned()
}

fn metadata() -> Value {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    serde_json::from_str(&lakebed_pgtest::run(&mut cargo)).expect("JSON")
}

#[test]
fn crates_depend_only_on_the_layers_below_them() {
    let metadata = metadata();
    let root = Path::new(metadata["workspace_root"].as_str().expect("a root"));
    let packages = metadata["packages"].as_array().expect("packages");
    let name = |package: &Value| package["name"].as_str().expect("a name").to_owned();
    let folders: BTreeMap<String, String> = packages
        .iter()
        .map(|package| (name(package), folder(root, package)))
        .collect();
    for (ruled, _) in RULES {
        assert!(
            folders.values().any(|folder| folder == ruled),
            "no crate is in {ruled}"
        );
    }
    let mut violations = Vec::new();
    for package in packages {
        let own = folders[&name(package)].as_str();
        let rule = RULES.iter().find(|(folder, _)| *folder == own);
        let dependencies = package["dependencies"].as_array().expect("dependencies");
        for dependency in dependencies
            .iter()
            .filter(|dependency| dependency["kind"] != "dev")
            .map(name)
        {
            let allowed = match (folders.get(&dependency).map(String::as_str), rule) {
                (Some("lake"), _) => {
                    matches!(own, "lake" | "testing" | "tests") || name(package) == "lakebed-lake"
                }
                (Some(theirs), Some((_, allowed))) => allowed.contains(&theirs),
                (Some(theirs), None) => {
                    matches!(own, "testing" | "tests") || own == "lakebed" && theirs != "testing"
                }
                (None, _) => own != "core" || !NOT_IN_CORE.contains(&dependency.as_str()),
            };
            if !allowed {
                violations.push(format!("{} in {own} depends on {dependency}", name(package)));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// A package, and all those whose code is in it.
fn linked_packages(package: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([
        "tree",
        "--offline",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
    ]);
    let tree = lakebed_pgtest::run(cargo.args(["--package", package]));
    tree.lines()
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}

#[test]
fn only_the_lake_worker_compiles_arrow() {
    let is_arrow = |name: &String| name.starts_with("arrow") || name.starts_with("parquet");
    let has_arrow = |package: &str| linked_packages(package).iter().any(is_arrow);
    // `./run` builds the first two.
    let packages = ["lakebed", "lakebed-compute-shim", "lakebed-lake"];
    assert_eq!(packages.map(has_arrow), [false, false, true]);
}

/// The text of a Rust file, or of all those below a directory.
fn sources(path: &Path) -> String {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| sources(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "rs") => {
            std::fs::read_to_string(path).unwrap()
        }
        Err(_) => String::new(),
    }
}

/// Manifests turn off empty test programs to save build time, and Cargo would skip a new test there silently.
#[test]
fn no_manifest_turns_off_a_test_that_exists() {
    for package in metadata()["packages"].as_array().unwrap() {
        let targets = package["targets"].as_array().unwrap();
        let has_library = targets.iter().any(|target| target["kind"][0] == "lib");
        for target in targets {
            let root = Path::new(target["src_path"].as_str().unwrap());
            let text = match target["kind"][0].as_str().unwrap() {
                "bin" if has_library => sources(root),
                "bin" | "lib" | "cdylib" => sources(root.parent().unwrap()),
                _ => continue,
            };
            let has_tests = text.contains("#[test]") || text.contains("#[tokio::test");
            assert!(
                target["test"] == true || !has_tests,
                "remove `test = false` for {root:?}"
            );
            let fences = text.lines().filter_map(|line| {
                let line = line.trim_start();
                line.strip_prefix("/// ```").or(line.strip_prefix("//! ```"))
            });
            let has_examples = fences.step_by(2).any(|language| language != "text");
            assert!(
                target["doctest"] == true || !has_examples,
                "remove `doctest = false` for {root:?}"
            );
        }
    }
}
