use std::ffi::OsStr;

use forest_core::signed_document::{ExternalNatsUser, UserCredentials};
use forest_core::spec::ForestSpec;
use forest_core::spec::server_config::ConfiguredServer;
use forest_core::spec::server_config::StartOnlyOptions;
use proptest::prelude::*;

use super::permissions::render_permissions;
use super::*;
use crate::servers::engine::config_comments::{START_OPTIONS_COMMENT, from_comment};

fn render(store_dir: &Path, role: NatsServerRole<'_>, routes: &[SocketAddr]) -> String {
    render_with(store_dir, role, routes, &NodeServerOptions::default())
}

fn render_with(
    store_dir: &Path,
    role: NatsServerRole<'_>,
    routes: &[SocketAddr],
    options: &NodeServerOptions,
) -> String {
    let key = NodeKey::generate().unwrap();
    let mut settings = crate::host::state_file::tests::settings(Path::new("/x"));
    settings.runtime_dir = "/run".into();
    NatsServerConfigInputs {
        name: "grove-node-1",
        role,
        client_listen: "127.0.0.1:4222".parse().unwrap(),
        store_dir,
        store_options: StoreOptionsSource::IncludeFile,
        cluster: Some(NatsClusterConfig {
            name: "grove",
            listen: "[::]:6222".parse().unwrap(),
            advertise: "[fd00::2]:6222".parse().unwrap(),
            routes,
            expected_voters: 0,
            pooling: RoutePooling::Pooled,
            auxiliary_routes: &[],
            key: &key,
            tls: ServerTlsFiles::of(&settings, ConfiguredServer::Engine).as_ref(),
        }),
    }
    .render_with(options)
    .text()
    .to_owned()
}

fn engine_role() -> NatsServerRole<'static> {
    NatsServerRole::Engine {
        monitor: "[::]:8222".parse().unwrap(),
        accepts_streams: true,
        has_client_gate: false,
    }
}

#[test]
fn rendered_nats_server_config_matches_the_expected_text() {
    let routes = ["[fd00::2]:6222".parse().unwrap(), "10.0.0.3:6222".parse().unwrap()];
    insta::assert_snapshot!(render(Path::new("/var/lib/nimsforest/jetstream"), engine_role(), &routes), @r#"
    # written by forest-agent; changes are overwritten
    server_name: "grove-node-1"
    listen: "127.0.0.1:4222"
    http: "[::]:8222"
    server_tags: ["node:grove-node-1"]
    lame_duck_duration: "30s"
    lame_duck_grace_period: "3s"
    jetstream {
      store_dir: "/var/lib/nimsforest/jetstream"
      include "store-options.conf"
      max_outstanding_catchup: 4194304
      limits {
        default_max_consumers: -1, max_ha_assets: $default_max_consumers, max_ha_assets: 0
      }
      unique_tag: "node:"
    }
    accounts {
      "$SYS" {
        include "nats-server.login.conf"
      }
    }
    cluster {
      name: "grove"
      listen: "[::]:6222"
      advertise: "[fd00::2]:6222"
      ping_interval: "3s"
      ping_max: 5
      tls {
        cert_file: "/run/routes.pem"
        key_file: "/run/routes.pem"
        timeout: 5
        ca_file: "/run/routes.ca.pem"
        verify: true
        include "routes.pins.conf"
      }
      routes: [
        "nats://[fd00::2]:6222"
        "nats://10.0.0.3:6222"
      ]
    }
    "#);
}

#[test]
fn quorum_witness_config_has_no_server_tags_and_no_monitoring_port() {
    let text = render(Path::new("/x"), NatsServerRole::Witness, &[]);
    assert!(!text.contains("server_tags") && !text.contains("http"), "{text}");
    assert!(text.contains("unique_tag: \"node:\""));
}

#[test]
fn operator_overrides_each_ping_option_of_the_routes_separately() {
    let spec = ForestSpec::parse("{ name: grove, server: { ping_max: 1, cluster: { ping_interval: 20s } } }")
        .unwrap();
    let mut node = NodeServerOptions::default();
    node.options = ResolvedServerOptions::new(&spec.server, &std::collections::BTreeMap::new()).unwrap();

    for role in [engine_role(), NatsServerRole::Witness] {
        let text = render_with(Path::new("/x"), role, &[], &node);
        let cluster = text.split_once("\ncluster {\n").unwrap().1;
        let lines: Vec<_> = cluster.lines().map(str::trim).filter(|line| line.contains("ping_")).collect();
        assert_eq!(lines, ["ping_max: 5", r#""ping_interval": "20s""#]);
    }
}

#[test]
fn operator_overrides_the_window_for_copying_replicas() {
    let spec = "{ name: grove, server: { jetstream: { max_outstanding_catchup: 64MB } } }";
    let spec = ForestSpec::parse(spec).unwrap();
    let mut node = NodeServerOptions::default();
    node.options = ResolvedServerOptions::new(&spec.server, &std::collections::BTreeMap::new()).unwrap();

    let text = render_with(Path::new("/x"), engine_role(), &[], &node);

    let options = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let windows: Vec<_> = options.filter(|line| line.contains("max_outstanding_catchup")).collect();
    assert_eq!(windows, [r#""max_outstanding_catchup": 67108864"#]);
}

/// Returns a user with a generated key, whose section of the spec is `yaml`.
fn external_user(name: &str, yaml: &str) -> ExternalNatsUser {
    let key = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";
    let mut forest = ForestSpec::parse(&format!("name: grove\nusers: {{ {name}: {yaml} }}")).unwrap();
    let (name, spec) = forest.default_account.users.pop_first().unwrap();
    let credentials = UserCredentials { generated_key: key.parse().ok(), ..UserCredentials::default() };
    ExternalNatsUser { name, account: "default".to_owned(), spec, credentials }
}

#[test]
fn responding_nats_user_gets_publish_permission_on_inboxes_instead_of_allow_responses() {
    let user =
        external_user("clock", "{ publish: [ticks], subscribe: [time], respond: [_INBOX, _INBOX_shop] }");
    assert_eq!(
        render_permissions(&user, &[], &[], false),
        r#", permissions: {publish: {allow: ["ticks", "_INBOX.>", "_INBOX_shop.>", "_R_.>"]}, subscribe: {allow: ["time", "_INBOX_clock.>"]}}"#
    );
}

#[test]
fn nats_user_with_empty_permission_lists_may_only_subscribe_to_its_own_inbox() {
    assert_eq!(
        render_permissions(&external_user("idle", "{}"), &[], &[], false),
        r#", permissions: {publish: {deny: [">"]}, subscribe: {allow: ["_INBOX_idle.>"]}}"#
    );
}

#[test]
fn nats_config_for_external_clients_lists_each_user_that_has_an_enabled_protocol() {
    let users = [
        external_user("app", "{ unrestricted: true }"),
        external_user("shop", "{ publish: { allow: [orders.>], deny: [orders.old] }, protocols: [nats] }"),
        external_user("sensor", "{ protocols: [mqtt] }"),
    ];
    let certificate = Path::new("/run/routes.pem");
    let clients = ExternalClientSettings { users: users.to_vec(), ..ExternalClientSettings::default() };
    let limits = IngressClientLimits { max_connections: 100, max_pending_bytes: 2 << 20 };
    let role = NatsServerRole::Ingress {
        clients: &clients,
        certificate,
        certificate_digest: None,
        limits,
        denied: &[],
        monitor: None,
    };
    insta::assert_snapshot!(render(Path::new("/x"), role, &[]), @r#"
    # written by forest-agent; changes are overwritten
    server_name: "grove-node-1"
    listen: "127.0.0.1:4222"
    max_connections: 100
    max_pending: 2097152
    accounts {
      "$SYS" {
        users: [
        ]
      }
    }
    authorization {
      users: [
        {nkey: "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4", allowed_connection_types: ["STANDARD","WEBSOCKET","LEAFNODE","LEAFNODE_WS"]}
        {nkey: "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4", allowed_connection_types: ["STANDARD"], permissions: {publish: {allow: ["orders.>"], deny: ["orders.old"]}, subscribe: {allow: ["_INBOX_shop.>"]}}}
      ]
    }
    tls {
      cert_file: "/run/routes.pem"
      key_file: "/run/routes.pem"
      timeout: 5
    }
    cluster {
      no_advertise: true
      name: "grove"
      listen: "[::]:6222"
      advertise: "[fd00::2]:6222"
      ping_interval: "3s"
      ping_max: 5
      tls {
        cert_file: "/run/routes.pem"
        key_file: "/run/routes.pem"
        timeout: 5
        ca_file: "/run/routes.ca.pem"
        verify: true
        include "routes.pins.conf"
      }
      routes: [
      ]
    }
    "#);
}

#[test]
fn loopback_client_port_is_not_advertised_in_a_nimsforest_cluster() {
    let key = NodeKey::generate().unwrap();
    let render = |client: &str, ip: &str| {
        let cluster = NatsClusterConfig {
            name: "grove",
            listen: "[::]:6222".parse().unwrap(),
            advertise: SocketAddr::new(ip.parse().unwrap(), 6222),
            routes: &[],
            expected_voters: 0,
            pooling: RoutePooling::Pooled,
            auxiliary_routes: &[],
            key: &key,
            tls: None,
        };
        let store_options = StoreOptionsSource::WITHOUT_STREAMS;
        let client_listen = client.parse().unwrap();
        let store_dir = Path::new("/x");
        NatsServerConfigInputs {
            name: "n",
            role: engine_role(),
            client_listen,
            store_dir,
            store_options,
            cluster: Some(cluster),
        }
        .render()
        .text()
        .to_owned()
    };
    let has_no_advertise = |client, ip| render(client, ip).contains("no_advertise: true");
    assert!(has_no_advertise("127.0.0.1:4222", "fd00::2"));
    assert!(!has_no_advertise("0.0.0.0:4222", "fd00::2"));
    // In a local forest, clients can reach the loopback addresses of all nodes.
    assert!(!has_no_advertise("127.1.2.3:4222", "127.1.2.3"));
}

#[test]
fn nats_config_includes_the_client_blocking_file_only_when_enabled() {
    let text = |has_client_gate| {
        let role = NatsServerRole::Engine {
            monitor: "[::]:8222".parse().unwrap(),
            accepts_streams: true,
            has_client_gate,
        };
        render(Path::new("/x"), role, &[])
    };
    assert!(text(true).contains("\ninclude \"client-gate.conf\"\n"));
    assert!(!text(false).contains("client-gate.conf"));
}

fn unquote(quoted: &str) -> Vec<u8> {
    let mut rest = quoted.strip_prefix('"').unwrap().strip_suffix('"').unwrap().bytes();
    let mut bytes = Vec::new();
    while let Some(byte) = rest.next() {
        if byte == b'\\' {
            assert_eq!(rest.next(), Some(b'x'));
            let digits = [rest.next().unwrap(), rest.next().unwrap()];
            bytes.push(u8::from_str_radix(std::str::from_utf8(&digits).unwrap(), 16).unwrap());
        } else {
            bytes.push(byte);
        }
    }
    bytes
}

proptest! {
    #[test]
    fn quoted_nats_config_strings_round_trip_any_bytes_and_cannot_be_terminated_early(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let quoted = quote(&bytes);
        prop_assert_eq!(quoted.bytes().filter(|byte| *byte == b'"').count(), 2);
        prop_assert!(quoted.bytes().all(|byte| (0x20..0x7f).contains(&byte)));
        prop_assert_eq!(unquote(&quoted), bytes);
    }

    #[test]
    fn store_path_cannot_inject_lines_into_the_nats_config(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let text = render(Path::new(OsStr::from_bytes(&bytes)), engine_role(), &[]);
        prop_assert_eq!(text.lines().count(), render(Path::new("/x"), engine_role(), &[]).lines().count());
    }
}

#[test]
fn nats_server_2_15_4_gets_an_anonymous_login_that_it_accepts_and_only_at_a_restart() {
    let accounts = [(forest_core::nats::account::DEFAULT_ACCOUNT.to_owned(), Map::new())];
    let render_for = |role, version: &str| {
        let node = NodeServerOptions::default().with_accounts(accounts.clone().into());
        render_with(Path::new("/x"), role, &[], &node.with_version(version.parse().ok()))
    };
    let start_only = |text: &str| -> StartOnlyOptions { from_comment(START_OPTIONS_COMMENT, text) };

    for role in [engine_role(), NatsServerRole::Witness] {
        let [old, new] = ["2.15.3", "2.15.4"].map(|version| render_for(role, version));

        assert!(old.contains("UAAAAAAA") && !new.contains("UAAAAAAA"), "{new}");
        assert_eq!(start_only(&old), StartOnlyOptions::default());
        assert_eq!(Vec::from_iter(start_only(&old).changes_to(&start_only(&new))), ["no_auth_user"]);
    }
}
