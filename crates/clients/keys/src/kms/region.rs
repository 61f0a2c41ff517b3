//! The region in which a key is used.
//!
//! A process uses either a key or one replica of it. There is no automatic failover: replicas are disabled separately, so an
//! outage would undo a revocation.

use std::collections::BTreeMap;

use crate::providers::Environment;

/// `REGION=REGION[,…]`: keys of the first region are replaced by their replicas in the second.
pub(crate) const REPLICAS: &str = "LAKEBED_KMS_REPLICAS";

/// A key's ID or `alias/NAME`, without the rest of its ARN.
pub(crate) fn resource(key: &str) -> &str {
    let of_arn = key.strip_prefix("arn:").and_then(|arn| arn.splitn(5, ':').nth(4));
    of_arn.map_or(key, |resource| resource.strip_prefix("key/").unwrap_or(resource))
}

pub(crate) fn is_alias(key: &str) -> bool {
    resource(key).starts_with("alias/")
}

/// A region becomes part of a host name.
fn is_region(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=32).contains(&text.len()) && text.bytes().all(is_plain)
}

pub(super) struct Regions {
    default: Option<String>,
    replicas: BTreeMap<String, String>,
}

/// Where a request is sent.
pub(super) struct Route<'a> {
    pub region: &'a str,
    /// The key's name in that region.
    pub key: String,
    pub is_replica: bool,
}

impl Regions {
    pub fn new(environment: &Environment) -> Result<Regions, String> {
        let malformed =
            || format!("{REPLICAS} must be pairs such as eu-west-1=eu-central-1, separated by commas");
        let mut replicas = BTreeMap::new();
        for pair in environment
            .get(REPLICAS)
            .into_iter()
            .flat_map(|pairs| pairs.split(','))
        {
            let pair = pair.trim().split_once('=');
            let (from, to) = pair
                .filter(|(from, to)| is_region(from) && is_region(to))
                .ok_or_else(malformed)?;
            if replicas.insert(from.to_owned(), to.to_owned()).is_some() {
                return Err(format!("{REPLICAS} has two replacements for {from}"));
            }
        }
        let default = environment
            .get("AWS_REGION")
            .or(environment.get("AWS_DEFAULT_REGION"));
        Ok(Regions {
            default: default.cloned(),
            replicas,
        })
    }

    pub fn route<'a>(&'a self, key: &'a str) -> Result<Route<'a>, String> {
        let of_arn = key.strip_prefix("arn:").and_then(|arn| arn.split(':').nth(2));
        let home = of_arn.or(self.default.as_deref());
        let home =
            home.ok_or("AWS_REGION is not set for this process; set it, or name the key by its ARN")?;
        if !is_region(home) {
            return Err("the key's AWS region is malformed".to_owned());
        }
        // Another region would deny a single-Region key, which looks like a revocation.
        let may_have_replica = is_alias(key) || resource(key).starts_with("mrk-");
        let replica = self.replicas.get(home).filter(|_| may_have_replica);
        let region = replica.map_or(home, String::as_str);
        Ok(Route {
            region,
            key: key.replacen(&format!(":{home}:"), &format!(":{region}:"), 1),
            is_replica: region != home,
        })
    }
}
