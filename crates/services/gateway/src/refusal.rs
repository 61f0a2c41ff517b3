//! Why a connection ends, as its client is told.

use bytes::BytesMut;
use lakebed_pgwire::{ServerError, reply};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Protocol,
    Route,
    Forbidden,
    Password,
    Limit,
    Unavailable,
    Shutdown,
    Lost,
}

impl Reason {
    fn sqlstate(self) -> &'static str {
        match self {
            Reason::Protocol => "08P01",
            Reason::Route => "08004",
            Reason::Forbidden => "28000",
            Reason::Password => "28P01",
            Reason::Limit => "53300",
            Reason::Unavailable => "57P03",
            Reason::Shutdown => "57P01",
            Reason::Lost => "08006",
        }
    }

    /// For metrics and logs.
    pub fn label(self) -> &'static str {
        match self {
            Reason::Protocol => "protocol",
            Reason::Route => "route",
            Reason::Forbidden => "forbidden",
            Reason::Password => "password",
            Reason::Limit => "limit",
            Reason::Unavailable => "unavailable",
            Reason::Shutdown => "shutdown",
            Reason::Lost => "lost",
        }
    }

    pub fn because(self, message: impl ToString) -> Refusal {
        Refusal {
            reason: self,
            message: message.to_string(),
            hint: String::new(),
        }
    }
}

/// A fatal error. The cause is part of the message, because many drivers show nothing else.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub reason: Reason,
    pub message: String,
    hint: String,
}

impl Refusal {
    /// The client would hash its password with the whole user name, and Postgres with the role's name.
    pub fn md5_with_endpoint() -> Refusal {
        Reason::Forbidden
            .because("an MD5 password cannot be used with the user name ROLE@ENDPOINT")
            .hint("Give the role a SCRAM password with `lakebed endpoint password`, or name the endpoint in another way.")
    }

    pub fn hint(self, hint: impl Into<String>) -> Refusal {
        Refusal {
            hint: hint.into(),
            ..self
        }
    }

    pub fn stopping() -> Refusal {
        Reason::Shutdown.because("terminating connection because the gateway is stopping")
    }

    pub fn drained() -> Refusal {
        Refusal::stopping().hint("No transaction was interrupted. Connect again.")
    }

    pub fn write(&self, out: &mut BytesMut) {
        let error = ServerError {
            severity: "FATAL".to_owned(),
            code: self.reason.sqlstate().to_owned(),
            message: self.message.clone(),
            detail: String::new(),
            hint: self.hint.clone(),
        };
        reply::error(out, &error);
    }
}

/// Why a step of a login failed.
#[derive(Clone, Debug)]
pub enum Failure {
    /// The step may succeed if it is repeated.
    Transient(String),
    Refused(Refusal),
    /// The backend's own error is queued for the client.
    Forwarded,
    ClientGone,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure::Refused(refusal)
    }
}
