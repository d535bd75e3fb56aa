use serde::Deserialize as _;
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
fn streams_outside_the_global_account_are_named_with_their_account() {
    let account = |name: &str| json!({"name": name, "stream_detail": [{"name": "orders"}]});
    let jsz =
        Jsz::deserialize(json!({"account_details": [account("$G"), account("shop"), {"name": "$SYS"}]}));
    let names: Vec<_> = jsz.unwrap().into_streams().map(|stream| stream.name).collect();
    assert_eq!(names, ["orders", "shop/orders"]);
}

#[test]
fn list_ends_at_its_total_or_at_an_empty_page() {
    let mut names = Vec::new();
    let mut is_last = |page| JetStreamListPage::<String>::deserialize(page).unwrap().append_to(&mut names);
    assert!(!is_last(json!({"total": 2, "streams": ["a"]})));
    assert!(is_last(json!({"total": 2, "streams": null})));
    assert!(is_last(json!({"total": 2, "consumers": ["b"]})));
    assert_eq!(names, ["a", "b"]);
}

#[test]
fn uninterpreted_fields_are_found_whether_or_not_the_configuration_is_packed() {
    let fields = serde_json::json!({"max_consumers": 3, "sealed": true});
    let plain: StreamConfig = serde_json::from_value(fields.clone()).unwrap();
    let detail: StreamDetail = serde_json::from_value(serde_json::json!({"config": fields})).unwrap();

    for config in [plain, detail.config] {
        assert_eq!(config.max_consumers(), Some(3));
        assert!(config.is_sealed());
        assert_eq!(config.unpacked().other.len(), 2);
    }
}
