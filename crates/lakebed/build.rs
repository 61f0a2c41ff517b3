//! Builds the shim, which the program carries inside it, and records the commit and the profile for `--version`.

mod build_profile;
mod build_version;

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=LAKEBED_SHIM={}", build_shim().display());
    build_version::record("../..");
    build_profile::record();
    // Tests start the program many thousands of times, and relocating an unoptimised build takes a third of each start.
    let is = |name, value| env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("TARGET", "x86_64-unknown-linux-gnu") {
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
}

/// Stable Cargo cannot depend on another package's shared library, so a second Cargo builds it below `OUT_DIR`.
fn build_shim() -> PathBuf {
    let variable = |name: &str| env::var(name).unwrap_or_else(|error| panic!("{name}: {error}"));
    let (target, directory) = (variable("TARGET"), Path::new(&variable("OUT_DIR")).join("shim"));
    let profile = variable("PROFILE");
    let status = Command::new(variable("CARGO"))
        .args([
            "build",
            "--locked",
            "--package",
            "lakebed-compute-shim",
            "--target",
            &target,
        ])
        .args((profile == "release").then_some("--release"))
        .arg("--target-dir")
        .arg(&directory)
        // The outer Cargo holds the lock of a configured build directory.
        .env("CARGO_BUILD_BUILD_DIR", &directory)
        // Set by `cargo clippy`, which lints the shim as a member of the workspace already.
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .status()
        .expect("cannot run Cargo");
    assert!(status.success(), "cannot build the shim: {status}");
    let library = directory
        .join(target)
        .join(profile)
        .join("liblakebed_compute_shim.so");
    watch_sources(&library);
    library
}

/// Cargo lists a library's sources beside it, as a rule for Make. Manifests are not among them.
fn watch_sources(library: &Path) {
    let rule = std::fs::read_to_string(library.with_extension("d")).expect("the list of the shim's sources");
    for source in rule.replace("\\ ", "\0").split_ascii_whitespace().skip(1) {
        println!("cargo:rerun-if-changed={}", source.replace('\0', " "));
    }
    for manifest in ["Cargo.toml", "Cargo.lock", "compute_shim/Cargo.toml"] {
        println!("cargo:rerun-if-changed=../../{manifest}");
    }
}
