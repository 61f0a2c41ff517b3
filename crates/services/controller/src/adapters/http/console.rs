//! Serves the web console, whose source is in the crate's `console/` directory.
//!
//! Its files hold no data and need no credential. Everything that it shows comes from the API, with the rights of its user.

use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

use super::problem::Problem;

/// Name, media type and content.
const FILES: &[(&str, &str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/console.rs"));

/// With Trusted Types and no policy, a browser refuses to parse any string as markup or script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

pub(super) fn routes() -> Router {
    // Relative, so that it also works below a reverse proxy's prefix.
    let entrance = || get(async || Redirect::temporary("console/"));
    Router::new()
        .route("/", entrance())
        .route("/console", entrance())
        .route(
            "/console/",
            get(async |headers: HeaderMap| file("index.html", &headers)),
        )
        .route(
            "/console/{*name}",
            get(async |Path(name): Path<String>, headers: HeaderMap| file(&name, &headers)),
        )
}

fn file(name: &str, request: &HeaderMap) -> Response {
    let Some(&(_, media_type, content)) = FILES.iter().find(|file| file.0 == name) else {
        return Problem::not_found("the console has no such file").into_response();
    };
    let tag = format!("\"{:08x}-{:x}\"", crc32c::crc32c(content), content.len());
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        // Revalidated, so that an upgrade takes effect at the next load.
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, tag.as_str()),
    ];
    match request
        .get(header::IF_NONE_MATCH)
        .is_some_and(|known| known == tag.as_str())
    {
        true => (StatusCode::NOT_MODIFIED, headers).into_response(),
        false => (headers, content).into_response(),
    }
}
