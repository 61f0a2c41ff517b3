//! The limits from which a compute derives its Postgres settings.

use lakebed_control_client::endpoint::SIZE_VARIABLE;
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use tonic::Status;

const OMITTED: &str = "Postgres runs without the settings of its size, because it failed to start with them; \
                       see the agent's log, and try a smaller --size";

/// Only an endpoint with a size has any: a limit alone changes no setting.
pub(crate) fn of(policy: v1::EndpointPolicy, options: &v1::EndpointOptions) -> Resources {
    match policy.sized {
        false => Resources::NONE,
        true => Resources::new(options.cpu_millis.into(), options.memory_bytes),
    }
}

/// For the compute's environment. After a failover to a smaller host, the buffers must still fit.
pub(crate) fn variable(size: Resources) -> Option<(&'static str, String)> {
    (size != Resources::NONE).then(|| {
        let memory = size.memory_bytes.min(crate::cgroup::capacity().memory_bytes);
        (SIZE_VARIABLE, format!("{},{memory}", size.cpu_millis))
    })
}

/// Derived settings are only defaults, so they must not keep an endpoint down. Returns a notice if it started without them.
pub(crate) async fn start_or_omit<T, F: Future<Output = Result<T, Status>>>(
    size: Resources,
    start: impl Fn(Resources) -> F,
) -> Result<(T, Option<String>), Status> {
    let failure = match start(size).await {
        Ok(started) => return Ok((started, None)),
        Err(failure) => failure,
    };
    let reason = Reason::of(&failure);
    if size != Resources::NONE
        && (reason.may_be_host() || reason.may_be_branch())
        && let Ok(started) = start(Resources::NONE).await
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
        let large = Resources::new(1000, 1 << 40);
        for (reason, limit, expected) in [
            (Reason::HostOrBranch, u64::MAX, Some((large, false))),
            (Reason::HostOrBranch, 1, Some((Resources::NONE, true))),
            (Reason::HostOrBranch, 0, None),
            // Such as an outage of the tier.
            (Reason::Unspecified, 1, None),
        ] {
            let start = |size: Resources| async move {
                (size.memory_bytes < limit)
                    .then_some(size)
                    .ok_or_else(|| reason.status(tonic::Code::Unavailable, "failed"))
            };
            let started = start_or_omit(large, start).await.ok();
            assert_eq!(started.map(|(size, notice)| (size, notice.is_some())), expected);
        }
    }
}
