//! Access to objects by their exact names.
//!
//! `BlobStore` percent-encodes `%`, non-ASCII characters and some punctuation in every name, so it cannot reach what other
//! writers stored under such names, as they do for partitions. [`Verbatim`] lies below a second `BlobStore` and undoes the
//! encoding. It needs a client of its own, because `BlobStore` does not expose one.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use lakebed_blobstore::address::{no_retries, settings};
use lakebed_blobstore::{BlobStore, Limits};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    Attributes, ClientOptions, CopyOptions, GetOptions, GetResult, ListResult, MultipartId, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::root::{Root, Scheme};

/// Of a file that is read whole.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// Whether `BlobStore` uses this name unchanged.
pub(crate) fn is_plain(key: &str) -> bool {
    Path::from(key).as_ref() == key
}

/// A client for the root's directory, or for its whole bucket. `BlobStore` has validated the parameters.
pub(crate) fn client(
    root: &Root,
    parameters: Option<&str>,
    environment: &[(String, String)],
) -> Result<BlobStore> {
    Ok(match root.scheme {
        Scheme::File => {
            let client = LocalFileSystem::new_with_prefix(format!("/{}", root.key))?.with_fsync(true);
            BlobStore::over(
                Arc::new(Verbatim {
                    client,
                    keeps_attributes: false,
                }),
                Limits::default(),
            )
        }
        Scheme::S3 => cloud(s3(root, parameters, environment).build()?),
        Scheme::Gcs => cloud(gcs(root, environment).build()?),
        Scheme::Azure => cloud(azure(root, environment).build()?),
    })
}

/// Reaches the objects of a cloud client by their exact names.
pub(crate) fn cloud(client: impl ObjectStore + MultipartStore) -> BlobStore {
    let verbatim = Arc::new(Verbatim {
        client,
        keeps_attributes: true,
    });
    BlobStore::over(verbatim.clone(), Limits::default()).with_multipart(verbatim)
}

fn options() -> ClientOptions {
    ClientOptions::new().with_timeout(Limits::default().attempt)
}

pub(crate) fn s3(root: &Root, parameters: Option<&str>, environment: &[(String, String)]) -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::new().with_client_options(options());
    for (key, value) in settings(environment, "aws_") {
        builder = builder.with_config(key, value);
    }
    for (key, value) in url::form_urlencoded::parse(parameters.unwrap_or_default().as_bytes()) {
        builder = match key.as_ref() {
            "region" => builder.with_region(value),
            "endpoint" => builder
                .with_allow_http(value.starts_with("http://"))
                .with_config(AmazonS3ConfigKey::S3Endpoint, value),
            _ => builder,
        };
    }
    builder.with_bucket_name(&root.bucket).with_retry(no_retries())
}

pub(crate) fn gcs(root: &Root, environment: &[(String, String)]) -> GoogleCloudStorageBuilder {
    let mut builder = GoogleCloudStorageBuilder::from_env().with_client_options(options());
    for (key, value) in settings(environment, "google_") {
        builder = builder.with_config(key, value);
    }
    builder.with_bucket_name(&root.bucket).with_retry(no_retries())
}

pub(crate) fn azure(root: &Root, environment: &[(String, String)]) -> MicrosoftAzureBuilder {
    let mut builder = MicrosoftAzureBuilder::from_env().with_client_options(options());
    for (key, value) in settings(environment, "azure_") {
        builder = builder.with_config(key, value);
    }
    builder.with_container_name(&root.bucket).with_retry(no_retries())
}

/// Decodes the names that it is given. Listings return exact names.
#[derive(Debug)]
struct Verbatim<C> {
    client: C,
    keeps_attributes: bool,
}

fn exact(path: &Path) -> Result<Path> {
    Ok(Path::from_url_path(path.as_ref())?)
}

impl<C: ObjectStore> fmt::Display for Verbatim<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.client)
    }
}

#[async_trait]
impl<C: ObjectStore> ObjectStore for Verbatim<C> {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        mut opts: PutOptions,
    ) -> Result<PutResult> {
        if !self.keeps_attributes {
            opts.attributes = Attributes::new();
        }
        self.client.put_opts(&exact(location)?, payload, opts).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.client.put_multipart_opts(&exact(location)?, opts).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let is_whole = options.range.is_none() && !options.head;
        let response = self.client.get_opts(&exact(location)?, options).await?;
        if is_whole && response.meta.size > MAX_FILE_BYTES {
            let source = "the file is larger than 512 MiB".into();
            return Err(object_store::Error::NotSupported { source });
        }
        Ok(response)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let locations = locations.map(|location| location.and_then(|location| exact(&location)));
        self.client.delete_stream(locations.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match prefix.map(exact).transpose() {
            Ok(prefix) => self.client.list(prefix.as_ref()),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = prefix.map(exact).transpose()?;
        self.client.list_with_delimiter(prefix.as_ref()).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.client.copy_opts(&exact(from)?, &exact(to)?, options).await
    }
}

#[async_trait]
impl<C: MultipartStore> MultipartStore for Verbatim<C> {
    async fn create_multipart(&self, path: &Path) -> Result<MultipartId> {
        self.client.create_multipart(&exact(path)?).await
    }

    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        index: usize,
        data: PutPayload,
    ) -> Result<PartId> {
        self.client.put_part(&exact(path)?, id, index, data).await
    }

    async fn complete_multipart(
        &self,
        path: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult> {
        self.client.complete_multipart(&exact(path)?, id, parts).await
    }

    async fn abort_multipart(&self, path: &Path, id: &MultipartId) -> Result<()> {
        self.client.abort_multipart(&exact(path)?, id).await
    }
}
