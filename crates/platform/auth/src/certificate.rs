//! What a certificate says about its holder. The caller has verified its chain.

use std::net::IpAddr;

use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use crate::{Grant, Principal, Refusal, Role};

/// A certificate states its role by the URI name `spiffe://lakebed/ROLE` or `spiffe://lakebed/ROLE/NAME`.
pub const URI_PREFIX: &str = "spiffe://lakebed/";

/// Start and end of a certificate's validity, in seconds since 1970.
pub type Validity = (u64, u64);

/// The validity of any certificate in DER.
///
/// # Errors
/// It cannot be parsed.
pub fn validity(der: &[u8]) -> Result<Validity, Refusal> {
    let parsed = Certificate::from_der(der)
        .map_err(|error| Refusal(format!("the certificate cannot be parsed: {error}")))?;
    let validity = parsed.tbs_certificate.validity;
    Ok((
        validity.not_before.to_unix_duration().as_secs(),
        validity.not_after.to_unix_duration().as_secs(),
    ))
}

/// The holder of a certificate.
#[derive(Clone, Debug)]
pub struct Holder {
    /// Its one role.
    pub role: Role,
    /// `ROLE` or `ROLE/NAME`.
    pub name: String,
    /// One of its DNS names or IP addresses.
    pub host: Option<String>,
    /// Start and end of the certificate's validity, in seconds since 1970.
    pub valid: (u64, u64),
}

impl Holder {
    /// Reads a certificate in DER.
    ///
    /// # Errors
    /// It does not state exactly one role that a certificate can have.
    pub fn of(der: &[u8]) -> Result<Holder, Refusal> {
        let invalid = |error| Refusal(format!("the certificate cannot be parsed: {error}"));
        let certificate = Certificate::from_der(der).map_err(invalid)?.tbs_certificate;
        let names = certificate.get::<SubjectAltName>().map_err(invalid)?;
        let host = names
            .iter()
            .flat_map(|(_, names)| &names.0)
            .find_map(|name| match name {
                GeneralName::DnsName(name) => Some(name.as_str().replace('*', "any")),
                GeneralName::IpAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                    v4.or(<[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from))
                        .ok()
                        .map(|address| address.to_string())
                }
                _ => None,
            });
        let names: Vec<&str> = (names.iter().flat_map(|(_, names)| &names.0))
            .filter_map(|name| match name {
                GeneralName::UniformResourceIdentifier(uri) => uri.as_str().strip_prefix(URI_PREFIX),
                _ => None,
            })
            .collect();
        let [name] = names[..] else {
            return Err(Refusal(format!(
                "the certificate must state its role by exactly one URI name {URI_PREFIX}ROLE"
            )));
        };
        let role: Role = name
            .split('/')
            .next()
            .unwrap_or_default()
            .parse()
            .map_err(Refusal)?;
        if role.needs_tenant() {
            return Err(Refusal(format!(
                "the role {role} needs a token, not a certificate"
            )));
        }
        Ok(Holder {
            role,
            name: name.to_owned(),
            host,
            valid: validity(der)?,
        })
    }

    /// The holder as a caller.
    pub fn principal(&self) -> Principal {
        Principal {
            name: format!("certificate:{}", self.name),
            grants: vec![Grant::everywhere(self.role)],
            authenticated: true,
        }
    }
}
