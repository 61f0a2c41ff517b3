//! S3's `ListMultipartUploads`, which `object_store` can sign but does not offer.

use std::error::Error;
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use object_store::ClientOptions;
use object_store::aws::AmazonS3;
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpRequestBody, ReqwestConnector};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::signer::{Method, SignedUrlOptions, Signer};
use serde::Deserialize;

/// As much as S3 lets clocks differ.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);

/// The incomplete multipart uploads of a bucket.
pub(crate) struct S3Uploads {
    bucket: AmazonS3,
    options: ClientOptions,
    /// Created on first use, because it loads the host's certificates.
    client: OnceLock<HttpClient>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Page {
    #[serde(rename = "Upload")]
    pub uploads: Vec<Upload>,
    is_truncated: bool,
    next_key_marker: String,
    next_upload_id_marker: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Upload {
    pub key: String,
    pub upload_id: String,
    #[serde(default)]
    initiated: String,
}

/// The key and upload ID after which a page begins.
pub(crate) type Cursor = (String, String);

impl Page {
    pub fn cursor(&self) -> Option<Cursor> {
        self.is_truncated
            .then(|| (self.next_key_marker.clone(), self.next_upload_id_marker.clone()))
    }
}

impl Upload {
    /// An upload with an unreadable time never counts as old.
    pub fn initiated_unix_s(&self) -> i64 {
        let time = humantime::parse_rfc3339(&self.initiated).ok();
        time.and_then(|time| time.duration_since(UNIX_EPOCH).ok())
            .map_or(i64::MAX, |since| since.as_secs() as i64)
    }
}

impl S3Uploads {
    pub fn new(bucket: AmazonS3, options: ClientOptions) -> S3Uploads {
        S3Uploads {
            bucket,
            options,
            client: OnceLock::new(),
        }
    }

    /// Empty if the store or the credentials do not allow the request, which must not block a purge.
    pub async fn page(&self, prefix: &str, cursor @ (key, id): &Cursor) -> object_store::Result<Page> {
        let filters = [
            ("prefix", prefix),
            ("key-marker", key.as_str()),
            ("upload-id-marker", id.as_str()),
        ];
        let mut query = vec![("uploads", "")];
        query.extend(filters.into_iter().filter(|(_, value)| !value.is_empty()));
        let options = SignedUrlOptions::new().with_query(query);
        let url = self
            .bucket
            .signed_url_opts(Method::GET, &Path::default(), SIGNATURE_LIFETIME, &options)
            .await?;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = url.as_str().parse().map_err(failed)?;
        let response = self.client()?.execute(request).await.map_err(failed)?;
        let status = response.status();
        // MinIO takes a prefix for a whole key. The caller filters the listing anyway.
        let server = response.headers().get("server");
        if !prefix.is_empty() && server.is_some_and(|name| name.as_bytes().starts_with(b"MinIO")) {
            return Box::pin(self.page("", cursor)).await;
        }
        let body = response.into_body().bytes().await.map_err(failed)?;
        match status.as_u16() {
            200 => quick_xml::de::from_reader(&body[..]).map_err(failed),
            400..=405 | 501 => {
                tracing::warn!(%status, "cannot list incomplete uploads; allow s3:ListBucketMultipartUploads, or abort them with a lifecycle rule");
                Ok(Page::default())
            }
            _ => Err(failed(format!(
                "listing incomplete uploads returned status code: {status}"
            ))),
        }
    }

    /// False if the credentials do not allow it.
    pub async fn abort(&self, key: &Path, id: &str) -> object_store::Result<bool> {
        match self.bucket.abort_multipart(key, &id.to_owned()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(true),
            Err(object_store::Error::PermissionDenied { .. }) => {
                tracing::warn!(%key, "cannot abort an incomplete upload; allow s3:AbortMultipartUpload");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn client(&self) -> object_store::Result<&HttpClient> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = ReqwestConnector::default().connect(&self.options)?;
        Ok(self.client.get_or_init(|| client))
    }
}

fn failed(error: impl Into<Box<dyn Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic {
        store: "S3",
        source: error.into(),
    }
}
