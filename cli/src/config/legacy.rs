//! Reads a `config.yaml` written for the legacy tool of the same name. Settings that both tools have are mapped to the
//! current keys. The remaining legacy sections are ignored, and reported once.

use forest_basics::yaml::ConfigProblem;
use forest_basics::yaml::raw::{self, YamlKey, YamlNode, YamlValue};

/// Top-level configuration sections that only the legacy version of morpheus uses.
const LEGACY_SECTIONS: [&str; 6] =
    ["infrastructure", "integration", "provisioning", "guard", "dns", "storage"];
/// The legacy tool's settings for another cloud. Its template has them even if the provider is Hetzner.
const AZURE_SECTION: &str = "machine.azure";

/// Pairs of a legacy configuration key and its current key, in order of precedence.
const LEGACY_KEY_MAPPING: [(&str, &str); 14] = [
    ("infrastructure.provider", "machine.provider"),
    ("infrastructure.ssh.key_name", "machine.ssh.key_name"),
    ("infrastructure.ssh.key_path", "machine.ssh.key_path"),
    ("infrastructure.enable_ipv4_fallback", "machine.ipv4.enabled"),
    ("infrastructure.defaults.server_type", "machine.hetzner.server_type"),
    ("infrastructure.defaults.image", "machine.hetzner.image"),
    ("infrastructure.defaults.ssh_key", "machine.ssh.key_name"),
    ("infrastructure.defaults.ssh_key_path", "machine.ssh.key_path"),
    ("infrastructure.locations", "machine.hetzner.location"),
    ("storage.provider", "registry.type"),
    ("storage.storagebox.host", "registry.storagebox_host"),
    ("storage.storagebox.username", "registry.username"),
    ("storage.storagebox.password", "registry.password"),
    ("storage.local.path", "registry.path"),
];

const NIMSFOREST_INSTALL_KEY: &str = "integration.nimsforest_install";
const NIMSFOREST_URL_KEY: &str = "integration.nimsforest_download_url";
/// The URL that the legacy tool uses if its configuration names none.
const DEFAULT_NIMSFOREST_URL: &str =
    "https://github.com/nimsforest/nimsforest2/releases/latest/download/forest-linux-amd64";

/// Parses a configuration in the current or the legacy format.
///
/// # Errors
/// Returns a [`ConfigProblem`] in the same cases as [`raw::parse`].
pub fn parse_config(text: &str) -> Result<YamlNode, ConfigProblem> {
    raw::parse(text).map(|node| migrate(node).root)
}

/// Returns the legacy sections and dotted keys that contain only ignored values, and can therefore be deleted.
pub fn ignored_sections(text: &str) -> Vec<String> {
    raw::parse(text).map(|node| migrate(node).ignored).unwrap_or_default()
}

/// Returns the dotted key for a `name` that the legacy tool's `config get` and `config set` take. Any other name is
/// returned unchanged.
pub(crate) fn current_key(name: &str) -> &str {
    match name.replace('-', "_").as_str() {
        "hetzner_api_token" => "secrets.hetzner_api_token",
        "storagebox_password" => "registry.password",
        "machine_provider" => "machine.provider",
        "ssh_key_name" => "machine.ssh.key_name",
        "ssh_key_path" => "machine.ssh.key_path",
        "ipv4_enabled" => "machine.ipv4.enabled",
        "server_type" => "machine.hetzner.server_type",
        "location" => "machine.hetzner.location",
        NIMSFOREST_URL_KEY => "engine.binary",
        "image" => "machine.hetzner.image",
        _ => name,
    }
}

/// A configuration whose legacy keys have been translated.
struct MigratedConfig {
    root: YamlNode,
    /// The legacy sections and dotted keys that have no effect.
    ignored: Vec<String>,
}

fn migrate(mut root: YamlNode) -> MigratedConfig {
    remove_placeholders(&mut root);
    let YamlValue::Map(entries) = &mut root.kind else { return MigratedConfig { root, ignored: Vec::new() } };
    let (legacy, current): (Vec<_>, Vec<_>) = std::mem::take(entries)
        .into_iter()
        .partition(|(key, _)| LEGACY_SECTIONS.contains(&key.name.as_str()));
    *entries = current;
    let mut legacy = YamlNode { position: root.position, kind: YamlValue::Map(legacy) };
    let original = legacy.clone();

    for (from, to) in LEGACY_KEY_MAPPING {
        if let Some(value) = remove_path(&mut legacy, from) {
            insert_if_absent(&mut root, to, first_list_item(value));
        }
    }
    fill_in_registry_url(&mut root);
    migrate_nimsforest(&mut legacy, &mut root);

    let mut ignored = list_ignored(&original, &legacy);
    if remove_path(&mut root, AZURE_SECTION).is_some_and(|section| has_value(&section)) {
        ignored.push(AZURE_SECTION.to_owned());
    }
    MigratedConfig { root, ignored }
}

/// Makes NimsForest the engine if the `legacy` sections ask for it. Keys that have no effect stay in `legacy`.
fn migrate_nimsforest(legacy: &mut YamlNode, root: &mut YamlNode) {
    let is_overridden = root.find("engine.binary").is_some()
        || root.find("engine.kind").and_then(YamlNode::text) == Some("nats-server");
    let is_requested = match legacy.find(NIMSFOREST_INSTALL_KEY).and_then(YamlNode::text) {
        // The legacy tool also reads the booleans of YAML 1.1.
        Some(text) => matches!(text.to_lowercase().as_str(), "true" | "yes" | "y" | "on"),
        None => legacy.find(NIMSFOREST_URL_KEY).is_some_and(has_value),
    };
    if is_overridden || !is_requested {
        return;
    }

    let position = legacy.position;
    let text_node = |text: &str| YamlNode { position, kind: YamlValue::Text(text.to_owned()) };
    remove_path(legacy, NIMSFOREST_INSTALL_KEY);
    let url = remove_path(legacy, NIMSFOREST_URL_KEY).filter(has_value);
    insert_if_absent(root, "engine.binary", url.unwrap_or_else(|| text_node(DEFAULT_NIMSFOREST_URL)));
    insert_if_absent(root, "engine.kind", text_node("nimsforest"));
}

/// Returns the dotted names of what is `remaining` of the `original` section after the migration. A section from which
/// a value was taken must not be deleted, so its other keys are listed instead.
fn list_ignored(original: &YamlNode, remaining: &YamlNode) -> Vec<String> {
    let mut names = Vec::new();
    for (key, rest) in remaining.entries() {
        match original.find(&key.name) {
            Some(whole) if whole != rest => {
                names.extend(list_ignored(whole, rest).iter().map(|inner| format!("{}.{inner}", key.name)));
            }
            _ if has_value(rest) => names.push(key.name.clone()),
            _ => {}
        }
    }
    names
}

/// Removes placeholder values from a configuration. The legacy templates use `key: ""` for unset values and `none` for
/// disabled providers.
fn remove_placeholders(node: &mut YamlNode) {
    if let YamlValue::Map(entries) = &mut node.kind {
        for (_, value) in &mut *entries {
            remove_placeholders(value);
        }

        let is_choice = |key: &YamlKey| matches!(key.name.as_str(), "provider" | "type");
        entries.retain(|(key, value)| match &value.kind {
            YamlValue::Text(text) => !(text.is_empty() || is_choice(key) && text == "none"),
            _ => true,
        });
    }
}

/// Returns whether the YAML node contains a value at any depth.
fn has_value(node: &YamlNode) -> bool {
    match &node.kind {
        YamlValue::Map(entries) => entries.iter().any(|(_, value)| has_value(value)),
        YamlValue::List(items) => !items.is_empty(),
        YamlValue::Empty => false,
        YamlValue::Text(_) | YamlValue::FreeText(_) => true,
    }
}

/// Reduces a YAML list to its first item, because only the first of several server locations in a legacy configuration
/// is used.
fn first_list_item(value: YamlNode) -> YamlNode {
    match value.kind {
        YamlValue::List(mut items) if !items.is_empty() => items.swap_remove(0),
        kind => YamlNode { position: value.position, kind },
    }
}

fn remove_path(node: &mut YamlNode, path: &str) -> Option<YamlNode> {
    let YamlValue::Map(entries) = &mut node.kind else { return None };
    match path.split_once('.') {
        Some((section, rest)) => {
            remove_path(&mut entries.iter_mut().find(|(key, _)| key.name == section)?.1, rest)
        }
        None => {
            let index = entries.iter().position(|(key, _)| key.name == path)?;
            Some(entries.remove(index).1)
        }
    }
}

/// Inserts a value into the YAML tree at the dotted `path`, unless a value is already there.
fn insert_if_absent(node: &mut YamlNode, path: &str, value: YamlNode) {
    let source_position = value.position;
    if matches!(node.kind, YamlValue::Empty) {
        node.kind = YamlValue::Map(Vec::new());
    }
    let YamlValue::Map(entries) = &mut node.kind else { return };
    let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
    let position = entries.iter().position(|(key, _)| key.name == name);
    match (position, rest) {
        (Some(index), Some(rest)) => insert_if_absent(&mut entries[index].1, rest, value),
        (Some(_), None) => {}
        (None, None) => entries.push((YamlKey { position: source_position, name: name.to_owned() }, value)),
        (None, Some(rest)) => {
            let mut section = YamlNode { position: source_position, kind: YamlValue::Map(Vec::new()) };
            insert_if_absent(&mut section, rest, value);
            entries.push((YamlKey { position: source_position, name: name.to_owned() }, section));
        }
    }
}

/// Fills in `registry.url` for a Storage Box that has none. The legacy version of morpheus always stores the registry
/// at the same path.
fn fill_in_registry_url(root: &mut YamlNode) {
    let is_storage_box = root.find("registry.type").and_then(YamlNode::text) == Some("storagebox");
    if is_storage_box
        && let Some(node) = root.find("registry.storagebox_host")
        && let Some(host) = node.text()
    {
        let kind = YamlValue::Text(format!("https://{host}/morpheus/registry.json"));
        let url = YamlNode { position: node.position, kind };
        insert_if_absent(root, "registry.url", url);
    }
}

#[cfg(test)]
mod tests {
    use super::super::display_value;
    use super::*;

    const LEGACY_V2_CONFIG: &str = "machine:\n  provider: hetzner\n  hetzner: { server_type: cx22, server_type_fallback: [cpx11], image: ubuntu-24.04 }\n  \
                         ssh: { key_name: workstation, key_path: \"\" }\n  ipv4: { enabled: false }\n\
                         dns: { provider: none, domain: example.org, ttl: 300 }\n\
                         storage:\n  provider: storagebox\n  storagebox: { host: u1.example.org, username: u1, password: \"${STORAGEBOX_PASSWORD}\" }\n\
                         provisioning: { readiness_timeout: 5m, ssh_port: 22 }\nsecrets: { hetzner_api_token: \"\" }\n";
    const LEGACY_V1_CONFIG: &str = "infrastructure:\n  provider: hetzner\n  defaults: { server_type: cx23, image: ubuntu-24.04, ssh_key: main, ssh_key_path: \"\" }\n  \
                         locations: [nbg1, hel1]\nintegration: { nimsforest_url: \"\" }\nsecrets:\n  hetzner_api_token: t0\n";

    fn values_of(text: &str, names: &[&str]) -> Vec<String> {
        let root = parse_config(text).unwrap();
        names
            .iter()
            .map(|name| display_value(&root, name).map_or(String::new(), |value| value.text))
            .collect()
    }

    #[test]
    fn both_legacy_config_file_formats_are_mapped_to_current_config_keys() {
        let names = [
            "machine.provider",
            "machine.hetzner.server_type",
            "machine.hetzner.location",
            "machine.ssh.key_name",
            "registry.url",
        ];
        assert_eq!(
            values_of(LEGACY_V2_CONFIG, &names),
            ["hetzner", "cx22", "", "workstation", "https://u1.example.org/morpheus/registry.json"]
        );
        assert_eq!(values_of(LEGACY_V1_CONFIG, &names), ["hetzner", "cx23", "nbg1", "main", ""]);
        assert_eq!(ignored_sections(LEGACY_V2_CONFIG), ["dns", "provisioning"]);
        assert_eq!(ignored_sections(LEGACY_V1_CONFIG), [""; 0], "every legacy value must be mapped");
    }

    #[test]
    fn current_config_keys_override_legacy_ones_and_misspelled_keys_survive_the_conversion() {
        let both = format!("{LEGACY_V2_CONFIG}infrastructure: {{ provider: local }}\n");
        assert_eq!(values_of(&both, &["machine.provider"]), ["hetzner"]);
        assert_eq!(ignored_sections(super::super::TEMPLATE), [""; 0]);
        let root = parse_config("machin: { provider: local }\n").unwrap();
        assert!(matches!(&root.kind, YamlValue::Map(entries) if entries[0].0.name == "machin"));
    }

    #[test]
    fn legacy_integration_section_selects_nimsforest_and_its_url() {
        for (keys, expected) in [
            (
                "nimsforest_install: true, nimsforest_download_url: 'https://a/b'",
                ["nimsforest", "https://a/b"],
            ),
            ("nimsforest_download_url: 'https://a/b'", ["nimsforest", "https://a/b"]),
            ("nimsforest_install: yes, nimsforest_download_url: ''", ["nimsforest", DEFAULT_NIMSFOREST_URL]),
            ("nimsforest_install: false, nimsforest_download_url: 'https://a/b'", ["", ""]),
            ("nimsforest_url: 'https://a/b'", ["", ""]),
        ] {
            let text = format!("integration: {{ {keys} }}");
            assert_eq!(values_of(&text, &["engine.kind", "engine.binary"]), expected, "{keys}");
        }
    }

    #[test]
    fn settings_for_azure_are_ignored() {
        let text = "machine: { provider: hetzner, azure: { location: northeurope } }";
        assert_eq!(ignored_sections(text), ["machine.azure"]);
        assert!(parse_config(text).unwrap().find("machine.azure").is_none());
    }

    #[test]
    fn legacy_section_is_called_ignored_only_if_none_of_its_keys_is_used() {
        let legacy = "integration: { nimsforest_install: true, nimsforest_url: 'https://a' }";
        assert_eq!(ignored_sections(legacy), ["integration.nimsforest_url"]);

        for engine in ["kind: nats-server", "binary: /usr/sbin/nats-server"] {
            assert_eq!(ignored_sections(&format!("{legacy}\nengine: {{ {engine} }}")), ["integration"]);
        }
    }
}
