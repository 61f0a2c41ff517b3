//! Certificates that libpq accepts and rustls does not: X.509 version 1, and host names in the common name.
//!
//! The recipe in the Postgres manual ("Creating Certificates") produces both. A version 1 chain is checked conservatively:
//! an authority with a constraint that is not evaluated here is not trusted.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use x509_cert::Version;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{AnyRef, Decode, Encode, Reader, SliceReader};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;

/// Maximum number of intermediate authorities in a chain.
const MAX_INTERMEDIATES: u8 = 6;

type Algorithms<'a> = &'a [&'static dyn SignatureVerificationAlgorithm];

/// A parsed certificate.
pub struct Certificate<'a> {
    parsed: x509_cert::Certificate,
    /// The bytes that the issuer signed.
    signed: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Parses a certificate of any version.
    pub fn parse(der: &'a [u8]) -> Option<Certificate<'a>> {
        let mut body = SliceReader::new(AnyRef::from_der(der).ok()?.value()).ok()?;
        Some(Certificate {
            parsed: x509_cert::Certificate::from_der(der).ok()?,
            signed: body.tlv_bytes().ok()?,
        })
    }

    /// Parses a certificate if it is of version 1.
    pub fn version_1(der: &'a [u8]) -> Option<Certificate<'a>> {
        Certificate::parse(der).filter(|certificate| {
            let fields = &certificate.parsed.tbs_certificate;
            fields.version == Version::V1 && fields.extensions.is_none()
        })
    }

    /// The subject's public key.
    pub fn public_key(&self) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
        let der = self.parsed.tbs_certificate.subject_public_key_info.to_der();
        der.map(Into::into).map_err(|_| CertificateError::BadEncoding)
    }

    /// Whether the subject's key made this signature with one of the algorithms.
    pub fn has_signed(&self, message: &[u8], signature: &[u8], algorithms: Algorithms<'_>) -> bool {
        let key = &self.parsed.tbs_certificate.subject_public_key_info;
        algorithms.iter().any(|algorithm| {
            is_algorithm(&key.algorithm, &algorithm.public_key_alg_id())
                && algorithm
                    .verify_signature(key.subject_public_key.raw_bytes(), message, signature)
                    .is_ok()
        })
    }

    /// Checks that a chain of currently valid certificates leads from this one to a root.
    pub fn verify_chain(
        &self,
        intermediates: &[CertificateDer<'_>],
        roots: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: Algorithms<'_>,
    ) -> Result<(), CertificateError> {
        self.check_validity(now)?;
        let roots: Vec<_> = roots.iter().filter_map(|der| Certificate::parse(der)).collect();
        let intermediates: Vec<_> = intermediates
            .iter()
            .filter_map(|der| Certificate::parse(der))
            .collect();
        let mut subject = self;
        for below in 0..=MAX_INTERMEDIATES {
            let issued = |issuer: &&Certificate<'_>| {
                issuer.check_validity(now).is_ok() && issuer.has_issued(subject, algorithms)
            };
            if roots
                .iter()
                .filter(issued)
                .any(|root| root.is_version_1_root() || root.is_authority(below))
            {
                return Ok(());
            }
            let next = intermediates
                .iter()
                .filter(issued)
                .find(|issuer| issuer.is_authority(below));
            subject = next.ok_or(CertificateError::UnknownIssuer)?;
        }
        Err(CertificateError::UnknownIssuer)
    }

    /// Whether the common name matches the host. As in libpq, an alternative name of the host's type overrides it.
    pub fn common_name_matches(&self, host: &str) -> bool {
        let fields = &self.parsed.tbs_certificate;
        let is_address = host.parse::<IpAddr>().is_ok();
        let overrides = |name: &GeneralName| match name {
            GeneralName::DnsName(_) => !is_address,
            GeneralName::IpAddress(_) => is_address,
            _ => false,
        };
        let names = fields.get::<SubjectAltName>();
        if !names.is_ok_and(|names| names.is_none_or(|(_, names)| !names.0.iter().any(overrides))) {
            return false;
        }
        let mut attributes = fields.subject.0.iter().flat_map(|part| part.0.iter());
        let Some(name) = attributes.find(|attribute| attribute.oid == rfc4519::CN) else {
            return false;
        };
        match (name.value.value().strip_prefix(b"*."), host.split_once('.')) {
            (Some(domain), Some((_, rest))) => !is_address && domain.eq_ignore_ascii_case(rest.as_bytes()),
            _ => name.value.value().eq_ignore_ascii_case(host.as_bytes()),
        }
    }

    /// Whether it restricts the names that certificates below it may have.
    pub fn constrains_names(&self) -> bool {
        let mut extensions = self.parsed.tbs_certificate.extensions.iter().flatten();
        extensions.any(|extension| extension.extn_id == rfc5280::ID_CE_NAME_CONSTRAINTS)
    }

    fn check_validity(&self, now: UnixTime) -> Result<(), CertificateError> {
        let validity = &self.parsed.tbs_certificate.validity;
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            Err(CertificateError::NotValidYet)
        } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            Err(CertificateError::Expired)
        } else {
            Ok(())
        }
    }

    fn has_issued(&self, subject: &Certificate<'_>, algorithms: Algorithms<'_>) -> bool {
        let fields = &subject.parsed.tbs_certificate;
        let mut named = algorithms.to_vec();
        named.retain(|algorithm| is_algorithm(&fields.signature, &algorithm.signature_alg_id()));
        fields.issuer == self.parsed.tbs_certificate.subject
            && self.has_signed(subject.signed, subject.parsed.signature.raw_bytes(), &named)
    }

    fn is_version_1_root(&self) -> bool {
        let fields = &self.parsed.tbs_certificate;
        fields.version == Version::V1 && fields.subject == fields.issuer
    }

    /// Whether it may sign certificates with this many intermediate authorities below it.
    fn is_authority(&self, below: u8) -> bool {
        let fields = &self.parsed.tbs_certificate;
        let (Ok(Some((_, basic))), Ok(usage)) = (fields.get::<BasicConstraints>(), fields.get::<KeyUsage>())
        else {
            return false;
        };
        let understood = fields
            .extensions
            .iter()
            .flatten()
            .all(|extension| match extension.extn_id {
                rfc5280::ID_CE_BASIC_CONSTRAINTS | rfc5280::ID_CE_KEY_USAGE => true,
                rfc5280::ID_CE_NAME_CONSTRAINTS | rfc5280::ID_CE_EXT_KEY_USAGE => false,
                _ => !extension.critical,
            });
        understood
            && basic.ca
            && basic.path_len_constraint.is_none_or(|limit| below <= limit)
            && usage.is_none_or(|(_, usage)| usage.key_cert_sign())
    }
}

/// rustls names an algorithm by the content of its DER sequence.
fn is_algorithm(identifier: &AlgorithmIdentifierOwned, content: &[u8]) -> bool {
    identifier
        .to_der()
        .is_ok_and(|der| AnyRef::from_der(&der).is_ok_and(|any| any.value() == content))
}
