//! An endpoint's policy in the schema, the table and the output.

use indicatif::HumanBytes;
use lakebed_input::retention_text;
use lakebed_placement::policies::Policy;
use lakebed_proto::v1;
use serde::Serialize;
use tonic::Status;
use utoipa::ToSchema;

use super::size::Size;
use super::window::Window;

const DAY_MS: u64 = 86_400_000;

pub fn to_wire(policy: Policy) -> v1::EndpointPolicy {
    let mut wire = v1::EndpointPolicy::default();
    wire.hang_timeout_ms = policy.hang_timeout_ms;
    wire.sized = policy.sized;
    wire.autosize = policy.autosize;
    wire.maintenance_window = policy.maintenance_window.map(|it| Window(it).to_wire());
    wire.auto_move = policy.auto_move;
    wire.local_disk_bytes = policy.local_disk_bytes;
    wire.standby = policy.standby;
    wire.readers = policy.readers;
    wire.max_lag_ms = policy.max_lag_ms;
    wire
}

/// `policy` after a change, if the new values are valid. The state machine checks the readers.
pub fn changed(mut policy: Policy, change: v1::EndpointPolicyChange) -> Result<Policy, Status> {
    for (value, range, rule) in [
        (
            change.hang_timeout_ms,
            2000..=DAY_MS,
            "the hang timeout must be between 2 seconds and 1 day, or none",
        ),
        (
            change.local_disk_bytes,
            128 << 20..=1 << 50,
            "the local disk limit must be between 128 MiB and 1 PiB, or none",
        ),
        (
            change.max_lag_ms,
            1000..=DAY_MS,
            "the maximum lag must be between 1 second and 1 day, or none",
        ),
    ] {
        if value.is_some_and(|value| value != 0 && !range.contains(&value)) {
            return Err(Status::invalid_argument(rule));
        }
    }
    policy.hang_timeout_ms = change.hang_timeout_ms.or(policy.hang_timeout_ms);
    policy.sized = change.sized.unwrap_or(policy.sized);
    // A client of an earlier release knows only fixed sizes.
    policy.autosize = change
        .autosize
        .unwrap_or(policy.autosize && change.sized.is_none());
    if let Some(window) = change.maintenance_window {
        policy.maintenance_window = Window::from_wire(window)?.map(|Window(minutes)| minutes);
    }
    policy.auto_move = change.auto_move.unwrap_or(policy.auto_move);
    policy.local_disk_bytes = change.local_disk_bytes.unwrap_or(policy.local_disk_bytes);
    policy.standby = change.standby.unwrap_or(policy.standby);
    policy.readers = change.readers.unwrap_or(policy.readers);
    policy.max_lag_ms = change.max_lag_ms.or(policy.max_lag_ms);
    Ok(policy)
}

/// The further options that an endpoint has.
#[derive(Serialize, ToSchema)]
pub struct PolicyView {
    /// Such as `2x8GiB`, if Postgres settings are derived from both limits, or a range such as `0.25x1GiB..4x16GiB`.
    size: Option<String>,
    auto_move: bool,
    /// In UTC; null for any time.
    maintenance_window: Option<String>,
    standby: bool,
    local_disk_bytes: Option<u64>,
    /// Null if a hung compute is not replaced.
    hang_timeout_seconds: Option<u64>,
    readers: u32,
    /// Null if readers get sessions whatever their lag.
    max_lag_seconds: Option<u64>,
}

impl PolicyView {
    pub fn new(policy: v1::EndpointPolicy, options: &v1::EndpointOptions) -> PolicyView {
        PolicyView {
            size: Size::of(policy, options).map(|size| size.to_string()),
            maintenance_window: policy
                .maintenance_window
                .map(|it| Window([it.from_minute, it.to_minute]).to_string()),
            auto_move: policy.auto_move,
            standby: policy.standby,
            local_disk_bytes: (policy.local_disk_bytes != 0).then_some(policy.local_disk_bytes),
            hang_timeout_seconds: policy.hang_timeout().map(|time| time.as_secs()),
            readers: policy.readers,
            max_lag_seconds: policy.max_lag().map(|time| time.as_secs()),
        }
    }

    /// The lines of `lakebed endpoint show`.
    pub fn lines(&self) -> impl Iterator<Item = (&'static str, String)> {
        let time = |seconds| match seconds {
            None => "none".to_owned(),
            seconds => retention_text(seconds, None),
        };
        let readers = format!("{}, max lag {}", self.readers, time(self.max_lag_seconds));
        let lines = [
            ("size", self.size.clone()),
            ("auto move", self.auto_move.then(|| "on".to_owned())),
            (
                "maintenance",
                self.maintenance_window
                    .as_ref()
                    .map(|window| format!("{window} UTC")),
            ),
            (
                "local disk",
                self.local_disk_bytes.map(|bytes| HumanBytes(bytes).to_string()),
            ),
            ("hang timeout", Some(time(self.hang_timeout_seconds))),
            ("readers", (self.readers > 0).then_some(readers)),
        ];
        lines
            .into_iter()
            .map(|(label, text)| (label, text.unwrap_or_default()))
    }
}
