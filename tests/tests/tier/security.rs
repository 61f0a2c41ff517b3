//! TLS, tokens and the audit log on a deployed cluster.

mod audit;
mod branch_tokens;
mod foreign;
mod login;
mod matrix;
mod mistakes;
pub mod neighbours;
mod queries;
mod rename;
mod rotation;
mod tenant_settings;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::Value;

fn settings(controllers: usize, safekeepers: usize) -> Settings {
    Settings {
        controllers,
        controller: format!("default_safekeepers = {safekeepers}\n"),
        tls: Some("require"),
        ..Settings::default()
    }
}

/// A token, and a directory of credentials that has it.
struct Token {
    id: String,
    secret: String,
    directory: PathBuf,
}

fn token(cluster: &Deployment, arguments: &str) -> Token {
    let arguments: Vec<&str> = ["token", "create"]
        .into_iter()
        .chain(arguments.split(' '))
        .collect();
    let created = cluster.json(&arguments).remove(0);
    let text = |field: &str| created[field].as_str().unwrap().to_owned();
    Token::of(cluster, text("id"), text("token"))
}

impl Token {
    fn of(cluster: &Deployment, id: String, secret: String) -> Token {
        let directory = only_ca(cluster, &id);
        fs::write(directory.join("token"), format!("{secret}\r\n")).unwrap();
        Token {
            id,
            secret,
            directory,
        }
    }

    fn curl(&self) -> Vec<String> {
        vec![
            "--header".to_owned(),
            format!("Authorization: Bearer {}", self.secret),
        ]
    }

    /// What a command prints with this token, or its error.
    fn run(&self, cluster: &Deployment, arguments: &str) -> Result<String, String> {
        run_as(cluster, &self.directory, arguments)
    }
}

fn run_as(cluster: &Deployment, credentials: &Path, arguments: &str) -> Result<String, String> {
    let credentials = format!("--credentials={}", credentials.display());
    cluster.try_run(
        &arguments
            .split(' ')
            .chain([credentials.as_str()])
            .collect::<Vec<_>>(),
    )
}

fn only_ca(cluster: &Deployment, name: &str) -> PathBuf {
    let directory = cluster.path(&format!("credentials-{name}"));
    fs::create_dir_all(&directory).unwrap();
    fs::copy(cluster.path("pki/ca/ca.crt"), directory.join("ca.crt")).unwrap();
    directory
}

/// Status and body of a request to a node's admin port, by a TLS client that is not ours.
fn https(
    cluster: &Deployment,
    node: &str,
    (method, path): (&str, &str),
    more: &[String],
    body: Option<&str>,
) -> (u16, Value) {
    https_all(cluster, &[(node, method, path, body)], more).remove(0)
}

/// A node's `/v1/status`, over TLS.
pub fn node_status(cluster: &Deployment, node: &str) -> Value {
    let directory = cluster.credentials("admin", "test");
    let file = |name: &str| directory.join(name).display().to_string();
    let certificate = ["--cert".into(), file("tls.crt"), "--key".into(), file("tls.key")];
    let (code, status) = https(cluster, node, ("GET", "/v1/status"), &certificate, None);
    assert_eq!(code, 200, "{status}");
    status
}

/// Node, method, path and body.
type Request<'a> = (&'a str, &'a str, &'a str, Option<&'a str>);

/// As [`https`], for several requests in turn. They share a process, and connections where possible.
fn https_all(cluster: &Deployment, requests: &[Request<'_>], more: &[String]) -> Vec<(u16, Value)> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail-early"]);
    for (number, &(node, method, path, body)) in requests.iter().enumerate() {
        curl.args((number > 0).then_some("--next"));
        curl.args(["--noproxy", "*", "--max-time", "120", "--request", method]);
        curl.args(["--write-out", "\n%{http_code}\x1e"]);
        curl.arg("--cacert").arg(cluster.path("pki/ca/ca.crt")).args(more);
        curl.args(
            body.iter()
                .flat_map(|body| ["--header", "Content-Type: application/json", "--data", body]),
        );
        curl.arg(format!("https://{}{path}", cluster.process(node).admin));
    }
    let output = curl.output().unwrap();
    assert!(output.status.success(), "{requests:?}: {output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    let parse = |answer: &str| -> (u16, Value) {
        let (body, status) = answer.rsplit_once('\n').unwrap();
        (
            status.parse().unwrap(),
            serde_json::from_str(body).unwrap_or_else(|_| body.into()),
        )
    };
    let answers: Vec<_> = printed.split_terminator('\x1e').map(parse).collect();
    assert_eq!(answers.len(), requests.len());
    answers
}

#[track_caller]
fn assert_fails(result: Result<String, String>, expected: &str) {
    assert!(
        result.as_ref().is_err_and(|error| error.contains(expected)),
        "expected `{expected}`: {result:?}"
    );
}
