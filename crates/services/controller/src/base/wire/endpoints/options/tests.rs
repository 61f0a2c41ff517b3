use clap::FromArgMatches;
use serde_json::{Value, json};

use super::*;
use crate::base::wire::endpoints::policy::{self, PolicyView};

fn parse(flags: &str) -> anyhow::Result<EndpointOptions> {
    let command = EndpointOptions::augment_args(clap::Command::new("update").no_binary_name(true));
    let matches = command.try_get_matches_from(flags.split_whitespace())?;
    Ok(EndpointOptions::from_arg_matches(&matches)?)
}

fn from_flags(flags: &str) -> anyhow::Result<v1::EndpointChange> {
    parse(flags)?.into_change_from_flags()
}

fn from_json(body: &Value) -> anyhow::Result<v1::EndpointChange> {
    EndpointOptions::deserialize(body)?
        .into_change()
        .map_err(anyhow::Error::msg)
}

#[test]
fn flags_and_json_make_the_same_change_and_every_option_is_shown_again() {
    let all = json!({
        "idle_timeout_seconds": 60, "idle_policy": "park", "settings": { "work_mem": "8MB" },
        "min_memory_bytes": 1 << 29, "min_cpus": 0.25,
        "memory_bytes": 1 << 30, "cpus": 0.5, "pool_size": 20, "allowed_networks": ["10.0.0.0/8", "::1/128"],
        "custom_settings": ["app.tenant"], "admin_role": "owner",
    });
    let schema = json!(<EndpointOptions as utoipa::PartialSchema>::schema());
    let names = |object: &Value| {
        object
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(
        &names(&all) | &names(&whole_policy()),
        names(&schema["properties"]),
        "add the new option to this test"
    );
    let set = "--idle-timeout 1m --idle-policy park --set work_mem=8MB --memory 1GiB --cpus 0.5 --pool-size 20 \
               --min-memory 512MiB --min-cpus 0.25 \
               --allow 10.0.0.0/8,::1/128 --custom-settings app.tenant --admin-role owner";
    let none = json!({
        "idle_timeout_seconds": null, "memory_bytes": null, "cpus": null, "pool_size": null,
        "allowed_networks": [], "custom_settings": [], "min_memory_bytes": null, "min_cpus": null,
    });
    let remove = "--idle-timeout none --memory none --cpus none --pool-size none --allow all --custom-settings none \
                  --min-memory none --min-cpus none";
    let (mut options, mut expected) = (Options::default(), serde_json::Map::new());
    for (flags, body) in [(set, all), ("", json!({})), (remove, none)] {
        let change = from_json(&body).unwrap();
        assert_eq!(from_flags(flags).unwrap(), change);
        options = changed(options, change).unwrap();
        expected.extend(body.as_object().unwrap().clone());
        assert_eq!(
            json!(OptionsView::from(to_wire(options.clone()))),
            json!(expected)
        );
    }
}

#[test]
fn an_invalid_value_does_not_remove_a_limit() {
    for flags in [
        "--pool-size 0",
        "--pool-size",
        "--cpus NaN",
        "--cpus 0",
        "--set a",
    ] {
        assert!(from_flags(flags).is_err(), "{flags}");
    }
    for body in [
        json!({ "pool_size": 0 }),
        json!({ "cpus": 0 }),
        json!({ "set": [] }),
    ] {
        assert!(from_json(&body).is_err(), "{body}");
    }
    let all = from_json(&json!({ "allowed_networks": ["all"] })).unwrap();
    assert!(changed(Options::default(), all).is_err());
}

#[test]
fn a_change_keeps_the_rest_and_refuses_what_cannot_work() {
    let set = |name: &str, value: &str| v1::EndpointChange {
        set: [(name.to_owned(), value.to_owned())].into(),
        ..Default::default()
    };
    let network = |text: &str| v1::EndpointChange {
        allowed_networks: Some(v1::endpoint_change::List {
            items: vec![text.to_owned()],
        }),
        ..Default::default()
    };
    let first = changed(Options::default(), set("Work-Mem", "8MB")).unwrap();
    let second = changed(first, network("fd00::/8")).unwrap();
    assert_eq!(
        (second.settings["work_mem"].as_str(), second.idle_timeout_ms),
        ("8MB", 300_000)
    );
    let short = v1::EndpointChange {
        idle_timeout_ms: Some(5),
        ..Default::default()
    };
    for refused in [
        set("fsync", "off"),
        set("port", "1"),
        set("a=b", ""),
        set("work_mem", "1\n"),
        network("10.0.0.0/33"),
        network("host/8"),
        short,
        from_flags("--cpus 1 --min-cpus 2").unwrap(),
        from_flags("--memory 1GiB --min-memory 2GiB").unwrap(),
        from_flags("--min-cpus NaN").unwrap(),
        from_flags("--min-cpus 0").unwrap(),
        set("lakebed.min_memory_bytes", "much"),
    ] {
        assert!(changed(second.clone(), refused.clone()).is_err(), "{refused:?}");
    }
}

fn whole_policy() -> Value {
    json!({
        "size": "0.25x1GiB..0.5x2GiB", "maintenance_window": "23:30-02:00", "auto_move": true, "local_disk_bytes": 1 << 30,
        "hang_timeout_seconds": 8, "readers": 2, "max_lag_seconds": 5, "standby": true,
    })
}

#[test]
fn a_policy_is_set_by_flags_or_json_and_shown_again() {
    let set = "--size 0.25..0.5 --maintenance-window 23:30-2:00 --auto-move on --local-disk 1GiB --hang-timeout 8s --readers 2 --max-lag 5s --standby on";
    let remove = "--size none --maintenance-window none --auto-move off --local-disk none --hang-timeout none --readers 0 --max-lag none --standby off";
    let none = json!({
        "size": null, "maintenance_window": null, "auto_move": false, "local_disk_bytes": null,
        "hang_timeout_seconds": null, "readers": 0, "max_lag_seconds": null, "standby": false,
    });
    let apply = |(options, stored), mut given: EndpointOptions| {
        let stored = policy::changed(stored, given.take_policy().ok()?).ok()?;
        Some((changed(options, given.into_change().ok()?).ok()?, stored))
    };
    let mut present = (Options::default(), Default::default());
    for (flags, body) in [(set, whole_policy()), ("", whole_policy()), (remove, none)] {
        let by_json = apply(present.clone(), EndpointOptions::deserialize(&body).unwrap());
        present = apply(present, parse(flags).unwrap()).unwrap();
        assert_eq!(by_json.as_ref(), Some(&present));
        assert_eq!(
            json!(PolicyView::new(
                policy::to_wire(present.1),
                &to_wire(present.0.clone())
            )),
            body
        );
    }
    // The handler removes the bottom of a range.
    present.0.settings.retain(|name, _| !is_minimum(name));
    assert_eq!(present.0, Options::default());
    for flags in [
        "--size 4..1",
        "--size 1x8GiB..2x4GiB",
        "--size 0.25...5",
        "--size 1..",
        "--size 1..2 --min-cpus 1",
        "--maintenance-window 02:00-02:05",
        "--maintenance-window 25:00-02:00",
        "--maintenance-window 2-4",
        "--size 0",
        "--size NaN",
        "--size 1x1MiB",
        "--size 1 --cpus 2",
        "--local-disk 1MiB",
        "--hang-timeout 1s",
        "--max-lag 0s",
    ] {
        let applied = parse(flags).ok().and_then(|given| apply(present.clone(), given));
        assert_eq!(applied, None, "{flags}");
    }
    assert!(from_flags("--readers 1").is_err());
}
