//! The options of `lakebed up` that later starts reuse. Ports and the numbers of nodes are in the directory's layout.

use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use crate::cli::UpArgs;

const FILE: &str = "options.json";
const FORMAT: u32 = 1;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    format: u32,
    pub kept_files: Option<u64>,
    pub local_cache: Option<u64>,
    pub wal_retention: Option<u64>,
    pub encrypt_scratch: bool,
    pub lake: bool,
}

impl Options {
    /// Those of the last start, with the typed ones in their place.
    pub fn merge(directory: &Path, args: &UpArgs) -> anyhow::Result<Options> {
        let path = directory.join(FILE);
        let last = match args.forget_options {
            true => Options::default(),
            false => read(&path)
                .with_context(|| format!("cannot read {}; --forget-options replaces it", path.display()))?,
        };
        let remembered = [
            ("kept_files", last.kept_files.is_some()),
            ("local_cache", last.local_cache.is_some()),
            ("wal_retention", last.wal_retention.is_some()),
            ("encrypt_scratch", last.encrypt_scratch),
            ("lake", last.lake),
        ];
        let reused = remembered
            .iter()
            .filter(|(name, is_set)| *is_set && !args.given.has(name));
        let reused = Vec::from_iter(reused.map(|(name, _)| format!("--{}", name.replace('_', "-"))));
        if !reused.is_empty() {
            eprintln!(
                "reusing {} of the last start; --forget-options restores the defaults",
                reused.join(", ")
            );
        }
        Ok(Options {
            format: FORMAT,
            kept_files: args.kept_files.or(last.kept_files),
            local_cache: if args.given.has("local_cache") {
                args.server.local_cache.0
            } else {
                last.local_cache
            },
            wal_retention: args.wal_retention.or(last.wal_retention),
            encrypt_scratch: args.server.encrypt_scratch || last.encrypt_scratch,
            lake: args.lake || last.lake,
        })
    }

    /// Call it after a successful start, so that an option that prevents one is not kept.
    pub fn store(&self, directory: &Path) -> anyhow::Result<()> {
        let path = directory.join(FILE);
        if read(&path).ok().as_ref() != Some(self) {
            let written = lakebed_fs::atomic::replace_with_mode(&path, &serde_json::to_vec(self)?, 0o600);
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

fn read(path: &Path) -> anyhow::Result<Options> {
    let options: Options = match std::fs::read(path) {
        Err(_) if !path.exists() => Options {
            format: FORMAT,
            ..Options::default()
        },
        bytes => serde_json::from_slice(&bytes?)?,
    };
    ensure!(
        options.format == FORMAT,
        "it has format {}, but this release reads {FORMAT}",
        options.format
    );
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn options_last_until_they_are_replaced_or_forgotten() {
        let directory = tempfile::tempdir().unwrap();
        let start = |line: &str| {
            let Command::Up(args) = Cli::from_line(line).unwrap().0.command else {
                unreachable!()
            };
            Options::merge(directory.path(), &args)
                .unwrap()
                .store(directory.path())
                .unwrap();
            std::fs::read_to_string(directory.path().join(FILE)).unwrap()
        };
        let golden = r#"{"format":1,"kept_files":0,"local_cache":1048576,"wal_retention":60,"encrypt_scratch":true,"lake":true}"#;
        start("up --kept-files 1GiB --local-cache 1MiB --wal-retention 60s --encrypt-scratch --lake");
        assert_eq!([start("up --kept-files 0"), start("up")], [golden; 2]);
        assert_eq!(start("up --local-cache auto"), golden.replace("1048576", "null"));
        assert_eq!(
            start("up --forget-options --lake"),
            r#"{"format":1,"kept_files":null,"local_cache":null,"wal_retention":null,"encrypt_scratch":false,"lake":true}"#
        );
    }
}
