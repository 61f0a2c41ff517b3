use lakebed_pgtest::{Cluster, free_port};
use lakebed_proto::v1;

use super::settings::{Setting, differences};
use super::*;
use crate::source::Source;

fn names(findings: &[FollowerFinding], severity: Severity) -> Vec<&str> {
    let found = findings.iter().filter(|it| it.severity() == severity);
    found.map(|it| it.check.as_str()).collect()
}

#[tokio::test]
async fn each_obstacle_is_named_with_its_fix() {
    let (mut cluster, port) = (Cluster::init(), free_port());
    cluster.start_on(
        port,
        &[
            "fsync=off",
            "max_replication_slots=2",
            "work_mem=8MB",
            "lock_timeout=1min",
            "jit=off",
        ],
    );
    let as_role = |role: &str, port: u16| {
        Source::from(
            format!("user={role} port={port}")
                .parse::<lakebed_pgwire::Hosts>()
                .unwrap(),
        )
    };
    let feed = v1::Feed {
        options: Some(v1::FollowerOptions {
            slot: "taken".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let host = Host {
        pg_bin: vec![cluster.installation().bin_dir.clone()],
        owner: lakebed_fs::owner::owner_of("postgres").unwrap(),
    };
    let check = async |role, port| source(&as_role(role, port), &feed, &host).await;

    assert_eq!(
        names(&check("keeper", free_port()).await.findings, Severity::Error),
        ["connection"]
    );
    assert_eq!(
        names(&check("keeper", port).await.findings, Severity::Error),
        ["login"]
    );
    cluster.sql("create role keeper login");
    for expected in ["rights", "retention", "settings"] {
        let worst = check("keeper", port).await.findings.remove(0);
        assert_eq!(worst.check, expected, "{worst:?}");
        for statement in worst.fix.lines().next().unwrap().split(';') {
            cluster.sql(statement);
        }
        while expected == "retention" && cluster.sql("show max_slot_wal_keep_size") == "-1" {}
    }
    let passed = check("keeper", port).await;
    assert_eq!(passed.findings[0].severity(), Severity::Note, "{passed:?}");
    assert!(passed.admin_role == "postgres" && passed.data_bytes > 1 << 20);

    // The catalogs of a source on another operating system.
    cluster.sql(
        "select pg_create_physical_replication_slot('taken');
         set allow_in_place_tablespaces = on; create tablespace inside location '';
         create extension tcn; create extension lo;
         update pg_extension set extname = 'exotic' where extname = 'tcn';
         update pg_proc set probin = '$libdir/exotic' where probin = '$libdir/tcn';
         create collation older (provider = icu, locale = 'de', version = '1.2');
         create collation same (provider = icu, locale = 'fr');
         create collation rare (locale = 'C.UTF-8');
         create unlogged table carts (a text collate older, b text collate same, c text collate rare);
         update pg_collation set collcollate = 'C.missing', collversion = '2.17' where collname = 'rare'",
    );
    let found = check("postgres", port).await.findings;
    assert_eq!(
        names(&found, Severity::Error),
        [
            "slot",
            "slots",
            "tablespaces",
            "locales",
            "extensions",
            "libraries"
        ],
        "{found:#?}"
    );
    assert!(found[4].message.ends_with(": exotic"), "{found:#?}");
    assert!(
        found[6].message.contains("instead of 1.2") && !found[6].message.contains("fr ("),
        "{found:#?}"
    );

    let keeper = as_role("keeper", port);
    let left = promotion(&keeper, &v1::Feed::default(), &[]).await;
    assert_eq!(
        names(&left, Severity::Warning),
        ["unlogged", "slots", "source"],
        "{left:#?}"
    );
    assert!(left[0].message.ends_with("public.carts in postgres"));

    let mut sql = Sql::open(&keeper.addresses()[0], "postgres").await.unwrap();
    let stored = [
        ("work_mem", "8192"),
        ("lock_timeout", "60 s"),
        ("jit", "false"),
        ("geqo", "off"),
    ];
    let stored = stored
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    let found = format!(
        "{:?}",
        differences(&sql.get(Setting::query()).await.unwrap(), &stored)
    );
    assert!(
        found.contains("'geqo=on'") && found.contains("'max_slot_wal_keep_size=10GB'"),
        "{found}"
    );
    for same in ["'work_mem", "'lock_timeout", "'jit", "'port", "'fsync"] {
        assert!(!found.contains(same), "{found}");
    }
}
