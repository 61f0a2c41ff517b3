//! The limits from which a compute derives its Postgres settings.

use lakebed_control_client::endpoint::SIZE_VARIABLE;
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use tonic::Status;

use crate::cgroup::Limits;

const OMITTED: &str = "Postgres runs without the settings of its size, because it failed to start with them; \
                       see the agent's log, and try a smaller --size";

/// By default, none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub limits: Resources,
    /// With a range: the memory from which the shared buffers follow.
    buffers_for: Option<u64>,
}

impl Size {
    /// Only an endpoint with a size has any: a limit alone changes no setting.
    pub fn of(policy: v1::EndpointPolicy, options: &v1::EndpointOptions) -> Size {
        let Limits { minimum, maximum } = Limits::of(options);
        let last_known = policy.buffers_for_bytes.max(minimum.memory_bytes);
        let size = Size {
            limits: maximum,
            buffers_for: policy.autosize.then(|| last_known.min(maximum.memory_bytes)),
        };
        if policy.sized { size } else { Size::default() }
    }

    /// `None` if the buffers are not derived.
    pub fn buffers_for(self) -> Option<u64> {
        Some(self.buffers_for.unwrap_or(self.limits.memory_bytes)).filter(|bytes| *bytes != 0)
    }

    /// Whether a compute that has started with this size lacks the settings of `new`. The buffers of a range follow by themselves.
    pub fn is_outdated_by(self, new: Size) -> bool {
        self.limits != new.limits || new.buffers_for.is_none() && self.buffers_for() != new.buffers_for()
    }

    /// For the compute's environment. After a failover to a smaller host, the buffers must still fit.
    pub fn variable(self) -> Option<(&'static str, String)> {
        (self.limits != Resources::NONE).then(|| {
            let memory = self
                .limits
                .memory_bytes
                .min(crate::cgroup::capacity().memory_bytes);
            let buffers = self
                .buffers_for
                .map(|bytes| format!(",{bytes}"))
                .unwrap_or_default();
            (
                SIZE_VARIABLE,
                format!("{},{memory}{buffers}", self.limits.cpu_millis),
            )
        })
    }
}

/// Derived settings are only defaults, so they must not keep an endpoint down. Returns a notice if it started without them.
pub(crate) async fn start_or_omit<T, F: Future<Output = Result<T, Status>>>(
    size: Size,
    start: impl Fn(Size) -> F,
) -> Result<(T, Option<String>), Status> {
    let failure = match start(size).await {
        Ok(started) => return Ok((started, None)),
        Err(failure) => failure,
    };
    let reason = Reason::of(&failure);
    if size != Size::default()
        && (reason.may_be_host() || reason.may_be_branch())
        && let Ok(started) = start(Size::default()).await
    {
        tracing::warn!(
            error = failure.message(),
            "a compute started only without the settings of its size"
        );
        return Ok((started, Some(OMITTED.to_owned())));
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_size_is_omitted_only_if_it_may_have_failed_the_start() {
        let large = Size {
            limits: Resources::new(1000, 1 << 40),
            buffers_for: None,
        };
        for (reason, limit, expected) in [
            (Reason::HostOrBranch, u64::MAX, Some((large, false))),
            (Reason::HostOrBranch, 1, Some((Size::default(), true))),
            (Reason::HostOrBranch, 0, None),
            // Such as an outage of the tier.
            (Reason::Unspecified, 1, None),
        ] {
            let start = |size: Size| async move {
                (size.limits.memory_bytes < limit)
                    .then_some(size)
                    .ok_or_else(|| reason.status(tonic::Code::Unavailable, "failed"))
            };
            let started = start_or_omit(large, start).await.ok();
            assert_eq!(started.map(|(size, notice)| (size, notice.is_some())), expected);
        }
    }
}
