//! Overrides that shorten a build must not reach a package or the data path.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::linked_packages;

/// The packages that a profile compiles below level 2. Cargo merges the overrides of inherited profiles by name.
fn unoptimised<'a>(profile: &str, packages: &'a BTreeSet<String>) -> Vec<&'a str> {
    let manifest: Table = include_str!("../../../Cargo.toml").parse().unwrap();
    let profiles = &manifest["profile"];
    let parent = |profile: &&Value| profiles.get(profile.get("inherits")?.as_str()?);
    let chain: Vec<&Value> = std::iter::successors(Some(&profiles[profile]), parent).collect();
    let overridden = |name: &str| {
        let mut profiles = chain.iter();
        profiles.find_map(|profile| profile.get("package")?.get(name)?.get("opt-level"))
    };
    let is_unoptimised = |name: &&str| {
        overridden(name)
            .or_else(|| overridden("*").filter(|_| !name.starts_with("lakebed")))
            .or_else(|| chain.iter().find_map(|profile| profile.get("opt-level")))
            .is_some_and(|level| !matches!(level.as_integer(), Some(2 | 3)))
    };
    packages
        .iter()
        .map(String::as_str)
        .filter(is_unoptimised)
        .collect()
}

#[test]
fn packages_are_fully_optimised() {
    for script in [
        include_str!("../../../deploy/build"),
        include_str!("../../../deploy/package"),
    ] {
        let builds: Vec<_> = script
            .lines()
            .filter(|line| line.contains("cargo build"))
            .collect();
        assert!(
            !builds.is_empty() && builds.iter().all(|line| line.contains("--profile dist")),
            "{builds:#?}"
        );
    }
    // The build script of `lakebed` compiles the embedded shim with `release`.
    for (profile, root) in [
        ("dist", "lakebed"),
        ("dist", "lakebed-lake"),
        ("release", "lakebed-compute-shim"),
    ] {
        assert_eq!(
            unoptimised(profile, &linked_packages(root)),
            [""; 0],
            "{root} in {profile}"
        );
    }
}

#[test]
fn the_release_profile_optimises_the_data_path() {
    let own = "allocator compute crypto fair gateway ingest layer page-client pageserver pgwire proposer proto quorum redo \
               safekeeper transport types wal walcodec walframe";
    let own = own.split(' ').map(|name| format!("lakebed-{name}"));
    let libraries = [
        "bytes", "crc32c", "h2", "lz4-sys", "prost", "rustls", "tokio", "zstd-sys",
    ];
    let packages: BTreeSet<String> = own.chain(libraries.map(String::from)).collect();
    assert!(packages.is_subset(&linked_packages("lakebed")));
    assert_eq!(unoptimised("release", &packages), [""; 0]);
}
