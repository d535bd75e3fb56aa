use forest_basics::id::NodeId;

use super::*;
use crate::keys::OperatorKey;
use crate::keys::ca::RootCa;
use crate::signed_document::ForestDocument;
use crate::spec::ForestSpec;

/// Returns the configuration of a `server` section in which every secret has the value `secret`.
fn config(section: &str, secret: &str) -> ServerConfig {
    let options = ForestSpec::parse(&format!("name: grove\nserver: {section}\n")).unwrap().server;
    let secrets = options.secret_names().into_iter().map(|name| (name.to_owned(), secret.into())).collect();
    ServerConfig { options, secrets, ..ServerConfig::default() }
}

fn resolve(section: &str) -> ResolvedServerOptions {
    config(section, "secret").resolve().unwrap()
}

#[test]
fn values_get_the_types_that_nats_server_expects() {
    let options = resolve(
        "{ max_payload: 8MB, ping_interval: 2m, debug: true, server_metadata: { rack: 7, disk: 2TB }, \
         tls: { timeout: 0.5, min_version: 1.3 } }",
    );
    let expected = [
        r#""debug": true"#,
        r#""max_payload": 8388608"#,
        r#""ping_interval": "2m""#,
        r#""server_metadata": { "disk": "2TB", "rack": "7" }"#,
    ];
    assert_eq!(options.lines(None), expected);
    assert_eq!(options.lines(Some("tls")), [r#""min_version": "1.3""#, r#""timeout": 0.5"#]);
}

#[test]
fn secret_is_always_one_quoted_string_and_must_not_be_empty() {
    let lines = |secret| {
        config("{ jetstream: { key: '${KEY}' } }", secret)
            .resolve()
            .map(|options| options.lines(Some("jetstream")))
    };
    assert_eq!(lines("123").unwrap(), [r#""key": "123""#]);
    assert_eq!(lines("\"\n${KEY}\\").unwrap(), [r#""key": "\x22\x0a${KEY}\x5c""#]);
    assert_eq!(lines(""), Err(InvalidServerOptions::MissingSecret("KEY".to_owned())));
}

#[test]
fn each_server_gets_only_its_options_and_the_ingress_server_never_gets_the_key() {
    let options =
        resolve("{ max_payload: 2MB, prof_port: 1, jetstream: { key: '${K}' }, tls: { timeout: 3 } }");
    let names = |server| options.for_server(server).names().collect::<Vec<_>>().join(" ");
    assert_eq!(names(ConfiguredServer::Engine), "jetstream.key max_payload prof_port");
    assert_eq!(names(ConfiguredServer::Ingress), "max_payload tls.timeout");
    assert_eq!(names(ConfiguredServer::Witness), "jetstream.key");
}

#[test]
fn restart_is_needed_only_for_options_that_a_reload_cannot_change() {
    for (from, to, expected) in [
        ("{}", "{ max_payload: 8MB, mappings: { a: b } }", ""),
        ("{ max_pending: 64MB }", "{ MAX_PENDING: 67108864 }", ""),
        ("{ max_subs: 500 }", "{ future_option: 1 }", "future_option max_subscriptions"),
        ("{ mappings: { a: b } }", "{ mappings: { c: b } }", "mappings"),
    ] {
        let changes = resolve(from).start_only().changes_to(&resolve(to).start_only());
        assert_eq!(Vec::from_iter(changes).join(" "), expected, "{from} to {to}");
    }
}

#[test]
fn limits_that_lock_the_agent_out_or_contradict_each_other_are_refused() {
    for section in ["{ max_conn: -1 }", "{ max_control_line: 64 }", "{ max_payload: 10 }"] {
        assert!(
            matches!(resolve(section).check_consistency(), Err(InvalidServerOptions::LimitTooLow(..))),
            "{section}"
        );
    }
    assert!(resolve("{ max_payload: 65MB }").check_consistency().is_err());
    assert!(resolve("{ max_payload: 65MB, max_pending: 128MB }").check_consistency().is_ok());
}

#[test]
fn unused_secret_is_dropped_only_when_the_rollout_is_committed_and_an_engine_variable_is_kept() {
    let operator = OperatorKey::generate().unwrap().public_key().clone();
    let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
    let mut document = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), operator, root);
    document.env.insert("BOTH".to_owned(), "canary".into());
    let old = config("{ server_tags: ['${BOTH}', '${OPTION}'] }", "canary");
    document.commit_server_config(&old);

    document.assign_server_config(&"grove-node-1".parse().unwrap(), &ServerConfig::default());
    assert_eq!(document.committed_server_config(), old);
    assert!(document.server_rollout.uses("OPTION"));

    document.commit_server_config(&ServerConfig::default());
    assert_eq!(Vec::from_iter(document.variables().into_keys()), ["BOTH"]);
}

#[test]
fn rollout_reaches_only_assigned_nodes_and_a_rollback_keeps_encryption() {
    let key = OperatorKey::generate().unwrap();
    let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
    let mut document =
        ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), key.public_key().clone(), root);
    let first: NodeId = "grove-node-1".parse().unwrap();
    let second: NodeId = "grove-node-2".parse().unwrap();
    let old = config("{ debug: true }", "");
    let new = config("{ prof_port: 1, jetstream: { key: '${KEY}', cipher: aes, strict: false } }", "canary");
    document.commit_server_config(&old);
    document.assign_server_config(&first, &new);

    let mut document = document.sign(&key).unwrap().content().clone();
    assert_eq!(document.server_config_of(&first), new);
    assert_eq!(document.server_config_of(&second), old);
    assert!(document.secret_values().contains(&"canary".into()));
    assert_eq!(document.store_encryption_digests().len(), 1);
    let expected = config("{ debug: true, jetstream: { key: '${KEY}', cipher: aes } }", "canary");
    assert_eq!(old.rolled_back_from(&new), expected);

    document.commit_server_config(&new);
    assert!(document.server_rollout.is_finished());
    assert_eq!(document.server_config_of(&second), new);
}

#[test]
fn rejection_names_the_option_and_hides_secrets() {
    let config = config("{ ping_interval: '${KEY}' }", "canary");
    let file = config.resolve().unwrap().to_config_file();
    let errors = "nats-server: /tmp/a.conf:2:2: invalid duration \"canary\"\n\n";
    assert_eq!(
        describe_rejection(errors, &file, config.secrets.values()),
        "ping_interval: invalid duration \"***\""
    );
}
