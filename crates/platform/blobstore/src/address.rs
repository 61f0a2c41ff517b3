//! Addresses of object stores, as configurations name them.
//!
//! | address | store |
//! |---|---|
//! | `file:///absolute/directory` | a directory, created if it is missing when the store is opened; every write is fsynced |
//! | `memory:` | this process's memory (tests) |
//! | `s3://bucket/prefix?region=…&endpoint=…` | S3, or what speaks its protocol; both parameters may be missing |
//! | `gs://bucket/prefix` | Google Cloud Storage |
//! | `az://container/prefix` | Azure Blob Storage |
//!
//! What decides between writers is one operation, the creation of an object that is not there yet:
//!
//! | store | how it is asked | who is second gets |
//! |---|---|---|
//! | directory | a hard link to the finished file | `EEXIST` |
//! | S3 | `PUT` with `If-None-Match: *` | 412; 409 while another such request is under way, which says nothing about who wins |
//! | Google Cloud Storage | `PUT` with `x-goog-if-generation-match: 0` | 412 |
//! | Azure | `PUT` of a block blob with `If-None-Match: *` | 409 or 412 |
//!
//! Whatever the refusal, the object is looked at (`put`), so that no more than "at most one of the requests takes effect" is
//! needed of a store. S3 is tested (against a server that speaks its protocol, with lost requests and answers), as is the
//! directory. Azure is tested against Azurite; Google Cloud Storage is untested.
//!
//! Credentials never stand in an address: they come from the environment that the provider's own tools use
//! (`AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or an instance's role; `GOOGLE_APPLICATION_CREDENTIALS`;
//! `AZURE_STORAGE_ACCOUNT_NAME` and `AZURE_STORAGE_ACCOUNT_KEY`).

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::multipart::MultipartStore;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use url::Url;

use crate::directory::Directory;
use crate::listing::Paged;
use crate::root::Root;
use crate::s3_uploads::S3Uploads;
use crate::{BlobError, Limits, file_address};

/// How long a connection may take to come about.
const CONNECT: Duration = Duration::from_secs(5);

/// What an address leads to.
pub(crate) struct Opened {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// Writes objects in parts that may be repeated one by one; a directory cannot.
    pub(crate) multipart: Option<Arc<dyn MultipartStore>>,
    /// Of cloud stores.
    pub(crate) paged: Option<Paged>,
    /// Whether objects can carry the id of the attempt that wrote them.
    pub(crate) keeps_attributes: bool,
    /// Where a directory is.
    pub(crate) directory: Option<Directory>,
}

impl Opened {
    /// A store of objects with metadata, of which only what is below `prefix` is seen.
    fn below<T: ObjectStore + MultipartStore + PaginatedListStore + Clone>(
        store: T,
        prefix: &str,
        ordered: bool,
    ) -> Opened {
        let paged = Some(Paged {
            store: Arc::new(store.clone()),
            root: prefix.into(),
            ordered,
            uploads: None,
        });
        let opened = match prefix {
            "" => Opened::of(store),
            _ => Opened::of(PrefixStore::new(store, prefix)),
        };
        Opened { paged, ..opened }
    }

    fn of<T: ObjectStore + MultipartStore>(store: T) -> Opened {
        let store = Arc::new(store);
        Opened {
            store: store.clone(),
            multipart: Some(store),
            paged: None,
            keeps_attributes: true,
            directory: None,
        }
    }
}

/// Opens the store at an address.
pub(crate) fn open(
    address: &str,
    limits: &Limits,
    environment: &[(String, String)],
) -> Result<Opened, BlobError> {
    let failed = |reason: String| BlobError::Address {
        address: without_credentials(address),
        reason,
    };
    if address == "memory:" {
        return Ok(Opened::of(InMemory::new()));
    }
    let url = Url::parse(address)
        .map_err(|error| failed(format!("{error}; use file:///directory, s3://, gs:// or az://")))?;
    if url.scheme() == "file" {
        return directory(address).map_err(failed);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(failed("credentials must be set in the environment".to_owned()));
    }
    let bucket = url.host_str().unwrap_or_default();
    if matches!(url.scheme(), "s3" | "gs" | "az") && bucket.is_empty() {
        return Err(failed("the name of the bucket is missing".to_owned()));
    }
    let prefix = url.path().trim_matches('/');
    let opened = match url.scheme() {
        "s3" => s3(&url, bucket, limits, environment).and_then(|builder| {
            let express = builder
                .get_config_value(&AmazonS3ConfigKey::S3Express)
                .unwrap_or_default();
            let express = ["1", "true", "on", "yes", "y"].contains(&express.to_ascii_lowercase().as_str());
            let options = s3_client(&builder, limits, environment);
            let store = text(builder.build())?;
            let mut opened = Opened::below(store.clone(), prefix, !express);
            if let Some(paged) = &mut opened.paged {
                paged.uploads = Some(Arc::new(S3Uploads::new(store, options)));
            }
            Ok(opened)
        }),
        "gs" => no_parameters(&url)
            .and_then(|()| text(gcs(bucket, limits, environment).build()))
            .map(|store| Opened::below(store, prefix, true)),
        "az" => no_parameters(&url)
            .and_then(|()| text(azure(bucket, limits, environment).build()))
            .map(|store| Opened::below(store, prefix, true)),
        other => Err(format!(
            "{other}: is not known: use file:///directory, s3://, gs:// or az://"
        )),
    };
    opened.map_err(failed)
}

/// Validates an address without creating or contacting anything. Returns the directory of a `file://` store.
///
/// # Errors
/// [`BlobError::Address`].
pub fn check(address: &str) -> Result<Option<std::path::PathBuf>, BlobError> {
    let environment: Vec<_> = std::env::vars().collect();
    concurrency(address, &environment)?;
    if Url::parse(address).is_ok_and(|url| url.scheme() == "file") {
        return file_address::resolve(address)
            .map(Some)
            .map_err(|reason| BlobError::Address {
                address: address.to_owned(),
                reason,
            });
    }
    open(address, &Limits::default(), &environment).map(|_| None)
}

/// The limit on concurrent requests that the environment sets, if any.
pub(crate) fn concurrency(
    address: &str,
    environment: &[(String, String)],
) -> Result<Option<usize>, BlobError> {
    crate::throttle::configured(environment).map_err(|reason| BlobError::Address {
        address: without_credentials(address),
        reason,
    })
}

/// Keeps a secret that was typed into an address out of the logs.
pub fn without_credentials(address: &str) -> String {
    match (address.split_once("://"), address.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) if scheme != "file" => format!("{scheme}://***@{rest}"),
        _ => address.to_owned(),
    }
}

fn directory(address: &str) -> Result<Opened, String> {
    let directory = file_address::resolve(address)?;
    std::fs::create_dir_all(&directory)
        .map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
    let store = LocalFileSystem::new_with_prefix(&directory).map_err(|error| error.to_string())?;
    let root = Root::open(directory.clone())
        .map_err(|error| format!("cannot open {}: {error}", directory.display()))?;
    Ok(Opened {
        store: Arc::new(store.with_fsync(true)),
        multipart: None,
        paged: None,
        keeps_attributes: false,
        directory: Some(Directory {
            root: Arc::new(root),
            path: directory.into(),
        }),
    })
}

fn no_parameters(url: &Url) -> Result<(), String> {
    match url.query_pairs().next() {
        None => Ok(()),
        Some((key, _)) => Err(format!("parameter `{key}` is not known")),
    }
}

fn s3(
    url: &Url,
    bucket: &str,
    limits: &Limits,
    environment: &[(String, String)],
) -> Result<AmazonS3Builder, String> {
    // Client options come first: setting them discards those from the environment.
    let mut builder = AmazonS3Builder::new().with_client_options(client(limits));
    for (key, value) in settings(environment, "aws_") {
        builder = builder.with_config(key, value);
    }
    if environment.iter().any(|(key, _)| key == "AWS_PROFILE")
        && builder
            .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
            .is_none()
    {
        tracing::warn!(
            "AWS_PROFILE is not supported, so this host's role is used; to use the profile, set the variables that `aws configure export-credentials --format env` prints"
        );
    }
    let mut builder = builder.with_bucket_name(bucket).with_retry(no_retries());
    for (key, value) in url.query_pairs() {
        builder = match key.as_ref() {
            "region" => builder.with_region(value),
            "endpoint" => builder
                .with_allow_http(value.starts_with("http://"))
                // Of the two endpoint settings, this one takes precedence.
                .with_config(AmazonS3ConfigKey::S3Endpoint, value),
            other => {
                return Err(format!(
                    "parameter `{other}` is not known: there are region and endpoint"
                ));
            }
        };
    }
    Ok(builder)
}

/// The client options of `builder`, which it does not expose as a whole.
fn s3_client(builder: &AmazonS3Builder, limits: &Limits, environment: &[(String, String)]) -> ClientOptions {
    let mut options = client(limits);
    for (key, value) in settings(environment, "aws_") {
        if let AmazonS3ConfigKey::Client(key) = key {
            options = options.with_config(key, value);
        }
    }
    match builder.get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)) {
        Some(value) => options.with_config(ClientConfigKey::AllowHttp, value),
        None => options,
    }
}

fn gcs(bucket: &str, limits: &Limits, environment: &[(String, String)]) -> GoogleCloudStorageBuilder {
    let mut builder = GoogleCloudStorageBuilder::from_env().with_client_options(client(limits));
    for (key, value) in settings(environment, "google_") {
        builder = builder.with_config(key, value);
    }
    builder.with_bucket_name(bucket).with_retry(no_retries())
}

fn azure(container: &str, limits: &Limits, environment: &[(String, String)]) -> MicrosoftAzureBuilder {
    let mut builder = MicrosoftAzureBuilder::from_env().with_client_options(client(limits));
    for (key, value) in settings(environment, "azure_") {
        builder = builder.with_config(key, value);
    }
    builder.with_container_name(container).with_retry(no_retries())
}

/// The variables with this prefix that the client library knows. The others are meant for other tools.
pub fn settings<'a, K: FromStr>(
    environment: &'a [(String, String)],
    prefix: &'a str,
) -> impl Iterator<Item = (K, &'a String)> {
    environment.iter().filter_map(move |(key, value)| {
        let key = Some(key.to_ascii_lowercase()).filter(|key| key.starts_with(prefix))?;
        Some((key.parse().ok()?, value))
    })
}

fn text<T>(built: Result<T, object_store::Error>) -> Result<T, String> {
    built.map_err(|error| error.to_string())
}

/// Attempts are repeated one level up, where it is known what an answer that never came may mean.
pub fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

fn client(limits: &Limits) -> ClientOptions {
    ClientOptions::new()
        .with_timeout(limits.attempt)
        .with_connect_timeout(CONNECT)
}

/// Whether two addresses name the same objects. Nodes may reach them through different endpoints.
pub fn is_same_store(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(|address| {
        address
            .split('?')
            .next()
            .unwrap_or_default()
            .trim_end_matches('/')
    });
    a == b
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(address: &str) -> String {
        match open(address, &Limits::default(), &[]) {
            Err(BlobError::Address { reason, .. }) => reason,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("{address} was opened"),
        }
    }

    #[test]
    fn a_wrong_address_is_said_clearly() {
        for (address, said) in [
            ("s4://bucket", "s4: is not known"),
            ("s3:///prefix", "bucket is missing"),
            ("s3://bucket?zone=1", "`zone` is not known"),
            (
                "s3://user:secret@bucket",
                "credentials must be set in the environment",
            ),
            ("gs://bucket?region=x", "`region` is not known"),
            ("file:///tmp?x=1", "`x` is not known"),
            ("directory", "relative URL"),
        ] {
            let reason = reason(address);
            assert!(reason.contains(said), "{address}: {reason}");
        }
    }

    #[tokio::test]
    async fn stores_of_three_providers_are_opened_without_a_call() {
        let limits = Limits::default();
        for address in [
            "s3://bucket/some/prefix?region=eu-central-1&endpoint=http://127.0.0.1:9",
            "s3://bucket",
            "gs://bucket/prefix",
        ] {
            assert!(open(address, &limits, &[]).is_ok(), "{address}");
        }
        // Azure's account is part of the environment.
        if std::env::var_os("AZURE_STORAGE_ACCOUNT_NAME").is_none() {
            assert!(reason("az://container/prefix").to_lowercase().contains("account"));
        }
    }
}
