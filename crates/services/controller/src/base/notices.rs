//! Warnings about a request that has succeeded. They are gRPC metadata, so that released messages keep their fields.

use lakebed_control_client::endpoint::NOTICE_HEADER;
use tonic::Response;
use tonic::metadata::MetadataValue;

/// A notice may quote a log, and clients refuse a response with more than 8 KiB of metadata.
const MAX_BYTES: usize = 1024;

const MAX_NOTICES: usize = 4;

pub(crate) fn respond<T>(message: T, notices: impl IntoIterator<Item = String>) -> Response<T> {
    attach(Response::new(message), notices)
}

pub(crate) fn attach<T>(mut response: Response<T>, notices: impl IntoIterator<Item = String>) -> Response<T> {
    for notice in notices.into_iter().take(MAX_NOTICES) {
        tracing::warn!("{notice}");
        let value = MetadataValue::from_bytes(&notice.as_bytes()[..notice.len().min(MAX_BYTES)]);
        response.metadata_mut().append_bin(NOTICE_HEADER, value);
    }
    response
}

/// The notices of a controller's response.
pub fn of<T>(response: &Response<T>) -> Vec<String> {
    let values = response.metadata().get_all_bin(NOTICE_HEADER);
    values
        .iter()
        .filter_map(|value| value.to_bytes().ok())
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .collect()
}
