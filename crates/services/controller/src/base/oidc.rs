//! Tokens of an OpenID Connect provider, verified with its published keys.

mod claims;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, Validation};
use lakebed_auth::{Grant, Principal, Provider, Refusal, Role, Verification};
use lakebed_placement::Name;
use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;

pub use crate::base::config::oidc::OidcConfig;
use crate::base::controller::Controller;
use crate::lock;

/// Keys are fetched again after this long.
const REFRESH: Duration = Duration::from_secs(300);

/// While the provider does not answer, its keys are used for this long.
const MAX_AGE: Duration = Duration::from_secs(86_400);

/// Tokens with unknown keys cause requests no more often than this.
const LEAST_INTERVAL: Duration = Duration::from_secs(2);

const TIMEOUT: Duration = Duration::from_secs(3);

const MAX_DOCUMENT_BYTES: usize = 1 << 20;

#[derive(Default)]
struct Keys {
    keys: Vec<Jwk>,
    fetched: Option<Instant>,
    attempted: Option<Instant>,
    error: Option<String>,
}

/// Verifies the tokens of one provider.
pub struct Oidc {
    config: OidcConfig,
    roles: BTreeMap<String, (Role, Option<Name>)>,
    controller: Weak<Controller>,
    client: reqwest::Client,
    keys: Mutex<Keys>,
    fetching: tokio::sync::Mutex<()>,
}

impl Oidc {
    /// The provider is first asked when a token arrives.
    ///
    /// # Errors
    /// The configuration is not valid.
    pub fn new(config: OidcConfig, controller: &Arc<Controller>) -> anyhow::Result<Oidc> {
        Oidc::of(config, Arc::downgrade(controller))
    }

    /// Validates as [`Oidc::new`] does.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn check_config(config: &OidcConfig) -> anyhow::Result<()> {
        Oidc::of(config.clone(), Weak::new()).map(drop)
    }

    fn of(config: OidcConfig, controller: Weak<Controller>) -> anyhow::Result<Oidc> {
        secure_url(&config.issuer).context("`issuer`")?;
        config
            .jwks_url
            .as_deref()
            .map(secure_url)
            .transpose()
            .context("`jwks_url`")?;
        ensure!(!config.audience.is_empty(), "`audience` is empty");
        ensure!(
            !config.roles.is_empty(),
            "`roles` is empty, so no token would have a role"
        );
        let roles = config.roles.iter().map(|(value, role)| {
            Ok((
                value.clone(),
                parse_role(role).with_context(|| format!("`roles`, key `{value}`"))?,
            ))
        });
        let client = reqwest::Client::builder()
            .timeout(TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        Ok(Oidc {
            roles: roles.collect::<anyhow::Result<_>>()?,
            config,
            controller,
            client: client.build()?,
            keys: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
        })
    }

    async fn check(&self, token: &str) -> anyhow::Result<(Principal, u64)> {
        let header = jsonwebtoken::decode_header(token)?;
        let key = DecodingKey::from_jwk(&self.key(header.kid.as_deref()).await?)?;
        // The key decides which algorithms are possible, never the token.
        let mut validation = Validation::new_for_family(key.family());
        validation.set_issuer(&[&self.config.issuer]);
        validation.set_audience(&[&self.config.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.validate_nbf = true;
        // The leeway is meant for `nbf`, of a provider whose clock is ahead.
        validation.reject_tokens_expiring_in_less_than = validation.leeway;
        let claims = jsonwebtoken::decode::<Value>(token, &key, &validation)?.claims;
        let name = claims::principal_name(&claims)?;
        let grants = self.grants(claims::role_values(&claims, &self.config.roles_claim)?);
        ensure!(
            !grants.is_empty(),
            "no value of the claim `{}` gives {name} a role",
            self.config.roles_claim
        );
        let expires = claims["exp"].as_f64().context("`exp` is not a number")?;
        Ok((
            Principal {
                name,
                grants,
                authenticated: true,
            },
            expires as u64,
        ))
    }

    fn grants(&self, values: &[Value]) -> Vec<Grant> {
        let Some(controller) = self.controller.upgrade() else {
            return Vec::new();
        };
        let state = controller.raft.applied();
        let grant = |value: &Value| {
            let (role, tenant) = self.roles.get(value.as_str()?)?;
            let tenant = match tenant {
                Some(name) => Some(state.find_tenant(name.as_str())?.0),
                None => None,
            };
            Some(Grant {
                role: *role,
                tenant,
                branch: None,
            })
        };
        values.iter().filter_map(grant).collect()
    }

    async fn key(&self, id: Option<&str>) -> anyhow::Result<Jwk> {
        let known = |age: Duration| {
            let keys = lock(&self.keys);
            let is_named =
                |key: &&Jwk| key.common.key_id.as_deref() == id || id.is_none() && keys.keys.len() == 1;
            keys.fetched
                .filter(|at| at.elapsed() < age)
                .and_then(|_| keys.keys.iter().find(is_named).cloned())
        };
        if let Some(key) = known(REFRESH) {
            return Ok(key);
        }
        // One request waits for a provider that is down; the others use the old key.
        let _one = match (self.fetching.try_lock(), known(MAX_AGE)) {
            (Ok(one), _) => one,
            (Err(_), Some(key)) => return Ok(key),
            (Err(_), None) => self.fetching.lock().await,
        };
        if lock(&self.keys)
            .attempted
            .is_none_or(|at| at.elapsed() >= LEAST_INTERVAL)
        {
            let (fetched, mut keys) = (self.fetch().await, lock(&self.keys));
            keys.attempted = Some(Instant::now());
            match fetched {
                Ok(fetched) => (keys.keys, keys.fetched, keys.error) = (fetched, keys.attempted, None),
                Err(error) => keys.error = Some(format!("cannot get the provider's keys: {error:#}")),
            }
        }
        known(MAX_AGE).ok_or_else(|| {
            anyhow!(
                lock(&self.keys)
                    .error
                    .clone()
                    .unwrap_or_else(|| "the provider has no such key".to_owned())
            )
        })
    }

    async fn fetch(&self) -> anyhow::Result<Vec<Jwk>> {
        let url = match &self.config.jwks_url {
            Some(url) => url.clone(),
            None => {
                let issuer = &self.config.issuer;
                let discovery = self
                    .get(&format!(
                        "{}/.well-known/openid-configuration",
                        issuer.trim_end_matches('/')
                    ))
                    .await?;
                ensure!(
                    discovery["issuer"] == *issuer,
                    "the discovery document is that of the issuer {}",
                    discovery["issuer"]
                );
                discovery["jwks_uri"]
                    .as_str()
                    .context("the discovery document has no `jwks_uri`")?
                    .to_owned()
            }
        };
        let document = self.get(&url).await?;
        let keys = document["keys"]
            .as_array()
            .with_context(|| format!("{url} has no `keys`"))?;
        // A set may have keys of unknown types and for other uses. A symmetric key in it would be public.
        let keys = keys.iter().filter_map(|key| Jwk::deserialize(key).ok());
        let signs = |key: &Jwk| {
            matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature))
                && !matches!(key.algorithm, AlgorithmParameters::OctetKey(_))
        };
        Ok(keys.filter(signs).collect())
    }

    async fn get(&self, url: &str) -> anyhow::Result<Value> {
        let mut response = self.client.get(secure_url(url)?).send().await?;
        ensure!(
            response.status().is_success(),
            "{url} answers {}",
            response.status()
        );
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            ensure!(body.len() <= MAX_DOCUMENT_BYTES, "{url} is larger than 1 MiB");
        }
        serde_json::from_slice(&body).with_context(|| format!("{url} is not JSON"))
    }
}

impl Provider for Oidc {
    fn verify<'a>(&'a self, token: &'a str) -> Verification<'a> {
        Box::pin(async move {
            self.check(token)
                .await
                .map_err(|error| Refusal(format!("the OIDC token is not accepted: {error:#}")))
        })
    }
}

fn secure_url(text: &str) -> anyhow::Result<Url> {
    let url = Url::parse(text).with_context(|| format!("`{text}` is not a URL"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    ensure!(
        url.scheme() == "https" || url.scheme() == "http" && is_local,
        "`{text}` must use https"
    );
    Ok(url)
}

fn parse_role(text: &str) -> anyhow::Result<(Role, Option<Name>)> {
    let (role, tenant) = text
        .split_once(':')
        .map_or((text, None), |(role, tenant)| (role, Some(tenant)));
    match (role.parse(), tenant.map(str::parse).transpose()?) {
        (Ok(role @ (Role::Admin | Role::Viewer)), None) => Ok((role, None)),
        (Ok(role @ (Role::TenantAdmin | Role::Viewer)), tenant @ Some(_)) => Ok((role, tenant)),
        _ => bail!("`{text}` must be admin, viewer, viewer:TENANT or tenant-admin:TENANT"),
    }
}
