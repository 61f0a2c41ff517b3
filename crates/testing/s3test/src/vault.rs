//! A Vault server in memory, with a transit key. `tests/vault` provides the program.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lakebed_pgtest::{free_port, run, temp_dir, wait_until};
use tempfile::TempDir;

use crate::http::{Method, request_with};
use crate::server::UNTIL_CLOSED;

const ROOT_TOKEN: &str = "tests-root";
const NODE_TOKEN: &str = "tests-node";

/// A running server with the key `vault://transit/acme`, and a token that may use it. Ends when dropped.
#[derive(Debug)]
pub struct VaultServer {
    child: Child,
    address: String,
    home: TempDir,
}

impl VaultServer {
    /// Starts one.
    pub fn start() -> VaultServer {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vault");
        let (program, home) = (run(&mut Command::new(script)), temp_dir());
        let log = fs::File::create(home.path().join("log")).expect("a log file");
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("sh");
        command
            .args([
                "-c",
                UNTIL_CLOSED,
                program.trim(),
                "server",
                "-dev",
                "-dev-no-store-token",
            ])
            .arg(format!("-dev-root-token-id={ROOT_TOKEN}"))
            .arg(format!("-dev-listen-address={address}"))
            .env("HOME", home.path())
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(Stdio::null());
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let server = VaultServer { child, address, home };
        wait_until("Vault to start", || server.unseal_key().is_some());
        server.admin("sys/mounts/transit", r#"{"type": "transit"}"#);
        server.admin("transit/keys/acme", "{}");
        server.grant(true);
        let token = format!(r#"{{"id": "{NODE_TOKEN}", "policies": ["lakebed"]}}"#);
        server.admin("auth/token/create", &token);
        server
    }

    fn unseal_key(&self) -> Option<String> {
        let log = fs::read_to_string(self.home.path().join("log")).ok()?;
        let key = log.lines().find_map(|line| line.strip_prefix("Unseal Key: "))?;
        Some(key.to_owned())
    }

    /// The environment of a client that may use the key.
    pub fn environment(&self) -> [(String, String); 2] {
        [
            ("BAO_ADDR".to_owned(), format!("http://{}", self.address)),
            ("BAO_TOKEN".to_owned(), NODE_TOKEN.to_owned()),
        ]
    }

    /// Posts to a path below `/v1/` as the administrator.
    pub fn admin(&self, path: &str, body: &str) {
        self.send(Method::POST, path, body);
    }

    /// Deletes a path below `/v1/` as the administrator.
    pub fn delete(&self, path: &str) {
        self.send(Method::DELETE, path, "");
    }

    fn send(&self, method: Method, path: &str, body: &str) {
        let (path, headers) = (format!("/v1/{path}"), [("X-Vault-Token", ROOT_TOKEN)]);
        let (status, _, text) = request_with(&self.address, method, &path, &headers, body).expect("Vault");
        assert!(status < 300, "{path}: {status} {text}");
    }

    /// Gives the client's token access to the key, or withdraws it.
    pub fn grant(&self, is_granted: bool) {
        let capability = if is_granted { "update" } else { "deny" };
        let rule = format!(r#"path \"transit/+/acme\" {{ capabilities = [\"{capability}\"] }}"#);
        self.admin("sys/policies/acl/lakebed", &format!(r#"{{"policy": "{rule}"}}"#));
    }

    /// Ends the client's token, as its expiry does.
    pub fn expire_token(&self) {
        self.admin("auth/token/revoke", &format!(r#"{{"token": "{NODE_TOKEN}"}}"#));
    }

    /// Seals it, so that it serves nothing, or unseals it.
    pub fn seal(&self, is_sealed: bool) {
        if is_sealed {
            return self.admin("sys/seal", "{}");
        }
        let key = self.unseal_key().expect("the unseal key");
        self.admin("sys/unseal", &format!(r#"{{"key": "{key}"}}"#));
        wait_until("Vault to be active", || {
            request_with(&self.address, Method::GET, "/v1/sys/health", &[], "")
                .is_ok_and(|found| found.0 == 200)
        });
    }
}

impl Drop for VaultServer {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}
