//! The table `[controller.oidc]`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An OpenID Connect provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcConfig {
    /// The provider's URL, exactly as in the `iss` claim of its tokens.
    pub issuer: String,
    /// A value that the `aud` claim must have.
    pub audience: String,
    /// URL of the provider's keys. If unset, it is taken from the issuer's discovery document.
    #[serde(default)]
    pub jwks_url: Option<String>,
    /// The claim whose text, or list of texts, is looked up in `roles`. Dots select a nested claim.
    #[serde(default = "default_claim")]
    pub roles_claim: String,
    /// For each value of that claim: `admin`, `viewer`, `viewer:TENANT` or `tenant-admin:TENANT`.
    #[serde(default)]
    pub roles: BTreeMap<String, String>,
}

fn default_claim() -> String {
    "groups".to_owned()
}
