//! Whose address `pg_hba.conf` judges.

use bytes::BytesMut;
use lakebed_pgtest::Installation;
use lakebed_pgwire::frontend;

use super::pooling::{DIRECT, hosted, port};
use super::rig::{Raw, assert_has};

const RULES: &str =
    "local all all reject\nhost all postgres 127.0.0.1/32 trust\nhostssl all all 192.0.2.0/24 trust
hostnossl all app 2001:db8::/32 scram-sha-256\n";

#[test]
fn only_a_gateway_or_a_password_vouches_for_an_address() {
    let all = match lakebed_pgtest::is_full_run() {
        true => Installation::every_major(),
        false => vec![Installation::newest()],
    };
    for postgres in all {
        let cluster = hosted(&postgres);
        let log_in = |port, role, origin| {
            let mut packet = BytesMut::new();
            // Postgres reads a packet of this length in two parts.
            let padding = "x".repeat(9000);
            frontend::startup(
                &mut packet,
                &[
                    ("_pq_.lakebed_origin", origin),
                    ("user", role),
                    ("database", "postgres"),
                    ("app.padding", &padding),
                ],
            );
            Raw::open(port, &packet).responses()
        };
        let file = cluster.path("rules");
        std::fs::write(&file, RULES).unwrap();
        cluster.sql(DIRECT, "create role other login");
        cluster.run(&["endpoint", "suspend", DIRECT, "--force"]);
        cluster.run(&["config", "hba", "acme/main", file.to_str().unwrap()]);
        let compute = || cluster.sql(DIRECT, "show port").parse().unwrap();
        assert_has(
            &log_in(compute(), "app", "192.0.2.7 tls"),
            "for host \"127.0.0.1\"",
        );

        cluster.update(DIRECT, &["--set=lakebed.hba_sees_clients=on"]);
        cluster.run(&["endpoint", "restart", DIRECT]);
        for (role, origin, expected) in [
            ("app", "192.0.2.7 tls", "R K Z"),
            ("app", "2001:db8::7 plain", "R K Z"),
            (
                "app",
                "192.0.2.7 plain",
                "[28000 no pg_hba.conf entry for host \"192.0.2.7\"",
            ),
            ("app", "2001:db8::7 tls", "[28000 no pg_hba.conf entry"),
            ("other", "192.0.2.7 tls", "[28P01"),
        ] {
            let responses = log_in(compute(), role, origin);
            assert!(responses.starts_with(expected), "{role} {origin}: {responses}");
        }
        assert_has(
            &log_in(port(&cluster), "app", "192.0.2.7 tls"),
            "for host \"127.0.0.1\"",
        );
        // The agent needs no rule.
        cluster.run(&["endpoint", "password", DIRECT]);
    }
}
