//! Tests of `agent.yaml`: which settings are accepted, and the error messages for the rest.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_agent::testing::config::{AgentSettings, ConfigError, FirewallAllowedSources, NodeAddressSetting};
use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use proptest::prelude::*;

const EXAMPLE: &str = include_str!("../../agent.example.yaml");
const IDS: &str = "forest_id: grove\nnode_id: grove-node-1\n";
const SHARE: &str = "share:\n  source: //host/share\n  username: u1\n";
const CANARY: &str = "hunter2";

fn parse(text: &str) -> Result<AgentSettings, ConfigError> {
    AgentSettings::parse(text, Path::new("agent.yaml"))
}

/// Returns the error message for the invalid settings `text`.
fn parse_error(text: &str) -> String {
    let err = parse(text).expect_err(text);
    assert_eq!(err.reason(), Reason::ConfigInvalid);
    let message = err.to_string();
    assert!(!message.contains('\n'), "{message}");
    message
}

/// Returns the error message, without the file name, for `lines` appended to valid ids.
fn parse_error_with_ids(lines: &str) -> String {
    parse_error(&format!("{IDS}{lines}")).replacen("agent.yaml:", "", 1)
}

#[test]
fn example_agent_config_file_shows_the_default_values() {
    let example = parse(EXAMPLE).expect("the example is valid");
    let share = example.share.as_ref().expect("the example has a share");
    assert_eq!(share.host, "u12345.your-storagebox.de");
    assert_eq!(share.path, "backup/morpheus");
    let short = "share: { source: //u12345.your-storagebox.de/backup/morpheus, username: u12345 }";
    assert_eq!(parse(&format!("{IDS}{short}")), Ok(example));
}

#[test]
fn agent_config_requires_only_the_forest_id_and_node_id() {
    let settings = parse(IDS).expect("valid");
    assert_eq!(settings.share, None);
    assert_eq!(settings.address, NodeAddressSetting::Auto);
    assert_eq!(settings.poll_interval, Duration::from_secs(5));
    assert_eq!(settings.hung_after, Duration::from_secs(60));
    assert_eq!(settings.certificate_lifetime, Duration::from_hours(90 * 24));
    assert_eq!(settings.certificate_lifetime, forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL);
    assert_eq!(settings.registry, PathBuf::from("/mnt/forest/registry.json"));
    assert_eq!(settings.engine.binary, PathBuf::from("/opt/nimsforest/bin/nats-server"));
    assert_eq!(settings.witness_listen().cluster.to_string(), "[::]:6223");
}

#[test]
fn hung_after_timeout_setting_accepts_zero_one_second_and_one_hour() {
    let hung_after = |text: &str| parse(&format!("{IDS}hung_after: {text}\n")).expect("valid").hung_after;
    assert_eq!(["0", "0s", "1s", "1h"].map(hung_after), [0, 0, 1, 3600].map(Duration::from_secs));
}

#[test]
fn yaml_config_ids_that_look_like_numbers_or_booleans_keep_their_spelling() {
    let settings = parse("forest_id: 007\nnode_id: 1e3\nengine:\nwitness: ~\n").expect("valid");
    assert_eq!((settings.forest.as_str(), settings.node.as_str()), ("007", "1e3"));
    let settings = parse("forest_id: no\nnode_id: \"true\"").expect("valid");
    assert_eq!((settings.forest.as_str(), settings.node.as_str()), ("no", "true"));
}

#[test]
fn agent_config_parses_durations_addresses_share_sources_urls_and_networks() {
    let digits = "0123456789".repeat(7);
    let text = format!(
        "{IDS}poll_interval: 1m\naddress: 2A01:4f8::0001\n\
         share: {{ source: \"//[fd00::00ab]/backup/a b/\", mountpoint: /srv/grove, username: u1, options: [] }}\n\
         engine:\n  kind: nimsforest\n  download: {{ url: file:///srv/forest, sha256: {} }}\n\
         firewall: {{ manage: false, monitoring_from: [any, 10.0.0.0/8, fd00::/8, 203.0.113.7] }}\n",
        &digits[..64]
    );
    let settings = parse(&text).expect("valid");
    let share = settings.share.expect("configured");
    assert_eq!((share.host.as_str(), share.path.as_str()), ("fd00::ab", "backup/a b"));
    assert!(share.options.is_empty());
    assert_eq!(settings.registry, PathBuf::from("/srv/grove/registry.json"));
    assert_eq!(settings.engine.kind, EngineKind::Nimsforest);
    assert_eq!(settings.engine.binary, PathBuf::from("/opt/nimsforest/bin/forest"));
    assert_eq!(settings.engine.download.expect("configured").sha256.hex_prefix(3), "012345");
    assert_eq!(settings.firewall.monitoring_from, FirewallAllowedSources::Any);
    assert!(!settings.firewall.manage);
}

#[test]
fn firewall_allowlist_setting_for_monitoring_accepts_peers_cidr_networks_and_any() {
    let sources = |list: &str| {
        parse(&format!("{IDS}firewall: {{ monitoring_from: [{list}] }}\n")).unwrap().firewall.monitoring_from
    };
    let net = vec!["10.0.0.0/8".parse().unwrap()];
    assert_eq!(sources("peers"), FirewallAllowedSources::Peers(Vec::new()));
    assert_eq!(sources("10.0.0.0/8, peers"), FirewallAllowedSources::Peers(net.clone()));
    assert_eq!(
        (sources("10.0.0.0/8"), sources("peers, any")),
        (FirewallAllowedSources::Nets(net), FirewallAllowedSources::Any)
    );
}

#[test]
fn unknown_config_keys_are_reported_with_their_position_and_a_suggestion() {
    insta::assert_snapshot!(parse_error("forest_id: grove\nnodeid: grove-node-1\n"), @"agent.yaml:2:1: nodeid: unknown key; did you mean `node_id`?");
    insta::assert_snapshot!(parse_error_with_ids("engine:\n  binnary: /x\n"), @"4:3: engine.binnary: unknown key; did you mean `binary`?");
    insta::assert_snapshot!(parse_error_with_ids("data_dir: /x\n"), @"3:1: data_dir: unknown key; `data_dir` belongs under `engine`");
    insta::assert_snapshot!(parse_error_with_ids("listen: { gossip: \"[::]:1\" }\n"), @"3:11: listen.gossip: unknown key; valid keys: client, cluster, monitor, health");
    insta::assert_snapshot!(parse_error_with_ids("firewall:\n  witness: 1\n"), @"4:3: firewall.witness: unknown key; `witness` belongs at the top level");
    insta::assert_snapshot!(parse_error_with_ids("? \"hunter2 and more\"\n: 1\n"), @"3:3: invalid key; valid keys: forest_id, node_id, address, registry, poll_interval, hung_after, certificate_lifetime, operator, share, built_in_share, engine, jetstream, server, witness, listen, ingress, firewall, state_dir, runtime_dir, node_info");
}

#[test]
fn jetstream_values_are_validated_and_refused_if_nimsforest_would_ignore_them() {
    for (lines, expected) in [
        ("server: { Port: 1 }\n", "server.Port: cannot be set, because the agent"),
        ("engine: { kind: nimsforest }\nserver: { debug: true }\n", "server: NimsForest's embedded server"),
        ("jetstream: { sync: never }\n", "jetstream.sync: the value is not a sync policy; use `always`"),
        ("jetstream: { max_file_store: 80 }\n", "jetstream.max_file_store: the value is not a store limit"),
        (
            "engine: { kind: nimsforest }\njetstream: { sync: always }\n",
            "jetstream.sync: NimsForest's embedded",
        ),
    ] {
        let message = parse_error_with_ids(lines);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn missing_config_keys_are_reported_with_where_to_add_them() {
    insta::assert_snapshot!(parse_error("node_id: grove-node-1\n"), @"agent.yaml:1:1: forest_id: missing; add a line `forest_id: grove` at the top level");
    insta::assert_snapshot!(parse_error_with_ids("share: { source: //host/share }\n"), @"3:8: share.username: missing; add `username: u12345` under `share`");
    insta::assert_snapshot!(parse_error("# nothing yet\n"), @"agent.yaml:2:1: the file contains no settings; set at least forest_id and node_id");
    insta::assert_snapshot!(parse_error("forest_id:\nnode_id: a\n"), @"agent.yaml:1:10: forest_id: has no value; set one, or remove the key");
}

#[test]
fn agent_config_rejects_invalid_ids_addresses_and_durations() {
    insta::assert_snapshot!(parse_error("forest_id: Grove\nnode_id: a\n"), @"agent.yaml:1:12: forest_id: `Grove` is not a valid id: the capital letter `G` at position 1; use only a-z, 0-9 and inner hyphens");
    insta::assert_snapshot!(parse_error("forest_id: grove\nnode_id: grove_1\n"), @"agent.yaml:2:10: node_id: `grove_1` is not a valid id: the character '_' at position 6; use only a-z, 0-9 and inner hyphens");
    insta::assert_snapshot!(parse_error_with_ids("address: 10.0.0.300\n"), @"3:10: address: `10.0.0.300` is not an IP address; use an IP address of this machine, or `auto`");
    insta::assert_snapshot!(parse_error_with_ids("address: 10.0.0.1/24\n"), @"3:10: address: `10.0.0.1/24` is not an IP address: remove the slash and the prefix length; use an IP address of this machine, or `auto`");
    insta::assert_snapshot!(parse_error_with_ids("poll_interval: 5\n"), @"3:16: poll_interval: `5` is not a duration; use a number with a unit, such as 500ms, 5s or 1m");
    insta::assert_snapshot!(parse_error_with_ids("poll_interval: 11m\n"), @"3:16: poll_interval: `11m` is out of range; use a value from 100ms to 10m");
    insta::assert_snapshot!(parse_error_with_ids("hung_after: 10ms\n"), @"3:13: hung_after: `10ms` is out of range; use a value from 1s to 1h, or 0 to disable the timeout");
    insta::assert_snapshot!(parse_error_with_ids("certificate_lifetime: 10s\n"), @"3:23: certificate_lifetime: `10s` is out of range; use a value from 1m to 8760h (one year)");
    insta::assert_snapshot!(parse_error_with_ids("poll_interval: -5s\n"), @"3:16: poll_interval: `-5s` is not a duration; use a number with a unit, such as 500ms, 5s or 1m");
}

#[test]
fn agent_config_rejects_invalid_or_conflicting_ports() {
    insta::assert_snapshot!(parse_error_with_ids("listen: { client: localhost:4222 }\n"), @r#"3:19: listen.client: `localhost:4222` is not an IP address and a port; use the form "127.0.0.1:4222" or "[::]:4222""#);
    insta::assert_snapshot!(parse_error_with_ids("listen: { client: \"127.0.0.1:0\" }\n"), @"3:19: listen.client: port 0 selects a random port, which peers could not find; use a port from 1 to 65535");
    insta::assert_snapshot!(parse_error_with_ids("listen:\n  client: 127.0.0.1:8222\n"), @"4:11: listen.client: port 8222 conflicts with listen.monitor; use different ports");
    insta::assert_snapshot!(parse_error_with_ids("listen:\n  health: 10.0.0.1:6223\n"), @"4:11: listen.health: port 6223 conflicts with witness.listen.cluster; use different ports");
    assert!(parse(&format!("{IDS}listen: {{ client: \"127.0.0.2:80\", health: \"127.0.0.1:80\" }}")).is_ok());
}

#[test]
fn agent_config_rejects_invalid_file_and_directory_paths() {
    insta::assert_snapshot!(parse_error_with_ids("state_dir: var/lib\n"), @"3:12: state_dir: `var/lib` is not an absolute path; start it with a slash");
    insta::assert_snapshot!(parse_error_with_ids("registry: /mnt/forest/../registry.json\n"), @"3:11: registry: `/mnt/forest/../registry.json` contains `..`; use a path without `..`");
    insta::assert_snapshot!(parse_error_with_ids("runtime_dir: /var/lib/forest-agent\n"), @"3:14: runtime_dir: state_dir and runtime_dir are the same directory; use different directories");
    insta::assert_snapshot!(parse_error_with_ids(&format!("registry: /srv/registry.json\n{SHARE}")), @"3:11: registry: `/srv/registry.json` is not below the share's mountpoint; put it below share.mountpoint, or remove the `share` section");
    insta::assert_snapshot!(parse_error_with_ids(&format!("{SHARE}engine:\n  data_dir: /mnt/forest/js\n")), @"7:13: engine.data_dir: `/mnt/forest/js` is on the share, which every node can write to; use a path on a local disk");
}

#[test]
fn agent_config_rejects_invalid_smb_share_sources_and_mount_options() {
    let source = |text: &str| parse_error_with_ids(&format!("share: {{ source: '{text}', username: u1 }}"));
    insta::assert_snapshot!(source("//host"), @"3:18: share.source: the share path has no share name; use the form //host/share or //host/share/directory");
    insta::assert_snapshot!(source("https://host/share"), @"3:18: share.source: the share path does not begin with two slashes; use the form //host/share or //host/share/directory");
    insta::assert_snapshot!(source(r"\\host\share"), @"3:18: share.source: the share path contains backslashes; use the form //host/share or //host/share/directory");
    insta::assert_snapshot!(source("//u1:hunter2@host/share"), @"3:18: share.source: the share path contains a user name, which belongs in share.username; use the form //host/share or //host/share/directory");
    insta::assert_snapshot!(source("//host:445/share"), @"3:18: share.source: the share path has no valid host name or IP address; use the form //host/share or //host/share/directory");
    insta::assert_snapshot!(source("//host/share/../x"), @"3:18: share.source: the share path has an empty component, `.` or `..`; use the form //host/share or //host/share/directory");
    let options = |text: &str| parse_error_with_ids(&format!("{SHARE}  options: {text}\n"));
    insta::assert_snapshot!(options("[seal, password=hunter2]"), @"6:19: share.options: the mount option `password` is set by the agent from share.password_file; remove it from the list");
    insta::assert_snapshot!(options("['seal,pass=hunter2']"), @"6:13: share.options: a mount option contains a comma; make each option a separate list item");
    insta::assert_snapshot!(options("[PrefixPath=/x]"), @"6:13: share.options: the mount option `prefixpath` is set by the agent from share.source; remove it from the list");
    insta::assert_snapshot!(options("seal"), @"6:12: share.options: is a single value; expected a list such as [a, b]");
}

#[test]
fn agent_config_rejects_unknown_server_kinds_and_invalid_download_urls_or_checksums() {
    insta::assert_snapshot!(parse_error_with_ids("engine: { kind: nats }\n"), @"3:17: engine.kind: unknown value; valid values: nats-server, nimsforest");
    let download = |url: &str, sha256: &str| {
        parse_error_with_ids(&format!("engine: {{ download: {{ url: \"{url}\", sha256: {sha256} }} }}\n"))
    };
    let valid_sha256 = "a".repeat(64);
    insta::assert_snapshot!(download("ftp://host/x", &valid_sha256), @"3:28: engine.download.url: the URL's scheme is not supported; use https, http or file");
    insta::assert_snapshot!(download("https://u1:hunter2@host/x", &valid_sha256), @"3:28: engine.download.url: the URL contains a user name or a password, which would end up in logs; use a URL without them, or put the file on the share and use file:///path");
    insta::assert_snapshot!(download("forest", &valid_sha256), @"3:28: engine.download.url: is not a URL: relative URL without a base; use https://host/path or file:///path");
    insta::assert_snapshot!(download("file://mnt/forest", &valid_sha256), @"3:28: engine.download.url: the file URL contains a host; use file:///path, with three slashes");
    insta::assert_snapshot!(download("https://host/x", "abc"), @"3:54: engine.download.sha256: has 3 characters, but a SHA-256 digest has 64; use the digest printed by `sha256sum FILE`");
    insta::assert_snapshot!(download("https://host/x", &"g".repeat(64)), @"3:54: engine.download.sha256: contains a character other than 0-9 and a-f; use the digest printed by `sha256sum FILE`");
}

#[test]
fn agent_config_validates_server_env_without_showing_its_values() {
    let text = format!(
        "{IDS}engine:\n  kind: nimsforest\n  env: {{ A: {CANARY}, B: 1 }}\n  env_file: /etc/morpheus/engine.env\n  \
         secrets: [C]\n"
    );
    let settings = parse(&text).expect("valid");
    let options = &settings.engine.launch_options;
    assert_eq!(options.env, [("A".to_owned(), CANARY.into()), ("B".to_owned(), "1".into())]);
    assert_eq!(options.secrets, ["C"]);
    assert!(!format!("{settings:?}").contains(CANARY));

    let error_for = |lines: &str| {
        let message = parse_error_with_ids(&format!("engine:\n  kind: nimsforest\n  {lines}\n"));
        assert!(!message.contains(CANARY), "{message}");
        message
    };
    insta::assert_snapshot!(error_for("env: { JETSTREAM_DIR: hunter2 }"), @"5:25: engine.env.JETSTREAM_DIR: JETSTREAM_DIR is set by the agent itself; remove it");
    insta::assert_snapshot!(error_for("env: { hunter2 and more: hunter2 }"), @"5:28: engine.env: is not a valid variable name: use letters, digits and _, and do not start with a digit; use a name like ANTHROPIC_API_KEY");
    insta::assert_snapshot!(error_for("env: { sk-hunter2: A }"), @"5:22: engine.env: is not a valid variable name: use letters, digits and _, and do not start with a digit; use a name like ANTHROPIC_API_KEY");
    insta::assert_snapshot!(error_for("env: { A: [hunter2] }"), @"5:13: engine.env.A: is a list; expected a single value");
    insta::assert_snapshot!(error_for("env: hunter2"), @"5:8: engine.env: is a single value; expected a mapping of `NAME: value` lines");
    insta::assert_snapshot!(error_for("secrets: [A=hunter2]"), @"5:13: engine.secrets: is not a valid variable name: use letters, digits and _, and do not start with a digit; use a name like ANTHROPIC_API_KEY");
    insta::assert_snapshot!(parse_error_with_ids(&format!("{SHARE}engine:\n  env_file: /mnt/forest/env\n")), @"7:13: engine.env_file: `/mnt/forest/env` is on the share, which every node can write to; use a path on a local disk");
}

#[test]
fn agent_config_rejects_ingress_limits_that_nats_server_would_refuse_or_ignore() {
    for limit in ["max_connections: 0", "max_connections: many", "max_pending: 1000", "max_pending: 5%"] {
        let error = parse_error_with_ids(&format!("ingress:\n  {limit}\n"));
        assert!(error.contains("ingress.max_"), "{error}");
    }
}

#[test]
fn agent_config_rejects_invalid_firewall_and_quorum_witness_settings_and_wrong_value_types() {
    insta::assert_snapshot!(parse_error_with_ids("firewall: { monitoring_from: [10.0.0.0/33] }\n"), @"3:31: firewall.monitoring_from: `10.0.0.0/33` needs a prefix length from 0 to 32; use `any`, `peers`, an IP address, or a network such as 10.0.0.0/8");
    insta::assert_snapshot!(parse_error_with_ids("firewall: { monitoring_from: [all] }\n"), @"3:31: firewall.monitoring_from: `all` is not an IP address; use `any`, `peers`, an IP address, or a network such as 10.0.0.0/8");
    insta::assert_snapshot!(parse_error_with_ids("firewall: { manage: yes }\n"), @"3:21: firewall.manage: is neither true nor false; write true or false");
    insta::assert_snapshot!(parse_error_with_ids("share: //host/share\n"), @"3:8: share: is a single value; expected a mapping of `key: value` lines");
    insta::assert_snapshot!(parse_error_with_ids("registry: [a, b]\n"), @"3:11: registry: is a list; expected a single value");
    insta::assert_snapshot!(parse_error_with_ids("share: { source: //host/share, username: 'u1,pass=hunter2' }\n"), @"3:42: share.username: the user name contains a comma or a percent sign, which cannot be passed as a mount option; give only the user name; the password belongs in share.password_file");
    insta::assert_snapshot!(parse_error_with_ids("witness: { listen: { client: \"[::1]:4223\" } }\n"), @r#"3:20: witness.listen.cluster: missing; add `cluster: "[::]:6223"` under `witness.listen`"#);
    insta::assert_snapshot!(parse_error("- forest_id\n"), @"agent.yaml:1:1: the file is a list; expected a mapping of `key: value` lines");
}

#[test]
fn agent_config_rejects_malformed_or_unsupported_yaml() {
    insta::assert_snapshot!(parse_error("forest_id: grove\nforest_id: meadow\n"), @"agent.yaml:2:1: forest_id: duplicate key; remove one of the duplicate keys");
    insta::assert_snapshot!(parse_error_with_ids("engine: { kind: nats-server\n"), @"3:9: invalid YAML: unclosed bracket '{'; check the indentation, quotes and brackets on this line and the previous one");
    insta::assert_snapshot!(parse_error_with_ids("---\nforest_id: b\n"), @"4:1: multiple YAML documents; keep only one YAML document");
    insta::assert_snapshot!(parse_error("forest_id: &id grove\nnode_id: *id\n"), @"agent.yaml:1:16: anchors (&) and aliases (*) are not supported; write the value out, or put it in quotes");
    insta::assert_snapshot!(parse_error("~: grove\n"), @"agent.yaml:1:1: unsupported YAML syntax; use `key: value` lines with plain keys");
}

#[test]
fn config_parse_errors_never_show_a_secret_from_an_adjacent_line() {
    let error_after_secret = |lines: &str| {
        let message = parse_error_with_ids(&format!("share:\n  password: {CANARY}\n{lines}"));
        assert!(!message.contains(CANARY), "{message}");
        message
    };
    insta::assert_snapshot!(error_after_secret(""), @"4:3: share.password: unknown key; write the password to a separate file with mode 0600, and set share.password_file to it");
    insta::assert_snapshot!(error_after_secret("   source: //host/share\n"), @"5:10: invalid YAML: mapping values are not allowed in this context; check the indentation, quotes and brackets on this line and the previous one");
    insta::assert_snapshot!(error_after_secret("  username: \"u1\n"), @"5:13: invalid YAML: unclosed quote; check the indentation, quotes and brackets on this line and the previous one");
    insta::assert_snapshot!(error_after_secret("  username: u1]\n\tx: {\n"), @"5:13: invalid YAML: while scanning a plain scalar, found a tab; check the indentation, quotes and brackets on this line and the previous one");
    let folded = parse_error(&format!("node_id: grove\n  {CANARY}\nforest_id: a\n"));
    insta::assert_snapshot!(folded, @"agent.yaml:1:10: node_id: is not plain text on one line; write it on one line, without control characters");
}

#[test]
fn unreadable_config_file_is_named_in_the_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let load_error = |path: &Path| {
        let err = AgentSettings::load(path).expect_err("not valid");
        assert!(err.to_string().starts_with(&path.display().to_string()));
        assert!(err.reason() == Reason::ConfigUnreadable && err.position().is_none());
        err.to_string().replace(dir.path().to_str().expect("UTF-8 path"), "DIR")
    };
    insta::assert_snapshot!(load_error(&dir.path().join("agent.yaml")), @"DIR/agent.yaml: cannot be read: No such file or directory (os error 2); create it, or pass another file with --config");
    insta::assert_snapshot!(load_error(dir.path()), @"DIR: cannot be read: Is a directory (os error 21); pass a file, not a directory, to --config");
    let large = dir.path().join("large.yaml");
    fs::write(&large, "#".repeat((1 << 20) + 1)).expect("written");
    insta::assert_snapshot!(load_error(&large), @"DIR/large.yaml: is larger than 1 MiB; check that this is the right configuration file");
    let binary = dir.path().join("binary.yaml");
    fs::write(&binary, b"forest_id: a\nx: \xff").expect("written");
    let err = AgentSettings::load(&binary).expect_err("not text").to_string();
    insta::assert_snapshot!(err.replace(dir.path().to_str().expect("UTF-8 path"), "DIR"), @"DIR/binary.yaml:2:4: invalid UTF-8; save the file as UTF-8");
    fs::write(&binary, IDS).expect("written");
    assert!(AgentSettings::load(&binary).is_ok());
}

/// Generates lines that are either from a valid `agent.yaml` or arbitrary text.
fn any_line() -> impl Strategy<Value = String> {
    let valid_line =
        prop::sample::select(EXAMPLE.lines().chain(SHARE.lines()).map(str::to_owned).collect::<Vec<_>>());
    prop_oneof![valid_line, "[ \\-?&*!|>'\"%@`{}\\[\\],:#a-z\t]{0,12}", "\\PC{0,20}"]
}

proptest! {
    /// A canary secret is on one line of the config file. An error reported for any other line must not contain it.
    #[test]
    fn config_parse_errors_never_show_the_contents_of_another_line(
        before in prop::collection::vec(any_line(), 0..8),
        key in "(  )?(password: |forest_id: |- |\\? |\"|'|&a |!!|\\| |# |)",
        after in prop::collection::vec(any_line(), 0..8),
    ) {
        let text = format!("{}\n{key}{CANARY}\n{}", before.join("\n"), after.join("\n"));
        if let Err(err) = parse(&text) {
            let line_number = err.position().expect("a parse error has a position").line;
            let reported_line = text.lines().nth(usize::try_from(line_number).expect("fits in usize") - 1).unwrap_or_default();
            prop_assert!(reported_line.contains(CANARY) || !format!("{err} {err:?}").contains(CANARY), "{err}");
        }
    }

    #[test]
    fn loading_arbitrary_bytes_as_agent_config_fails_without_panicking(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(file.path(), &bytes).expect("written");
        prop_assert!(AgentSettings::load(file.path()).is_err());
    }
}

#[test]
fn data_dir_that_contains_a_trusted_path_is_rejected() {
    let error = parse_error_with_ids("state_dir: /srv/js/state\nengine:\n  data_dir: /srv/js\n");
    assert!(error.contains("engine.data_dir: `/srv/js` contains state_dir"), "{error}");
}

#[test]
fn standby_server_and_witness_of_nimsforest_default_to_the_installed_nats_server() {
    let settings = parse(&format!("{IDS}engine: {{ kind: nimsforest }}\n")).unwrap();
    let standby = settings.standby_binary().unwrap();
    assert_eq!(standby.path, PathBuf::from("/opt/nimsforest/bin/nats-server"));
    assert_eq!(settings.auxiliary_binary(), standby);
}
