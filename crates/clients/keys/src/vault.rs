//! The transit engine of Vault and OpenBao.

use std::sync::{Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::header::HeaderValue;
use reqwest::{Client, Method};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::http;
use crate::providers::{Environment, ProviderError, Secret};
use crate::reader::SerialReader;

const LOOKUP_SELF: &str = "auth/token/lookup-self";
/// A node's advertised address may be a load balancer, which leads to a standby again.
const MAX_REDIRECTS: usize = 3;
/// Messages that say that the key, its version, its engine or its namespace is deleted or replaced. Vault also uses their
/// statuses, 400 and 404, for its own failures, such as an engine that is not loaded.
const REFUSALS: [&str; 10] = [
    "encryption key not found",
    "soft-deleted",
    "disallowed by policy",
    "invalid ciphertext",
    "message authentication failed",
    "not supported for key type",
    "for key derivation",
    "route entry not found",
    "unsupported path",
    "namespace not found",
];

enum Token {
    Given(Zeroizing<String>),
    /// Read for each request, because an agent renews it.
    File(String, SerialReader<()>),
}

#[derive(Clone)]
struct Server {
    client: Client,
    address: String,
}

pub(crate) struct Vault {
    configured: Server,
    /// The target of the last redirect, kept for its connections.
    active: Mutex<Option<Server>>,
    ca_file: Option<String>,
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
        let token = get("TOKEN_FILE").map(|path| Token::File(path, SerialReader::default()));
        let token = token.or_else(|| get("TOKEN").map(|token| Token::Given(Zeroizing::new(token))));
        let token = token.ok_or("neither VAULT_TOKEN_FILE nor VAULT_TOKEN is set for this process")?;
        let (client, address) = http::client(&address, get("CACERT").as_deref())?;
        Ok(Vault {
            configured: Server { client, address },
            active: Mutex::default(),
            ca_file: get("CACERT"),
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
        match self.attempt(&token, path, body).await {
            // A node that was starting or stepping down may have recovered between the refusal and the token's lookup.
            Err(ProviderError::Refused(_)) => self.attempt(&token, path, body).await,
            result => result,
        }
    }

    async fn attempt(&self, token: &HeaderValue, path: &str, body: &Value) -> Result<Value, ProviderError> {
        let (status, response) = self.send(token, path, Some(body)).await?;
        if status == 200 {
            return Ok(response);
        }
        let errors = response["errors"].as_array().into_iter().flatten();
        let errors: Vec<&str> = errors.filter_map(Value::as_str).collect();
        let message = http::one_line(&errors.join("; "));
        let reason = format!("Vault answered {path} with status {status}: {message}");
        let is_refusal = |error: &&str| REFUSALS.iter().any(|refusal| error.contains(refusal));
        match status {
            // Not Vault's own error format: something in front of it.
            _ if errors.is_empty() => Err(ProviderError::Unreachable(reason)),
            400 | 404 if errors.iter().any(is_refusal) => Err(ProviderError::Refused(reason)),
            // An expired token and a withdrawn policy get the same status.
            403 => self.lookup(token).await.and(Err(ProviderError::Refused(reason))),
            _ => Err(ProviderError::Unreachable(reason)),
        }
    }

    async fn token(&self) -> Result<HeaderValue, ProviderError> {
        let token = match &self.token {
            Token::Given(token) => token.clone(),
            Token::File(path, reader) => {
                let file = path.clone();
                let read = reader.run(move |()| std::fs::read_to_string(file).map(Zeroizing::new));
                let failed =
                    |error| ProviderError::Unreachable(format!("cannot read the token file {path}: {error}"));
                read.await.map_err(failed)?.map_err(failed)?
            }
        };
        let mut header = HeaderValue::from_str(token.trim())
            .map_err(|_| ProviderError::Unreachable("the Vault token is malformed".to_owned()))?;
        header.set_sensitive(true);
        Ok(header)
    }

    /// The active node, as the configured server names it. A redirect's `Location` is not trusted with the token: a proxy may
    /// point it at a sign-in or maintenance page.
    async fn active_node(&self) -> Result<Server, String> {
        let Server { client, address } = &self.configured;
        let request = client
            .get(format!("{address}/v1/sys/leader"))
            .header("X-Vault-Request", "true");
        let (status, response) = http::send(request).await.map_err(|error| error.to_string())?;
        let leader = response["leader_address"]
            .as_str()
            .filter(|leader| status == 200 && !leader.is_empty());
        let leader = leader
            .ok_or("sys/leader names no active node")?
            .trim_end_matches('/');
        if address.starts_with("https://") && !leader.starts_with("https://") {
            return Err("the active node's `api_addr` does not use https://".to_owned());
        }
        let mut active = self.active.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = active.as_ref().filter(|known| known.address == leader) {
            return Ok(known.clone());
        }
        let (client, address) = http::client(leader, self.ca_file.as_deref())?;
        Ok(active.insert(Server { client, address }).clone())
    }

    async fn send(
        &self,
        token: &HeaderValue,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), ProviderError> {
        let mut response = self.send_to(&self.configured, token, path, body).await?;
        for _ in 0..MAX_REDIRECTS {
            if response.0 != 307 {
                break;
            }
            let active = self.active_node().await;
            let active = active.map_err(|why| {
                ProviderError::Unreachable(format!("cannot follow Vault's redirect: {why}"))
            })?;
            response = self.send_to(&active, token, path, body).await?;
        }
        Ok(response)
    }

    async fn send_to(
        &self,
        server: &Server,
        token: &HeaderValue,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), ProviderError> {
        let method = body.map_or(Method::GET, |_| Method::POST);
        let mut request = server
            .client
            .request(method, format!("{}/v1/{path}", server.address))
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
