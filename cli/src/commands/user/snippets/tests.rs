//! Tests of what the programs contain. `tests/tests/slow/real_clients/application.rs` runs them.

use std::path::Path;

use forest_core::signed_document::{ExternalNatsUser, UserCredentials};
use forest_core::spec::ForestSpec;

use super::workload::{PublishSubject, Workload};
use super::{ConnectionSnippets, SnippetConnection};

const SPEC: &str = "name: grove
streams:
  EVENTS: { subjects: ['events.*.created'] }
  JOBS:
    subjects: ['jobs.>']
    consumers:
      batched: { ack_policy: all }
      brief: { max_expires: 500ms }
      pinned: { priority_policy: pinned_client, priority_groups: [all] }
      pushed: { deliver_subject: pushed }
      resize: { filter_subject: 'jobs.resize.*' }
  LOGS: { subjects: [logs], no_ack: true }
accounts:
  staging:
    streams: { NEWS: { subjects: [news] } }
";

/// Returns a user of the default account with these keys in its section, and the spec.
fn user_with(keys: &str) -> (ExternalNatsUser, ForestSpec) {
    let spec = ForestSpec::parse(&format!("{SPEC}users: {{ app: {{ {keys} }} }}")).unwrap();
    let user = ExternalNatsUser {
        name: "app".parse().unwrap(),
        account: "default".to_owned(),
        spec: spec.default_account.users.values().next().unwrap().clone(),
        credentials: UserCredentials::default(),
    };
    (user, spec)
}

fn workload_of(keys: &str) -> Workload {
    let (user, spec) = user_with(keys);
    Workload::of(&user, &spec)
}

fn programs_of(keys: &str, ca_file: Option<&Path>) -> [String; 4] {
    let (user, spec) = user_with(keys);
    let connection = SnippetConnection { servers: "tls://192.0.2.1:4224", ca_file, key_file: None };
    let ConnectionSnippets { python, javascript, go, rust } =
        ConnectionSnippets::new(&connection, &user, &spec);
    [python, javascript, go, rust]
}

#[test]
fn publisher_prefers_an_allowed_subject_that_a_stream_of_the_account_stores() {
    for (keys, name, has_declared_stream) in [
        ("publish: [chat, 'jobs.>']", "jobs.example", true),
        ("publish: ['*.eu.>']", "events.eu.created", true),
        ("publish: { allow: ['>'], deny: ['events.>'] }", "jobs.example", true),
        ("publish: ['>'], consume: [JOBS/resize]", "jobs.resize.example", true),
        ("unrestricted: true", "jobs.resize.example", true),
        ("publish: [news]", "news", false),
    ] {
        let expected = PublishSubject { name: name.to_owned(), has_declared_stream };
        assert_eq!(workload_of(keys).subject, Some(expected), "{keys}");
    }
}

#[test]
fn user_who_can_get_no_acknowledgement_has_no_publisher() {
    for keys in ["system: true", "consume: [JOBS/resize]", "publish: [logs, '$JS.API.>', '_INBOX.>']"] {
        assert_eq!(workload_of(keys).subject, None, "{keys}");
    }
}

#[test]
fn worker_uses_the_first_allowed_consumer_that_suits_it() {
    for (keys, expected) in [
        ("unrestricted: true", Some("JOBS/resize")),
        ("consume: [JOBS/pinned, OWN/undeclared, JOBS/resize]", Some("OWN/undeclared")),
        ("consume: [JOBS/pinned]", None),
        ("publish: ['jobs.>']", None),
    ] {
        let consumer = workload_of(keys).consumer.map(|grant| grant.to_string());
        assert_eq!(consumer.as_deref(), expected, "{keys}");
    }
}

#[test]
fn programs_have_only_the_parts_that_the_permissions_allow() {
    for (keys, has_publisher, has_worker) in [
        ("system: true", false, false),
        ("publish: ['jobs.>']", true, false),
        ("consume: [JOBS/resize]", false, true),
        ("unrestricted: true", true, true),
    ] {
        for program in programs_of(keys, None) {
            assert_eq!(program.contains("publish"), has_publisher, "{program}");
            assert_eq!(program.contains("work("), has_worker, "{program}");
            assert_eq!(program.contains("must tolerate duplicates"), has_worker, "{program}");
        }
    }
}

#[test]
fn programs_keep_no_example_value_or_directive() {
    let with_key = programs_of("unrestricted: true", Some(Path::new("root.pem")));
    let with_password = programs_of("unrestricted: true, password: '${APP_SECRET}'", None);

    for program in with_key.iter().chain(&with_password) {
        for leftover in
            ["shop", "orders", "billing", "example.org", "ca.pem", "@if", "@end", "@line", "clippy"]
        {
            assert!(!program.to_lowercase().contains(leftover), "{leftover}: {program}");
        }
    }
    for program in with_key {
        assert!(program.contains("\"app.nk\"") && program.contains("\"root.pem\""), "{program}");
    }
    for program in with_password {
        assert!(program.contains("\"APP_SECRET\"") && !program.contains("app.nk"), "{program}");
    }
}

#[test]
fn values_are_escaped_and_replaced_only_once() {
    let [python, ..] = programs_of("consume: [billing/ORDERS]", Some(Path::new(r#"a"b\c"#)));

    assert!(python.contains("STREAM = \"billing\"\nCONSUMER = \"ORDERS\"\n"), "{python}");
    assert!(python.contains(r#"cafile="a\"b\\c""#), "{python}");
}
