//! JSON requests to key services.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use lakebed_transport::with_causes;
use reqwest::{Certificate, Client, RequestBuilder, Url, redirect};
use serde_json::Value;

use crate::providers::{ProviderError, Secret};

const MAX_RESPONSE_BYTES: usize = 64 << 10;
const MAX_MESSAGE_CHARS: usize = 300;

/// A client for the server at `address`, and that address without a trailing slash.
pub(crate) fn client(address: &str, ca_file: Option<&str>) -> Result<(Client, String), String> {
    let url = Url::parse(address).map_err(|error| format!("the key service's address is no URL: {error}"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err("the key service's address must not contain credentials or parameters".to_owned());
    }
    // A redirect would carry the credentials and the tenant key to another server.
    let mut builder = Client::builder().redirect(redirect::Policy::none());
    match url.scheme() {
        "https" => {}
        "http" if is_local => builder = builder.tls_certs_only([]),
        _ => return Err(format!("the key service at {host} must be reached by https://")),
    }
    if is_local {
        builder = builder.no_proxy();
    }
    if let Some(path) = ca_file {
        let pem = std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
        let roots = Certificate::from_pem_bundle(&pem).map_err(|error| format!("{path}: {error}"))?;
        builder = builder.tls_certs_only(roots);
    }
    let client = builder.build().map_err(|error| with_causes(&error))?;
    Ok((client, url.as_str().trim_end_matches('/').to_owned()))
}

/// The status and body of the response. A body that is not JSON, such as a proxy's error page, is null.
pub(crate) async fn send(request: RequestBuilder) -> Result<(u16, Value), ProviderError> {
    let failed = |error: reqwest::Error| ProviderError::Unreachable(with_causes(&error));
    let mut response = request.send().await.map_err(failed)?;
    let mut body = Secret::default();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            let reason = "the key service's response is larger than 64 KiB";
            return Err(ProviderError::Unreachable(reason.to_owned()));
        }
        body.extend_from_slice(&chunk);
    }
    let json = serde_json::from_slice(&body).unwrap_or_default();
    Ok((response.status().as_u16(), json))
}

/// A server's error text as one short line.
pub(crate) fn one_line(message: &str) -> String {
    let words: Vec<&str> = message.split_whitespace().collect();
    let line = words.join(" ");
    let printable = line.chars().filter(|char| !char.is_control());
    printable.take(MAX_MESSAGE_CHARS).collect()
}

fn malformed() -> ProviderError {
    ProviderError::Unreachable("the key service's response is malformed".to_owned())
}

pub(crate) fn text(field: &Value) -> Result<String, ProviderError> {
    field.as_str().map(str::to_owned).ok_or_else(malformed)
}

pub(crate) fn secret(field: &Value) -> Result<Secret, ProviderError> {
    let bytes = field.as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
    bytes.map(Secret::new).ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    #[test]
    fn keys_leave_the_host_only_over_tls() {
        let error = super::client("http://vault.invalid:8200", None).unwrap_err();
        assert!(error.contains("https://"), "{error}");
        let (_, address) = super::client("http://[::1]:8200/", None).unwrap();
        assert_eq!(address, "http://[::1]:8200");
    }
}
