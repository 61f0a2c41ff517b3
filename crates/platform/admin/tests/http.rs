//! The service over real HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lakebed_admin::{AdminServer, Health};
use lakebed_s3test::http::{Method, request, request_with};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

async fn get(address: std::net::SocketAddr, path: &str) -> (u16, String) {
    let path = path.to_owned();
    let response = tokio::task::spawn_blocking(move || request(&address.to_string(), Method::GET, &path, ""));
    response.await.unwrap().unwrap()
}

#[tokio::test]
async fn health_metrics_and_status_are_served_until_shutdown() {
    let well = Arc::new(AtomicBool::new(true));
    let mut registry = Registry::default();
    let pages = Counter::<u64>::default();
    registry.register("pages_read", "Pages read", pages.clone());
    let source = {
        let well = well.clone();
        let health = move || match well.load(Ordering::Relaxed) {
            true => Health::Ok,
            false => Health::Unavailable("no quorum".to_owned()),
        };
        (health, || json!({"role": "test", "pages": 3}))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shutdown = CancellationToken::new();
    let server = tokio::spawn(AdminServer::new(source, registry).serve(listener, shutdown.clone()));

    pages.inc_by(7);
    assert_eq!(get(address, "/healthz").await, (200, "ok\n".to_owned()));
    well.store(false, Ordering::Relaxed);
    assert_eq!(get(address, "/healthz").await, (503, "no quorum\n".to_owned()));
    assert_eq!(get(address, "/readyz").await, (503, "no quorum\n".to_owned()));
    assert_eq!(get(address, "/livez").await, (200, "ok\n".to_owned()));
    assert!(get(address, "/metrics").await.1.contains("pages_read_total 7\n"));
    assert_eq!(get(address, "/v1/status").await.1, r#"{"pages":3,"role":"test"}"#);
    let (status, missing) = get(address, "/nothing").await;
    assert!(
        status == 404 && missing.contains(r#""code":"not_found""#),
        "{status} {missing}"
    );

    lakebed_admin::hosts::accept("db1.example.com:7001");
    for (host, path, status, has_reason) in [
        ("DB1.example.com.:7101", "/healthz", 503, true),
        ("db2", "/healthz", 503, true),
        ("[::1]:7101", "/healthz", 503, true),
        ("controller.lakebed.svc", "/readyz", 503, true),
        ("rebound.example", "/readyz", 503, false),
        ("rebound.example", "/livez", 200, false),
        ("127.0.0.1.example", "/healthz", 403, false),
        ("db1.example.com.example", "/v1/status", 403, false),
    ] {
        let get = move || request_with(&address.to_string(), Method::GET, path, &[("host", host)], "");
        let (found, _, body) = tokio::task::spawn_blocking(get).await.unwrap().unwrap();
        assert_eq!(
            (found, body.contains("no quorum")),
            (status, has_reason),
            "{host}{path}"
        );
    }

    // An idle connection does not hold up the shutdown.
    let _idle = TcpStream::connect(address).await.unwrap();
    shutdown.cancel();
    let ended = tokio::time::timeout(Duration::from_secs(10), server)
        .await
        .unwrap();
    ended.unwrap().unwrap();
    assert!(TcpStream::connect(address).await.is_err());
}
