//! Endpoints between the schema and the domain.

use std::net::IpAddr;

use lakebed_pgconf::{canonical, managed};
use lakebed_placement::endpoint::{EndpointName, IdlePolicy, InvalidEndpointName, Located, Mode, Options};
use lakebed_proto::{convert, v1};
use tonic::Status;

use crate::handover;

const MAX_ITEMS: usize = 100;
const MAX_VALUE_BYTES: usize = 1024;
const MAX_IDLE_TIMEOUT_MS: u64 = 30 * 86_400_000;
const MIN_MEMORY_BYTES: u64 = 64 << 20;

/// An endpoint name from a request.
pub fn name(text: &str) -> Result<EndpointName, Status> {
    text.parse()
        .map_err(|error: InvalidEndpointName| Status::invalid_argument(error.to_string()))
}

/// What the state says of an endpoint.
pub fn info(found: Located<'_>, branch: Option<&lakebed_placement::Name>) -> v1::EndpointInfo {
    let (endpoint, options) = (found.endpoint, found.endpoint.options());
    let (mode, lsn) = match endpoint.mode {
        Mode::Primary => (v1::EndpointMode::Primary, 0),
        Mode::Replica => (v1::EndpointMode::Replica, 0),
        Mode::Fixed(lsn) => (v1::EndpointMode::Fixed, lsn.0),
    };
    let idle_policy = match options.idle_policy {
        IdlePolicy::Close => v1::IdlePolicy::Close,
        IdlePolicy::Keep => v1::IdlePolicy::Keep,
        IdlePolicy::Park => v1::IdlePolicy::Park,
    };
    let lake = found.lake.filter(|_| endpoint.mode == Mode::Primary);
    let lake_slots = lake.and_then(|lake| {
        Some(v1::LakeSlots {
            max_wal_bytes: lake
                .slots(found.tenant.0, found.timeline.0)?
                .into_iter()
                .collect(),
            next_job: lake.last_id.saturating_add(1),
        })
    });
    v1::EndpointInfo {
        lake_slots,
        name: found.name.to_string(),
        id: endpoint.id,
        tenant_name: found.tenant.1.name.to_string(),
        branch: branch.map(ToString::to_string).unwrap_or_default(),
        timeline: Some(convert::timeline_ref(found.tenant.0, found.timeline.0)),
        mode: mode.into(),
        lsn,
        options: Some(v1::EndpointOptions {
            idle_timeout_ms: options.idle_timeout_ms,
            idle_policy: idle_policy.into(),
            settings: handover::visible_settings(found).into_iter().collect(),
            memory_bytes: options.memory_bytes,
            cpu_millis: options.cpu_millis,
            pool_size: options.pool_size,
            allowed_networks: options.allowed_networks,
            custom_settings: options.custom_settings,
            admin_role: options.admin_role,
        }),
        generation: endpoint.generation,
        agent: endpoint
            .agent
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        ..Default::default()
    }
}

/// `options` after a change, if the result is valid.
pub fn changed(mut options: Options, change: v1::EndpointChange) -> Result<Options, Status> {
    options.idle_policy = match v1::IdlePolicy::try_from(change.idle_policy) {
        Ok(v1::IdlePolicy::Unspecified) => options.idle_policy,
        Ok(v1::IdlePolicy::Close) => IdlePolicy::Close,
        Ok(v1::IdlePolicy::Keep) => IdlePolicy::Keep,
        Ok(v1::IdlePolicy::Park) => IdlePolicy::Park,
        Err(_) => {
            return Err(Status::invalid_argument(
                "the idle policy must be close, keep or park",
            ));
        }
    };
    options.idle_timeout_ms = change.idle_timeout_ms.unwrap_or(options.idle_timeout_ms);
    options.memory_bytes = change.memory_bytes.unwrap_or(options.memory_bytes);
    options.cpu_millis = change.cpu_millis.unwrap_or(options.cpu_millis);
    options.pool_size = change.pool_size.unwrap_or(options.pool_size);
    options.admin_role = change.admin_role.unwrap_or(options.admin_role);
    options.allowed_networks = change
        .allowed_networks
        .map_or(options.allowed_networks, |list| list.items);
    options.custom_settings = change
        .custom_settings
        .map_or(options.custom_settings, |list| list.items);
    if change
        .set
        .keys()
        .chain(&change.unset)
        .any(|name| handover::is_reserved(&canonical(name)))
    {
        return Err(Status::invalid_argument(
            "lakebed.handover_* and lakebed.passwords_from are reserved for resets and restores",
        ));
    }
    for name in &change.unset {
        options.settings.remove(&canonical(name));
    }
    options.settings.extend(
        change
            .set
            .into_iter()
            .map(|(name, value)| (canonical(&name), value)),
    );
    check(&options).map_err(Status::invalid_argument)?;
    Ok(options)
}

fn check(options: &Options) -> Result<(), String> {
    let lists = [
        options
            .settings
            .keys()
            .filter(|name| !handover::is_reserved(name))
            .count(),
        options.allowed_networks.len(),
        options.custom_settings.len(),
    ];
    let rules = [
        (
            options.idle_timeout_ms == 0 || (1000..=MAX_IDLE_TIMEOUT_MS).contains(&options.idle_timeout_ms),
            "the idle timeout must be between 1 second and 30 days, or none",
        ),
        (
            options.memory_bytes == 0 || (MIN_MEMORY_BYTES..=1 << 50).contains(&options.memory_bytes),
            "the memory limit must be between 64 MiB and 1 PiB, or none",
        ),
        (
            options.cpu_millis == 0 || (10..=4_096_000).contains(&options.cpu_millis),
            "the processor limit must be between 0.01 and 4096, or none",
        ),
        (options.pool_size <= 10_000, "the pool size must be at most 10000"),
        (
            (1..=63).contains(&options.admin_role.len()) && !options.admin_role.contains(char::is_control),
            "the admin role must have 1 to 63 bytes and no control characters",
        ),
        (
            lists.iter().all(|length| *length <= MAX_ITEMS),
            "an endpoint has at most 100 settings, networks and custom settings each",
        ),
    ];
    if let Some((_, rule)) = rules.iter().find(|(holds, _)| !holds) {
        return Err((*rule).to_owned());
    }
    let shown = |text: &str| format!("{:?}", text.chars().take(64).collect::<String>());
    if let Some(network) = options
        .allowed_networks
        .iter()
        .find(|network| !is_network(network))
    {
        return Err(format!(
            "{} is not a network: expected an address with a prefix length, such as 10.0.0.0/8",
            shown(network)
        ));
    }
    if let Some(name) = options
        .custom_settings
        .iter()
        .find(|name| !is_setting(name) || !name.contains('.'))
    {
        return Err(format!(
            "{} is not the name of a custom setting, such as app.tenant",
            shown(name)
        ));
    }
    for (name, value) in &options.settings {
        if !is_setting(name) {
            return Err(format!("{} is not the name of a Postgres setting", shown(name)));
        }
        if value.len() > MAX_VALUE_BYTES || value.contains(char::is_control) {
            return Err(format!(
                "the value of {name} has control characters or more than {MAX_VALUE_BYTES} bytes"
            ));
        }
        let refusal = match name.as_str() {
            "full_page_writes" => Some("use ALTER SYSTEM for it"),
            _ => managed::find(name)
                .filter(|managed| !managed.accepts(value))
                .map(|managed| managed.reason),
        };
        if let Some(reason) = refusal {
            return Err(format!("{name} = {} is refused: {reason}", shown(value)));
        }
    }
    Ok(())
}

fn is_setting(name: &str) -> bool {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    name.len() <= 127 && name.split('.').all(is_word)
}

fn is_network(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else {
        return false;
    };
    let length = length
        .parse::<u8>()
        .ok()
        .filter(|parsed| parsed.to_string() == length);
    matches!(
        (address.parse(), length),
        (Ok(IpAddr::V4(_)), Some(..=32)) | (Ok(IpAddr::V6(_)), Some(..=128))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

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
        ] {
            assert!(changed(second.clone(), refused.clone()).is_err(), "{refused:?}");
        }
    }
}
