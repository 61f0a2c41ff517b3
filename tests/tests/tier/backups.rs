//! A backup is complete, or it fails.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use bytes::BytesMut;
use lakebed_pgtest::{Installation, as_postgres, bin_dir, free_port, run, temp_dir};
use lakebed_tests::{Compute, Shape, Tier};

use crate::endpoints::{Hosted, PASSWORD};

const REMEDY: &str = "use pg_basebackup";

/// The responses to a FunctionCall message for `pg_backup_start('b', 't')`.
fn fast_path(compute: &Compute) -> String {
    let mut request = BytesMut::new();
    lakebed_pgwire::frontend::startup(&mut request, &[("user", "postgres")]);
    request.extend(b"F\0\0\0\x18\0\0\x08\x7c\0\0\0\x02\0\0\0\x01b\0\0\0\x01t\0\0X\0\0\0\x04");
    let (mut socket, mut responses) = (
        TcpStream::connect(("127.0.0.1", compute.port)).unwrap(),
        Vec::new(),
    );
    socket.write_all(&request).unwrap();
    socket.read_to_end(&mut responses).unwrap();
    String::from_utf8_lossy(&responses).into_owned()
}

#[test]
fn a_copy_of_the_data_directory_is_refused() {
    // Only this build has JIT.
    for postgres in Installation::default_15().or_all_majors() {
        let tier = Tier::start(&Shape {
            postgres,
            safekeepers: 1,
            ..Shape::default()
        });
        let primary = tier.compute("main", "main");
        primary.sql(&[
            "create function alias(text, bool) returns pg_lsn language internal as 'pg_backup_start'",
        ]);
        for compute in [&primary, &tier.compute_with("main", "replica", &["--replica"])] {
            for statement in [
                "select pg_backup_start('b', true)",
                "do $$ begin perform from pg_backup_start('b', true); end $$",
                "select alias('b', true)",
                "set jit_above_cost = 0; select pg_backup_start('b', true)",
            ] {
                let error = compute
                    .connection()
                    .batch_execute(statement)
                    .expect_err(statement);
                let error = error.as_db_error().unwrap();
                assert!(
                    error.code().code() == "0A000" && error.message().contains(REMEDY),
                    "{error}"
                );
            }
            assert!(fast_path(compute).contains(REMEDY));
        }
    }
}

#[test]
fn the_recipe_of_the_manual_restores_every_row_on_stock_postgres() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql(
        "acme-main",
        "create table t as select n, repeat('x', 200) from generate_series(1, 30000) n",
    );
    // The next compute has none of the pages.
    cluster.update("acme-main", &["--set=logging_collector=on"]);
    cluster.run(&["endpoint", "suspend", "acme-main"]);
    let (home, port) = (temp_dir(), free_port().to_string());
    let page = include_str!("../../../docs/use/backups.md").replace("5433", &format!("{port} -k $PWD"));
    let blocks: Vec<_> = page
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"))
        .collect();
    let [source, archive, backup, restore] = blocks[..] else {
        panic!("the page has other blocks: {blocks:?}");
    };
    // The user of Postgres may be unable to reach the build directory.
    let url = cluster.run(&["connection-string", "acme/main"]);
    let script = format!(
        r#"set -eu
        trap 'set +e; cat restored.log >&2; kill $(jobs -p); pg_ctl -s -D restored -m immediate stop' EXIT
        lakebed() {{ echo "$URL"; }}
        await() {{ until [ "$(psql -XAt "$1" -c "$2")" = t ]; do [ $SECONDS -lt 120 ]; sleep 0.1; done; }}
        {source}{archive}{backup}
        end=$(psql -XqAt "$SOURCE" -c 'update t set n = -n' -c 'select pg_current_wal_flush_lsn()')
        await "$SOURCE" "select flush_lsn >= '$end' from pg_stat_replication"
        {restore}
        copy='host=127.0.0.1 port={port} user=postgres'
        await "$copy" 'select not pg_is_in_recovery()'
        psql -XAt "$copy" -c 'select count(*), sum(n) from t'"#
    );
    let mut bash = as_postgres(Path::new("/bin/bash"));
    bash.args(["-c", &format!("PATH={}:$PATH\n{script}", bin_dir().display())])
        .current_dir(&home);
    let output = run(bash.env("URL", url.trim()).env("PGPASSWORD", PASSWORD));
    assert!(output.trim_end().ends_with("\n30000|-450015000"), "{output}");
}
