//! What a logical consumer has confirmed is not sent again after a clean stop.

use std::process::Stdio;

use lakebed_pgtest::wait_until;

use crate::settings::on_versions;

const CONFIRMED: &str = "select confirmed_flush_lsn from pg_replication_slots";
const CONSUME: [&str; 8] = [
    "--dbname=postgres",
    "--slot=feed",
    "--start",
    "--no-loop",
    "--file=-",
    "--status-interval=1",
    "--option=proto_version=1",
    "--option=publication_names=p",
];

#[test]
fn a_confirmed_position_survives_a_clean_stop() {
    on_versions(|tier, _| {
        let start = || tier.compute_with("main", "main", &["--set=wal_level=logical"]);
        let mut compute = start();
        compute.sql(&[
            "create table t (i int); create publication p for table t",
            "select pg_create_logical_replication_slot('feed', 'pgoutput')",
        ]);
        for stays_connected in [false, true] {
            compute.sql(&["insert into t values (1)"]);
            let end = compute.position();
            let mut consumer = compute.program("pg_recvlogical");
            consumer.args(CONSUME).stdout(Stdio::null());
            consumer.args((!stays_connected).then(|| format!("--endpos={end}")));
            let mut consumer = consumer.spawn().unwrap();
            let is_confirmed = format!("select ({CONFIRMED}) >= '{end}'");
            // A connected consumer confirms at the latest while Postgres stops.
            let is_ready = match stays_connected {
                true => "select state = 'streaming' from pg_stat_replication",
                false => &is_confirmed,
            };
            wait_until("the consumer", || compute.sql(&[is_ready]) == "t");
            compute.stop();
            consumer.wait().unwrap();
            compute = start();
            assert_eq!(compute.sql(&[&is_confirmed]), "t", "connected: {stays_connected}");
        }
    });
}
