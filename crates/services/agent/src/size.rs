//! The limits from which a compute derives its Postgres settings.

use lakebed_control_client::endpoint::SIZE_VARIABLE;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;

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
