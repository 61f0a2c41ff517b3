//! The options of an endpoint, from a flag or JSON field to the stored value and back.
//!
//! ```text
//! flags, JSON ─► EndpointOptions ─► v1::EndpointChange ─► changed ─► Options (stored)
//! text, JSON  ◄─ OptionsView     ◄─ v1::EndpointOptions ◄─ to_wire ◄────┘
//! ```
//!
//! The newer options form the endpoint's [`policy`](super::policy).
//!
//! Messages and stored options are built without `..`, so that the compiler points out where a new option is missing.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::str::FromStr;

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};
use indicatif::HumanBytes;
use lakebed_controller_core::hidden_settings::Minimum;
use lakebed_controller_core::operations::compat::is_reserved;
use lakebed_input::{Bound, Bytes, Seconds, retention_text};
use lakebed_pgconf::{canonical, managed};
use lakebed_placement::endpoint::{self as stored, Options};
use lakebed_proto::resources::{Resources, is_minimum};
use lakebed_proto::v1::{self, endpoint_change::List};
use serde::{Deserialize, Serialize};
use tonic::Status;
use utoipa::ToSchema;

use super::size::Size;
use super::window::Window;
use crate::base::wire::fields::{positive, present};

const MAX_ITEMS: usize = 100;

const MAX_VALUE_BYTES: usize = 1024;

const MAX_IDLE_TIMEOUT_MS: u64 = 30 * 86_400_000;

const LOWEST_MEMORY_LIMIT: u64 = 64 << 20;

/// None for `none` in a flag and null in JSON. Without the alias, clap would make the flag's value optional.
type Limit<T> = Option<T>;

/// Options of an endpoint. Those that are left out stay as they are; null removes a timeout, limit, pooler or setting.
// A field's comment goes into the OpenAPI document, and its `help` into `--help`.
#[derive(Args, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EndpointOptions {
    #[arg(long = "idle-timeout", value_name = "DURATION", value_parser = limit(|Seconds(seconds)| seconds))]
    #[arg(help = "Suspend it after this long without activity, or `none` to keep it running. Initially 5m")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    idle_timeout_seconds: Option<Limit<u64>>,
    #[arg(long, value_name = "POLICY")]
    #[arg(help = "What a suspension does to idle connections without session state. Initially `close`")]
    idle_policy: Option<IdlePolicy>,
    #[arg(long, value_name = "NAME=VALUE", help = "Postgres setting; repeatable")]
    #[serde(skip)]
    set: Vec<String>,
    /// Postgres settings, applied at the next start.
    #[arg(skip)]
    #[serde(default)]
    settings: BTreeMap<String, Option<String>>,
    /// Limit on memory and swap together. Applied to a running compute.
    #[arg(long = "memory", value_name = "SIZE", value_parser = limit(|Bytes(bytes)| bytes))]
    #[arg(help = "Memory limit of its compute, such as 4GiB, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    memory_bytes: Option<Limit<u64>>,
    /// Applied to a running compute.
    #[arg(long, value_name = "N", value_parser = limit(|cpus: f64| cpus))]
    #[arg(help = "Processor limit of its compute, such as 0.5 or 4, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<f64>, minimum = 0.01)]
    cpus: Option<Limit<f64>>,
    /// Reserved on its agent while it runs.
    #[arg(long = "min-memory", value_name = "SIZE", value_parser = limit(|Bytes(bytes)| bytes))]
    #[arg(help = "Memory that is reserved for its compute, such as 1GiB, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    min_memory_bytes: Option<Limit<u64>>,
    /// Reserved on its agent while it runs.
    #[arg(long, value_name = "N", value_parser = limit(|cpus: f64| cpus))]
    #[arg(help = "Processors that are reserved for its compute, such as 0.25, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<f64>, minimum = 0.01)]
    min_cpus: Option<Limit<f64>>,
    /// Pooled backends for each role and database.
    #[arg(long, value_name = "N", value_parser = limit(NonZeroU32::get))]
    #[arg(help = "Pool connections on this many backends for each role and database, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u32>, minimum = 1)]
    pool_size: Option<Limit<u32>>,
    /// CIDR blocks that clients may come from; empty for all.
    #[arg(long = "allow", value_delimiter = ',', value_name = "CIDR,...")]
    #[arg(help = "Networks that clients may come from, such as 10.0.0.0/8, or `all`. Replaces the list")]
    allowed_networks: Option<Vec<String>>,
    /// Only stored: parking restores all custom settings.
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    #[arg(help = "Not needed: parking restores all custom settings. The list, or `none`, is only stored")]
    custom_settings: Option<Vec<String>>,
    /// The superuser as which the agent logs in.
    #[arg(long, value_name = "ROLE")]
    #[arg(help = "Superuser as which the agent checks sessions and passwords. Initially `postgres`")]
    admin_role: Option<String>,
    /// Sets `cpus` and `memory_bytes`, and derives Postgres settings from them: `2` (with 4 GiB for each CPU) or `2x16GiB`.
    /// A range such as `0.25..4` also sets the minimums, and the reservation then follows the demand.
    #[arg(long, value_name = "CPUS[xMEMORY]", value_parser = limit(|size: Size| size))]
    #[arg(
        help = "Limits, and Postgres settings to match: 2 (2 CPUs, 8GiB), 2x16GiB, a range such as 0.25..4, or `none`"
    )]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>, example = "2")]
    size: Option<Limit<Size>>,
    /// Whether it is handed over to another agent when its host is overloaded.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    #[arg(help = "Hand it over to another agent when its host is overloaded. Initially off")]
    auto_move: Option<bool>,
    /// The time of each day, in UTC, at which automatic handovers may begin.
    #[arg(long, value_name = "HH:MM-HH:MM", value_parser = limit(|window: Window| window))]
    #[arg(help = "Begin automatic handovers only between these times in UTC, or `none`. Initially any time")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>, example = "02:00-04:00")]
    maintenance_window: Option<Limit<Window>>,
    /// Limit on its compute's local files, including unlogged tables and temporary files.
    #[arg(long = "local-disk", value_name = "SIZE", value_parser = limit(|Bytes(bytes)| bytes))]
    #[arg(help = "Limit on its compute's local files, such as 20GiB, or `none`")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    local_disk_bytes: Option<Limit<u64>>,
    /// A compute that hangs for this long is replaced.
    #[arg(long = "hang-timeout", value_name = "DURATION", value_parser = limit(|Seconds(seconds)| seconds))]
    #[arg(help = "Replace its compute if that hangs for this long, or `none`. Initially 20s")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 2)]
    hang_timeout_seconds: Option<Limit<u64>>,
    /// Of a primary: another agent keeps a warm cache for a fast failover. It removes the idle timeout, and gives the tenant secondaries.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    #[arg(help = "Keep it always on, with a warm cache on another agent for a fast failover. Initially off")]
    standby: Option<bool>,
    /// Of a primary: the number of replicas behind its read-only connection string.
    #[arg(long, value_name = "N")]
    #[arg(help = "Keep this many replicas behind a primary's read-only connection string. Initially 0")]
    #[schema(maximum = 16)]
    readers: Option<u32>,
    /// Of a primary: a reader that is further behind gets no new sessions.
    #[arg(long = "max-lag", value_name = "DURATION", value_parser = limit(|Seconds(seconds)| seconds))]
    #[arg(help = "Give no new sessions to a reader that is further behind, or `none`. Initially 10s")]
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    max_lag_seconds: Option<Limit<u64>>,
}

/// What a suspension does to idle connections without session state.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum IdlePolicy {
    /// Close them with an error.
    Close,
    /// Stay awake while any connection is open.
    Keep,
    /// Keep them open at the gateway, and wake at their next message.
    Park,
}

/// Parses a flag's value as a `T`, or `none`.
fn limit<T: FromStr, N>(number: fn(T) -> N) -> impl Clone + Fn(&str) -> Result<Limit<N>, T::Err> {
    move |text| Ok(text.parse::<Bound<T>>()?.some().map(number))
}

impl EndpointOptions {
    /// Removes the options that belong to the endpoint's policy. Call it before converting the rest.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn take_policy(&mut self) -> Result<v1::EndpointPolicyChange, String> {
        let mut policy = v1::EndpointPolicyChange::default();
        if let Some(size) = self.size.take() {
            if self.cpus.is_some() || self.memory_bytes.is_some() {
                return Err(
                    "a size sets the processor and memory limits; give a size, such as 2x16GiB, or those limits".to_owned(),
                );
            }
            policy.sized = Some(size.is_some());
            self.cpus = Some(size.map(|Size(size)| size.top[0] as f64 / 1000.0));
            self.memory_bytes = Some(size.map(|Size(size)| size.top[1]));
            if let Some([cpu_millis, bytes]) = size.and_then(|Size(size)| size.bottom) {
                if self.min_cpus.is_some() || self.min_memory_bytes.is_some() {
                    return Err(
                        "a range of sizes sets the minimums; give a range or those minimums".to_owned(),
                    );
                }
                policy.autosize = Some(true);
                (self.min_cpus, self.min_memory_bytes) =
                    (Some(Some(cpu_millis as f64 / 1000.0)), Some(Some(bytes)));
            }
        }
        let window = self.maintenance_window.take();
        policy.maintenance_window = window.map(|window| window.map(Window::to_wire).unwrap_or_default());
        let take = |name, given: &mut Option<Limit<u64>>, unit| {
            let scale = |limit| positive(name, limit).map(|value: u64| value.saturating_mul(unit));
            given.take().map(scale).transpose()
        };
        policy.hang_timeout_ms = take("hang_timeout_seconds", &mut self.hang_timeout_seconds, 1000)?;
        policy.max_lag_ms = take("max_lag_seconds", &mut self.max_lag_seconds, 1000)?;
        policy.local_disk_bytes = take("local_disk_bytes", &mut self.local_disk_bytes, 1)?;
        policy.standby = self.standby.take();
        (policy.auto_move, policy.readers) = (self.auto_move.take(), self.readers.take());
        Ok(policy)
    }

    /// The request for options that were parsed from a command line.
    ///
    /// # Errors
    /// A flag has an invalid value.
    pub fn into_change_from_flags(mut self) -> anyhow::Result<v1::EndpointChange> {
        anyhow::ensure!(
            self.cpus.flatten().is_none_or(|cpus| cpus >= 0.01),
            "--cpus must be at least 0.01, or `none`"
        );
        for setting in &self.set {
            let Some((name, value)) = setting.split_once('=') else {
                anyhow::bail!("--set {setting}: expected NAME=VALUE");
            };
            self.settings
                .insert(name.trim().to_owned(), Some(value.trim().to_owned()));
        }
        let list = |items: Vec<String>, empty: &str| match items == [empty] {
            true => Vec::new(),
            false => items.iter().map(|item| item.trim().to_owned()).collect(),
        };
        self.allowed_networks = self.allowed_networks.map(|items| list(items, "all"));
        self.custom_settings = self.custom_settings.map(|items| list(items, "none"));
        self.into_change().map_err(anyhow::Error::msg)
    }

    pub(crate) fn into_change(mut self) -> Result<v1::EndpointChange, String> {
        if self.take_policy()? != Default::default() {
            return Err("this request cannot change the endpoint's policy".to_owned());
        }
        if self.cpus.flatten().is_some_and(|cpus| cpus < 0.01) {
            return Err("`cpus` must be at least 0.01".to_owned());
        }
        let min_millis = self
            .min_cpus
            .map(|limit| limit.map(|cpus| (cpus * 1000.0).round() as u64));
        for (part, change) in [
            (Minimum::CpuMillis, min_millis),
            (Minimum::MemoryBytes, self.min_memory_bytes),
        ] {
            self.settings.extend(change.map(|amount| part.encode(amount)));
        }
        let seconds = self
            .idle_timeout_seconds
            .map(|limit| positive("idle_timeout_seconds", limit))
            .transpose()?;
        let idle_policy = match self.idle_policy {
            None => v1::IdlePolicy::Unspecified,
            Some(IdlePolicy::Close) => v1::IdlePolicy::Close,
            Some(IdlePolicy::Keep) => v1::IdlePolicy::Keep,
            Some(IdlePolicy::Park) => v1::IdlePolicy::Park,
        };
        let unset = self.settings.iter().filter(|(_, value)| value.is_none());
        Ok(v1::EndpointChange {
            idle_timeout_ms: seconds.map(|seconds| seconds.saturating_mul(1000)),
            idle_policy: idle_policy.into(),
            unset: unset.map(|(name, _)| name.clone()).collect(),
            set: self
                .settings
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .collect(),
            memory_bytes: self
                .memory_bytes
                .map(|limit| positive("memory_bytes", limit))
                .transpose()?,
            cpu_millis: self
                .cpus
                .map(|cpus| cpus.map_or(0, |cpus| (cpus * 1000.0).round() as u32)),
            pool_size: self
                .pool_size
                .map(|limit| positive("pool_size", limit))
                .transpose()?,
            allowed_networks: self.allowed_networks.map(|items| List { items }),
            custom_settings: self.custom_settings.map(|items| List { items }),
            admin_role: self.admin_role,
        })
    }
}

/// The options that an endpoint has.
#[derive(Serialize, ToSchema)]
pub struct OptionsView {
    /// Null if it is always on.
    idle_timeout_seconds: Option<u64>,
    /// `close`, `keep` or `park`.
    idle_policy: String,
    settings: BTreeMap<String, String>,
    memory_bytes: Option<u64>,
    cpus: Option<f64>,
    min_memory_bytes: Option<u64>,
    min_cpus: Option<f64>,
    pool_size: Option<u32>,
    allowed_networks: Vec<String>,
    custom_settings: Vec<String>,
    admin_role: String,
}

impl From<v1::EndpointOptions> for OptionsView {
    fn from(mut options: v1::EndpointOptions) -> OptionsView {
        let minimum = Resources::minimum(|name| options.settings.get(name));
        options.settings.retain(|name, _| !is_minimum(name));
        OptionsView {
            idle_timeout_seconds: (options.idle_timeout_ms != 0)
                .then_some(options.idle_timeout_ms.div_ceil(1000)),
            idle_policy: options
                .idle_policy()
                .as_str_name()
                .trim_start_matches("IDLE_POLICY_")
                .to_lowercase(),
            settings: options.settings.into_iter().collect(),
            memory_bytes: (options.memory_bytes != 0).then_some(options.memory_bytes),
            cpus: (options.cpu_millis != 0).then_some(f64::from(options.cpu_millis) / 1000.0),
            min_memory_bytes: (minimum.memory_bytes != 0).then_some(minimum.memory_bytes),
            min_cpus: (minimum.cpu_millis != 0).then_some(minimum.cpu_millis as f64 / 1000.0),
            pool_size: (options.pool_size != 0).then_some(options.pool_size),
            allowed_networks: options.allowed_networks,
            custom_settings: options.custom_settings,
            admin_role: options.admin_role,
        }
    }
}

impl OptionsView {
    pub fn idle_timeout(&self) -> String {
        match self.idle_timeout_seconds {
            None => "none".to_owned(),
            seconds => retention_text(seconds, None),
        }
    }

    /// The lines of `lakebed endpoint show`.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        fn text(value: Option<impl ToString>) -> String {
            value.map(|value| value.to_string()).unwrap_or_default()
        }
        let settings = self.settings.iter();
        let settings: Vec<_> = settings.map(|(name, value)| format!("{name}={value}")).collect();
        let idle = format!("{}, policy {}", self.idle_timeout(), self.idle_policy);
        vec![
            ("idle timeout", idle),
            ("settings", settings.join(", ")),
            ("memory", text(self.memory_bytes.map(HumanBytes))),
            ("cpus", text(self.cpus.map(|cpus| format!("{cpus:?}")))),
            ("min memory", text(self.min_memory_bytes.map(HumanBytes))),
            ("min cpus", text(self.min_cpus.map(|cpus| format!("{cpus:?}")))),
            ("pool size", text(self.pool_size)),
            ("allowed networks", self.allowed_networks.join(", ")),
            ("custom settings", self.custom_settings.join(", ")),
        ]
    }
}

pub(super) fn to_wire(options: Options) -> v1::EndpointOptions {
    let idle_policy = match options.idle_policy {
        stored::IdlePolicy::Close => v1::IdlePolicy::Close,
        stored::IdlePolicy::Keep => v1::IdlePolicy::Keep,
        stored::IdlePolicy::Park => v1::IdlePolicy::Park,
    };
    v1::EndpointOptions {
        idle_timeout_ms: options.idle_timeout_ms,
        idle_policy: idle_policy.into(),
        settings: options.settings.into_iter().collect(),
        memory_bytes: options.memory_bytes,
        cpu_millis: options.cpu_millis,
        pool_size: options.pool_size,
        allowed_networks: options.allowed_networks,
        custom_settings: options.custom_settings,
        admin_role: options.admin_role,
    }
}

/// `options` after a change, if the result is valid.
pub fn changed(mut options: Options, change: v1::EndpointChange) -> Result<Options, Status> {
    let idle_policy = match v1::IdlePolicy::try_from(change.idle_policy) {
        Ok(v1::IdlePolicy::Unspecified) => options.idle_policy,
        Ok(v1::IdlePolicy::Close) => stored::IdlePolicy::Close,
        Ok(v1::IdlePolicy::Keep) => stored::IdlePolicy::Keep,
        Ok(v1::IdlePolicy::Park) => stored::IdlePolicy::Park,
        Err(_) => {
            return Err(Status::invalid_argument(
                "the idle policy must be close, keep or park",
            ));
        }
    };
    if change
        .set
        .keys()
        .chain(&change.unset)
        .any(|name| is_reserved(&canonical(name)))
    {
        return Err(Status::invalid_argument(
            "lakebed.handover_*, lakebed.previous_* and lakebed.passwords_from are reserved for resets and restores",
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
    let options = Options {
        idle_policy,
        settings: options.settings,
        idle_timeout_ms: change.idle_timeout_ms.unwrap_or(options.idle_timeout_ms),
        memory_bytes: change.memory_bytes.unwrap_or(options.memory_bytes),
        cpu_millis: change.cpu_millis.unwrap_or(options.cpu_millis),
        pool_size: change.pool_size.unwrap_or(options.pool_size),
        admin_role: change.admin_role.unwrap_or(options.admin_role),
        allowed_networks: change
            .allowed_networks
            .map_or(options.allowed_networks, |list| list.items),
        custom_settings: change
            .custom_settings
            .map_or(options.custom_settings, |list| list.items),
    };
    check(&options).map_err(Status::invalid_argument)?;
    Ok(options)
}

fn check(options: &Options) -> Result<(), String> {
    let lists = [
        options.settings.keys().filter(|name| !is_reserved(name)).count(),
        options.allowed_networks.len(),
        options.custom_settings.len(),
    ];
    let is_within = |part: Minimum, lowest: u64, limit: u64, highest: u64| {
        let range = lowest..=if limit == 0 { highest } else { limit };
        part.decode(|name| options.settings.get(name))
            .is_ok_and(|amount| amount.is_none_or(|amount| range.contains(&amount)))
    };
    let rules = [
        (
            options.idle_timeout_ms == 0 || (1000..=MAX_IDLE_TIMEOUT_MS).contains(&options.idle_timeout_ms),
            "the idle timeout must be between 1 second and 30 days, or none",
        ),
        (
            options.memory_bytes == 0 || (LOWEST_MEMORY_LIMIT..=1 << 50).contains(&options.memory_bytes),
            "the memory limit must be between 64 MiB and 1 PiB, or none",
        ),
        (
            options.cpu_millis == 0 || (10..=4_096_000).contains(&options.cpu_millis),
            "the processor limit must be between 0.01 and 4096, or none",
        ),
        (
            is_within(Minimum::MemoryBytes, 1 << 20, options.memory_bytes, 1 << 50),
            "the memory minimum must be between 1 MiB and the memory limit, or none",
        ),
        (
            is_within(Minimum::CpuMillis, 10, options.cpu_millis.into(), 4_096_000),
            "the processor minimum must be between 0.01 and the processor limit, or none",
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
mod tests;
