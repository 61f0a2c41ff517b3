//! New data directories, copied from a cache of `initdb`'s output.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::{InitOptions, Installation, cached, other_user, run, temp_dir};

/// Offset of `xlp_sysid` in the first page of a WAL segment.
const SEGMENT_IDENTIFIER: u64 = 24;

/// Creates the directory `data`, with a system identifier of its own.
pub(crate) fn create(installation: &Installation, options: &InitOptions, data: &Path) {
    // The result depends on the files that such arguments name.
    if options.arguments.iter().any(|argument| argument.contains('/')) {
        return initdb(installation, options, data);
    }
    let inputs = (installation, options, other_user(), include_str!("initdb.rs"));
    let template = cached("initdb", inputs, |template| {
        // The user `postgres` may not be able to reach the cache.
        let home = temp_dir();
        initdb(installation, options, &home.path().join("data"));
        copy(&home.path().join("data"), template);
    });
    copy(&template, data);
    set_identifier(data, RandomState::new().hash_one(data) >> 1);
}

fn initdb(installation: &Installation, options: &InitOptions, data: &Path) {
    let mut initdb = installation.program("initdb");
    initdb.current_dir("/").env("TZ", "UTC");
    initdb.args(["-U", "postgres", "-A", "trust", "-N", "-E", "UTF8", "--locale=C"]);
    if options.data_checksums {
        initdb.arg("--data-checksums");
    } else if installation.major >= 18 {
        initdb.arg("--no-data-checksums");
    }
    run(initdb.args(&options.arguments).arg("-D").arg(data));
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(from)
        .arg(to));
}

fn set_identifier(data: &Path, identifier: u64) {
    let path = data.join("global/pg_control");
    let mut control = fs::read(&path).expect("a control file");
    // The checksum follows the bytes that it covers, whose number depends on the version.
    let checksum = |bytes: &[u8]| crc32c::crc32c(bytes).to_le_bytes();
    let length = (256..508)
        .step_by(4)
        .find(|&at| control[at..at + 4] == checksum(&control[..at]));
    let (fields, rest) = control.split_at_mut(length.expect("the control file's checksum"));
    fields[..8].copy_from_slice(&identifier.to_le_bytes());
    rest[..4].copy_from_slice(&checksum(fields));
    fs::write(path, control).expect("a control file");
    for entry in fs::read_dir(data.join("pg_wal")).expect("pg_wal") {
        let path = entry.expect("an entry of pg_wal").path();
        if path.is_file() {
            let segment = File::options().write(true).open(path).expect("a segment");
            segment
                .write_all_at(&identifier.to_le_bytes(), SEGMENT_IDENTIFIER)
                .expect("a segment's header");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Cluster;

    #[test]
    fn cached_clusters_start_and_have_different_identifiers() {
        for installation in Installation::tested() {
            let identifiers = [(); 2].map(|()| {
                let mut cluster = Cluster::init_with(&installation, &InitOptions::default());
                cluster.start(&["fsync=off"]);
                cluster.sql("select system_identifier from pg_control_system()")
            });
            assert_eq!(BTreeSet::from(identifiers).len(), 2, "{installation}");
        }
    }
}
