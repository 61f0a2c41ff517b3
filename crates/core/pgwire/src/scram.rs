//! SCRAM-SHA-256 (RFC 5802, RFC 7677) for a gateway, which knows a role's verifier but not its password.
//!
//! [`Challenge`] is the server's side. A correct proof reveals the client's [`ClientKey`], with which [`KeyLogin`] then
//! plays the client's side towards Postgres. Nonces come from the caller.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
pub use postgres_protocol::authentication::sasl::SCRAM_SHA_256;
use postgres_protocol::authentication::sasl::SCRAM_SHA_256_PLUS;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::raw::split_text;

/// Random bytes for one exchange; as many as Postgres uses.
pub type Nonce = [u8; 18];
type Key = [u8; 32];

/// Why an exchange failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The two sides do not have the same password.
    #[error("the password does not match")]
    Mismatch,
    /// The peer broke the protocol.
    #[error("invalid SCRAM exchange: {0}")]
    Protocol(&'static str),
}

use ScramError::Protocol;

fn hmac(key: &[u8], text: &[u8]) -> Key {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.chain_update(text).finalize().into_bytes().into()
}

fn xor(a: Key, b: Key) -> Key {
    std::array::from_fn(|at| a[at] ^ b[at])
}

fn key(base64: &str) -> Option<Key> {
    BASE64.decode(base64).ok()?.try_into().ok()
}

/// What Postgres stores in `rolpassword`.
#[derive(Clone)]
pub struct Verifier {
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Key,
    server_key: Key,
}

impl Verifier {
    /// From `SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY`.
    pub fn parse(text: &str) -> Option<Verifier> {
        let (hashing, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let ((iterations, salt), (stored, server)) = (hashing.split_once(':')?, keys.split_once(':')?);
        Some(Verifier {
            iterations: iterations.parse().ok()?,
            salt: BASE64.decode(salt).ok()?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        })
    }

    /// A verifier that no password matches, so that a missing role looks like a wrong password. Like a real one, it has
    /// the same salt every time, provided that `secret` is the same.
    pub fn mock(secret: &[u8], role: &[u8]) -> Verifier {
        Verifier {
            iterations: 4096,
            salt: hmac(secret, role)[..16].to_vec(),
            stored_key: [0; 32],
            server_key: [0; 32],
        }
    }

    /// Whether `key` was derived from this verifier's password and salt.
    pub fn accepts(&self, key: &ClientKey) -> bool {
        Sha256::digest(key.client_key)[..].ct_eq(&self.stored_key).into()
    }
}

/// Logs in as a role for as long as its verifier is unchanged. It is never written anywhere.
#[derive(Clone)]
pub struct ClientKey {
    client_key: Key,
    server_key: Key,
}

/// The mechanisms to offer on a connection with this channel binding.
pub fn mechanisms(end_point: Option<&[u8]>) -> &'static [&'static str] {
    match end_point {
        Some(_) => &[SCRAM_SHA_256_PLUS, SCRAM_SHA_256],
        None => &[SCRAM_SHA_256],
    }
}

/// The server's side, between the client's two messages.
pub struct Challenge {
    verifier: Verifier,
    /// What the client's final message must have as `c`.
    binding: String,
    nonce: String,
    client_first: String,
    server_first: String,
}

impl Challenge {
    /// Takes the body of SASLInitialResponse. `end_point` is what [`mechanisms`] was given.
    ///
    /// # Errors
    /// The message is malformed, or its channel binding does not fit the offer.
    pub fn new(
        verifier: Verifier,
        end_point: Option<&[u8]>,
        initial: &[u8],
        nonce: Nonce,
    ) -> Result<Challenge, ScramError> {
        const MALFORMED: ScramError = Protocol("the client's first message is malformed");
        let (mechanism, rest) = split_text(initial).ok_or(MALFORMED)?;
        let (length, first) = rest.split_first_chunk().ok_or(MALFORMED)?;
        if u32::from_be_bytes(*length) as usize != first.len() {
            return Err(MALFORMED);
        }
        let first = str::from_utf8(first).map_err(|_| MALFORMED)?;
        let (flag, rest) = first.split_once(',').ok_or(MALFORMED)?;
        let bare = rest
            .strip_prefix(',')
            .ok_or(Protocol("an authorization identity is not supported"))?;
        let bound = match (str::from_utf8(mechanism), flag, end_point) {
            (Ok(SCRAM_SHA_256_PLUS), "p=tls-server-end-point", Some(end_point)) => end_point,
            (Ok(SCRAM_SHA_256), "n", _) | (Ok(SCRAM_SHA_256), "y", None) => &[],
            (Ok(SCRAM_SHA_256), "y", Some(_)) => {
                return Err(Protocol("the offer of channel binding did not reach the client"));
            }
            _ => {
                return Err(Protocol(
                    "the client chose a mechanism or channel binding that was not offered",
                ));
            }
        };
        // Postgres ignores the name here too: the startup packet has it.
        let mut attributes = bare.split(',');
        attributes
            .next()
            .filter(|name| name.starts_with("n="))
            .ok_or(MALFORMED)?;
        let theirs = attributes.next().and_then(|nonce| nonce.strip_prefix("r="));
        let theirs = theirs.filter(|nonce| nonce.bytes().all(|byte| byte.is_ascii_graphic()));
        let nonce = format!("{}{}", theirs.ok_or(MALFORMED)?, BASE64.encode(nonce));
        Ok(Challenge {
            binding: BASE64.encode([flag.as_bytes(), b",,", bound].concat()),
            client_first: bare.to_owned(),
            server_first: format!(
                "r={nonce},s={},i={}",
                BASE64.encode(&verifier.salt),
                verifier.iterations
            ),
            nonce,
            verifier,
        })
    }

    /// The data of AuthenticationSASLContinue.
    pub fn message(&self) -> &str {
        &self.server_first
    }

    /// Takes the body of SASLResponse. Returns the key and the data of AuthenticationSASLFinal.
    ///
    /// # Errors
    /// The proof is wrong, or the message is not of this exchange and connection.
    pub fn verify(self, response: &[u8]) -> Result<(ClientKey, String), ScramError> {
        const MALFORMED: ScramError = Protocol("the client's final message is malformed");
        let response = str::from_utf8(response).map_err(|_| MALFORMED)?;
        let (signed, proof) = response.rsplit_once(",p=").ok_or(MALFORMED)?;
        let mut attributes = signed.split(',');
        if attributes.next().and_then(|binding| binding.strip_prefix("c=")) != Some(&self.binding) {
            return Err(Protocol("the channel binding does not match"));
        }
        if attributes.next().and_then(|nonce| nonce.strip_prefix("r=")) != Some(&self.nonce) {
            return Err(Protocol("the nonce does not match"));
        }
        let transcript = format!("{},{},{signed}", self.client_first, self.server_first);
        let signature = hmac(&self.verifier.stored_key, transcript.as_bytes());
        let key = ClientKey {
            client_key: xor(key(proof).ok_or(MALFORMED)?, signature),
            server_key: self.verifier.server_key,
        };
        if !self.verifier.accepts(&key) {
            return Err(ScramError::Mismatch);
        }
        let last = format!(
            "v={}",
            BASE64.encode(hmac(&key.server_key, transcript.as_bytes()))
        );
        Ok((key, last))
    }
}

/// The client's side, without channel binding.
pub struct KeyLogin<'a> {
    key: &'a ClientKey,
    nonce: String,
}

/// The server's final message, as it must be.
pub struct ServerSignature(String);

impl<'a> KeyLogin<'a> {
    /// Begins an exchange.
    pub fn new(key: &'a ClientKey, nonce: Nonce) -> KeyLogin<'a> {
        KeyLogin {
            key,
            nonce: BASE64.encode(nonce),
        }
    }

    /// The data of SASLInitialResponse.
    pub fn message(&self) -> String {
        format!("n,,n=,r={}", self.nonce)
    }

    /// Takes the data of AuthenticationSASLContinue, and returns that of SASLResponse.
    ///
    /// # Errors
    /// The server's message does not continue this exchange.
    pub fn respond(self, challenge: &[u8]) -> Result<(String, ServerSignature), ScramError> {
        const MALFORMED: ScramError = Protocol("the server's first message is malformed");
        let challenge = str::from_utf8(challenge).map_err(|_| MALFORMED)?;
        let nonce = challenge
            .split(',')
            .next()
            .and_then(|nonce| nonce.strip_prefix("r="));
        let nonce = nonce
            .filter(|nonce| nonce.starts_with(&self.nonce))
            .ok_or(MALFORMED)?;
        let signed = format!("c=biws,r={nonce}");
        let transcript = format!("n=,r={},{challenge},{signed}", self.nonce);
        let signature = hmac(&Sha256::digest(self.key.client_key), transcript.as_bytes());
        let proof = BASE64.encode(xor(self.key.client_key, signature));
        let expected = BASE64.encode(hmac(&self.key.server_key, transcript.as_bytes()));
        Ok((
            format!("{signed},p={proof}"),
            ServerSignature(format!("v={expected}")),
        ))
    }
}

impl ServerSignature {
    /// Whether the data of AuthenticationSASLFinal proves that the server has the verifier.
    pub fn matches(&self, last: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(last).into()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};

    use super::*;
    use crate::frontend;

    fn verifier() -> Verifier {
        Verifier::parse(&postgres_protocol::password::scram_sha_256(b"secret")).unwrap()
    }

    fn initial(mechanism: &str, data: &[u8]) -> Vec<u8> {
        let mut out = BytesMut::new();
        frontend::sasl_initial(&mut out, mechanism, data);
        out[5..].to_vec()
    }

    /// An exchange with an independent client.
    fn exchange(
        verifier: Verifier,
        end_point: Option<&[u8]>,
        mechanism: &str,
        mut client: ScramSha256,
    ) -> Result<ClientKey, ScramError> {
        let challenge = Challenge::new(
            verifier,
            end_point,
            &initial(mechanism, client.message()),
            [1; 18],
        )?;
        client.update(challenge.message().as_bytes()).unwrap();
        let (key, last) = challenge.verify(client.message())?;
        client.finish(last.as_bytes()).unwrap();
        Ok(key)
    }

    #[test]
    fn only_the_right_password_on_the_right_channel_is_accepted() {
        let bound = |byte| ChannelBinding::tls_server_end_point(vec![byte; 32]);
        let tls = Some(&[7; 32][..]);
        for (password, end_point, mechanism, binding, expected) in [
            ("secret", None, SCRAM_SHA_256, ChannelBinding::unsupported(), "ok"),
            ("secret", None, SCRAM_SHA_256, ChannelBinding::unrequested(), "ok"),
            ("secret", tls, SCRAM_SHA_256, ChannelBinding::unsupported(), "ok"),
            ("secret", tls, SCRAM_SHA_256_PLUS, bound(7), "ok"),
            (
                "wrong",
                tls,
                SCRAM_SHA_256_PLUS,
                bound(7),
                "password does not match",
            ),
            (
                "secret",
                tls,
                SCRAM_SHA_256_PLUS,
                bound(8),
                "binding does not match",
            ),
            (
                "secret",
                tls,
                SCRAM_SHA_256,
                ChannelBinding::unrequested(),
                "did not reach",
            ),
            (
                "secret",
                tls,
                SCRAM_SHA_256_PLUS,
                ChannelBinding::unsupported(),
                "not offered",
            ),
            ("secret", None, SCRAM_SHA_256_PLUS, bound(7), "not offered"),
        ] {
            let client = ScramSha256::new(password.as_bytes(), binding);
            let result = exchange(verifier(), end_point, mechanism, client);
            let result = result.map_or_else(|error| error.to_string(), |_| "ok".to_owned());
            assert!(result.contains(expected), "{result}, not {expected}");
        }
        let client = ScramSha256::new(b"", ChannelBinding::unsupported());
        let mocked = exchange(Verifier::mock(b"seed", b"role"), None, SCRAM_SHA_256, client);
        assert_eq!(mocked.err(), Some(ScramError::Mismatch));
    }

    #[test]
    fn the_recovered_key_logs_in_until_the_verifier_changes() {
        let (same, salted_again) = (verifier(), verifier());
        let client = ScramSha256::new(b"secret", ChannelBinding::unsupported());
        let key = exchange(same.clone(), None, SCRAM_SHA_256, client).unwrap();
        for (verifier, expected) in [(same, Ok(true)), (salted_again, Err(ScramError::Mismatch))] {
            let login = KeyLogin::new(&key, [2; 18]);
            let first = initial(SCRAM_SHA_256, login.message().as_bytes());
            let challenge = Challenge::new(verifier, None, &first, [3; 18]).unwrap();
            let (response, signature) = login.respond(challenge.message().as_bytes()).unwrap();
            let last = challenge.verify(response.as_bytes());
            assert_eq!(last.map(|(_, last)| signature.matches(last.as_bytes())), expected);
            assert!(!signature.matches(b"v="));
        }
    }
}
