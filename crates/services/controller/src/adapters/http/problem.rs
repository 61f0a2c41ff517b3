//! Errors as `application/problem+json` (RFC 9457).

use axum::Json;
use axum::body::to_bytes;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};
use tonic::{Code, Status};
use utoipa::ToSchema;

const MEDIA_TYPE: &str = "application/problem+json";

const MAX_DETAIL_BYTES: usize = 128 << 10;

/// Every status that a problem can have, with its code and meaning.
const KINDS: [(u16, &str, &str); 14] = [
    (400, "malformed", "The request cannot be parsed."),
    (
        401,
        "unauthenticated",
        "The request has no valid token or client certificate.",
    ),
    (
        403,
        "forbidden",
        "The caller lacks the role, or the request comes from another host or origin.",
    ),
    (
        404,
        "not_found",
        "Something that the request names does not exist.",
    ),
    (405, "method_not_allowed", "The path does not have this method."),
    (
        408,
        "request_timeout",
        "The request's body did not arrive in time.",
    ),
    (
        409,
        "conflict",
        "The name is taken, or the present state does not allow the request.",
    ),
    (
        413,
        "too_large",
        "The body exceeds 64 KiB, or 1 MiB for a lake job.",
    ),
    (415, "unsupported_media_type", "The body is not application/json."),
    (422, "invalid", "A value is not acceptable."),
    (429, "busy", "Too many requests are in progress; retry."),
    (500, "internal", "See the controller's log."),
    (
        503,
        "unavailable",
        "There is no leader, or a node is unreachable; retry.",
    ),
    (
        504,
        "timeout",
        "The request may still take effect; retry or check.",
    ),
];

/// An error.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Problem {
    /// Always `about:blank`.
    r#type: &'static str,
    /// The name of the HTTP status.
    title: &'static str,
    /// The HTTP status.
    status: u16,
    /// The kind of error, for programs.
    code: &'static str,
    /// What failed and what to do, for people.
    detail: String,
    #[schema(value_type = AdminError)]
    error: Box<AdminError>,
}

/// `code` and `detail`, in the form that the admin ports of all roles use.
#[derive(Debug, Serialize, ToSchema)]
struct AdminError {
    code: &'static str,
    message: String,
}

impl Problem {
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Problem {
        let code = KINDS
            .iter()
            .find(|kind| kind.0 == status.as_u16())
            .map_or("internal", |kind| kind.1);
        let detail: String = detail.into();
        Problem {
            r#type: "about:blank",
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            code,
            error: Box::new(AdminError {
                code,
                message: detail.clone(),
            }),
            detail,
        }
    }

    pub fn invalid(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
    }

    pub fn not_found(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::NOT_FOUND, detail)
    }

    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND.as_u16()
    }
}

pub(super) fn internal(error: impl std::fmt::Display) -> Problem {
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

impl From<Status> for Problem {
    fn from(status: Status) -> Problem {
        let http = match status.code() {
            Code::InvalidArgument | Code::OutOfRange => StatusCode::UNPROCESSABLE_ENTITY,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable | Code::Unknown | Code::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Problem::new(http, status.message())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, [(header::CONTENT_TYPE, MEDIA_TYPE)], Json(self)).into_response();
        if matches!(
            status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        ) {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

pub(super) async fn no_such_path() -> Problem {
    Problem::not_found("no such path; /openapi.json lists the routes")
}

/// Turns the framework's own errors, which are plain text, into problems.
pub(super) async fn from_plain_errors(response: Response) -> Response {
    let status = response.status();
    if !status.is_client_error()
        || response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind == MEDIA_TYPE)
    {
        return response;
    }
    let (parts, body) = response.into_parts();
    let text = to_bytes(body, MAX_DETAIL_BYTES).await.unwrap_or_default();
    let meaning = KINDS
        .iter()
        .find(|kind| kind.0 == status.as_u16())
        .map_or("", |kind| kind.2);
    let detail = if text.is_empty() {
        meaning.to_owned()
    } else {
        let text = String::from_utf8_lossy(&text);
        // A field's own message says what is wrong with it, and where.
        match text.strip_prefix("Failed to deserialize the JSON body into the target type: ") {
            Some(field) => field
                .rsplit_once(" at line ")
                .map_or(field, |(what, _)| what)
                .to_owned(),
            None => text.into_owned(),
        }
    };
    let mut problem = Problem::new(status, detail).into_response();
    problem.headers_mut().extend(
        parts
            .headers
            .get(header::ALLOW)
            .map(|methods| (header::ALLOW, methods.clone())),
    );
    problem
}

/// Adds the problems, which all operations share, to an OpenAPI document.
pub(super) fn document(document: &mut Value) {
    let shared = || KINDS.iter().filter(|kind| kind.0 != 405);
    for (_, code, meaning) in shared() {
        let content = json!({ MEDIA_TYPE: { "schema": { "$ref": "#/components/schemas/Problem" } } });
        document["components"]["responses"][code] = json!({ "description": meaning, "content": content });
    }
    let paths = document["paths"]
        .as_object_mut()
        .into_iter()
        .flat_map(|paths| paths.values_mut());
    for operation in paths
        .filter_map(Value::as_object_mut)
        .flat_map(|methods| methods.values_mut())
    {
        let has_body = operation.get("requestBody").is_some();
        for (status, code, _) in shared().filter(|kind| has_body || kind.0 != 415) {
            operation["responses"][status.to_string()] =
                json!({ "$ref": format!("#/components/responses/{code}") });
        }
    }
}
