//! The transit engine of Vault and OpenBao.

use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::header::HeaderValue;
use reqwest::{Client, Method};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::http;
use crate::providers::{Environment, ProviderError, Secret};

const LOOKUP_SELF: &str = "auth/token/lookup-self";

enum Token {
    Given(Zeroizing<String>),
    /// Read for each request, because an agent renews it.
    File(String),
}

pub(crate) struct Vault {
    client: Client,
    address: String,
    namespace: Option<String>,
    token: Token,
}

impl Vault {
    pub fn new(environment: &Environment) -> Result<Vault, String> {
        let get = |name: &str| {
            let of = |prefix| environment.get(&format!("{prefix}_{name}")).cloned();
            of("BAO").or_else(|| of("VAULT"))
        };
        let address = get("ADDR").ok_or("VAULT_ADDR is not set for this process")?;
        let token = get("TOKEN_FILE").map(Token::File);
        let token = token.or_else(|| get("TOKEN").map(|token| Token::Given(Zeroizing::new(token))));
        let token = token.ok_or("neither VAULT_TOKEN_FILE nor VAULT_TOKEN is set for this process")?;
        let (client, address) = http::client(&address, get("CACERT").as_deref())?;
        Ok(Vault {
            client,
            address,
            namespace: get("NAMESPACE"),
            token,
        })
    }

    pub async fn encrypt(&self, mount: &str, key: &str, plain: &[u8]) -> Result<String, ProviderError> {
        let body = json!({ "plaintext": BASE64_STANDARD.encode(plain) });
        let response = self.call(&format!("{mount}/encrypt/{key}"), &body).await?;
        http::text(&response["data"]["ciphertext"])
    }

    pub async fn decrypt(&self, mount: &str, key: &str, ciphertext: &str) -> Result<Secret, ProviderError> {
        let body = json!({ "ciphertext": ciphertext });
        let response = self.call(&format!("{mount}/decrypt/{key}"), &body).await?;
        http::secret(&response["data"]["plaintext"])
    }

    /// Checks that the token can look itself up. Without that, a withdrawn policy would pass for an expired token.
    pub async fn check_token(&self) -> Result<(), ProviderError> {
        self.lookup(&self.token().await?).await
    }

    async fn lookup(&self, token: &HeaderValue) -> Result<(), ProviderError> {
        match self.send(token, LOOKUP_SELF, None).await? {
            (200, _) => Ok(()),
            (403, _) => Err(ProviderError::Unreachable(format!(
                "Vault does not accept this process's token: it has expired, or may not read {LOOKUP_SELF}"
            ))),
            (status, _) => Err(ProviderError::Unreachable(format!(
                "Vault answered {LOOKUP_SELF} with status {status}"
            ))),
        }
    }

    async fn call(&self, path: &str, body: &Value) -> Result<Value, ProviderError> {
        let token = self.token().await?;
        let (status, response) = self.send(&token, path, Some(body)).await?;
        if status == 200 {
            return Ok(response);
        }
        let errors = response["errors"].as_array().into_iter().flatten();
        let errors: Vec<&str> = errors.filter_map(Value::as_str).collect();
        let message = http::one_line(&errors.join("; "));
        let reason = format!("Vault answered {path} with status {status}: {message}");
        match status {
            // Not Vault's own error format: something in front of it.
            _ if errors.is_empty() => Err(ProviderError::Unreachable(reason)),
            // The key or its version is deleted, or the engine is unmounted.
            400 | 404 => Err(ProviderError::Refused(reason)),
            // An expired token and a withdrawn policy get the same status.
            403 => self.lookup(&token).await.and(Err(ProviderError::Refused(reason))),
            _ => Err(ProviderError::Unreachable(reason)),
        }
    }

    async fn token(&self) -> Result<HeaderValue, ProviderError> {
        let token = match &self.token {
            Token::Given(token) => token.clone(),
            Token::File(path) => Zeroizing::new(tokio::fs::read_to_string(path).await.map_err(|error| {
                ProviderError::Unreachable(format!("cannot read the token file {path}: {error}"))
            })?),
        };
        let mut header = HeaderValue::from_str(token.trim())
            .map_err(|_| ProviderError::Unreachable("the Vault token is malformed".to_owned()))?;
        header.set_sensitive(true);
        Ok(header)
    }

    async fn send(
        &self,
        token: &HeaderValue,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), ProviderError> {
        let method = body.map_or(Method::GET, |_| Method::POST);
        let mut request = self
            .client
            .request(method, format!("{}/v1/{path}", self.address))
            .header("X-Vault-Token", token)
            .header("X-Vault-Request", "true");
        if let Some(namespace) = &self.namespace {
            request = request.header("X-Vault-Namespace", namespace);
        }
        if let Some(body) = body {
            request = request
                .header("Content-Type", "application/json")
                .body(body.to_string());
        }
        http::send(request).await
    }
}
