//! Tenant keys and data keys.
//!
//! Data keys are wrapped with AES-256-GCM-SIV and a random nonce: a tenant key wraps any number of them on many nodes, and
//! that mode tolerates a repeated nonce. Data is encrypted with the faster AES-256-GCM, whose nonces the caller counts.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, AES_256_GCM_SIV, Aad, Algorithm, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use zeroize::Zeroizing;

use crate::CryptoError;

/// Length of a tenant key or a data key.
pub const KEY_BYTES: usize = 32;
/// Length of a nonce.
pub const NONCE_BYTES: usize = 12;
/// Length of an authentication tag.
pub const TAG_BYTES: usize = 16;
/// Length of a [`WrappedKey`].
pub const WRAPPED_KEY_BYTES: usize = NONCE_BYTES + KEY_BYTES + TAG_BYTES;

/// A data key encrypted under a tenant key: nonce, ciphertext and tag. It is not secret.
pub type WrappedKey = [u8; WRAPPED_KEY_BYTES];

type Secret = Zeroizing<[u8; KEY_BYTES]>;

/// The key that wraps all data keys of a tenant. Clones share one copy, which is zeroed when the last is dropped.
#[derive(Clone)]
pub struct TenantKey(Arc<(Secret, LessSafeKey)>);

impl TenantKey {
    /// A new random key.
    pub fn generate() -> TenantKey {
        TenantKey::new(random_secret())
    }

    /// The key with these bytes.
    ///
    /// # Errors
    /// [`CryptoError::KeyLength`].
    pub fn from_bytes(bytes: &[u8]) -> Result<TenantKey, CryptoError> {
        let secret = bytes
            .try_into()
            .map_err(|_| CryptoError::KeyLength(bytes.len()))?;
        Ok(TenantKey::new(Zeroizing::new(secret)))
    }

    fn new(secret: Secret) -> TenantKey {
        let cipher = cipher(&AES_256_GCM_SIV, &secret);
        TenantKey(Arc::new((secret, cipher)))
    }

    /// The secret bytes, for wrapping under the customer's key.
    pub fn expose(&self) -> &[u8; KEY_BYTES] {
        &self.0.0
    }

    /// A new random data key for the file at `place`, and the form in which the file stores it.
    pub fn new_data_key(&self, place: &[u8]) -> (DataKey, WrappedKey) {
        let secret = random_secret();
        let nonce = random_nonce();
        let mut wrapped = [0; WRAPPED_KEY_BYTES];
        wrapped[..NONCE_BYTES].copy_from_slice(&nonce);
        let (body, tag) = wrapped[NONCE_BYTES..].split_at_mut(KEY_BYTES);
        body.copy_from_slice(&*secret);
        tag.copy_from_slice(&seal(&self.0.1, nonce, place, body));
        (DataKey(cipher(&AES_256_GCM, &secret)), wrapped)
    }

    /// The data key of the file at `place`.
    ///
    /// # Errors
    /// [`CryptoError::Unwrap`].
    pub fn unwrap_data_key(&self, wrapped: &WrappedKey, place: &[u8]) -> Result<DataKey, CryptoError> {
        let (nonce, rest) = wrapped.split_at(NONCE_BYTES);
        let (body, tag) = rest.split_at(KEY_BYTES);
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| CryptoError::Unwrap)?;
        let mut secret = Secret::default();
        let opened = (self.0.1).open_separate_gather(nonce, Aad::from(place), body, tag, &mut *secret);
        opened.map_err(|_| CryptoError::Unwrap)?;
        Ok(DataKey(cipher(&AES_256_GCM, &secret)))
    }
}

impl PartialEq for TenantKey {
    fn eq(&self, other: &TenantKey) -> bool {
        verify_slices_are_equal(self.expose(), other.expose()).is_ok()
    }
}

impl Eq for TenantKey {}

impl fmt::Debug for TenantKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TenantKey(redacted)")
    }
}

/// The AES-256-GCM key of one file. AWS-LC zeroes it when it is dropped.
pub struct DataKey(LessSafeKey);

impl DataKey {
    /// Encrypts `data` in place and returns its tag. The caller must never use a nonce twice with one key.
    #[must_use]
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], aad: &[u8], data: &mut [u8]) -> [u8; TAG_BYTES] {
        seal(&self.0, nonce, aad, data)
    }

    /// Decrypts `data` in place.
    ///
    /// # Errors
    /// [`CryptoError::Authentication`]; the content of `data` is then unspecified.
    pub fn open(
        &self,
        nonce: [u8; NONCE_BYTES],
        aad: &[u8],
        data: &mut [u8],
        tag: &[u8; TAG_BYTES],
    ) -> Result<(), CryptoError> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let opened = self
            .0
            .open_in_place_separate_tag(nonce, Aad::from(aad), tag, data);
        opened.map(drop).map_err(|_| CryptoError::Authentication)
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey(redacted)")
    }
}

fn cipher(algorithm: &'static Algorithm, secret: &Secret) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(algorithm, &**secret).expect("AES-256 takes a key of 32 bytes"))
}

fn seal(key: &LessSafeKey, nonce: [u8; NONCE_BYTES], aad: &[u8], data: &mut [u8]) -> [u8; TAG_BYTES] {
    let sealed = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(aad), data);
    let tag = sealed.expect("a message is shorter than the 64 GiB that GCM allows");
    tag.as_ref().try_into().expect("a GCM tag has 16 bytes")
}

/// A random nonce, for callers that cannot count. One data key may be used with at most 2^32 of them.
pub fn random_nonce() -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    fill_random(&mut nonce);
    nonce
}

fn fill_random(bytes: &mut [u8]) {
    aws_lc_rs::rand::fill(bytes).expect("the operating system provides random bytes");
}

fn random_secret() -> Secret {
    let mut secret = Secret::default();
    fill_random(&mut *secret);
    secret
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_key_unwraps_only_with_its_tenant_key_and_place() {
        let tenant = TenantKey::generate();
        let (key, wrapped) = tenant.new_data_key(b"here");
        let mut data = *b"secret";
        let tag = key.seal([1; 12], b"aad", &mut data);
        assert_ne!(&data, b"secret");

        let same = TenantKey::from_bytes(tenant.expose()).unwrap();
        let key = same.unwrap_data_key(&wrapped, b"here").unwrap();
        assert!(key.open([2; 12], b"aad", &mut data.clone(), &tag).is_err());
        assert!(key.open([1; 12], b"other", &mut data.clone(), &tag).is_err());
        let (fresh, _) = tenant.new_data_key(b"here");
        assert!(fresh.open([1; 12], b"aad", &mut data.clone(), &tag).is_err());
        key.open([1; 12], b"aad", &mut data, &tag).unwrap();
        assert_eq!(&data, b"secret");

        assert!(tenant.unwrap_data_key(&wrapped, b"there").is_err());
        assert!(TenantKey::generate().unwrap_data_key(&wrapped, b"here").is_err());
        assert_eq!(TenantKey::from_bytes(&[0; 31]), Err(CryptoError::KeyLength(31)));
        assert_eq!(
            format!("{tenant:?} {key:?}"),
            "TenantKey(redacted) DataKey(redacted)"
        );
    }
}
