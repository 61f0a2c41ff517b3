//! A reason in gRPC's standard encoding of status details, which clients in other languages can read.

use bytes::Bytes;
use prost::Message;

use super::Reason;

const ERROR_INFO: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const DOMAIN: &str = "lakebed";
/// The details repeat the message, and both travel in headers of a limited size.
const MAX_MESSAGE_BYTES: usize = 2048;

/// `google.rpc.Status`.
#[derive(Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.ErrorInfo`.
#[derive(Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
}

pub(super) fn encode(reason: Reason, status: &tonic::Status) -> Bytes {
    let info = ErrorInfo {
        reason: reason.as_str_name().to_owned(),
        domain: DOMAIN.to_owned(),
    };
    let message = status.message();
    let status = Status {
        code: status.code().into(),
        message: message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned(),
        details: vec![Any {
            type_url: ERROR_INFO.to_owned(),
            value: info.encode_to_vec(),
        }],
    };
    status.encode_to_vec().into()
}

pub(super) fn decode(details: &[u8]) -> Reason {
    let details = Status::decode(details).unwrap_or_default().details;
    details
        .iter()
        .filter(|any| any.type_url == ERROR_INFO)
        .filter_map(|any| ErrorInfo::decode(&*any.value).ok())
        .find(|info| info.domain == DOMAIN)
        .and_then(|info| Reason::from_str_name(&info.reason))
        .unwrap_or_default()
}
