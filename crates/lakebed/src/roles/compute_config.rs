//! A compute's configuration: typed options override the file, which overrides the defaults.

use std::path::PathBuf;

use anyhow::Context;
use lakebed_admin::telemetry::LogFormat;
use lakebed_compute::ComputeConfig;
use lakebed_input::{Bound, Bytes};
use lakebed_pghost::installed;
use toml::{Table, Value};

use super::read_config;
use crate::cli::ComputeRunArgs;
use crate::shim;

/// Everything that a compute is started with.
pub struct Resolved {
    pub log_format: LogFormat,
    /// The branch's connection string.
    pub connect: String,
    pub credentials: Option<PathBuf>,
    pub config: ComputeConfig,
    /// If not, `config.pg_bin` is replaced by an installation of the branch's version.
    pub pg_bin_given: bool,
}

/// Merges the options, the file and the defaults.
pub fn resolve(args: ComputeRunArgs) -> anyhow::Result<Resolved> {
    let (log_format, credentials, mut table, source) = match &args.config {
        Some(path) => {
            let (node, table) = read_config::<Table>(path, "compute")?;
            anyhow::ensure!(
                node.tls.is_none(),
                "{}: a compute has no `tls` mode; it uses TLS if it has `credentials`",
                path.display()
            );
            (
                node.log_format,
                node.credentials,
                table,
                format!("{}, table [compute]", path.display()),
            )
        }
        None => (LogFormat::Text, None, Table::new(), "invalid options".to_owned()),
    };
    let path =
        |path: PathBuf| Value::try_from(&path).with_context(|| format!("cannot use {}", path.display()));
    // TOML integers are signed. A limit beyond their range is never reached.
    let number = |number: u64| Value::from(i64::try_from(number).unwrap_or(i64::MAX));
    let size = |limit: Bound<Bytes>| limit.some().map(|bytes| number(bytes.0));
    let server = args.server;
    let (at_lsn, at_time) = match args.at {
        Some(at) if crate::client::point::is_lsn(&at) => (Some(at), None),
        at => (None, at),
    };
    let options = [
        ("connect", "connect", args.connect.map(Value::from)),
        ("dir", "dir", args.dir.map(path).transpose()?),
        (
            "encrypt_scratch",
            "encrypt_scratch",
            Some(server.encrypt_scratch.into()),
        ),
        ("keep_scratch", "keep_scratch", Some(args.keep_scratch.into())),
        ("pg_bin", "pg_bin", server.programs.pg_bin.map(path).transpose()?),
        ("shim", "shim", server.shim.map(path).transpose()?),
        ("pg_listen", "pg_listen", Some(args.pg_listen.into())),
        ("pg_port", "pg_port", Some(number(args.pg_port.into()))),
        (
            "admin_listen",
            "admin_listen",
            Some(args.admin_listen.to_string().into()),
        ),
        ("run_as", "run_as", Some(server.programs.run_as.into())),
        ("lease_ms", "lease_ms", Some(number(args.lease_ms))),
        ("if_unused", "if_unused", Some(args.if_unused.into())),
        ("replica", "replica", Some(args.replica.into())),
        ("at", "at_lsn", at_lsn.map(Value::from)),
        ("at", "at_time", at_time.map(Value::from)),
        (
            "pageserver_lag",
            "pageserver_lag_bytes",
            size(args.pageserver_lag).or(Some(number(0))),
        ),
        ("wire_wal", "wire_wal", Some(args.wire_wal.to_string().into())),
        (
            "spare_safekeeper",
            "spare_safekeeper",
            Some(args.spare_safekeeper.into()),
        ),
        ("prewarm", "prewarm", Some(args.prewarm.into())),
        (
            "local_cache",
            "local_cache_bytes",
            server.local_cache.0.map(number),
        ),
    ];
    for (option, key, value) in options {
        if args.given.has(option) || !table.contains_key(key) {
            table.remove(key);
            table.extend(value.map(|value| (key.to_owned(), value)));
        }
    }
    if !table.contains_key("shim") {
        table.insert("shim".to_owned(), path(shim::embedded()?)?);
    }
    let pg_bin_given = table.contains_key("pg_bin");
    if !pg_bin_given {
        table.insert("pg_bin".to_owned(), path(installed::default())?);
    }
    let default_dir = format!("lakebed-compute-{}", table["pg_port"]);
    table.entry("dir").or_insert(default_dir.into());
    let Some(Value::String(connect)) = table.remove("connect") else {
        anyhow::bail!("{source}: set `connect` to \"lakebed://HOST:PORT/TENANT/BRANCH\", or pass --connect");
    };
    let mut config: ComputeConfig = table.try_into().context(source)?;
    // The last value of a setting wins.
    config.settings.extend(server.settings);
    // Postgres runs in another working directory.
    for path in [&mut config.dir, &mut config.pg_bin, &mut config.shim] {
        *path = std::path::absolute(&*path).with_context(|| format!("invalid path `{}`", path.display()))?;
    }
    Ok(Resolved {
        log_format,
        connect,
        credentials: args.credentials.or(credentials),
        config,
        pg_bin_given,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{self, Cli, Command};

    fn resolved(options: &str) -> serde_json::Value {
        let Command::Compute(args) = Cli::from_line(&format!("compute {options}")).unwrap().0.command else {
            panic!("not a compute");
        };
        let Resolved { connect, config, .. } = resolve(args.run).unwrap();
        let mut config = serde_json::to_value(config).unwrap();
        config["connect"] = connect.into();
        config
    }

    #[test]
    fn every_option_overrides_the_file_and_defaults_do_not() {
        let file = "--config ../../deploy/compute.toml";
        let options = "--connect c --dir /d --pg-bin /b --shim /s --pg-listen 127.0.0.1 --pg-port 1 --run-as u \
                       --admin-listen 127.0.0.1:0 --lease-ms 3s --if-unused --pageserver-lag none --wire-wal plain \
                       --spare-safekeeper off --prewarm off --local-cache none --set a=b --stop-with-parent \
                       --credentials /c --replica --at 0/8 --encrypt-scratch --keep-scratch --check";
        let both = format!("{file} {options}");
        for arg in cli::command().find_subcommand("compute").unwrap().get_arguments() {
            assert!(
                // The file has no such key.
                both.contains(arg.get_long().unwrap()) || arg.get_id() == "standby",
                "{} is not tested",
                arg.get_id()
            );
        }
        let mut expected = resolved(options);
        assert_eq!(expected["lease_ms"], 3000);
        expected["settings"] = serde_json::json!(["shared_buffers=1GB", "a=b"]);
        assert_eq!(resolved(&both), expected);
        let from_file = resolved(&format!("{file} --shim /s"));
        assert_eq!(from_file["pg_listen"], "0.0.0.0");
        assert_eq!(from_file["local_cache_bytes"], 50u64 << 30);
    }
}
