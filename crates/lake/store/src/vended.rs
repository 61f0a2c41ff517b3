//! Stores that use the credentials which a catalog vends for one table.
//!
//! A client built here has the catalog as its only source of credentials. No other client takes a setting from a catalog, so
//! the worker's own credentials cannot reach a server that a catalog names.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_trait::async_trait;
use iceberg::spec::TableMetadata;
use object_store::CredentialProvider;
use object_store::aws::AmazonS3Builder;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::{Url, form_urlencoded};

use crate::grant::{Grant, is_label};
use crate::root::{Root, Scheme};
use crate::{CatalogError, RestCatalog, Store, address_of_uri, metadata_json, verbatim};

/// Assumed if the catalog states none, and the most that is relied on. It is the shortest session that AWS grants.
const LIFETIME: Duration = Duration::from_secs(900);
/// Shorter than the deadline of the storage request that waits for it.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
const S3_SETTINGS: [&str; 6] = [
    "s3.endpoint",
    "s3.region",
    "client.region",
    "s3.path-style-access",
    "s3.sse.type",
    "s3.sse.key",
];

/// A table in a catalog, and the way to its files.
pub struct TableAccess {
    lease: Arc<Lease>,
    /// With what it was built from. It keeps its connections until that changes.
    store: Option<(Vec<Option<String>>, Store)>,
}

impl TableAccess {
    /// Sends no request.
    pub fn new(catalog: Arc<RestCatalog>, namespace: &[String], name: &str) -> TableAccess {
        TableAccess {
            lease: Lease::new(catalog, namespace, name, None),
            store: None,
        }
    }

    /// The table's current metadata, and its store: at `address`, or else where the catalog says. The store uses vended
    /// credentials if there are any that work, and otherwise those of `environment`.
    ///
    /// # Errors
    /// The catalog fails or lacks the table, or the table needs a feature that is not supported.
    pub async fn read(
        &mut self,
        address: Option<&str>,
        environment: &[(String, String)],
    ) -> anyhow::Result<(TableMetadata, Store)> {
        let (metadata, grant) = self.lease.fetch().await?;
        let metadata = metadata_json::parse(metadata)?;
        let is_pinned = address.is_some();
        let address = address
            .map(str::to_owned)
            .or_else(|| address_of_uri(metadata.location()));
        let address = address.context("the table is in a kind of store that is not supported")?;
        let is_vended = covers(&grant, &address);
        let inputs = [
            Some(address.as_str()),
            is_vended.then_some(""),
            grant.azure_account(),
        ]
        .into_iter();
        let inputs = inputs.chain(S3_SETTINGS.map(|key| grant.get(key)));
        let inputs: Vec<_> = inputs.map(|input| input.map(str::to_owned)).collect();
        *self.lease.held.lock().await = Held::new(grant.clone());
        let store = match self.store.take() {
            Some((known, store)) if known == inputs => store,
            _ if is_vended => {
                let vended = self.lease.store(&grant, &address, is_pinned, environment)?;
                readable(vended, &metadata, || Store::open(&address, environment).ok()).await
            }
            _ => Store::open(&address, environment)?,
        };
        // A table's directory may be replaced, after which its store refuses all requests.
        self.store = (!store.is_local()).then(|| (inputs, store.clone()));
        Ok((metadata, store))
    }
}

impl Store {
    /// This directory with the credentials that a catalog vends for the table in it, which need not exist yet. None if it
    /// vends none.
    ///
    /// # Errors
    /// The catalog fails, or its settings are invalid.
    pub async fn vended(
        &self,
        catalog: Arc<RestCatalog>,
        namespace: &[String],
        name: &str,
        environment: &[(String, String)],
    ) -> anyhow::Result<Option<Store>> {
        let (lease, address) = (
            Lease::new(catalog, namespace, name, Some(self.uri(""))),
            self.address(),
        );
        let (_, grant) = lease.fetch().await?;
        let store = covers(&grant, &address).then(|| lease.store(&grant, &address, true, environment));
        *lease.held.lock().await = Held::new(grant);
        store.transpose()
    }
}

/// The vended store, unless only the worker's `own` can read the table. A catalog may name an endpoint in its private network.
async fn readable(vended: Store, table: &TableMetadata, own: impl FnOnce() -> Option<Store>) -> Store {
    let list = table
        .current_snapshot()
        .map(|snapshot| vended.path_of(snapshot.manifest_list()));
    if let Some(Ok(list)) = list
        && vended.size(&list).await.is_err()
        && let Some(own) = own()
        && matches!(own.size(&list).await, Ok(Some(_)))
    {
        return own;
    }
    vended
}

fn covers(grant: &Grant, address: &str) -> bool {
    Root::of_address(address).is_ok_and(|(root, _)| match root.scheme {
        Scheme::File => false,
        Scheme::S3 => grant.s3().is_some(),
        Scheme::Gcs => grant.gcs().is_some(),
        Scheme::Azure => grant.azure().is_some(),
    })
}

/// Keeps a table's credentials valid.
struct Lease {
    catalog: Arc<RestCatalog>,
    namespace: Vec<String>,
    name: String,
    /// The location of a table that may not exist yet.
    planned: Option<String>,
    held: Mutex<Held>,
}

struct Held {
    grant: Grant,
    renew_at: Instant,
    expires_at: Instant,
}

impl Held {
    fn new(grant: Grant) -> Held {
        let (now, lifetime) = (Instant::now(), grant.lifetime().unwrap_or(LIFETIME).min(LIFETIME));
        Held {
            grant,
            renew_at: now + lifetime / 2,
            expires_at: now + lifetime,
        }
    }
}

impl Lease {
    fn new(
        catalog: Arc<RestCatalog>,
        namespace: &[String],
        name: &str,
        planned: Option<String>,
    ) -> Arc<Lease> {
        Arc::new(Lease {
            catalog,
            namespace: namespace.to_vec(),
            name: name.to_owned(),
            planned,
            held: Mutex::new(Held::new(Grant::default())),
        })
    }

    /// The table's metadata and credentials. Loading a table renews them in every catalog; the route for that is optional.
    async fn fetch(&self) -> anyhow::Result<(Value, Grant)> {
        let Lease {
            catalog,
            namespace,
            name,
            ..
        } = self;
        match (catalog.load_delegated(namespace, name).await, &self.planned) {
            (Err(CatalogError::NotFound(_)), Some(location)) => {
                Ok(catalog.stage(namespace, name, location).await?)
            }
            (Err(CatalogError::NotFound(_)), None) => {
                bail!("the catalog has no table {name:?} in namespace {namespace:?}")
            }
            (loaded, _) => Ok(loaded?),
        }
    }

    async fn credential<T>(&self, pick: fn(&Grant) -> Option<T>) -> anyhow::Result<T> {
        const WITHDRAWN: &str = "the catalog no longer vends credentials for the table";
        let mut held = self.held.lock().await;
        let now = Instant::now();
        if now >= held.renew_at {
            let renew = async {
                let (_, grant) = self.fetch().await?;
                pick(&grant).context(WITHDRAWN).map(|_| Held::new(grant))
            };
            if now + RENEWAL_TIMEOUT >= held.expires_at {
                *held = renew.await?;
            } else if let Ok(Ok(renewed)) = tokio::time::timeout(RENEWAL_TIMEOUT, renew).await {
                *held = renewed;
            } else {
                held.renew_at = now + (held.expires_at - now) / 2;
            }
        }
        pick(&held.grant).context(WITHDRAWN)
    }

    fn provider<T>(self: &Arc<Self>, pick: fn(&Grant) -> Option<T>) -> Arc<Provider<T>> {
        Arc::new(Provider {
            lease: self.clone(),
            pick,
        })
    }

    /// An address that the job has pinned decides the server, because `allowed_locations` has approved only that one.
    fn store(
        self: &Arc<Self>,
        grant: &Grant,
        address: &str,
        is_pinned: bool,
        environment: &[(String, String)],
    ) -> anyhow::Result<Store> {
        let (root, parameters) = Root::of_address(address).map_err(anyhow::Error::msg)?;
        let client = match root.scheme {
            Scheme::File => bail!("a directory needs no credentials"),
            Scheme::S3 => {
                let builder = match grant.get("s3.endpoint").filter(|_| !is_pinned) {
                    Some(endpoint) => s3_at(&root, endpoint, grant)?,
                    None => verbatim::s3(&root, parameters.as_deref(), environment),
                };
                let builder = with_table_settings(builder, grant, parameters.as_deref())?;
                verbatim::cloud(builder.with_credentials(self.provider(Grant::s3)).build()?)
            }
            Scheme::Gcs => verbatim::cloud(
                verbatim::gcs(&root, environment)
                    .with_credentials(self.provider(Grant::gcs))
                    .build()?,
            ),
            Scheme::Azure => {
                let mut builder = verbatim::azure(&root, environment);
                if let Some(account) = grant.azure_account().filter(|_| !is_pinned) {
                    builder = builder.with_account(account);
                }
                verbatim::cloud(builder.with_credentials(self.provider(Grant::azure)).build()?)
            }
        };
        Ok(Store::over(client, root, parameters, environment))
    }
}

/// Takes nothing from the worker's environment, which may also hold an encryption key.
fn s3_at(root: &Root, endpoint: &str, grant: &Grant) -> anyhow::Result<AmazonS3Builder> {
    let url = Url::parse(endpoint)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"));
    let mut url = url.context("the catalog's s3.endpoint is not an HTTP URL")?;
    let domain = url
        .domain()
        .filter(|_| grant.get("s3.path-style-access") == Some("false"));
    let host = domain.map(|domain| format!("{}.{domain}", root.bucket));
    if host.is_some() {
        url.set_host(host.as_deref())?;
    }
    Ok(verbatim::s3(root, None, &[])
        .with_allow_http(url.scheme() == "http")
        .with_virtual_hosted_style_request(host.is_some())
        .with_endpoint(url.as_str().trim_end_matches('/')))
}

fn with_table_settings(
    mut builder: AmazonS3Builder,
    grant: &Grant,
    parameters: Option<&str>,
) -> anyhow::Result<AmazonS3Builder> {
    let mut region = grant.get("s3.region").or(grant.get("client.region"));
    for (key, _) in form_urlencoded::parse(parameters.unwrap_or_default().as_bytes()) {
        match key.as_ref() {
            "region" => region = None,
            "endpoint" => {}
            _ => bail!("the store's parameter `{key}` is not known"),
        }
    }
    if let Some(region) = region {
        ensure!(is_label(region), "the catalog names an invalid region");
        builder = builder.with_region(region);
    }
    let kind = "aws_server_side_encryption".parse()?;
    Ok(
        match (
            grant.get("s3.sse.type").map(str::to_ascii_lowercase).as_deref(),
            grant.get("s3.sse.key"),
        ) {
            (None | Some("none"), _) => builder,
            (Some("s3"), _) => builder.with_config(kind, "AES256"),
            (Some("kms"), None) => builder.with_config(kind, "aws:kms"),
            (Some("kms"), Some(key)) => builder.with_sse_kms_encryption(key),
            (Some("dsse-kms"), Some(key)) => builder.with_dsse_kms_encryption(key),
            (Some("custom"), Some(key)) => builder.with_ssec_encryption(key),
            (Some(other), _) => bail!("the catalog's s3.sse.type {other:?} is unknown or lacks its key"),
        },
    )
}

struct Provider<T> {
    lease: Arc<Lease>,
    pick: fn(&Grant) -> Option<T>,
}

impl<T> fmt::Debug for Provider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Provider({:?})", self.lease.catalog)
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for Provider<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let credential = self.lease.credential(self.pick).await;
        credential
            .map(Arc::new)
            .map_err(|error| object_store::Error::Generic {
                store: "catalog",
                source: format!("cannot renew the table's credentials: {error:#}").into(),
            })
    }
}
