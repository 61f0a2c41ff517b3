//! The result of a query. Doc comments are the text of the OpenAPI document.

use serde::Serialize;
use utoipa::ToSchema;

/// How a query ended. After `unknown`, the connection was lost, and its changes may have been committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QueryStatus {
    #[default]
    Ok,
    Error,
    PasswordRequired,
    LoginRefused,
    Cancelled,
    TimedOut,
    Unknown,
}

/// What Postgres returned.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct QueryOutcome {
    pub status: QueryStatus,
    /// One for each statement that finished or described its rows.
    pub results: Vec<StatementResult>,
    /// Set unless `status` is `ok`.
    pub error: Option<QueryMessage>,
    /// The first 100.
    pub notices: Vec<QueryMessage>,
    /// Rows, columns, notices or the end of a value or message were left out.
    pub truncated: bool,
    /// The last transaction was left open or failed, so its statements in `results` were undone.
    pub rolled_back: bool,
    /// Without the login and the start of a compute.
    pub duration_ms: f64,
    pub role: String,
    pub database: String,
    /// The point that was read, if it is in the past.
    pub lsn: Option<String>,
}

/// The result of one statement.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct StatementResult {
    pub columns: Vec<QueryColumn>,
    /// Values as Postgres prints them.
    pub rows: Vec<Vec<Option<String>>>,
    /// Such as `UPDATE 3`; null if the statement did not finish.
    pub command: Option<String>,
    /// The rows that Postgres sent, including those that were left out.
    pub row_count: u64,
    /// `rows` has only the first rows.
    pub truncated: bool,
    pub truncated_values: Vec<TruncatedValue>,
}

/// A column of a result.
#[derive(Serialize, ToSchema)]
pub(crate) struct QueryColumn {
    pub name: String,
    #[schema(format = Int64)]
    pub type_oid: u32,
    /// Null unless the type is built in.
    pub type_name: Option<String>,
}

/// A value of which `rows` has only the first 64 KiB. Rows and columns count from 0.
#[derive(Serialize, ToSchema)]
pub(crate) struct TruncatedValue {
    pub row: usize,
    pub column: usize,
    /// Its full size.
    pub bytes: usize,
}

/// An error or notice.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(crate) struct QueryMessage {
    pub severity: String,
    /// The SQLSTATE.
    pub code: String,
    pub message: String,
    pub detail: Option<String>,
    pub hint: Option<String>,
    /// A character of `sql`, counted from 1.
    pub position: Option<u32>,
}

impl QueryMessage {
    pub fn error(code: &str, message: impl Into<String>) -> QueryMessage {
        QueryMessage {
            severity: "ERROR".to_owned(),
            code: code.to_owned(),
            message: message.into(),
            ..Default::default()
        }
    }

    /// From the body of an ErrorResponse or NoticeResponse, which may be cut short.
    pub fn parse(body: &[u8]) -> QueryMessage {
        let field = |kind: u8| {
            let text = body
                .split(|byte| *byte == 0)
                .find_map(|field| field.strip_prefix(&[kind]));
            text.map(|text| String::from_utf8_lossy(text).into_owned())
        };
        QueryMessage {
            severity: field(b'V').or_else(|| field(b'S')).unwrap_or_default(),
            code: field(b'C').unwrap_or_default(),
            message: field(b'M').unwrap_or_default(),
            detail: field(b'D'),
            hint: field(b'H'),
            position: field(b'P').and_then(|text| text.parse().ok()),
        }
    }
}

impl QueryOutcome {
    pub fn failed(status: QueryStatus, error: QueryMessage) -> QueryOutcome {
        QueryOutcome {
            status,
            error: Some(error),
            ..Default::default()
        }
    }
}
