//! The gateway's certificate, reloaded when its files change.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::{Context, ensure};
use lakebed_pgwire::channel_binding::server_end_point;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::TlsAcceptor;

use crate::lock;

pub const ALPN: &[u8] = b"postgresql";

/// One certificate. A connection keeps the one that it was accepted with.
pub struct Identity {
    pub acceptor: TlsAcceptor,
    /// For SCRAM's channel binding.
    pub end_point: Option<Vec<u8>>,
    files: [Vec<u8>; 2],
}

impl Identity {
    fn new(files: [Vec<u8>; 2]) -> anyhow::Result<Identity> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&files[0]).collect();
        let chain = chain.context("the certificate file is not valid PEM")?;
        ensure!(!chain.is_empty(), "the certificate file holds no PEM certificate");
        let key = PrivateKeyDer::from_pem_slice(&files[1])
            .context("the key file holds no unencrypted PEM key; `openssl pkey` removes a passphrase")?;
        let end_point = server_end_point(&chain[0]);
        let key = aws_lc_rs::sign::any_supported_type(&key).ok().context(
            "the key must be RSA of 2048 to 8192 bits and not restricted to PSS, ECDSA on P-256, P-384 or P-521, or Ed25519",
        )?;
        // rustls's own check refuses X.509 version 1, which the commands in Postgres's manual produce.
        let public = key.public_key().context("the key has no public part")?;
        ensure!(
            chain[0].windows(public.len()).any(|part| part == &public[..]),
            "the key does not belong to the first certificate in the file"
        );
        if end_point.is_none() {
            tracing::warn!(
                "channel binding is not offered: it needs a certificate that is signed with RSA or ECDSA and SHA-2"
            );
        }
        let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
        config.alpn_protocols = vec![ALPN.to_vec()];
        // As in Postgres: its clients do not resume sessions.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Identity {
            acceptor: Arc::new(config).into(),
            end_point,
            files,
        })
    }
}

pub struct Tls {
    paths: [PathBuf; 2],
    current: Mutex<Arc<Identity>>,
    problem: Mutex<Option<String>>,
}

impl Tls {
    pub async fn load(certificate: &Path, key: &Path) -> anyhow::Result<Tls> {
        let paths = [certificate.to_owned(), key.to_owned()];
        let identity = parse(&paths, read(&paths).await?)?;
        Ok(Tls {
            paths,
            current: Mutex::new(identity),
            problem: Mutex::default(),
        })
    }

    pub fn identity(&self) -> Arc<Identity> {
        lock(&self.current).clone()
    }

    /// Why the files are not in use.
    pub fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    /// Keeps the previous certificate if the files are unusable, as they are while only one has been replaced.
    pub async fn reload(&self) {
        let reloaded = read(&self.paths).await.and_then(|files| {
            if files != self.identity().files {
                *lock(&self.current) = parse(&self.paths, files)?;
                tracing::info!("reloaded the TLS certificate");
            }
            Ok(())
        });
        let problem = reloaded
            .err()
            .map(|error| format!("{error:#}; the previous certificate stays in use"));
        let previous = std::mem::replace(&mut *lock(&self.problem), problem.clone());
        if let Some(problem) = problem.filter(|problem| Some(problem) != previous.as_ref()) {
            tracing::warn!("{problem}");
        }
    }
}

async fn read([certificate, key]: &[PathBuf; 2]) -> anyhow::Result<[Vec<u8>; 2]> {
    let certificate = tokio::fs::read(certificate)
        .await
        .with_context(|| format!("cannot read {}", certificate.display()))?;
    let key = tokio::fs::read(key)
        .await
        .with_context(|| format!("cannot read {}", key.display()))?;
    Ok([certificate, key])
}

fn parse([certificate, key]: &[PathBuf; 2], files: [Vec<u8>; 2]) -> anyhow::Result<Arc<Identity>> {
    let context = || {
        format!(
            "cannot use the TLS certificate {} with the key {}",
            certificate.display(),
            key.display()
        )
    };
    Identity::new(files).map(Arc::new).with_context(context)
}
