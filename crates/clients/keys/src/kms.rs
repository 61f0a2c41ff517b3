//! AWS KMS, with the credentials that S3 is reached with.

pub(crate) mod region;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine};
use lakebed_types::TenantId;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::HttpRequest;
use reqwest::header::HeaderValue;
use reqwest::{Client, Method};
use serde_json::{Value, json};

use self::region::{REPLICAS, Regions, is_alias};
use crate::http;
use crate::providers::{Environment, ProviderError, Secret};

/// Errors that are the key owner's decision. All others, such as `ExpiredTokenException`, are this node's or the service's.
const REFUSALS: [&str; 6] = [
    "AccessDeniedException",
    "DisabledException",
    "IncorrectKeyException",
    "InvalidCiphertextException",
    "InvalidKeyUsageException",
    "NotFoundException",
];
/// Reports both a key's state and every failure of a custom key store. Only the message tells them apart: `DescribeKey` knows
/// nothing about an external key.
const INVALID_STATE: &str = "KMSInvalidStateException";
/// The owner's decisions among those messages. A disconnected store is not one: repairs need that too.
const REFUSED_STATES: [&str; 7] = [
    "pending deletion",
    "pending replica deletion",
    "pending import",
    "could not find the external key.",
    "external key is not enabled",
    "external key does not support",
    "denied access to the operation",
];
/// More than AWS has regions.
const MAX_CLIENTS: usize = 128;

pub(crate) struct Kms {
    credentials: AwsCredentialProvider,
    regions: Regions,
    endpoint: Option<String>,
    ca_file: Option<String>,
    clients: Mutex<BTreeMap<String, (Client, String)>>,
    /// The keys whose replica has worked; at most one for each tenant and rotation.
    replicated: Mutex<BTreeSet<String>>,
}

impl Kms {
    pub fn new(environment: &Environment) -> Result<Kms, String> {
        // object_store offers its credential chain only through a store. This one is never used.
        let mut builder = AmazonS3Builder::new();
        for (name, value) in environment.iter().filter(|(name, _)| name.starts_with("AWS_")) {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        let store = builder.with_bucket_name("unused").build();
        let store = store.map_err(|error| format!("cannot set up AWS credentials: {error}"))?;
        let get = |name: &str| environment.get(name).cloned();
        Ok(Kms {
            credentials: store.credentials().clone(),
            regions: Regions::new(environment)?,
            endpoint: get("AWS_ENDPOINT_URL_KMS"),
            ca_file: get("AWS_CA_BUNDLE"),
            clients: Mutex::default(),
            replicated: Mutex::default(),
        })
    }

    pub async fn encrypt(&self, key: &str, tenant: TenantId, plain: &[u8]) -> Result<String, ProviderError> {
        let route = self.regions.route(key).map_err(ProviderError::Unreachable)?;
        if route.is_replica && is_alias(key) {
            return Err(ProviderError::Unreachable(format!(
                "{REPLICAS} redirects this alias to {}, where it may name an unrelated key; name the key by its ARN",
                route.region
            )));
        }
        let body = json!({ "KeyId": route.key, "Plaintext": BASE64_STANDARD.encode(plain) });
        http::text(&self.call("Encrypt", route.region, tenant, body).await?["CiphertextBlob"])
    }

    pub async fn decrypt(
        &self,
        key: &str,
        tenant: TenantId,
        ciphertext: &str,
    ) -> Result<Secret, ProviderError> {
        let route = self.regions.route(key).map_err(ProviderError::Unreachable)?;
        let mut body = json!({ "CiphertextBlob": ciphertext });
        // Otherwise the ciphertext names its key. An alias may point to another one by now.
        if route.is_replica && !is_alias(key) {
            body["KeyId"] = route.key.into();
        }
        let response = self.call("Decrypt", route.region, tenant, body).await;
        if route.is_replica {
            let mut replicated = self.replicated.lock().unwrap_or_else(PoisonError::into_inner);
            match &response {
                Ok(_) => drop(replicated.insert(key.to_owned())),
                // A missing replica gets the same responses as a revoked one.
                Err(ProviderError::Refused(reason)) if !replicated.contains(key) => {
                    return Err(ProviderError::Unreachable(format!(
                        "{reason}; check that the key has a replica there"
                    )));
                }
                Err(_) => {}
            }
        }
        http::secret(&response?["Plaintext"])
    }

    fn client(&self, region: &str) -> Result<(Client, String), String> {
        let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
        let address = self.endpoint.clone();
        let address = address.unwrap_or_else(|| format!("https://kms.{region}.amazonaws.com{suffix}"));
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&address) {
            return Ok(client.clone());
        }
        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }
        let client = http::client(&address, self.ca_file.as_deref())?;
        clients.insert(address, client.clone());
        Ok(client)
    }

    async fn call(
        &self,
        action: &str,
        region: &str,
        tenant: TenantId,
        mut body: Value,
    ) -> Result<Value, ProviderError> {
        let unreachable = |error: &dyn std::fmt::Display| {
            ProviderError::Unreachable(format!("AWS KMS: {}", http::one_line(&error.to_string())))
        };
        let (client, address) = self.client(region).map_err(ProviderError::Unreachable)?;
        let credential = self.credentials.get_credential().await;
        let credential = credential.map_err(|error| unreachable(&error))?;
        // The signer panics on these.
        let mut sent = credential.token.iter().chain([&credential.key_id]);
        if sent.any(|text| HeaderValue::from_str(text).is_err()) {
            return Err(unreachable(&"the credentials are malformed"));
        }

        body["EncryptionContext"] = json!({ "lakebed:tenant": tenant.to_string() });
        let (body, url) = (body.to_string(), format!("{address}/"));
        let mut signed = HttpRequest::new(body.clone().into());
        *signed.method_mut() = Method::POST;
        *signed.uri_mut() = url.parse().map_err(|error| unreachable(&error))?;
        let target = HeaderValue::from_str(&format!("TrentService.{action}"));
        let headers = signed.headers_mut();
        headers.insert("x-amz-target", target.map_err(|error| unreachable(&error))?);
        headers.insert(
            "content-type",
            HeaderValue::from_static("application/x-amz-json-1.1"),
        );
        AwsAuthorizer::new(&credential, "kms", region)
            .try_authorize(&mut signed, None)
            .map_err(|error| unreachable(&error))?;

        let request = client.post(url).headers(signed.headers().clone()).body(body);
        match http::send(request).await? {
            (200, response) => Ok(response),
            (status, response) => Err(failure(action, region, status, &response)),
        }
    }
}

fn failure(action: &str, region: &str, status: u16, response: &Value) -> ProviderError {
    let kind = response["__type"].as_str().unwrap_or_default();
    let kind = kind.rsplit('#').next().unwrap_or_default();
    let is_about_key = kind == INVALID_STATE || REFUSALS.contains(&kind);
    // The message of a signature error repeats the request, with the session token.
    let message = response["message"].as_str().or(response["Message"].as_str());
    let message = message.filter(|_| is_about_key).unwrap_or_default();
    let is_refusal = REFUSALS.contains(&kind) || REFUSED_STATES.iter().any(|state| message.contains(state));
    let text = http::one_line(&format!("{kind} {message}"));
    let reason = format!("AWS KMS in {region} answered {action} with status {status}: {text}");
    match is_refusal && status < 500 {
        true => ProviderError::Refused(reason),
        false => ProviderError::Unreachable(reason),
    }
}
