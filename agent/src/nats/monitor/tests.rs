use std::sync::{Arc, Mutex};

use serde_json::json;

use super::*;

#[test]
fn nats_monitoring_responses_parse_with_missing_and_unknown_json_keys() {
    let jsz: Jsz =
        serde_json::from_str(r#"{"disabled":true,"config":{"max_memory":0,"max_storage":0}}"#).unwrap();
    assert!(jsz.disabled && jsz.meta_cluster.is_none());
    let jsz: Jsz = serde_json::from_str(
        r#"{"streams":2,"meta_cluster":{"name":"grove","leader":"n1","cluster_size":3}}"#,
    )
    .unwrap();
    assert_eq!(jsz.meta_cluster.unwrap().cluster_size, 3);
    let routez: Routez = serde_json::from_str(
        r#"{"num_routes":1,"routes":[{"rid":5,"remote_id":"NA","remote_name":"n2","ip":"10.0.0.2"}]}"#,
    )
    .unwrap();
    assert_eq!(routez.routes[0].remote_id, "NA");
    assert_eq!(routez.routes[0].remote_name, "n2");
    let varz: Varz = serde_json::from_str(
        r#"{"server_id":"NA","server_name":"n1","version":"2.15.1","port":4222,"cpu":0}"#,
    )
    .unwrap();
    assert_eq!((varz.port, varz.mem), (4222, 0));
}

#[test]
fn route_rtt_is_parsed_from_go_duration_format() {
    for (rtt, micros) in [
        ("251.417µs", Some(251)),
        ("1.234ms", Some(1234)),
        ("2.5s", Some(2_500_000)),
        ("1m2s", Some(62_000_000)),
        ("", None),
        ("soon", None),
    ] {
        let route = RoutezEntry { rtt: rtt.to_owned(), ..RoutezEntry::default() };
        assert_eq!(route.round_trip().map(|rtt| rtt.as_micros()), micros, "{rtt}");
    }
}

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
