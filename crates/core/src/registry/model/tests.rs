use forest_shared_file::content::SharedFile as _;

use super::*;

fn parse(text: &str) -> Result<Registry, CorruptFileError> {
    Registry::parse(text.as_bytes())
}

#[test]
fn missing_and_null_sections_of_registry_json_are_read_as_empty() {
    let grove = "grove".parse().unwrap();
    for text in [
        "{}",
        r#"{"nodes":{}}"#,
        r#"{"nodes":null,"forests":null}"#,
        r#"{"nodes":{"grove":null}}"#,
        r#"{"nodes":{"grove":[]},"forests":{"elm":{"removed":null}}}"#,
    ] {
        let registry = parse(text).unwrap();
        assert_eq!(registry.entries(&grove), []);
        assert_eq!(registry.forest(&grove), None);
        assert_eq!(registry.tombstone(&grove, &"n1".parse().unwrap()), None);
    }
}

#[test]
fn malformed_registry_json_fails_to_parse_and_the_error_names_the_json_path() {
    for (text, expected) in [
        ("", "invalid JSON: EOF"),
        ("{\"nodes\":", "invalid JSON: EOF"),
        ("\u{0}\u{1}", "invalid JSON: expected value"),
        ("{} {}", "trailing characters"),
        ("null", "the file must be an object, but is null"),
        ("[]", "the file must be an object, but is a list"),
        (r#"{"nodes":[]}"#, "nodes must be an object, but is a list"),
        (r#"{"forests":"x"}"#, "forests must be an object, but is a string"),
        (r#"{"forests":{"a":1}}"#, "forests.a must be an object, but is a number"),
        (r#"{"forests":{"a":{"removed":[]}}}"#, "forests.a.removed must be an object, but is a list"),
        (r#"{"nodes":{"a":{}}}"#, "nodes.a must be a list, but is an object"),
        (r#"{"nodes":{"a":[{"id":"x"},7]}}"#, "nodes.a[1] must be an object, but is a number"),
        (r#"{"nodes":{"a":[{}]}}"#, "nodes.a[0] has no id"),
        (r#"{"nodes":{"a":[{"id":null}]}}"#, "nodes.a[0].id must be a string, but is null"),
        (r#"{"nodes":{"a":[{"id":"x","ip":1}]}}"#, "nodes.a[0].ip must be a string, but is a number"),
        (
            r#"{"nodes":{"a":[{"id":"x","metadata":{"k":true}}]}}"#,
            "nodes.a[0].metadata.k must be a string, but is a boolean",
        ),
    ] {
        let err = parse(text).unwrap_err().to_string();
        assert!(err.contains(expected), "{text}: {err}");
    }
}

#[test]
fn registry_node_entry_reads_instance_id_and_ports_from_metadata_or_uses_default_ports() {
    let text = r#"{"nodes":{"grove":[{"id":"a","ip":"::1"},
        {"id":"b","metadata":{"health_port":"9","cluster_port":"x","monitor_port":"0","instance":"i"}}]}}"#;
    let entries = parse(text).unwrap().entries(&"grove".parse().unwrap());
    let ports = |entry: &RegistryNodeEntry| (entry.monitor_port(), entry.health_port());
    assert_eq!((ports(&entries[0]), entries[0].instance()), ((8222, 8223), None));
    assert_eq!((ports(&entries[1]), entries[1].instance()), ((8222, 9), Some("i")));
    assert_eq!(entries[1].forest_id, "grove");
}

#[test]
fn registry_json_keeps_number_digits_and_key_order_in_a_round_trip() {
    let text =
        "{\n  \"z\": 1.10,\n  \"a\": 12345678901234567890123,\n  \"m\": [\n    1e+5,\n    -0.0\n  ]\n}\n";
    assert_eq!(parse(text).unwrap().render(), text);
}

#[test]
fn list_of_all_registry_node_ids_includes_nodes_marked_as_removed() {
    let text = r#"{"forests": {"grove": {"removed": {"n9": "2026-11-22T20:00:00Z"}}},
        "nodes": {"grove": [{"id": "n1", "ip": "::1"}], "wood": null}}"#;
    let registry = Registry::parse(text.as_bytes()).unwrap();
    assert_eq!(registry.all_node_ids().into_iter().collect::<Vec<_>>(), ["n1", "n9"]);
    assert!(Registry::empty().all_node_ids().is_empty());
}
