//! Tokens: JWTs signed with Ed25519.
//!
//! A private key exists only in the memory of the controller that made it. The public keys and the revocations, [`Trust`],
//! are replicated, so that every node verifies tokens by itself and a copy of the controllers' state cannot forge one.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::{Grant, Refusal};

/// Longest token that is accepted. Those of an OIDC provider may list many groups.
pub const MAX_TOKEN_BYTES: usize = 16 << 10;
/// The IDs of Lakebed's own keys begin with this.
const KEY_PREFIX: &str = "lakebed-";
/// Version of the stored form of [`Trust`].
const TRUST_FORMAT: u32 = 1;

/// The content of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claims {
    /// Its ID.
    pub jti: String,
    /// Its holder's name.
    pub sub: String,
    /// Its expiry, in seconds since 1970.
    pub exp: u64,
    /// What it allows.
    pub grants: Vec<Grant>,
}

/// A private key.
pub struct Signer {
    /// Names the key.
    pub id: String,
    /// The public key, in base64url.
    pub public: String,
    key: EncodingKey,
}

impl Signer {
    /// A new key.
    ///
    /// # Panics
    /// The system has no random numbers.
    pub fn generate() -> Signer {
        let pair = Ed25519KeyPair::generate().expect("a random key");
        let public = pair.public_key().as_ref();
        let id: String = public[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        Signer {
            id: format!("{KEY_PREFIX}{id}"),
            public: URL_SAFE_NO_PAD.encode(public),
            key: EncodingKey::from_ed_der(pair.to_pkcs8v1().expect("a key can be encoded").as_ref()),
        }
    }

    /// The token for `claims`.
    ///
    /// # Panics
    /// Never: the key is valid, and claims are JSON.
    pub fn sign(&self, claims: &Claims) -> String {
        let header = Header {
            kid: Some(self.id.clone()),
            ..Header::new(Algorithm::EdDSA)
        };
        jsonwebtoken::encode(&header, claims, &self.key).expect("a valid key")
    }
}

/// The ID of the key that a token claims to be signed with; none if that is not a key of Lakebed.
///
/// # Errors
/// It is not a JWT.
pub fn key_of(token: &str) -> Result<Option<String>, Refusal> {
    let header = Some(token)
        .filter(|token| token.len() <= MAX_TOKEN_BYTES)
        .and_then(|token| jsonwebtoken::decode_header(token).ok());
    let header = header.ok_or_else(|| Refusal::new("the token is malformed"))?;
    Ok(header.kid.filter(|id| id.starts_with(KEY_PREFIX)))
}

/// The claims of one's own token, without verifying them; none if it is not a token of Lakebed.
pub fn own_claims(token: &str) -> Option<Claims> {
    jsonwebtoken::dangerous::insecure_decode_claims(token).ok()
}

/// What a node needs to verify tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// Public keys by ID.
    pub keys: BTreeMap<String, String>,
    /// IDs of revoked tokens that have not expired.
    pub revoked: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    trust: T,
}

impl Trust {
    /// The claims of a token that was signed with `key`. [`check`](Self::check) says whether they still hold.
    ///
    /// # Errors
    /// The key is unknown, or the signature is wrong.
    pub fn open(&self, key: &str, token: &str) -> Result<Claims, Refusal> {
        let public = self.keys.get(key).ok_or_else(unknown_key)?;
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.validate_exp = false;
        let decoded = DecodingKey::from_ed_components(public)
            .and_then(|key| jsonwebtoken::decode::<Claims>(token, &key, &validation));
        let claims = decoded
            .map_err(|_| Refusal::new("the token's signature or content is not valid"))?
            .claims;
        match claims.grants.iter().any(|grant| grant.role.is_node()) {
            true => Err(Refusal::new("a token cannot have a node's role")),
            false => Ok(claims),
        }
    }

    /// Checks that a token is valid at `now`.
    ///
    /// # Errors
    /// It has expired or is revoked.
    pub fn check(&self, key: &str, claims: &Claims, now: u64) -> Result<(), Refusal> {
        let state = if now >= claims.exp {
            "has expired"
        } else if self.revoked.contains(&claims.jti) || !self.keys.contains_key(key) {
            "was revoked"
        } else {
            return Ok(());
        };
        Err(Refusal(format!("token {} of {} {state}", claims.jti, claims.sub)))
    }

    /// Its stored form.
    ///
    /// # Panics
    /// Never: it has only text.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Stored {
            format: TRUST_FORMAT,
            trust: self,
        })
        .expect("JSON")
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// It is corrupt, or of a later release.
    pub fn decode(bytes: &[u8]) -> Result<Trust, String> {
        match serde_json::from_slice::<Stored<Trust>>(bytes).map_err(|error| error.to_string())? {
            Stored {
                format: TRUST_FORMAT,
                trust,
            } => Ok(trust),
            Stored { format, .. } => Err(format!(
                "it has format {format}, but this release reads {TRUST_FORMAT}"
            )),
        }
    }
}

fn unknown_key() -> Refusal {
    Refusal::new(
        "the token's signing key is unknown here: the token has expired, was revoked or is from another cluster, or this node cannot reach a controller",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;

    fn claims(role: Role) -> Claims {
        Claims {
            jti: "1".to_owned(),
            sub: "ci".to_owned(),
            exp: 100,
            grants: vec![Grant::everywhere(role)],
        }
    }

    #[test]
    fn a_token_holds_until_it_expires_or_is_revoked() {
        let signer = Signer::generate();
        let mut trust = Trust {
            keys: [(signer.id.clone(), signer.public.clone())].into(),
            ..Trust::default()
        };
        let token = signer.sign(&claims(Role::Viewer));
        let key = key_of(&token).unwrap().unwrap();
        let opened = trust.open(&key, &token).unwrap();
        assert_eq!(opened, claims(Role::Viewer));
        assert_eq!(trust.check(&key, &opened, 99), Ok(()));
        assert!(trust.check(&key, &opened, 100).unwrap_err().0.contains("expired"));
        assert!(
            Trust::default()
                .check(&key, &opened, 99)
                .unwrap_err()
                .0
                .contains("revoked")
        );
        trust.revoked.insert("1".to_owned());
        assert!(trust.check(&key, &opened, 99).unwrap_err().0.contains("revoked"));
    }

    #[test]
    fn altered_and_foreign_tokens_are_refused() {
        let (signer, other) = (Signer::generate(), Signer::generate());
        let trust = Trust {
            keys: [(signer.id.clone(), signer.public.clone())].into(),
            ..Trust::default()
        };
        let (viewer, admin) = (
            signer.sign(&claims(Role::Viewer)),
            signer.sign(&claims(Role::Admin)),
        );
        let spliced = format!(
            "{}.{}",
            admin.rsplit_once('.').unwrap().0,
            viewer.rsplit_once('.').unwrap().1
        );
        let public_as_secret = EncodingKey::from_secret(&URL_SAFE_NO_PAD.decode(&signer.public).unwrap());
        for token in [
            spliced,
            format!("{}.", admin.rsplit_once('.').unwrap().0),
            other.sign(&claims(Role::Admin)),
            signer.sign(&claims(Role::Controller)),
            jsonwebtoken::encode(&Header::default(), &claims(Role::Admin), &public_as_secret).unwrap(),
        ] {
            assert!(trust.open(&signer.id, &token).is_err(), "{token}");
        }
    }
}
