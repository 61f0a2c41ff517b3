//! Records the build profile for benchmark results.

#[path = "../crates/lakebed/build_profile.rs"]
mod build_profile;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    build_profile::record();
}
