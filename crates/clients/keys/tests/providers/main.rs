//! The providers against servers on loopback: moto for AWS KMS, and Vault.

mod scripted;
mod usage;

use std::fs;

use lakebed_crypto::TenantKey;
use lakebed_keys::{KeyRecord, ProviderError, Providers, file};
use lakebed_placement::encryption::WrappedTenantKey;
use lakebed_s3test::http::{Method, request_with};
use lakebed_s3test::{CREDENTIALS, S3Server, VaultServer};
use lakebed_types::TenantId;

const TENANT: TenantId = TenantId([1; 16]);

fn providers<'a>(variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> Providers {
    Providers::new(
        variables
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
    )
}

/// Wraps a new key, which must unwrap for its tenant and for no other.
async fn wrap(providers: &Providers, uri: &str) -> WrappedTenantKey {
    let key = TenantKey::generate();
    let wrapped = providers.wrap(uri, TENANT, &key).await.unwrap();
    assert_eq!(providers.unwrap(TENANT, &wrapped).await, Ok(key));
    let other = providers.unwrap(TenantId([2; 16]), &wrapped).await;
    assert!(matches!(other, Err(ProviderError::Refused(_))), "{other:?}");
    wrapped
}

async fn verdict(providers: &Providers, wrapped: &WrappedTenantKey) -> &'static str {
    let result = providers.unwrap(TENANT, wrapped).await;
    println!("{result:?}");
    assert!(
        !format!("{result:?}").contains("hunter2"),
        "a secret is in the error"
    );
    match result {
        Ok(_) => "available",
        Err(ProviderError::Refused(_)) => "refused",
        Err(ProviderError::Unreachable(_)) => "unreachable",
    }
}

#[tokio::test]
async fn a_key_file_is_revoked_by_removing_or_replacing_it() {
    let (home, providers) = (tempfile::tempdir().unwrap(), Providers::new([]));
    let path = home.path().join("key");
    file::create(&path).unwrap();
    assert!(file::create(&path).is_err());
    let wrapped = wrap(&providers, &format!("file://{}", path.display())).await;
    fs::remove_file(&path).unwrap();
    assert_eq!(verdict(&providers, &wrapped).await, "refused");
    file::create(&path).unwrap();
    assert_eq!(verdict(&providers, &wrapped).await, "refused");
    fs::write(&path, "hunter2").unwrap();
    let error = providers.unwrap(TENANT, &wrapped).await.unwrap_err().to_string();
    assert!(
        error.contains("not a key file") && !error.contains("hunter2"),
        "{error}"
    );
}

#[tokio::test]
async fn a_process_that_starts_before_the_keys_mount_sees_no_revocation() {
    let (home, running, started) = (tempfile::tempdir().unwrap(), providers([]), providers([]));
    let (mount, path) = (home.path().join("keys"), home.path().join("keys/key"));
    fs::create_dir(&mount).unwrap();
    file::create(&path).unwrap();
    let wrapped = wrap(&running, &format!("file://{}", path.display())).await;
    fs::remove_dir_all(&mount).unwrap();
    assert_eq!(verdict(&running, &wrapped).await, "refused");
    assert_eq!(verdict(&started, &wrapped).await, "unreachable");
    fs::create_dir(&mount).unwrap();
    assert_eq!(verdict(&started, &wrapped).await, "unreachable");
    file::create(&mount.join("other")).unwrap();
    assert_eq!(verdict(&started, &wrapped).await, "refused");
}

#[tokio::test]
async fn version_1_of_the_key_file_and_of_a_nodes_record_opens() {
    let stored = include_bytes!("../record-1.json");
    let mut record = KeyRecord::decode(stored).unwrap();
    assert_eq!(record.encode(), stored);
    record.key.uri = format!("file://{}/tests/key-file-1", env!("CARGO_MANIFEST_DIR"));
    Providers::new([])
        .unwrap(record.tenant, &record.key)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn aws_kms_wraps_by_arn_and_alias() {
    let moto = S3Server::start();
    let call = |action: &str, body: &str| {
        let target = format!("TrentService.{action}");
        // moto routes by the scope, and checks no signature.
        let scope = "AWS4-HMAC-SHA256 Credential=tests/20260101/eu-west-1/kms/aws4_request, SignedHeaders=host, Signature=0";
        let headers = [
            ("x-amz-target", &*target),
            ("authorization", scope),
            ("content-type", "application/x-amz-json-1.1"),
        ];
        let (status, _, text) = request_with(&moto.address, Method::POST, "/", &headers, body).unwrap();
        assert_eq!(status, 200, "{text}");
        serde_json::from_str::<serde_json::Value>(&text).unwrap_or_default()
    };
    let key = call("CreateKey", "{}")["KeyMetadata"].take();
    let alias = serde_json::json!({ "AliasName": "alias/acme", "TargetKeyId": key["KeyId"] });
    call("CreateAlias", &alias.to_string());
    let endpoint = format!("http://{}", moto.address);
    let in_region = |region| {
        let more = [("AWS_ENDPOINT_URL_KMS", &*endpoint), ("AWS_REGION", region)];
        providers(CREDENTIALS.into_iter().chain(more))
    };
    let (here, elsewhere) = (in_region("eu-west-1"), in_region("us-east-2"));
    wrap(&elsewhere, &format!("aws-kms://{}", key["Arn"].as_str().unwrap())).await;
    let wrapped = wrap(&here, "aws-kms://alias/acme").await;
    // moto decrypts with a disabled key too; a region without the key answers as after its deletion.
    assert_eq!(verdict(&elsewhere, &wrapped).await, "refused");
    drop(moto);
    assert_eq!(verdict(&here, &wrapped).await, "unreachable");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Vault: run ./test --full"]
async fn vault_tells_a_revocation_from_an_outage_and_an_expired_token() {
    let vault = VaultServer::start();
    let providers = Providers::new(vault.environment());
    let first = wrap(&providers, "vault://transit/acme").await;
    for (is_granted, expected) in [(false, "refused"), (true, "available")] {
        vault.grant(is_granted);
        assert_eq!(verdict(&providers, &first).await, expected);
    }
    for (is_sealed, expected) in [(true, "unreachable"), (false, "available")] {
        vault.seal(is_sealed);
        assert_eq!(verdict(&providers, &first).await, expected);
    }

    vault.admin("transit/keys/acme/rotate", "{}");
    let second = wrap(&providers, "vault://transit/acme").await;
    let config = r#"{"min_decryption_version": 2, "deletion_allowed": true}"#;
    vault.admin("transit/keys/acme/config", config);
    assert_eq!(verdict(&providers, &first).await, "refused");
    assert_eq!(verdict(&providers, &second).await, "available");
    vault.delete("transit/keys/acme");
    assert_eq!(verdict(&providers, &second).await, "refused");
    vault.admin("transit/keys/acme", "{}");
    for of_deleted_key in [&first, &second] {
        assert_eq!(verdict(&providers, of_deleted_key).await, "refused");
    }
    vault.delete("sys/mounts/transit");
    assert_eq!(verdict(&providers, &second).await, "refused");

    vault.expire_token();
    assert_eq!(verdict(&providers, &second).await, "unreachable");
    drop(vault);
    assert_eq!(verdict(&providers, &second).await, "unreachable");
}
