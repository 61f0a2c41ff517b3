//! The first packet of a connection: a length of four bytes (itself included), a code of four, and a body.
//!
//! Names and values stay bytes, because the client's encoding is not known yet.

use bytes::{BufMut, BytesMut};

use crate::frontend::{PROTOCOL, SSL_REQUEST, message, text};
use crate::raw::split_text;
use crate::reply;

const CANCEL_REQUEST: u32 = 80_877_102;
const GSS_REQUEST: u32 = 80_877_104;
/// The first byte of a TLS handshake. No startup packet is long enough to begin with it.
pub const TLS_HANDSHAKE: u8 = 0x16;
/// The newest minor version of protocol 3. It differs from 3.0 only in the length of cancel keys.
const NEWEST_MINOR: u16 = 2;
/// Postgres truncates longer names. So does the gateway, to authenticate the role that Postgres will log in.
pub(crate) const MAX_NAME_BYTES: usize = 63;
/// Parameters that decide routing or authentication. A repetition could be read differently here and by Postgres.
const SINGLE: [&str; 4] = ["user", "database", "options", "replication"];

/// Why a startup packet is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartupError {
    /// The length field is out of range.
    #[error("invalid length of startup packet: {length} bytes, where 8 to {limit} are allowed")]
    Length {
        /// The length field.
        length: usize,
        /// The caller's limit.
        limit: usize,
    },
    /// Another major version than 3.
    #[error("unsupported frontend protocol {0}.{1}: the gateway supports 3.0 to 3.{NEWEST_MINOR}")]
    Version(u16, u16),
    /// The body does not parse.
    #[error("invalid startup packet: {0}")]
    Malformed(&'static str),
    /// A parameter appears twice.
    #[error("invalid startup packet: parameter \"{0}\" is repeated")]
    Repeated(&'static str),
    /// No usable role name.
    #[error("the startup packet must name a user")]
    User,
}

/// What a client asks for first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// SSLRequest.
    Tls,
    /// GSSENCRequest.
    Gss,
    /// CancelRequest.
    Cancel(CancelKey),
    /// StartupMessage.
    Session(Startup),
}

impl Request {
    /// Removes the first packet from `input`; `None` if more bytes are needed.
    ///
    /// # Errors
    /// It is longer than `limit` bytes or invalid.
    pub fn split(input: &mut BytesMut, limit: usize) -> Result<Option<Request>, StartupError> {
        let Some(&length) = input.first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        if !(8..=limit).contains(&length) {
            return Err(StartupError::Length { length, limit });
        }
        if input.len() < length {
            return Ok(None);
        }
        let packet = input.split_to(length);
        let (code, body) = ([packet[4], packet[5], packet[6], packet[7]], &packet[8..]);
        Ok(Some(match u32::from_be_bytes(code) {
            SSL_REQUEST | GSS_REQUEST if !body.is_empty() => {
                return Err(StartupError::Malformed("an encryption request has a body"));
            }
            SSL_REQUEST => Request::Tls,
            GSS_REQUEST => Request::Gss,
            CANCEL_REQUEST => Request::Cancel(
                CancelKey::parse(body)
                    .ok_or(StartupError::Malformed("a cancel key must have 4 to 256 bytes"))?,
            ),
            _ => match (
                u16::from_be_bytes([code[0], code[1]]),
                u16::from_be_bytes([code[2], code[3]]),
            ) {
                (3, minor) => Request::Session(Startup::parse(minor, body)?),
                (major, minor) => return Err(StartupError::Version(major, minor)),
            },
        }))
    }
}

/// Identifies a session in BackendKeyData and CancelRequest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CancelKey {
    /// The process ID field.
    pub process: u32,
    /// 4 to 256 bytes.
    pub secret: Vec<u8>,
}

impl CancelKey {
    /// From the body of either message.
    pub fn parse(body: &[u8]) -> Option<CancelKey> {
        let (process, secret) = body.split_first_chunk()?;
        (4..=256).contains(&secret.len()).then(|| CancelKey {
            process: u32::from_be_bytes(*process),
            secret: secret.to_vec(),
        })
    }

    /// Writes a CancelRequest.
    pub fn request(&self, out: &mut BytesMut) {
        message(out, None, |out| {
            out.put_u32(CANCEL_REQUEST);
            out.put_u32(self.process);
            out.put_slice(&self.secret);
        });
    }
}

/// A StartupMessage that names a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Startup {
    minor: u16,
    pub(crate) parameters: Vec<(Vec<u8>, Vec<u8>)>,
    /// The user name as it was sent, if it has an `@`. Truncation could turn its suffix into another endpoint's name.
    pub(crate) qualified_user: Option<Vec<u8>>,
    origin: Option<(std::net::IpAddr, bool)>,
}

fn is_protocol_option(name: &[u8]) -> bool {
    name.starts_with(b"_pq_.")
}

impl Startup {
    fn parse(minor: u16, mut body: &[u8]) -> Result<Startup, StartupError> {
        const UNTERMINATED: StartupError =
            StartupError::Malformed("the parameters must end with a zero byte");
        let (mut parameters, mut qualified_user) = (Vec::new(), None);
        while body != [0] {
            let (name, rest) = split_text(body)
                .filter(|(name, _)| !name.is_empty())
                .ok_or(UNTERMINATED)?;
            let (value, rest) = split_text(rest).ok_or(UNTERMINATED)?;
            let limit = if name == b"user" {
                qualified_user = value.contains(&b'@').then(|| value.to_vec());
                MAX_NAME_BYTES
            } else {
                usize::MAX
            };
            parameters.push((name.to_vec(), value[..value.len().min(limit)].to_vec()));
            body = rest;
        }
        for single in SINGLE {
            if parameters
                .iter()
                .filter(|(name, _)| name == single.as_bytes())
                .count()
                > 1
            {
                return Err(StartupError::Repeated(single));
            }
        }
        let startup = Startup {
            minor,
            parameters,
            qualified_user,
            origin: None,
        };
        match startup.user().len() {
            1..=MAX_NAME_BYTES => Ok(startup),
            _ => Err(StartupError::User),
        }
    }

    /// The value of a parameter.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let found = self.parameters.iter().find(|(own, _)| own == name.as_bytes());
        found.map(|(_, value)| &value[..])
    }

    /// Adds a setting, which overrides any earlier value and the defaults of the role and database.
    pub fn add_setting(&mut self, name: &[u8], value: &[u8]) {
        self.parameters.retain(|(own, _)| own != name);
        self.parameters.push((name.to_vec(), value.to_vec()));
    }

    /// Tells a compute the client's address, and whether it uses TLS. Postgres may respond with NegotiateProtocolVersion.
    pub fn set_origin(&mut self, origin: Option<(std::net::IpAddr, bool)>) {
        self.origin = origin;
    }

    /// The role that logs in.
    pub fn user(&self) -> &[u8] {
        self.get("user").unwrap_or_default()
    }

    /// Whether this is a physical or logical replication connection.
    pub fn is_replication(&self) -> bool {
        self.get("replication").is_some_and(|value| {
            // Postgres accepts any unambiguous prefix of a Boolean.
            let value = value.to_ascii_lowercase();
            !["false", "no", "off", "0"]
                .iter()
                .any(|word| word.as_bytes().starts_with(&value))
        })
    }

    /// The length of the secret in this client's cancel key.
    pub fn cancel_secret_bytes(&self) -> usize {
        if self.minor >= 2 { 32 } else { 4 }
    }

    /// Writes NegotiateProtocolVersion if the client asks for more than is supported.
    pub fn negotiate(&self, out: &mut BytesMut) {
        let names = self.parameters.iter().map(|(name, _)| &name[..]);
        let options: Vec<&[u8]> = names.filter(|name| is_protocol_option(name)).collect();
        if self.minor > NEWEST_MINOR || !options.is_empty() {
            reply::negotiate(out, self.minor.min(NEWEST_MINOR), &options);
        }
    }

    /// Writes the packet for the backend, in protocol 3.0, which every Postgres and PgBouncer speaks.
    pub fn encode(&self, out: &mut BytesMut) {
        self.encode_only(out, |name| !is_protocol_option(name));
    }

    /// As [`Startup::encode`], with only the parameters that select a line of `pg_hba.conf`. The others are settings,
    /// which a backend that trusts the connection would apply with the role's privileges.
    pub fn encode_without_settings(&self, out: &mut BytesMut) {
        self.encode_only(out, |name| matches!(name, b"user" | b"database" | b"replication"));
    }

    fn encode_only(&self, out: &mut BytesMut, keep: fn(&[u8]) -> bool) {
        message(out, None, |out| {
            out.put_u32(PROTOCOL);
            if let Some((address, has_tls)) = self.origin {
                let transport = if has_tls { "tls" } else { "plain" };
                text(out, crate::markers::ORIGIN_OPTION);
                text(out, format!("{} {transport}", address.to_canonical()).as_bytes());
            }
            for (name, value) in self.parameters.iter().filter(|(name, _)| keep(name)) {
                text(out, name);
                text(out, value);
            }
            out.put_u8(0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(code: u32, body: &[u8]) -> Result<Option<Request>, StartupError> {
        let mut input = BytesMut::new();
        message(&mut input, None, |out| {
            out.put_u32(code);
            out.put_slice(body);
        });
        Request::split(&mut input, 300)
    }

    fn session(minor: u32, body: &[u8]) -> Startup {
        match split(PROTOCOL | minor, body) {
            Ok(Some(Request::Session(startup))) => startup,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_packets_are_named() {
        for (code, body, expected) in [
            (PROTOCOL, &[1; 293][..], "301 bytes"),
            (2 << 16, b"", "protocol 2.0"),
            (PROTOCOL, b"", "zero byte"),
            (PROTOCOL, b"user\0me\0", "zero byte"),
            (PROTOCOL, b"user\0me\0\0user\0root\0\0", "zero byte"),
            (PROTOCOL, b"user\0me\0user\0root\0\0", "\"user\" is repeated"),
            (PROTOCOL, b"database\0d\0\0", "must name a user"),
            (SSL_REQUEST, b"x", "has a body"),
            (CANCEL_REQUEST, &[0; 7], "4 to 256"),
            (CANCEL_REQUEST, &[0; 261], "4 to 256"),
        ] {
            let error = split(code, body).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn newer_versions_and_protocol_options_are_negotiated() {
        for (minor, body, expected, secret) in [
            (0, &b"user\0me\0\0"[..], &b""[..], 4),
            (2, b"user\0me\0\0", b"", 32),
            (9999, b"user\0me\0\0", b"v\0\0\0\x0c\0\x03\0\x02\0\0\0\0", 32),
            (
                0,
                b"_pq_.x\0y\0user\0me\0\0",
                b"v\0\0\0\x13\0\x03\0\0\0\0\0\x01_pq_.x\0",
                4,
            ),
        ] {
            let (startup, mut out) = (session(minor, body), BytesMut::new());
            startup.negotiate(&mut out);
            assert_eq!((&out[..], startup.cancel_secret_bytes()), (expected, secret));
            out.clear();
            startup.encode(&mut out);
            assert_eq!(&out[..], b"\0\0\0\x11\0\x03\0\0user\0me\0\0");
        }
    }

    #[test]
    fn replication_is_a_boolean_or_database() {
        for (value, expected) in [
            ("database", true),
            ("on", true),
            ("1", true),
            ("OFF", false),
            ("f", false),
        ] {
            let body = format!("user\0me\0replication\0{value}\0\0");
            assert_eq!(session(0, body.as_bytes()).is_replication(), expected, "{value}");
        }
    }
}
