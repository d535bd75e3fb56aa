use forest_basics::yaml::to_yaml;
use serde_json::json;

use super::*;

fn parse(keys: &str) -> ForestSpec {
    ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap()
}

#[test]
fn spec_needs_only_a_name() {
    assert_eq!(json!(parse("")), json!({"name": "grove"}));
    assert_eq!(parse("users:\nclients:\n"), parse(""));
    let error = ForestSpec::parse("nodes: 3").unwrap_err().to_string();
    assert_eq!(error, ":1:1: name: missing; add a line `name: grove` at the top level");
}

#[test]
fn spec_survives_the_signed_document_and_an_export() {
    let spec = parse(
        "nodes: 3
hetzner: { server_type: cx23, locations: [fsn1, nbg1] }
engine: { kind: nats-server, version: 2.15.1 }
jetstream: { sync: always, max_file_store: 80% }
server: { max_payload: 8MB, max_connections: 100 }
clients: { hostnames: [nats.example.org], from: ['::/0'], websocket: 443, mqtt: true }
users: { shop: { publish: ['>'], subscribe: ['*.status'] }, '007': {}, app: { unrestricted: true }, ops: { system: true } }
streams: { ORDERS: { max_age: 36h, max_bytes: 1000, consumers: { c: { backoff: [1s, 1m] } } }, '7': {} }
exports: [{ service: time, accounts: [staging] }]
accounts: { staging: { limits: { max_file: 1GB }, kv: { config: {} }, imports: [{ service: { account: default, subject: time } }] } }
ports: { webhooks: { port: 8081, tls_port: 8443, from: [any] }, admin: { port: 9000, from: [] } }
monitoring_from: []",
    );
    assert_eq!(spec.provider, Some(MachineProviderKind::Hetzner));
    assert_eq!(serde_json::from_value::<ForestSpec>(json!(spec)).unwrap(), spec);
    assert_eq!(ForestSpec::parse(&to_yaml(&spec).unwrap()).unwrap(), spec);
}

#[test]
fn year_has_365_days() {
    assert_eq!(parse("streams: { A: { max_age: 1y } }"), parse("streams: { A: { max_age: 365d } }"));
}

#[test]
fn flags_have_all_spellings_of_yaml() {
    let with = |yes: &str, no: &str| {
        parse(&format!(
            "clients: {{ mqtt: {yes}, websocket: {no} }}\nserver: {{ debug: {yes} }}\n\
             users: {{ a: {{ unrestricted: {yes} }} }}\nstreams: {{ A: {{ description: True, no_ack: {no} }} }}"
        ))
    };
    assert_eq!(with("True", "FALSE"), with("true", "false"));
    assert_eq!(with("TRUE", "False").default_account.streams["A"].values.0["description"], "True");
}

#[test]
fn description_may_have_several_lines() {
    let spec = parse("streams:\n  A:\n    description: |\n      one\n      two\n");
    assert_eq!(spec.default_account.streams["A"].values.0["description"], "one\ntwo\n");
}

#[test]
fn spec_beyond_a_limit_is_refused_with_that_limit() {
    for (keys, expected) in [
        (format!("machines: [{}]", "a,".repeat(MAX_YAML_NODES)), "exceeds the limit of 200000 keys, values"),
        (format!("server: {}1{}", "{a: ".repeat(16), "}".repeat(16)), "exceeds the limit of 16 levels"),
        (format!("server: {{ a: {} }}", "x".repeat(4097)), "has 4097 bytes, which exceeds the limit of 4096"),
        (format!("kv: {{ a: {{ description: {} }} }}", "x".repeat(4097)), "exceeds the limit of 4096"),
        (format!("streams: {{ A: {{ subjects: [{}] }} }}", "x".repeat(257)), "at most 256 bytes"),
        (format!("streams: {{ {}: {{}} }}", "x".repeat(251)), "1 to 250 bytes"),
    ] {
        let error = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn spec_error_has_a_line_a_column_and_a_suggestion() {
    for (keys, expected) in [
        ("node: 3", ":2:1: node: unknown key; did you mean `nodes`?"),
        ("nodes: 0", ":2:8: nodes: is not a valid number; use a whole number from 1 to 100"),
        ("provider: hetzer", ":2:11: provider: unknown value; did you mean `hetzner`?"),
        ("backup: { every: 6 }", ":2:18: backup.every: is not a valid interval; use a duration from 1s"),
        ("backup: { every: 366d }", ":2:18: backup.every: is out of range; use a duration from 1s"),
        ("verify: { every: 366d }", ":2:18: verify.every: is out of range; use a duration from 1s"),
        ("users:\n  a: { keys: [] }", ":3:14: users.a.keys: is empty; "),
        ("users:\n  a: { protocols: [] }", ":3:19: users.a.protocols: is empty; list at least one"),
        ("users:\n  a: { respond: [_INBOX, b] }", ":3:26: users.a.respond: an inbox prefix is"),
        ("sync: 2m", ":2:1: sync: unknown key; `sync` belongs under `jetstream`"),
        ("users:\n  a-b: { pubilsh: [a] }", ":3:10: users.a-b.pubilsh: unknown key; did you mean `publish`?"),
        ("users:\n  a b: {}", ":3:3: users: invalid name; a user name must be"),
        ("users:\n  a: { publish: [a..b] }", ":3:18: users.a.publish: a subject must be"),
        ("users:\n  a: { publish: [a], unrestricted: true }", ":3:17: users.a.publish: has no effect"),
        ("users:\n  a: { system: true, publish: [a] }", ":3:16: users.a.system: cannot be combined"),
        ("users:\n  a: { password: hunter2 }", ":3:18: users.a.password: "),
        (
            "users:\n  a: { publish: { deny: [b] } }",
            ":3:17: users.a.publish.allow: missing; whatever `allow` does not list is denied",
        ),
        ("users:\n  a: { consume: [ORDERS] }", ":3:18: users.a.consume: expected STREAM/CONSUMER"),
        (
            "users: { a: {} }\naccounts: { b: { users: { a: {} } } }",
            ":3:30: accounts.b.users.a: has the name of a user",
        ),
        ("streams:\n  A: { replicas: 3 }", ":3:8: streams.A.replicas: "),
        ("streams:\n  A: { max_age: 30 }", ":3:17: streams.A.max_age: is not a valid duration"),
        ("streams: { A: {}, B: { subjects: ['*'] } }", ":2:22: streams.B: has the subject *, which overlaps"),
        (
            "imports: [{ stream: { account: a, subject: b } }]\naccounts: { a: {} }",
            ":2:10: imports: has the stream b, which a does not export to default",
        ),
        (
            "streams: { A: { deny_purge: true, allow_msg_schedules: true } }",
            ":2:29: streams.A.deny_purge: would be overridden",
        ),
        (
            "streams: { A: { allow_msg_ttl: false, subject_delete_marker_ttl: 1m } }",
            ":2:32: streams.A.allow_msg_ttl: would be overridden",
        ),
        (
            "streams: { A: { persist_mode: async, num_replicas: 3 } }",
            ":2:52: streams.A.num_replicas: must be 1",
        ),
        (
            "limits: { max_streams: 1 }\nkv: { a: {}, b: {} }",
            ":2:24: limits.max_streams: is below the 2 that",
        ),
        (
            "limits: { max_file: 1GiB }\nnodes: 3\nkv: { a: { max_bytes: 500MiB } }",
            ":2:21: limits.max_file: is below the 1.6 GB",
        ),
        ("monitoring_from: [office]", ":2:19: monitoring_from: is not a network; use an address"),
        ("monitoring_from: [any, 10.0.0.1]", ":2:18: monitoring_from: `any` already includes"),
        ("provider: local\nmachines: [a]", ":3:11: machines: applies only to the provider ssh"),
        ("nodes: 3\nmachines: [a]", ":2:8: nodes: differs from the number of machines, which is 1"),
        ("engine: { binary: 'https://a/b' }", ":2:19: engine.binary: a URL applies only to NimsForest"),
        ("engine: { binary: 'http://a/b' }", ":2:19: engine.binary: the URL must start with https://"),
        ("engine: { version: 2.9.0 }", ":2:20: engine.version: is too old; use 2.12.0 or newer"),
        ("engine: { version: 2.15.1, binary: a }", ":2:20: engine.version: conflicts with engine.binary"),
    ] {
        let error = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{keys}: {error}");
    }
}

#[test]
fn application_port_needs_its_sources_and_a_port_that_nothing_else_uses() {
    assert_eq!(parse("ports: { a: { port: 443, from: [10.1.2.3/8] } }").ports["a"].from, ["10.0.0.0/8"]);
    for (ports, expected) in [
        ("a: { port: 8081 }", "ports.a.from: missing"),
        ("a: { port: 8081, from: [office] }", "ports.a.from: is not a network"),
        ("a: { port: 22, from: [] }", "ports.a.port: is not a usable port"),
        ("a: { port: 32768, from: [any] }", "ports.a.port: is not a usable port"),
        ("a: { port: 6222, from: [any] }", "already uses port 6222"),
        ("a: { port: 4222, tls_port: 443, from: [] }", "ports.a.port: the forest already uses"),
        ("a: { port: 40000, tls_port: 443, from: [] }", "ports.a.port: is not a usable port"),
        ("a: { port: 8081, tls_port: 22, from: [] }", "ports.a.tls_port: is not a usable port"),
        ("a: { port: 8081, tls_port: 8081, from: [] }", "ports.a.tls_port: the forest already uses"),
        ("a: { port: 8081, tls_port: 8883, from: [] }", "ports.a.tls_port: the forest already uses"),
        ("a: { port: 8883, from: [any] }", "already uses port 8883"),
        ("a: { port: 80, from: [] }, b: { port: 80, from: [any] }", "ports.b.port: the forest already uses"),
    ] {
        let text = format!("name: grove\nclients: {{ mqtt: true }}\nports: {{ {ports} }}");
        let error = ForestSpec::parse(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{ports}: {error}");
    }
}

#[test]
fn spec_error_does_not_repeat_the_value_of_a_variable() {
    let error = ForestSpec::parse("name: grove\nengine: { env: [TOKEN=s3cret] }").unwrap_err();
    assert!(error.key == "engine.env" && !error.to_string().contains("s3cret"), "{error}");
}

#[test]
fn omitted_networks_are_kept_and_omitted_settings_are_reset() {
    let networks = "clients: { from: [10.0.0.0/8] }\nmonitoring_from: [10.1.2.3]";
    let mut spec = parse("");
    spec.inherit_from(&parse(&format!("{networks}\njetstream: {{ sync: 2m }}")));
    assert_eq!(spec, parse(networks));

    let mut closed = parse("monitoring_from: []");
    closed.inherit_from(&spec);
    assert_eq!(closed.monitoring_from, Some(Vec::new()));
}

#[test]
fn differences_name_nested_keys_and_whole_users() {
    let before = parse("jetstream: { sync: 2m }\nusers: { app: {}, ops: {}, shop: { publish: [a] } }");
    let after = parse("monitoring_from: []\nusers: { ops: {}, shop: { publish: [b] } }");
    let keys: Vec<_> = before.differences(&after).into_iter().map(|difference| difference.key).collect();
    assert_eq!(keys, ["jetstream.sync", "monitoring_from", "users.app", "users.shop"]);
    assert_eq!(before.differences(&before), []);
}

#[test]
fn nats_user_with_a_misspelled_publish_key_gets_no_permissions() {
    let stored: UserSpec = serde_json::from_value(json!({"pubilsh": ["orders.>"]})).unwrap();
    assert!(stored.subject_permissions(&"_INBOX_a".parse().unwrap()).unwrap().publish.allow.is_empty());
}

#[test]
fn server_option_at_the_top_level_is_pointed_to_the_server_section() {
    let error = ForestSpec::parse("name: grove\nmax_payload: 8MB").unwrap_err();
    assert!(error.to_string().contains("put it under `server:`"), "{error}");
}

#[test]
fn stored_spec_of_a_later_release_is_read_although_a_file_with_its_values_is_refused() {
    for (key, value) in [
        ("zones", json!(["a"])),
        ("nodes", json!(200)),
        ("engine", json!({"version": "2.9.0"})),
        ("clients", json!({"hostnames": ["*.example.org"]})),
        ("clients", json!({"mqtt": 883})),
        ("backup", json!({"every": "400d"})),
        ("backup", json!({"to": "gs://bucket"})),
        ("server", json!({"gateway": {"name": "a"}})),
        ("streams", json!({"A": {"storage": "tiered"}})),
    ] {
        let stored = json!({"name": "grove", key: value});
        assert!(ForestSpec::parse(&stored.to_string()).unwrap_err().key.starts_with(key), "{stored}");
        serde_json::from_value::<ForestSpec>(stored).unwrap();
    }
}
