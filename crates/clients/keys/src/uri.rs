//! Names of customer keys.
//!
//! A URI names a key and never a server: tenant admins choose URIs, and a node sends its credentials to the server.

use std::path::PathBuf;
use std::str::FromStr;

const MAX_BYTES: usize = 1024;

/// A customer's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyUri {
    /// `file:///path`: a key file.
    File(PathBuf),
    /// `vault://MOUNT/KEY`: a key of the transit engine of Vault or OpenBao.
    Vault {
        /// Where the engine is mounted; it may contain slashes.
        mount: String,
        /// The key's name.
        key: String,
    },
    /// `aws-kms://KEY`: a symmetric key of AWS KMS, by ARN, ID or `alias/NAME`.
    AwsKms(String),
}

/// Text that is no [`KeyUri`]. It is not repeated, because it may be a key that was pasted by mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid encryption key URI: {0}")]
pub struct InvalidKeyUri(&'static str);

/// Whether `text` needs no escaping in a URL's path or host, and cannot leave its directory.
fn is_plain_path(text: &str, also: &[u8]) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte) || also.contains(&byte);
    text.split('/')
        .all(|part| !matches!(part, "" | "." | "..") && part.bytes().all(is_plain))
}

impl FromStr for KeyUri {
    type Err = InvalidKeyUri;

    fn from_str(text: &str) -> Result<KeyUri, InvalidKeyUri> {
        if text.len() > MAX_BYTES || text.chars().any(char::is_control) {
            return Err(InvalidKeyUri(
                "it must have at most 1024 bytes and no control characters",
            ));
        }
        let (found, expected) = match text.split_once("://") {
            Some(("file", path)) => (
                path.starts_with('/').then(|| KeyUri::File(path.into())),
                "expected file:///ABSOLUTE/PATH, with three slashes",
            ),
            Some(("vault", path)) => (
                path.rsplit_once('/')
                    .filter(|_| is_plain_path(path, b""))
                    .map(|(mount, key)| KeyUri::Vault {
                        mount: mount.to_owned(),
                        key: key.to_owned(),
                    }),
                "expected vault://MOUNT/KEY, such as vault://transit/acme; the server and token come from VAULT_ADDR and VAULT_TOKEN",
            ),
            Some(("aws-kms", key)) => (
                is_plain_path(key, b":").then(|| KeyUri::AwsKms(key.to_owned())),
                "expected aws-kms:// and a key's ARN, ID or alias/NAME",
            ),
            _ => (None, "expected file:///PATH, vault://MOUNT/KEY or aws-kms://KEY"),
        };
        found.ok_or(InvalidKeyUri(expected))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_names_a_key_and_nothing_else() {
        let arn = "arn:aws:kms:eu-west-1:123456789012:key/1234-abcd";
        assert_eq!(
            format!("aws-kms://{arn}").parse(),
            Ok(KeyUri::AwsKms(arn.to_owned()))
        );
        assert_eq!("file:///a b/k".parse(), Ok(KeyUri::File("/a b/k".into())));
        let (mount, key) = ("team/transit".to_owned(), "acme".to_owned());
        assert_eq!(
            "vault://team/transit/acme".parse(),
            Ok(KeyUri::Vault { mount, key })
        );
        for bad in [
            "",
            "/etc/key",
            "file://key",
            "file:///a\nb",
            "vault://acme",
            "vault://transit/",
            "vault://transit/../sys/seal",
            "vault://host:8200/transit/acme",
            "vault://transit/acme?token=secret",
            "aws-kms://",
            "aws-kms://id:secret@key",
        ] {
            let error = bad.parse::<KeyUri>().expect_err(bad).to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
