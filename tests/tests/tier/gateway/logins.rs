//! Who is admitted, and who may wake an endpoint.

use lakebed_pgtest::Installation;
use serde_json::json;

use super::rig::{Rig, assert_has};

#[test]
fn the_trust_of_a_compute_admits_only_clients_on_its_own_loopback() {
    let rig = Rig::start();
    let gateway = rig.gateway(json!({}));
    gateway.connect("").unwrap();
    // A wrong password, no password, a missing role and one that cannot be checked all look alike.
    for user in ["app", "postgres", "nobody", "old"] {
        let refusal = gateway.refusal(&format!("user={user} password=wrong application_name=unverified"));
        assert_has(
            &refusal,
            &format!("28P01 password authentication failed for user \"{user}\""),
        );
        assert_has(&refusal, "`lakebed endpoint password dev`");
    }
    rig.script.state().is_blind = true;
    let refusal = gateway.refusal("user=postgres application_name=unverified");
    assert_has(
        &refusal,
        "28000 the gateway cannot authenticate user \"postgres\"",
    );
    assert_has(&refusal, "`lakebed endpoint password dev`");
    // No backend got the settings of a client that was not authenticated.
    gateway.refusal("application_name=unverified");
    rig.script.state().is_blind = false;
    gateway.connect("application_name=verified").unwrap();
    assert_has(&rig.cluster.log(), "application_name=verified");
    assert!(!rig.cluster.log().contains("unverified"));

    let trusting = rig.gateway(json!({"trust_loopback": true}));
    trusting.connect("user=postgres password=wrong").unwrap();
    rig.script.suspend();
    rig.script.state().is_remote = true;
    assert_has(&trusting.refusal("user=postgres"), "28P01");
    trusting.connect("").unwrap();
}

#[test]
fn challenges_of_postgres_are_answered_or_relayed() {
    let hba = "host template1 all 127.0.0.1/32 password\nhost all all 127.0.0.1/32 md5";
    let rig = Rig::start_with(&Installation::default_15(), hba);
    for (config, is_blind) in [
        (json!({}), false),
        (json!({"trust_loopback": true}), false),
        (json!({}), true),
    ] {
        rig.script.state().is_blind = is_blind;
        let gateway = rig.gateway(config);
        for who in ["user=app", "user=old", "user=old dbname=template1@dev"] {
            assert_eq!(
                gateway.psql(&format!("{who} options=-cwork_mem=7MB"), "show work_mem"),
                "7MB",
                "{who}"
            );
            assert_has(&gateway.refusal(&format!("{who} password=wrong")), "28P01");
        }
        assert_has(&gateway.refusal("user=nobody"), "28P01");
    }
    rig.script.state().is_blind = false;
    let gateway = rig.gateway(json!({"auth_failures_per_minute": 2}));
    assert_has(&gateway.refusal("dbname=template1@dev"), "Use scram-sha-256");
    assert_has(&gateway.refusal("password=wrong"), "28P01");
    assert_has(&gateway.refusal("password=wrong"), "28P01");
    gateway.connect("user=old").unwrap();
    assert_has(
        &gateway.refusal(""),
        "53300 too many failed logins from 127.0.0.1",
    );
}

#[test]
fn a_user_name_selects_the_endpoint_only_if_nothing_else_does() {
    let rig = Rig::start_with(&Installation::default_15(), "host all all 127.0.0.1/32 md5");
    rig.cluster.sql("create role \"app@dev\" login password 'secret'");
    let (plain, with_default) = (
        rig.gateway(json!({})),
        rig.gateway(json!({"default_endpoint": "dev"})),
    );
    // The gateway verifies SCRAM itself, or relays it.
    for is_blind in [false, true] {
        rig.script.state().is_blind = is_blind;
        for (gateway, login, role) in [
            (&plain, "user=app@dev dbname=postgres", "app"),
            (&plain, "user=app@dev@dev dbname=postgres", "app@dev"),
            (&plain, "user=app@dev dbname=postgres@dev", "app@dev"),
            (&with_default, "user=app@dev dbname=postgres", "app@dev"),
        ] {
            assert_eq!(gateway.psql(login, "select session_user"), role, "{login}");
        }
        assert_has(
            &plain.refusal("user=app@dev dbname=postgres password=wrong"),
            "28P01",
        );
        assert_has(
            &plain.refusal("user=old@dev dbname=postgres"),
            "an MD5 password cannot",
        );
    }
}

#[test]
fn clients_are_checked_before_a_wake_and_again_after_it() {
    let rig = Rig::start();
    let (script, gateway) = (
        &rig.script,
        rig.gateway(json!({"unverified_wakes_per_minute": 2})),
    );
    let attaches = || script.state().attaches;
    script.configure(|options| options.allowed_networks = vec!["192.0.2.0/24".to_owned()]);
    assert_has(
        &gateway.refusal(""),
        "28000 endpoint \"dev\" does not allow connections from 127.0.0.1",
    );
    assert_eq!(attaches(), 0);
    script.configure(|options| options.allowed_networks.push("127.0.0.0/8".to_owned()));
    gateway.connect("").unwrap();
    script.suspend();

    // The snapshot is stale: the old password passes it, and fails after the wake.
    rig.cluster.sql("alter role app password 'second'");
    assert_has(&gateway.refusal(""), "28P01");
    assert_eq!(attaches(), 2);
    script.suspend();
    // The new password fails it, and causes the wake that replaces it.
    rig.cluster.sql("alter role app password 'third'");
    assert_has(&gateway.refusal("password=third"), "28P01");
    assert_eq!(attaches(), 3);
    gateway.connect("password=third").unwrap();
    script.suspend();
    assert_has(&gateway.refusal("password=wrong"), "28P01");
    assert_eq!(attaches(), 3);

    for _ in 0..2 {
        assert_has(&gateway.refusal("user=nobody"), "28P01");
        script.suspend();
    }
    assert_has(&gateway.refusal("user=nobody"), "woken too often");
    assert_eq!(attaches(), 5);
    gateway.connect("password=third").unwrap();
}
