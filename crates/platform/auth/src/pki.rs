//! A certificate authority for clusters that have none.

use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
pub use rcgen::Error;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};

use crate::Role;
use crate::certificate::URI_PREFIX;

/// Certificates are valid from this long ago, for peers whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(300);

/// A CA's private key. Its name is derived from the key.
pub struct Ca(KeyPair);

/// A certificate and its private key, in PEM.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: String,
}

impl Ca {
    /// A new CA.
    ///
    /// # Errors
    /// No key could be generated.
    pub fn generate() -> Result<Ca, Error> {
        KeyPair::generate().map(Ca)
    }

    /// The CA of a key in PEM.
    ///
    /// # Errors
    /// It is not a private key.
    pub fn from_key(pem: &str) -> Result<Ca, Error> {
        KeyPair::from_pem(pem).map(Ca)
    }

    /// Its self-signed certificate, and its key.
    ///
    /// # Errors
    /// Signing failed.
    pub fn export(&self, valid_for: Duration) -> Result<Issued, Error> {
        let mut params = self.params();
        set_validity(&mut params, valid_for);
        Ok(Issued {
            certificate: params.self_signed(&self.0)?.pem(),
            key: self.0.serialize_pem(),
        })
    }

    /// A certificate with a new key. `hosts` are the DNS names and IP addresses at which a node is reached.
    ///
    /// # Errors
    /// A name is not ASCII.
    pub fn issue(
        &self,
        role: Role,
        name: Option<&str>,
        hosts: &[String],
        valid_for: Duration,
    ) -> Result<Issued, Error> {
        let path = name.map_or_else(|| role.to_string(), |name| format!("{role}/{name}"));
        let mut params = CertificateParams::new(hosts)?;
        params
            .subject_alt_names
            .push(SanType::URI(format!("{URI_PREFIX}{path}").try_into()?));
        params.distinguished_name = common_name(format!("Lakebed {role}"));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role.is_node() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        set_validity(&mut params, valid_for);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &Issuer::new(self.params(), &self.0))?;
        Ok(Issued {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }

    fn params(&self) -> CertificateParams {
        let hash = digest(&SHA256, self.0.public_key_raw());
        let hash: String = hash.as_ref()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(format!("Lakebed CA {hash}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }
}

fn common_name(text: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn set_validity(params: &mut CertificateParams, valid_for: Duration) {
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - BACKDATING).into(), (now + valid_for).into());
}
