//! The arguments of calls, as the audit log shows them.

use std::collections::HashMap;

use lakebed_input::rfc3339::format as time;
use lakebed_types::Lsn;

use crate::v1;

/// A field's value; none if it was not given.
pub(super) trait Shown {
    fn shown(&self) -> Option<String>;
}

macro_rules! shown {
    ($($type:ty => |$value:ident| $text:expr;)*) => {$(
        impl Shown for $type {
            fn shown(&self) -> Option<String> {
                let $value = self;
                $text
            }
        }
    )*};
}

/// A word, and the listed fields of a nested request.
macro_rules! nested {
    ($word:expr, $request:ident $(, $field:ident)*) => {{
        let fields = [$($request.$field.shown().map(|value| format!(" {}={value}", stringify!($field)))),*];
        Some(format!("{}{}", $word, fields.into_iter().flatten().collect::<String>()))
    }};
}

shown! {
    String => |text| (!text.is_empty()).then(|| format!("{text:?}"));
    bool => |flag| Some(flag.to_string());
    u32 => |number| Some(number.to_string());
    u64 => |number| (*number != 0).then(|| number.to_string());
    Vec<u64> => |list| (!list.is_empty()).then(|| format!("{list:?}"));
    Vec<String> => |list| (!list.is_empty()).then(|| format!("{list:?}"));
    // Values may be passwords.
    HashMap<String, String> => |map| (!map.is_empty()).then(|| format!("{:?}", map.keys()));
    v1::endpoint_change::List => |list| Some(format!("{:?}", list.items));
    v1::Retention => |limit| Some(format!("{:?}", lakebed_input::retention_text(limit.window_seconds, limit.window_bytes)));
    v1::ImageBounds => |limit| Some(format!("deltas:{},bytes:{}", or_default(limit.deltas), or_default(limit.bytes)));
    v1::NewLimit => |limit| Some(limit.value.map_or_else(|| "none".to_owned(), |value| value.to_string()));
    v1::StateVersion => |state| Some(format!("{}.{}", state.epoch, state.revision));
    v1::CreateEndpointRequest => |it| nested!("new", it, tenant, branch, name, at).map(|text| text + " " + &new_endpoint(it));
    v1::EndpointPolicyChange => |it| {
        let fields = [
            it.hang_timeout_ms.map(|value| format!("hang_timeout_ms:{value}")),
            it.sized.map(|value| format!("sized:{value}")),
            it.auto_move.map(|value| format!("auto_move:{value}")),
            it.local_disk_bytes.map(|value| format!("local_disk_bytes:{value}")),
            it.readers.map(|value| format!("readers:{value}")),
            it.max_lag_ms.map(|value| format!("max_lag_ms:{value}")),
            it.standby.map(|value| format!("standby:{value}")),
            it.autosize.map(|value| format!("autosize:{value}")),
            it.maintenance_window.map(|it| format!("maintenance_window:{}-{}", it.from_minute, it.to_minute)),
        ];
        fields.into_iter().flatten().reduce(|all, field| all + "," + &field)
    };
    v1::CreateTenantRequest => |it| it.name.shown();
    v1::CreateFollowerRequest => |it| nested!("new", it, tenant, check);
    v1::FollowerScope => |it| nested!("limited", it, omitted_schemas, omitted_extensions, publication);
    v1::UpgradeBranchRequest => |it| nested!("switch", it, branch, version, keep_as, check, pg_bin);
    v1::replace_branch_request::Change => |change| match change {
        Self::Restore(it) => nested!("restore", it, branch, at, keep_as),
        Self::Reset(it) => nested!("reset", it, branch, from, keep_as),
        Self::Snapshot(it) => nested!("snapshot", it, name, keep_as),
        Self::Switch(it) => nested!("switch", it, branch, to, keep_as),
    };
    v1::create_branch_request::At => |at| Some(match at {
        Self::AtLsn(lsn) => Lsn(*lsn).to_string(),
        Self::AtUnixMicros(micros) => time(*micros),
        Self::AtHead(_) => "head".to_owned(),
    });
    v1::restore_branch_request::At => |at| Some(match at {
        Self::AtLsn(lsn) => Lsn(*lsn).to_string(),
        Self::AtUnixMicros(micros) => time(*micros),
    });
    v1::create_endpoint_request::At => |at| Some(match at {
        Self::AtLsn(lsn) => Lsn(*lsn).to_string(),
        Self::AtUnixMicros(micros) => time(*micros),
    });
}

/// Until it is validated, the URL may contain a password too.
impl std::fmt::Debug for v1::FollowerSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FollowerSource").finish_non_exhaustive()
    }
}

impl<T: Shown> Shown for Option<T> {
    fn shown(&self) -> Option<String> {
        self.as_ref()?.shown()
    }
}

fn or_default(limit: Option<impl ToString>) -> String {
    limit.map_or_else(|| "default".to_owned(), |limit| limit.to_string())
}

/// A URI with credentials is refused later, and a key may have been given in place of its URI.
pub(super) fn key(uri: &str) -> String {
    if uri.contains("://") && !uri.contains(['@', '?']) {
        format!("key={uri:?}")
    } else {
        String::new()
    }
}

/// Somebody may pass the token itself.
pub(super) fn token_id(id: &str) -> String {
    if id.len() <= 32 {
        format!("id={id:?}")
    } else {
        String::new()
    }
}

/// Values may be passwords, and so may what follows a name without `=`.
pub(super) fn settings(request: &v1::ChangeSettingsRequest) -> String {
    let names = |lines: &[String]| {
        let name = |line: &String| {
            line.trim_start()
                .split(['=', ' ', '\t'])
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        lines.iter().map(name).collect::<Vec<_>>()
    };
    format!("set={:?} unset={:?}", names(&request.set), names(&request.unset))
}

pub(super) fn new_endpoint(request: &v1::CreateEndpointRequest) -> String {
    let is_replica = request.mode > v1::EndpointMode::Primary as i32;
    format!("replica={is_replica} {}", options(&request.options))
}

/// The options that are given. `build.rs` lists them from the schema.
pub(super) fn options(change: &Option<v1::EndpointChange>) -> String {
    let Some(change) = change else {
        return String::new();
    };
    let all = include!(concat!(env!("OUT_DIR"), "/endpoint_options.rs")).into_iter();
    let given = all.filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    given.collect::<Vec<_>>().join(" ")
}

pub(super) fn control(request: &v1::ControlRequest) -> String {
    match &request.action {
        Some(v1::control_request::Action::Run(action)) => format!(
            "action={:?}",
            v1::EndpointAction::try_from(*action).unwrap_or_default()
        ),
        Some(v1::control_request::Action::Password(password)) => {
            format!("action=Password role={:?}", password.role)
        }
        None => String::new(),
    }
}
