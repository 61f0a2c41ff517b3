//! JSON results, and errors.
//!
//! Commands know only whether JSON is wanted. This module chooses between the HTTP API's shapes, for `--output json`, and
//! those that `--json` was released with.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::OnceLock;

use lakebed_control_client::bootstrap::BootstrapError;
use lakebed_controller::http::shapes;
use serde::Serialize;
use serde_json::{Value, json};
use tonic::{Code, Status};

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Text,
    Json,
}

static FORMAT: OnceLock<Option<Format>> = OnceLock::new();

/// Sets the format of this process.
pub fn select(format: Option<Format>) {
    assert!(FORMAT.set(format).is_ok(), "a process has one output format");
}

/// Whether `--output json` was given.
pub fn is_api() -> bool {
    FORMAT.get() == Some(&Some(Format::Json))
}

/// The selected one of a result's two shapes.
pub fn shape(api: impl Serialize, released: Value) -> Value {
    if is_api() { json!(api) } else { released }
}

/// Prints a result that has two shapes.
pub fn one(api: impl Serialize, released: Value) {
    println!("{}", shape(api, released));
}

/// Prints a list: as an array, or for `--json` with one item a line.
pub fn list(items: impl IntoIterator<Item = impl Serialize>) {
    let items = items.into_iter().map(|item| json!(item));
    match is_api() {
        true => println!("{}", items.collect::<Value>()),
        false => items.for_each(|item| println!("{item}")),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Failure {
    code: Code,
    message: String,
}

/// An error whose problem document has the status for `code`.
pub fn failure(code: Code, message: impl Display) -> anyhow::Error {
    let message = format!("{message:#}");
    Failure { code, message }.into()
}

/// An error in the user's input.
pub fn invalid(message: impl Display) -> anyhow::Error {
    failure(Code::InvalidArgument, message)
}

/// Prints a command's error on standard error.
pub fn report(error: &anyhow::Error) {
    if !is_api() {
        return eprintln!("error: {error:#}");
    }
    eprintln!(
        "{}",
        shapes::problem(Status::new(code_of(error), format!("{error:#}")))
    );
}

/// The class of the outermost cause that has one. Without any, the command has itself refused the state that it found.
pub fn code_of(error: &anyhow::Error) -> Code {
    let code = error.chain().find_map(|cause| {
        if let Some(BootstrapError::Controller(status)) = cause.downcast_ref() {
            Some(status.code())
        } else if let Some(Failure { code, .. }) = cause.downcast_ref() {
            Some(*code)
        } else if let Some(error) = cause.downcast_ref::<io::Error>() {
            Some(code_of_io(error.kind()))
        } else if cause.is::<tonic::transport::Error>() {
            Some(Code::Unavailable)
        } else if cause.is::<tokio::time::error::Elapsed>() {
            Some(Code::DeadlineExceeded)
        } else if cause.is::<toml::de::Error>() {
            Some(Code::InvalidArgument)
        } else {
            cause.downcast_ref().map(Status::code)
        }
    });
    code.unwrap_or(Code::FailedPrecondition)
}

fn code_of_io(kind: ErrorKind) -> Code {
    match kind {
        // Scripts take `not_found` to mean that the tenant or branch is missing.
        ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory
        | ErrorKind::InvalidInput => Code::InvalidArgument,
        ErrorKind::AlreadyExists | ErrorKind::AddrInUse => Code::AlreadyExists,
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Code::Unavailable,
        ErrorKind::TimedOut => Code::DeadlineExceeded,
        _ => Code::Internal,
    }
}
