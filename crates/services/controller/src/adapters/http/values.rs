//! Parameters and values that several routes share.

use axum::http::HeaderMap;
use lakebed_control_client::operations::with_request_id;
use lakebed_placement::Name;
use lakebed_types::{Lsn, TenantId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use crate::base::wire::values::{text, time};
use crate::rfc3339;

const DEFAULT_PAGE_SIZE: u32 = 100;

const MAX_PAGE_SIZE: u32 = 1000;

/// A name of up to 63 letters, digits, dots, underscores and hyphens.
#[derive(Deserialize, ToSchema)]
#[schema(value_type = String, pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$", example = "dev")]
pub(super) struct NewName(Name);

impl NewName {
    /// The empty text, which gRPC takes for the default, if there is no name.
    pub fn or_default(name: Option<NewName>) -> String {
        name.map(String::from).unwrap_or_default()
    }
}

impl From<NewName> for String {
    fn from(name: NewName) -> String {
        name.0.to_string()
    }
}

/// A name or ID in a path.
pub(super) fn existing(text: String) -> Result<String, Problem> {
    match text.parse::<Name>().is_ok() || text.parse::<TenantId>().is_ok() {
        true => Ok(text),
        false => Err(Problem::not_found(
            "the path has a segment that is neither a name nor an ID",
        )),
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct TenantPath {
    /// Name or ID of the tenant.
    #[param(min_length = 1, example = "acme")]
    tenant: String,
}

impl TenantPath {
    pub fn name(self) -> Result<String, Problem> {
        existing(self.tenant)
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct BranchPath {
    /// Name or ID of the tenant.
    #[param(min_length = 1, example = "acme")]
    tenant: String,
    /// Name of the branch.
    #[param(min_length = 1, example = "dev")]
    branch: String,
}

impl BranchPath {
    pub fn names(self) -> Result<(String, String), Problem> {
        Ok((existing(self.tenant)?, existing(self.branch)?))
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct Listing {
    /// The most items in the response. A page may be shorter without being the last.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    pub page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    pub page_token: Option<String>,
    /// List those that are deleted and can be restored instead.
    pub deleted: Option<bool>,
}

pub(super) fn page_size(given: Option<u32>) -> Result<u32, Problem> {
    let size = Some(given.unwrap_or(DEFAULT_PAGE_SIZE)).filter(|size| (1..=MAX_PAGE_SIZE).contains(size));
    size.ok_or_else(|| Problem::invalid(format!("page_size must be 1 to {MAX_PAGE_SIZE}")))
}

/// One page of a list.
#[derive(Serialize, ToSchema)]
pub(super) struct Page<T> {
    pub items: Vec<T>,
    /// Null on the last page.
    pub next_page_token: Option<String>,
}

impl<T> Page<T> {
    pub fn of<W>(items: Vec<W>, token: String) -> Page<T>
    where
        T: From<W>,
    {
        Page {
            items: items.into_iter().map(T::from).collect(),
            next_page_token: text(token),
        }
    }
}

/// The result of a deletion.
#[derive(Serialize, ToSchema)]
pub(super) struct Deletion {
    /// It can be restored until then; null if it cannot.
    #[schema(format = DateTime)]
    pub restorable_until: Option<String>,
}

/// How to restore something that is deleted.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Undelete {
    /// Its new name. Default: the name that it had.
    pub name: Option<NewName>,
}

/// A point in a branch's history.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields, try_from = "PointFields")]
pub(super) enum Point {
    /// An LSN such as 0/1A2B3C8, rounded down to the end of a WAL record.
    Lsn(String),
    /// An RFC 3339 time; the point is the last commit at or before it.
    Time(String),
}

/// Serde would report an enum with two keys as invalid JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `time` or `lsn`")]
struct PointFields {
    lsn: Option<String>,
    time: Option<String>,
}

impl TryFrom<PointFields> for Point {
    type Error = &'static str;

    fn try_from(fields: PointFields) -> Result<Point, Self::Error> {
        match (fields.lsn, fields.time) {
            (Some(lsn), None) => Ok(Point::Lsn(lsn)),
            (None, Some(time)) => Ok(Point::Time(time)),
            _ => Err("give either `lsn` or `time`"),
        }
    }
}

impl Point {
    /// Converts by whichever of two constructors applies.
    pub fn to<T>(&self, at_lsn: fn(u64) -> T, at_unix_micros: fn(i64) -> T) -> Result<T, Problem> {
        match self {
            Point::Lsn(lsn) => lsn
                .parse::<Lsn>()
                .map(|lsn| at_lsn(lsn.0))
                .map_err(|_| Problem::invalid("`lsn` must look like 0/1A2B3C8")),
            Point::Time(time) => rfc3339::parse(time)
                .map(at_unix_micros)
                .ok_or_else(|| Problem::invalid("`time` must look like 2026-11-21T10:30:00Z")),
        }
    }
}

/// Refuses a role or database name that Postgres would cut short, and so take for another.
pub(super) fn check_login(role: Option<&str>, database: Option<&str>) -> Result<(), Problem> {
    for (field, name) in [("role", role), ("database", database)] {
        if name.is_some_and(|name| !(1..=63).contains(&name.len()) || name.contains('\0')) {
            return Err(Problem::invalid(format!(
                "`{field}` must have 1 to 63 bytes and no NUL"
            )));
        }
    }
    Ok(())
}

/// Documents the header that [`request_id`] reads.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IdempotencyKey {
    /// A retry with the same key returns the result of the first request, while its operation is listed.
    #[param(
        rename = "Idempotency-Key",
        nullable = false,
        min_length = 1,
        max_length = 255
    )]
    _key: Option<String>,
}

/// A gRPC request whose ID is the `Idempotency-Key` header.
pub(super) fn idempotent<T>(message: T, headers: &HeaderMap) -> Result<tonic::Request<T>, Problem> {
    Ok(with_request_id(message, &request_id(headers)?)?)
}

/// The `Idempotency-Key` header; empty without one.
pub(super) fn request_id(headers: &HeaderMap) -> Result<String, Problem> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(String::new());
    };
    let key = key.to_str().ok().filter(|key| (1..=255).contains(&key.len()));
    key.map(str::to_owned)
        .ok_or_else(|| Problem::invalid("Idempotency-Key must have 1 to 255 ASCII characters"))
}

/// The first whole second of a span, so that the printed time lies within it.
pub fn start_time(unix_micros: i64) -> Option<String> {
    time(unix_micros.saturating_add(999_999)).filter(|_| unix_micros != 0)
}

pub(super) fn hex(id: &[u8]) -> String {
    TenantId::from_slice(id)
        .map(|id| id.to_string())
        .unwrap_or_default()
}
