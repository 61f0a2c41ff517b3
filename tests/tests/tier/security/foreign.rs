//! Credentials that others issue: certificates of another CA, and tokens of an OIDC provider.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use axum::routing::get;
use axum::{Json, Router};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;
use serde_json::{Value, json};

use super::{Token, assert_fails, https, run_as, settings};

fn openssl(directory: &Path, arguments: &str) {
    fs::create_dir_all(directory).unwrap();
    let output = Command::new("openssl")
        .current_dir(directory)
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
}

/// As cert-manager's defaults: an RSA key in PKCS #1, and the intermediate CA behind the certificate.
fn issue(pki: &Path, name: &str, names: &str) {
    let directory = pki.join(name);
    openssl(&directory, "genrsa -traditional -out tls.key 2048");
    openssl(
        &directory,
        &format!(
            "req -x509 -key tls.key -subj /O=example -CA ../ca/issuer.crt -CAkey ../ca/issuer.key -out tls.crt -addext basicConstraints=CA:FALSE \
         -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName={names}"
        ),
    );
    let chain = [directory.join("tls.crt"), pki.join("ca/issuer.crt")].map(|path| fs::read(path).unwrap());
    fs::write(directory.join("tls.crt"), chain.concat()).unwrap();
    fs::copy(pki.join("ca/ca.crt"), directory.join("ca.crt")).unwrap();
}

struct Key(&'static str, EncodingKey);

impl Key {
    fn generate(directory: &Path, id: &'static str) -> Key {
        openssl(directory, "genrsa -out key.pem 2048");
        openssl(
            directory,
            "rsa -in key.pem -traditional -outform DER -out key.der",
        );
        Key(
            id,
            EncodingKey::from_rsa_der(&fs::read(directory.join("key.der")).unwrap()),
        )
    }

    fn public(&self) -> Value {
        let mut jwk = json!(Jwk::from_encoding_key(&self.1, Algorithm::RS256).unwrap());
        jwk["kid"] = self.0.into();
        jwk
    }

    fn sign(&self, claims: &Value) -> String {
        jsonwebtoken::encode(
            &Header {
                kid: Some(self.0.to_owned()),
                ..Header::new(Algorithm::RS256)
            },
            claims,
            &self.1,
        )
        .unwrap()
    }
}

#[test]
fn certificates_of_another_ca_and_tokens_of_an_oidc_provider_are_accepted() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let published = Arc::new(Mutex::new(Value::Null));
    let (discovery, keys) = (
        json!({ "issuer": issuer, "jwks_uri": format!("{issuer}/keys") }),
        published.clone(),
    );
    let provider = Router::new()
        .route(
            "/.well-known/openid-configuration",
            get(async move || Json(discovery.clone())),
        )
        .route(
            "/keys",
            get(async move || Json(json!({ "keys": *keys.lock().unwrap() }))),
        );
    runtime.spawn(async { axum::serve(listener, provider).await });

    let mut settings = settings(1, 1);
    settings.controller += &format!(
        "[controller.oidc]\nissuer = '{issuer}'\naudience = 'lakebed'\nroles_claim = 'realm.roles'\nroles = {{ dba = 'admin', shop = 'tenant-admin:acme' }}"
    );
    let mut cluster = Deployment::new(settings);
    let pki = cluster.path("pki");
    let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(
        &pki.join("ca"),
        &format!("req -x509 {new_key} -subj /CN=root -keyout ca.key -out ca.crt"),
    );
    openssl(
        &pki.join("ca"),
        &format!(
            "req -x509 {new_key} -subj /CN=issuer -CA ca.crt -CAkey ca.key -keyout issuer.key -out issuer.crt"
        ),
    );
    for (role, name) in [
        ("controller", "c1"),
        ("safekeeper", "s1"),
        ("pageserver", "p101"),
        ("admin", "test"),
    ] {
        issue(
            &pki,
            &format!("{role}-{name}"),
            &format!("IP:127.0.0.1,URI:spiffe://lakebed/{role}"),
        );
    }
    issue(&pki, "web", "DNS:www.example.com");
    ["c1", "s1", "p101"].into_iter().for_each(|name| cluster.up(name));
    cluster.wait_for("both nodes", |status| {
        status["nodes"].as_array().unwrap().len() == 2
    });
    cluster.create_tenant("acme", 1);
    let certificate = |name: &str| {
        ["--cert", "tls.crt", "--key", "tls.key"].map(|word| {
            if word.starts_with('-') {
                word.to_owned()
            } else {
                pki.join(name).join(word).display().to_string()
            }
        })
    };
    assert_eq!(
        https(
            &cluster,
            "c1",
            ("GET", "/v1/tokens"),
            &certificate("admin-test"),
            None
        )
        .0,
        200
    );
    // The CA's certificates for other services open nothing.
    assert_eq!(
        https(&cluster, "c1", ("GET", "/v1/tenants"), &certificate("web"), None).0,
        401
    );
    assert_fails(
        run_as(&cluster, &pki.join("web"), "status"),
        "must state its role",
    );
    let from_a_page = [
        &certificate("admin-test")[..],
        &["--header".to_owned(), "Origin: https://other.example".to_owned()],
    ]
    .concat();
    assert_eq!(
        https(&cluster, "c1", ("POST", "/v1/rebalance"), &from_a_page, None).0,
        403
    );
    assert_fails(
        cluster.try_run(&["certs", "admin", "--out", pki.to_str().unwrap()]),
        "was not made by this command",
    );

    let (first, second) = (
        Key::generate(&cluster.path("first"), "1"),
        Key::generate(&cluster.path("second"), "2"),
    );
    *published.lock().unwrap() =
        json!([{ "kty": "future" }, { "kty": "oct", "kid": "shared", "k": "c2VjcmV0" }, first.public()]);
    let now = lakebed_auth::unix_seconds();
    let claims = json!({ "iss": issuer, "aud": ["lakebed", "other"], "sub": "u1", "exp": now + 600, "realm": { "roles": ["staff", "shop"] } });
    let with = |field: &str, value: Value| {
        let mut changed = claims.clone();
        changed[field] = value;
        changed
    };
    let holder = |secret: String| Token::of(&cluster, "oidc".to_owned(), secret);
    holder(first.sign(&claims))
        .run(&cluster, "branch create acme/dev")
        .unwrap();
    assert_fails(
        holder(first.sign(&claims)).run(&cluster, "token list"),
        "oidc:u1 (tenant-admin) may not",
    );
    holder(first.sign(&with("realm", json!({ "roles": "dba" }))))
        .run(&cluster, "token list")
        .unwrap();
    let status = |secret| {
        https(
            &cluster,
            "c1",
            ("GET", "/v1/tenants/acme/branches/dev/settings"),
            &holder(secret).curl(),
            None,
        )
        .0
    };
    assert_eq!(status(first.sign(&claims)), 200);
    let symmetric = Header {
        kid: Some("shared".to_owned()),
        ..Header::default()
    };
    for (what, secret) in [
        ("expired", first.sign(&with("exp", json!(now - 5)))),
        ("not yet valid", first.sign(&with("nbf", json!(now + 300)))),
        ("audience", first.sign(&with("aud", json!("other")))),
        ("no audience", first.sign(&with("aud", Value::Null))),
        ("issuer", first.sign(&with("iss", json!("https://other.example")))),
        (
            "no role",
            first.sign(&with("realm", json!({ "roles": ["admin"] }))),
        ),
        ("signature", Key("1", second.1.clone()).sign(&claims)),
        (
            "symmetric",
            jsonwebtoken::encode(&symmetric, &claims, &EncodingKey::from_secret(b"secret")).unwrap(),
        ),
        ("unpublished key", second.sign(&claims)),
    ] {
        assert_eq!(status(secret), 401, "{what}");
    }
    let mut overage = with("realm", Value::Null);
    overage["_claim_names"] = json!({ "realm.roles": "src1" });
    assert_fails(
        holder(first.sign(&overage)).run(&cluster, "tenant list"),
        "application roles",
    );
    *published.lock().unwrap() = json!([second.public()]);
    wait_until("the provider's new key", || status(second.sign(&claims)) == 200);
    assert_eq!(status(first.sign(&claims)), 401);
    assert!(
        cluster
            .run(&["audit"])
            .contains("oidc:u1 from 127.0.0.1  CreateBranch")
    );
}
