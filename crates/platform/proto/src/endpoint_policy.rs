//! The defaults of an endpoint's policy, and its place in the response to `ClaimEndpoint`.

use std::time::Duration;

use tonic::metadata::MetadataMap;

use crate::metadata::{self, ENDPOINT_POLICY};
use crate::v1::EndpointPolicy;

/// The most names in a `ListEndpointPolicies` request.
pub const MAX_NAMES: usize = 1000;
/// The ending of every read-only name.
pub const READ_ONLY_SUFFIX: &str = "-ro";

impl EndpointPolicy {
    /// After this long, a hung compute is replaced. `None`: never.
    pub fn hang_timeout(&self) -> Option<Duration> {
        limit(self.hang_timeout_ms.unwrap_or(20_000))
    }

    /// A reader that is further behind gets no new sessions. `None`: no limit.
    pub fn max_lag(&self) -> Option<Duration> {
        limit(self.max_lag_ms.unwrap_or(10_000))
    }

    /// Adds it to a response.
    pub fn write(&self, metadata: &mut MetadataMap) {
        metadata::write(metadata, ENDPOINT_POLICY, self);
    }

    /// The default if the controller is of an earlier release.
    pub fn read(metadata: &MetadataMap) -> EndpointPolicy {
        metadata::read(metadata, ENDPOINT_POLICY).unwrap_or_default()
    }
}

fn limit(millis: u64) -> Option<Duration> {
    (millis != 0).then(|| Duration::from_millis(millis))
}
