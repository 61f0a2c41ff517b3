//! Messages that a gateway sends to clients in the server's place.

use bytes::{BufMut, BytesMut};

use crate::ServerError;
use crate::frontend::{PROTOCOL, message, text};

/// ErrorResponse.
pub fn error(out: &mut BytesMut, error: &ServerError) {
    message(out, Some(b'E'), |out| {
        for (field, value) in [
            (b'S', &error.severity),
            (b'V', &error.severity),
            (b'C', &error.code),
            (b'M', &error.message),
            (b'D', &error.detail),
            (b'H', &error.hint),
        ] {
            if !value.is_empty() {
                out.put_u8(field);
                text(out, value);
            }
        }
        out.put_u8(0);
    });
}

fn authentication(out: &mut BytesMut, code: u32, data: &[u8]) {
    message(out, Some(b'R'), |out| {
        out.put_u32(code);
        out.put_slice(data);
    });
}

/// AuthenticationOk.
pub fn authentication_ok(out: &mut BytesMut) {
    authentication(out, 0, &[]);
}

/// AuthenticationSASL, with the mechanisms in order of preference.
pub fn sasl(out: &mut BytesMut, mechanisms: &[&str]) {
    authentication(out, 10, (mechanisms.join("\0") + "\0\0").as_bytes());
}

/// AuthenticationSASLContinue.
pub fn sasl_continue(out: &mut BytesMut, data: &str) {
    authentication(out, 11, data.as_bytes());
}

/// AuthenticationSASLFinal.
pub fn sasl_final(out: &mut BytesMut, data: &str) {
    authentication(out, 12, data.as_bytes());
}

/// BackendKeyData.
pub fn key_data(out: &mut BytesMut, process: u32, secret: &[u8]) {
    message(out, Some(b'K'), |out| {
        out.put_u32(process);
        out.put_slice(secret);
    });
}

/// NegotiateProtocolVersion: the minor version that will be spoken, and the protocol options that are not supported.
pub fn negotiate(out: &mut BytesMut, minor: u16, unsupported: &[&[u8]]) {
    message(out, Some(b'v'), |out| {
        // The manual calls this the minor version, but Postgres sends, and libpq expects, the whole number.
        out.put_u32(PROTOCOL | u32::from(minor));
        out.put_u32(u32::try_from(unsupported.len()).unwrap_or(u32::MAX));
        unsupported.iter().for_each(|name| text(out, name));
    });
}

/// ReadyForQuery, outside a transaction.
pub fn ready(out: &mut BytesMut) {
    message(out, Some(b'Z'), |out| out.put_u8(b'I'));
}

/// Reports the value of a setting.
pub fn parameter(out: &mut BytesMut, name: &str, value: &str) {
    message(out, Some(b'S'), |out| {
        text(out, name);
        text(out, value);
    });
}
