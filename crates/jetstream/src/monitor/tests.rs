use std::sync::{Arc, Mutex};

use serde_json::json;

use super::*;

#[test]
fn unspecified_listen_address_is_dialled_on_loopback() {
    for (listen, dial) in
        [("0.0.0.0:1", "127.0.0.1:1"), ("[::]:2", "[::1]:2"), ("[fd00::2]:3", "[fd00::2]:3")]
    {
        assert_eq!(dial_address(listen.parse().unwrap()), dial.parse().unwrap());
    }
}

/// Queries a fake server whose `/healthz` reports one entry of `missing` as unready listeners per request, and then
/// `ok`.
async fn healthz_after_errors(missing: &[&'static str]) -> Healthz {
    let remaining = Arc::new(Mutex::new(missing.to_vec()));
    let handler = move || {
        let error = |missing| json!({"status": "error", "error": format!("failed to be ready for connections after 1ms: {missing}")});
        std::future::ready(axum::Json(remaining.lock().unwrap().pop().map_or(json!({"status": "ok"}), error)))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
    MonitoringClient::new(Duration::from_secs(60)).unwrap().healthz(addr).await.unwrap()
}

#[tokio::test]
async fn inconclusive_healthz_response_is_retried() {
    assert_eq!(healthz_after_errors(&["", ""]).await.status, "ok");
    assert!(healthz_after_errors(&["server, route"]).await.is_starting());
    assert!(healthz_after_errors(&[""; MAX_HEALTHZ_ATTEMPTS]).await.is_starting());
}

#[tokio::test]
async fn json_without_a_server_name_is_not_accepted_as_varz() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(|| async { "{}" })).into_future());
    let err = MonitoringClient::new(Duration::from_secs(60)).unwrap().varz(addr).await.unwrap_err();
    assert!(err.to_string().contains("not a valid nats-server response"), "{err}");
}

#[tokio::test]
async fn server_that_is_still_applying_the_meta_log_has_not_caught_up() {
    for (applied, expected) in [(32, false), (34, true)] {
        let raftz = json!({"$SYS": {"_meta_": {"committed": 34, "applied": applied}}}).to_string();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(raftz)).into_future());
        let monitor = MonitoringClient::new(Duration::from_secs(60)).unwrap();
        assert_eq!(monitor.has_applied_meta_log(addr).await, expected);
    }
}

#[tokio::test]
async fn only_responses_that_list_streams_or_consumers_may_be_large() {
    let body = json!({"padding": "x".repeat(MAX_LOCAL_RESPONSE_BYTES)}).to_string();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(body)).into_future());
    let monitor = MonitoringClient::new(Duration::from_secs(60)).unwrap();
    monitor.streams_with_config(addr).await.unwrap();
    monitor.healthz_details(addr).await.unwrap();
    let err = monitor.jsz(addr).await.unwrap_err();
    assert!(err.to_string().contains("exceeds 256 KiB"), "{err}");
}
