use std::path::Path;

use forest_basics::yaml::{edit, raw};
use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> Result<CliConfig, ConfigError> {
    CliConfig::parse(
        text,
        Path::new("config.yaml"),
        &EnvironmentVariables::from([
            ("MORPHEUS_BIN", "/opt/nats-server"),
            ("MORPHEUS_URL", "https://a/hunter2"),
            ("HCLOUD_TOKEN", "hunter2"),
            ("MORPHEUS_TOKEN", "hunter2"),
        ]),
    )
}

fn error_message(text: &str) -> String {
    let message = parse(text).expect_err(text).to_string();
    assert!(!message.contains('\n') && !message.contains("hunter2"), "{message}");
    message
}

#[test]
fn config_file_template_parses_and_selects_the_local_provider() {
    let config = parse(TEMPLATE).unwrap();
    assert_eq!(config.provider, Some(MachineProviderKind::Local));
}

#[test]
fn env_variables_in_used_config_values_are_expanded_and_those_in_unused_ones_may_be_unset() {
    let text = "engine: { kind: nats-server, binary: \"${MORPHEUS_BIN}\" }\nsecrets: { hetzner_api_token: \"${NONE}\" }";
    let engine = parse(text).unwrap().engine;
    assert_eq!(engine.kind, Some(EngineKind::NatsServer));
    assert_eq!(engine.binary_path(), Some(Path::new("/opt/nats-server")));
}

#[test]
fn config_errors_name_the_key_line_and_column_but_never_a_secret() {
    let password = "registry:\n  password: hunter2\n";
    for (lines, part) in [
        ("machin: {}", ":3:1: machin: unknown key; did you mean `machine`?"),
        (
            "machine: { provider: aws }",
            ":3:22: machine.provider: unknown value; valid values: hetzner, local",
        ),
        ("machine: { provider: \"${MORPHEUS_TOKEN}\" }", ":3:22: machine.provider: unknown value"),
        (
            "engine: { binary: \"${HCLOUD_TOKEN}\" }",
            "engine.binary: the variable HCLOUD_TOKEN holds a secret",
        ),
        ("engine:\n  binary: nats", ":4:11: engine.binary: "),
        ("engine: { binary: 'https://a/${MORPHEUS_TOKEN}' }", "the URL must not contain a variable"),
        ("engine: { binary: '${MORPHEUS_URL}' }", "a URL must not come from a variable"),
        (
            "engine: { binary: 'https://me:hunter2@a/b' }",
            ":3:19: engine.binary: the URL must not contain a user",
        ),
        ("engine: { kind: nats-server, binary: 'https://a/b' }", "a URL applies only to NimsForest"),
        ("engine: { binary: nats }", "engine.binary: the value is not an absolute path"),
        ("engine: { binary: \"${MORPHEUS_NOPE}\" }", "the variable MORPHEUS_NOPE is not set"),
        ("machine: { ipv4: { enabled: perhaps } }", "neither true nor false"),
        ("machine: { hetzner: { imag: x } }", "machine.hetzner.imag: unknown key; did you mean `image`?"),
        ("machine: { hetzner: { server_type_fallback: [[a]] } }", "server_type_fallback: is a list"),
        ("secrets: { hetzner_api_token: [hunter2] }", "secrets.hetzner_api_token: is a list"),
        ("  type: nfs", "registry.type: unknown value; valid values: storagebox, local"),
        ("machine: [", "invalid YAML"),
    ] {
        let message = error_message(&format!("{password}{lines}\n"));
        assert!(message.contains(part), "{lines}: {message}");
    }
}

#[test]
fn registry_section_of_the_config_file_is_validated_only_when_used() {
    let parse_registry = |lines: &str| {
        registry::parse(
            &format!("registry:\n{lines}"),
            &EnvironmentVariables::from([("MORPHEUS_PW", "hunter2")]),
        )
    };
    let share = "  type: storagebox\n  url: https://u1.example.org/morpheus/registry.json\n  username: u1\n";
    let registry_config = parse_registry(&format!("{share}  password: ${{MORPHEUS_PW}}\n")).unwrap().unwrap();
    assert!(matches!(&registry_config, RegistryConfig::Storagebox(location, credentials)
        if location.file() == "registry.json" && credentials.username == "u1"));
    assert!(!format!("{registry_config:?}").contains("hunter2"));
    assert!(parse_registry("  type: local\n").unwrap().is_none());
    assert!(matches!(parse_registry("  type: local\n  path: /mnt/forest/registry.json\n").unwrap(),
        Some(RegistryConfig::Directory(path)) if path == Path::new("/mnt/forest/registry.json")));
    for (lines, part) in [
        (share.to_owned(), "password"),
        (share.replace("https://", "https://u1:hunter2@") + "  password: x\n", "user name or a password"),
        (share.replace("https", "http") + "  password: x\n", "without TLS"),
        ("  type: local\n  path: registry.json\n".to_owned(), "absolute path"),
        (format!("{share}  password: ${{MORPHEUS_NONE}}\n"), "MORPHEUS_NONE is not set"),
    ] {
        let problem = format!("{:?}", parse_registry(&lines).unwrap_err());
        assert!(problem.contains(part) && !problem.contains("hunter2"), "{problem}");
        // These errors must not block commands that do not use the registry.
        assert!(parse(&format!("registry:\n{lines}")).is_ok());
    }
}

#[test]
fn config_listing_shows_values_but_masks_passwords_and_tokens() {
    let text = "registry: { username: u1, password: hunter2 }\nsecrets:\n  hetzner_api_token: \"${TOKEN}\"\n\
                machine: { hetzner: { server_type_fallback: [a, b] } }\n";
    let root = raw::parse(text).unwrap();
    let actual: Vec<_> = display_values(&root).into_iter().map(|value| (value.name, value.text)).collect();
    let expected = [
        ("machine.hetzner.server_type_fallback", "[a, b]"),
        ("registry.username", "u1"),
        ("registry.password", "********"),
        ("secrets.hetzner_api_token", "******** (from ${TOKEN})"),
    ];
    assert_eq!(actual, expected.map(|(name, text)| (name.to_owned(), text.to_owned())));
}

proptest! {
    #[test]
    fn any_non_secret_config_value_that_is_set_can_be_read_back(value in "[^\\x00-\\x1f\\x7f-\\x9f]{1,30}", name in 0usize..18) {
        let name = CONFIG_KEYS.value_keys().nth(name % CONFIG_KEYS.value_keys().count()).unwrap().name.clone();
        if let Some(text) = edit::set(TEMPLATE, &name, &value) {
            let root = raw::parse(&text).unwrap();
            if !is_secret(&name) {
                prop_assert_eq!(display_value(&root, &name).unwrap().text, value);
            }
        }
    }

    #[test]
    fn config_parsing_and_editing_never_panic_on_arbitrary_text(text in "\\PC{0,200}") {
        let _ = parse(&text);
        let _ = edit::set(&text, "machine.provider", "local");
    }
}

#[test]
fn storage_box_smb_mount_path_names_the_same_directory_as_the_configured_webdav_url() {
    let source = |registry: &str| {
        let text = format!("registry: {{ type: storagebox, password: x, {registry} }}");
        let storage_box =
            registry::parse_storage_box(&text, &EnvironmentVariables::default()).unwrap().unwrap();
        storage_box.share.source
    };
    assert_eq!(
        source("url: \"https://u1.example.org/morpheus/registry.json\", username: u1"),
        "//u1.example.org/backup/morpheus"
    );
    assert_eq!(
        source("url: \"https://x/a%20b/c/r.json\", username: u1-sub2, storagebox_host: u1-sub2.example.org"),
        "//u1-sub2.example.org/u1-sub2/a b/c"
    );
    assert_eq!(source("url: \"https://x/registry.json\", username: u1"), "//x/backup");
}

#[test]
fn password_in_a_url_is_not_displayed() {
    let root = raw::parse("registry: { url: 'https://u:hunter2@box/registry.json' }").unwrap();
    assert_eq!(display_value(&root, "registry.url").unwrap().text, "https://u:***@box/registry.json");
}
