//! What ties a SCRAM login to the TLS connection that it runs in: `tls-server-end-point` of RFC 5929.
//!
//! Client and server both put a hash of the server's certificate into the exchange. Somebody in between, who shows the
//! client a certificate of his own, makes the two differ and cannot change that without the password. So a login with it
//! proves the other end of the connection even where nobody has checked the certificate.
//!
//! The hash is the one of the certificate's signature, but SHA-256 in place of MD5 and SHA-1. Signatures without a hash of
//! their own (Ed25519) have no binding; Postgres has none then either.

use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use x509_cert::der::oid::db::rfc5912;
use x509_cert::der::{AnyRef, Decode, Reader, SliceReader, Tag, TagNumber, Tagged};
use x509_cert::spki::{AlgorithmIdentifierRef, ObjectIdentifier};

/// RFC 3279; the crate's table of identifiers lacks it.
const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");

/// The binding of a connection whose server showed this certificate (DER). `None`: its signature is of a kind without
/// one, or it is no certificate.
pub fn server_end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    match signature_algorithm(certificate)? {
        rfc5912::ID_SHA_224 | rfc5912::SHA_224_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_224 => {
            Some(Sha224::digest(certificate).to_vec())
        }
        rfc5912::ID_SHA_1
        | rfc5912::ID_SHA_256
        | rfc5912::MD_5_WITH_RSA_ENCRYPTION
        | rfc5912::SHA_1_WITH_RSA_ENCRYPTION
        | rfc5912::SHA_256_WITH_RSA_ENCRYPTION
        | ECDSA_WITH_SHA_1
        | rfc5912::ECDSA_WITH_SHA_256 => Some(Sha256::digest(certificate).to_vec()),
        rfc5912::ID_SHA_384 | rfc5912::SHA_384_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_384 => {
            Some(Sha384::digest(certificate).to_vec())
        }
        rfc5912::ID_SHA_512 | rfc5912::SHA_512_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_512 => {
            Some(Sha512::digest(certificate).to_vec())
        }
        _ => None,
    }
}

/// For RSA-PSS, its hash. Skips the signed fields undecoded, so that an unusual one cannot cost the binding.
fn signature_algorithm(certificate: &[u8]) -> Option<ObjectIdentifier> {
    let whole = AnyRef::from_der(certificate)
        .ok()
        .filter(|whole| whole.tag() == Tag::Sequence)?;
    let mut fields = SliceReader::new(whole.value()).ok()?;
    fields.tlv_bytes().ok()?;
    let algorithm = AlgorithmIdentifierRef::decode(&mut fields).ok()?;
    if algorithm.oid != rfc5912::ID_RSASSA_PSS {
        return Some(algorithm.oid);
    }
    // RFC 4055: the hash is the optional first parameter, by default SHA-1.
    let mut parameters = SliceReader::new(algorithm.parameters?.value()).ok()?;
    match AnyRef::decode(&mut parameters) {
        Ok(hash) if hash.tag() == TagNumber::N0.context_specific(true) => {
            Some(AlgorithmIdentifierRef::from_der(hash.value()).ok()?.oid)
        }
        _ => Some(rfc5912::ID_SHA_1),
    }
}

#[cfg(test)]
mod tests {
    use x509_cert::der::Encode;

    use super::*;

    /// A certificate with this signature algorithm and nothing else of use; `filler` bytes are signed.
    fn certificate(algorithm: &[u8], filler: usize) -> Vec<u8> {
        let wrap = |tag: Tag, content: &[u8]| AnyRef::new(tag, content).unwrap().to_der().unwrap();
        let signed = wrap(Tag::Sequence, &vec![0; filler]);
        let named = wrap(Tag::Sequence, &wrap(Tag::ObjectIdentifier, algorithm));
        wrap(Tag::Sequence, &[signed, named].concat())
    }

    #[test]
    fn the_hash_is_the_signatures() {
        for (algorithm, bytes) in [
            (&b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05"[..], Some(32)),
            (b"\x2a\x86\x48\xce\x3d\x04\x03\x02", Some(32)),
            (b"\x2a\x86\x48\xce\x3d\x04\x03\x03", Some(48)),
            (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0d", Some(64)),
            // Ed25519.
            (b"\x2b\x65\x70", None),
        ] {
            let der = certificate(algorithm, 300);
            assert_eq!(
                server_end_point(&der).map(|hash| hash.len()),
                bytes,
                "{algorithm:x?}"
            );
        }
        let der = certificate(b"\x2a\x86\x48\xce\x3d\x04\x03\x02", 3);
        assert_eq!(server_end_point(&der), Some(Sha256::digest(&der).to_vec()));
    }

    #[test]
    fn what_is_no_certificate_has_none() {
        let der = certificate(b"\x2a\x86\x48\xce\x3d\x04\x03\x02", 3);
        for length in 0..der.len() {
            assert_eq!(server_end_point(&der[..length]), None, "{length}");
        }
        assert_eq!(server_end_point(b"\x30\x85\xff\xff\xff\xff\xff"), None);
        assert_eq!(server_end_point(b"\x30\x80\x00\x00"), None);
    }
}
