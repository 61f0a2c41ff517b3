//! Responses that moto and a single Vault cannot be made to give.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use lakebed_keys::Providers;
use lakebed_placement::encryption::WrappedTenantKey;
use lakebed_s3test::CREDENTIALS;
use serde_json::{Value, json};

use crate::{TENANT, providers, verdict, wrap};

/// Starts an HTTP server and returns its URL. `respond` gets a request's head and body; its status may be followed by headers.
fn serve(mut respond: impl FnMut(&str, Value) -> (String, Value) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while stream.read_line(&mut head).unwrap() > 2 {}
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).unwrap();
            let (status, body) = respond(&head, serde_json::from_slice(&body).unwrap_or_default());
            let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{body}");
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    url
}

fn under(uri: &str) -> WrappedTenantKey {
    WrappedTenantKey {
        uri: uri.to_owned(),
        ciphertext: "AAAA".to_owned(),
        fingerprint: "0f".to_owned(),
    }
}

fn kms(endpoint: &str, replicas: &str) -> Providers {
    let more = [
        ("AWS_ENDPOINT_URL_KMS", endpoint),
        ("AWS_REGION", "eu-west-1"),
        ("LAKEBED_KMS_REPLICAS", replicas),
    ];
    providers(CREDENTIALS.into_iter().chain(more))
}

fn vault(address: &str) -> Providers {
    providers([("VAULT_ADDR", address), ("VAULT_TOKEN", "hunter2")])
}

#[tokio::test]
async fn only_the_key_owners_decisions_in_kms_are_refusals() {
    let state = "KMSInvalidStateException";
    let refusals = [
        (400, "AccessDeniedException", ""),
        (400, "com.amazonaws.kms#DisabledException", ""),
        (400, state, "ARN is pending deletion."),
        (400, state, "ARN is pending replica deletion."),
        (400, state, "ARN is pending import."),
        (400, state, "it could not find the external key."),
        (400, state, "the external key is not enabled in"),
        (400, state, "proxy denied access to the operation."),
    ];
    let outages = [
        (400, state, "proxy did not respond in time."),
        (400, state, "proxy is in an unhealthy state."),
        (400, state, "it could not authenticate AWS KMS."),
        (400, state, "ARN is unavailable."),
        (400, state, ""),
        (400, "ExpiredTokenException", ""),
        (400, "UnrecognizedClientException", ""),
        (400, "InvalidSignatureException", "token:hunter2"),
        (400, "ThrottlingException", ""),
        (500, "KeyUnavailableException", ""),
        (403, "", ""),
    ];
    for (responses, expected) in [(&refusals[..], "refused"), (&outages[..], "unreachable")] {
        for &(status, kind, message) in responses {
            let endpoint =
                serve(move |_, _| (status.to_string(), json!({ "__type": kind, "message": message })));
            assert_eq!(
                verdict(&kms(&endpoint, ""), &under("aws-kms://k")).await,
                expected
            );
        }
    }
}

#[tokio::test]
async fn only_keys_that_can_have_a_replica_are_used_in_its_region() {
    let last = Arc::new(Mutex::new((String::new(), Value::Null)));
    let seen = last.clone();
    let endpoint = serve(move |head, body| {
        *seen.lock().unwrap() = (head.to_owned(), body["KeyId"].clone());
        let echo = json!({ "CiphertextBlob": body["Plaintext"], "Plaintext": body["CiphertextBlob"] });
        ("200".to_owned(), echo)
    });
    let (home, moved) = (
        kms(&endpoint, ""),
        kms(&endpoint, "a-1=b-1, eu-west-1=eu-north-1"),
    );
    for (key, region, named) in [
        (
            "arn:aws:kms:a-1:1:key/mrk-1",
            "b-1",
            Some("arn:aws:kms:b-1:1:key/mrk-1"),
        ),
        ("arn:aws:kms:a-1:1:alias/acme", "b-1", None),
        ("arn:aws:kms:a-1:1:key/1234", "a-1", None),
        ("arn:aws:kms:c-1:1:key/mrk-1", "c-1", None),
        ("mrk-1", "eu-north-1", Some("mrk-1")),
    ] {
        let uri = format!("aws-kms://{key}");
        let tenant_key = moved.unwrap(TENANT, &wrap(&home, &uri).await).await.unwrap();
        let (head, key_id) = last.lock().unwrap().clone();
        assert!(head.contains(&format!("/{region}/kms/")), "{key}: {head}");
        assert_eq!(key_id.as_str(), named);
        assert_eq!(
            moved.wrap(&uri, TENANT, &tenant_key).await.is_err(),
            key.contains("alias")
        );
    }
    for malformed in ["eu-north-1", "a-1=", "a-1=b.invalid/", "a-1=b-1,a-1=c-1"] {
        let error = kms(&endpoint, malformed)
            .unwrap(TENANT, &under("aws-kms://k"))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("LAKEBED_KMS_REPLICAS"), "{error}");
    }
}

#[tokio::test]
async fn only_a_replica_that_has_worked_can_be_revoked() {
    let mut statuses = [400, 200, 400].into_iter();
    let endpoint = serve(move |_, _| {
        (
            statuses.next().unwrap().to_string(),
            json!({ "__type": "AccessDeniedException" }),
        )
    });
    let (moved, key) = (kms(&endpoint, "eu-west-1=eu-north-1"), under("aws-kms://mrk-1"));
    assert_eq!(verdict(&moved, &key).await, "unreachable");
    verdict(&moved, &key).await;
    assert_eq!(verdict(&moved, &key).await, "refused");
}

#[tokio::test]
async fn vaults_own_failures_are_not_refusals() {
    for (statuses, message, expected) in [
        ([400, 400], "encryption key not found", "refused"),
        ([404, 404], "route entry not found.", "refused"),
        ([403, 403], "permission denied", "refused"),
        (
            [404, 404],
            "route entry found, but backend is nil.",
            "unreachable",
        ),
        ([400, 400], "error performing token check", "unreachable"),
        ([403, 503], "permission denied", "unreachable"),
    ] {
        let mut statuses = statuses.into_iter();
        let address = serve(move |head, _| match head.contains("lookup-self") {
            true => ("200".to_owned(), json!({})),
            false => (
                statuses.next().unwrap().to_string(),
                json!({ "errors": [message] }),
            ),
        });
        assert_eq!(
            verdict(&vault(&address), &under("vault://transit/k")).await,
            expected
        );
    }
}

#[tokio::test]
async fn a_redirect_takes_the_token_only_to_vaults_active_node() {
    let leaked = Arc::new(Mutex::new(String::new()));
    let seen = leaked.clone();
    let other = serve(move |head, _| {
        seen.lock().unwrap().push_str(head);
        ("200".to_owned(), Value::Null)
    });
    let standby = |leader: &str| {
        let (leader, redirect) = (
            json!({ "leader_address": leader }),
            format!("307 Moved\r\nlocation: {other}"),
        );
        serve(move |head, _| match head.starts_with("GET /v1/sys/leader ") {
            true => ("200".to_owned(), leader.clone()),
            false => (redirect.clone(), Value::Null),
        })
    };
    let active = serve(|head, body| {
        assert!(head.contains("x-vault-token: hunter2"));
        let echo = json!({ "ciphertext": body["plaintext"], "plaintext": body["ciphertext"] });
        ("200".to_owned(), json!({ "data": echo }))
    });
    let wrapped = wrap(&vault(&standby(&active)), "vault://transit/k").await;
    // No active node, and one that redirects too.
    for leader in [String::new(), standby(&other)] {
        assert_eq!(verdict(&vault(&standby(&leader)), &wrapped).await, "unreachable");
    }
    assert_eq!(*leaked.lock().unwrap(), "");
}

#[test]
fn a_file_that_hangs_does_not_block_the_runtimes_other_files() {
    let home = tempfile::tempdir().unwrap();
    let fifo = home.path().join("token");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&fifo)
            .status()
            .unwrap()
            .success()
    );
    let address = serve(|_, _| ("503".to_owned(), Value::Null));
    let providers = providers([
        ("VAULT_ADDR", &*address),
        ("VAULT_TOKEN_FILE", fifo.to_str().unwrap()),
    ]);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let other = runtime.block_on(async {
        let wrapped = under("vault://transit/k");
        assert!(futures::FutureExt::now_or_never(providers.unwrap(TENANT, &wrapped)).is_none());
        tokio::time::timeout(
            std::time::Duration::from_secs(30),
            tokio::fs::metadata(home.path()),
        )
        .await
    });
    runtime.shutdown_background();
    assert!(other.is_ok());
}
