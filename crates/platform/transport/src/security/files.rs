//! A directory of credentials. The names are those of a Kubernetes TLS Secret.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;

use lakebed_auth::Role;
use lakebed_auth::certificate::{Holder, Validity, validity};
use lakebed_auth::token::key_of;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::ALPN;
use crate::listener::Protocol;

/// The CAs that peers' certificates must chain to.
pub const CA_FILE: &str = "ca.crt";
/// The certificate, followed by any intermediate ones.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// Its private key.
pub const KEY_FILE: &str = "tls.key";
/// A client's token.
pub const TOKEN_FILE: &str = "token";
/// Optional: the certificate and key that HTTP clients get instead, unless they connect to 127.0.0.1 or ::1.
pub const PUBLIC_FILES: [&str; 2] = ["public.crt", "public.key"];

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The content of the files that exist.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    pub ca: Vec<u8>,
    certificate: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    token: Option<Vec<u8>>,
    public: Option<(Vec<u8>, Vec<u8>)>,
}

pub(super) struct Configs {
    pub client: Arc<ClientConfig>,
    pub token: Option<String>,
    pub holder: Option<Holder>,
    chain: Vec<CertificateDer<'static>>,
    verifier: Arc<WebPkiServerVerifier>,
    /// For nodes and for HTTP.
    servers: Option<[Arc<ServerConfig>; 2]>,
    public: Option<Arc<ServerConfig>>,
}

impl Files {
    pub fn read(directory: &Path) -> Result<Files, String> {
        let read = |name: &str| {
            let mut bytes = Vec::new();
            match File::open(directory.join(name))
                .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            {
                Ok(length) if length as u64 > MAX_FILE_BYTES => Err(format!("{name} is larger than 1 MiB")),
                Ok(_) => Ok(Some(bytes)),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(format!("cannot read {name}: {error}")),
            }
        };
        Ok(Files {
            ca: read(CA_FILE)?.ok_or(format!(
                "{CA_FILE} is missing; `lakebed certs` makes such a directory"
            ))?,
            certificate: read(CERTIFICATE_FILE)?,
            key: read(KEY_FILE)?,
            token: read(TOKEN_FILE)?,
            public: read(PUBLIC_FILES[0])?.zip(read(PUBLIC_FILES[1])?),
        })
    }

    /// `node` is the role of a daemon.
    pub fn parse(&self, node: Option<Role>) -> Result<Configs, String> {
        let text = |error: rustls::Error| error.to_string();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        for ca in certificates(CA_FILE, &self.ca)? {
            roots.add(ca).map_err(|error| format!("{CA_FILE}: {error}"))?;
        }
        let roots = Arc::new(roots);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let verifier = verifier.map_err(|error| error.to_string())?;
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(text)?.with_webpki_verifier(verifier.clone());
        let (mut chain, mut holder, mut servers) = (Vec::new(), None, None);
        let mut client = match (&self.certificate, &self.key, node) {
            (None, None, None) => client.with_no_client_auth(),
            (Some(certificate), Some(key), _) => {
                chain = certificates(CERTIFICATE_FILE, certificate)?;
                let key = PrivateKeyDer::from_pem_slice(without_mark(key))
                    .map_err(|_| format!("{KEY_FILE} has no unencrypted private key in PEM"))?;
                let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
                let clients = clients
                    .allow_unauthenticated()
                    .build()
                    .map_err(|error| error.to_string())?;
                // A peer would only send an alert, which says much less.
                clients.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map_err(|error| {
                    format!("{CERTIFICATE_FILE} must be current, allow client authentication and chain to {CA_FILE} ({error})")
                })?;
                let role = holder
                    .insert(Holder::of(&chain[0]).map_err(|refusal| refusal.0)?)
                    .role;
                if let Some(wanted) = node.filter(|wanted| *wanted != role) {
                    return Err(format!("{CERTIFICATE_FILE} has the role {role}, not {wanted}"));
                }
                let client = client.with_client_auth_cert(chain.clone(), key.clone_key());
                let client = client
                    .map_err(|error| format!("{KEY_FILE} is not the key of {CERTIFICATE_FILE} ({error})"))?;
                let server = ServerConfig::builder_with_provider(provider)
                    .with_protocol_versions(&[&TLS13])
                    .map_err(text)?;
                let server = server
                    .with_client_cert_verifier(clients)
                    .with_single_cert(chain.clone(), key)
                    .map_err(text)?;
                servers = Some([&[ALPN, b"h2"][..], &[b"http/1.1"]].map(|protocols| {
                    let mut server = server.clone();
                    server.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
                    // A resumed session would skip the check of the client's certificate.
                    server.send_tls13_tickets = 0;
                    Arc::new(server)
                }));
                client
            }
            (None, ..) => return Err(format!("{CERTIFICATE_FILE} is missing")),
            (_, None, _) => return Err(format!("{KEY_FILE} is missing")),
        };
        (client.alpn_protocols, client.resumption) = (vec![ALPN.to_vec()], Resumption::disabled());
        if node.is_some() && self.token.is_some() {
            return Err(format!(
                "a node authenticates by its certificate; remove the file `{TOKEN_FILE}`"
            ));
        }
        let token = self
            .token
            .as_deref()
            .map(|bytes| token(bytes, "the file `token`"))
            .transpose()?;
        let mut public = None;
        if let (Some([_, http]), Some((certificate, key))) = (&servers, &self.public) {
            let mut server = ServerConfig::clone(http);
            server.cert_resolver = Arc::new(SingleCertAndKey::from(public_identity(certificate, key)?));
            public = Some(Arc::new(server));
        }
        Ok(Configs {
            public,
            client: Arc::new(client),
            token,
            holder,
            chain,
            verifier,
            servers,
        })
    }
}

impl Configs {
    /// `called` is the address that the client has connected to.
    pub fn server(&self, protocol: Protocol, called: IpAddr) -> Arc<ServerConfig> {
        // Not `is_loopback`: Debian resolves the host's own name to 127.0.1.1.
        let is_own = called.to_canonical() == Ipv4Addr::LOCALHOST || called == Ipv6Addr::LOCALHOST;
        match (protocol, &self.public) {
            (Protocol::Http, Some(public)) if !is_own => public.clone(),
            _ => self.servers.as_ref().expect("a node has a certificate")[protocol as usize].clone(),
        }
    }

    pub fn validity(&self) -> Option<Validity> {
        earliest(&self.chain)
    }

    pub fn check_name(&self, name: &ServerName<'_>) -> Result<(), String> {
        let (own, intermediates) = self
            .chain
            .split_first()
            .ok_or(format!("{CERTIFICATE_FILE} is missing"))?;
        let verified = self
            .verifier
            .verify_server_cert(own, intermediates, name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| {
            format!(
                "{CERTIFICATE_FILE} must allow server authentication for {} ({error})",
                name.to_str()
            )
        })
    }
}

fn public_identity(certificate: &[u8], key: &[u8]) -> Result<CertifiedKey, String> {
    let chain = certificates("the public certificate", certificate)?;
    let key = PrivateKeyDer::from_pem_slice(without_mark(key))
        .map_err(|_| "the public certificate's key is not an unencrypted private key in PEM")?;
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
        .map_err(|error| format!("the key does not fit the public certificate ({error})"))
}

/// Checks the contents of [`PUBLIC_FILES`].
///
/// # Errors
/// They do not fit each other, or clients would refuse them for `host`.
pub fn check_public_certificate(certificate: &[u8], key: &[u8], host: &str) -> Result<(), String> {
    let identity = public_identity(certificate, key)?;
    let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
    ParsedCertificate::try_from(&identity.cert[0])
        .and_then(|parsed| rustls::client::verify_server_name(&parsed, &name))
        .map_err(|error| error.to_string())
}

/// The validity of the certificate that expires first in a PEM file.
///
/// # Errors
/// The file has no certificate that can be parsed.
pub fn first_expiry(pem: &[u8]) -> Result<Validity, String> {
    earliest(&certificates("the file", pem)?).ok_or_else(|| "a certificate cannot be parsed".to_owned())
}

fn earliest(certificates: &[CertificateDer<'_>]) -> Option<Validity> {
    let all: Option<Vec<Validity>> = certificates.iter().map(|der| validity(der).ok()).collect();
    all?.into_iter().min_by_key(|(_, end)| *end)
}

/// At least one.
fn certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(without_mark(pem)).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(format!("{name} is not a list of certificates in PEM")),
    }
}

pub(super) fn token(bytes: &[u8], what: &str) -> Result<String, String> {
    let token = String::from_utf8_lossy(without_mark(bytes)).trim().to_owned();
    match key_of(&token) {
        Ok(_) => Ok(token),
        Err(_) => Err(format!(
            "{what} is malformed: it must be the one line that `lakebed token create` prints, or an OIDC provider's JWT, without quotes or `Bearer`"
        )),
    }
}

/// Editors on Windows add a byte order mark.
fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}
