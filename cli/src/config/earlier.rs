//! Reads a `config.yaml` written for the legacy tool of the same name. Settings that both tools have are mapped to the
//! current keys. The remaining legacy sections are ignored, and reported once.

use forest_core::yaml::raw::{self, Key, Kind, Node};
use forest_core::yaml::{Place, Problem};

/// Top-level sections that only the legacy tool uses.
const ITS_OWN: [&str; 6] = ["infrastructure", "integration", "provisioning", "guard", "dns", "storage"];

/// (legacy key, current key) pairs, in order of precedence.
const MOVED: [(&str, &str); 14] = [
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

/// Parses a configuration in the current or the legacy format.
///
/// # Errors
/// Returns a [`Problem`] in the same cases as [`raw::read`].
pub fn read(text: &str) -> Result<Node, Problem> {
    raw::read(text).map(|node| adapted(node).0)
}

/// Returns the names of the legacy sections that contain ignored values.
pub fn left_aside(text: &str) -> Vec<String> {
    raw::read(text).map(|node| adapted(node).1).unwrap_or_default()
}

fn adapted(mut root: Node) -> (Node, Vec<String>) {
    without_empty(&mut root);
    let Kind::Map(entries) = &mut root.kind else { return (root, Vec::new()) };
    let (its_own, ours): (Vec<_>, Vec<_>) =
        std::mem::take(entries).into_iter().partition(|(key, _)| ITS_OWN.contains(&key.name.as_str()));
    *entries = ours;
    let mut its_own = Node { at: root.at, kind: Kind::Map(its_own) };
    for (from, to) in MOVED {
        if let Some(value) = take(&mut its_own, from) {
            put_new(&mut root, to, first(value));
        }
    }
    name_the_file(&mut root);
    let Kind::Map(left) = its_own.kind else { return (root, Vec::new()) };
    (root, left.into_iter().filter(|(_, node)| holds(node)).map(|(key, _)| key.name).collect())
}

/// Removes placeholders. The legacy templates use `key: ""` for unset values and `none` for disabled providers.
fn without_empty(node: &mut Node) {
    if let Kind::Map(entries) = &mut node.kind {
        entries.iter_mut().for_each(|(_, value)| without_empty(value));
        let is_choice = |key: &Key| matches!(key.name.as_str(), "provider" | "type");
        entries.retain(|(key, value)| match &value.kind {
            Kind::Text(text) => !(text.is_empty() || is_choice(key) && text == "none"),
            _ => true,
        });
    }
}

/// Returns whether the node contains a value at any depth.
fn holds(node: &Node) -> bool {
    match &node.kind {
        Kind::Map(entries) => entries.iter().any(|(_, value)| holds(value)),
        Kind::List(items) => !items.is_empty(),
        Kind::Empty => false,
        Kind::Text(_) | Kind::Unplain => true,
    }
}

/// Reduces a list to its first item, because only the first of several legacy locations is used.
fn first(value: Node) -> Node {
    match value.kind {
        Kind::List(items) if !items.is_empty() => {
            items.into_iter().next().unwrap_or(Node { at: value.at, kind: Kind::Empty })
        }
        kind => Node { at: value.at, kind },
    }
}

fn take(node: &mut Node, path: &str) -> Option<Node> {
    let Kind::Map(entries) = &mut node.kind else { return None };
    match path.split_once('.') {
        Some((section, rest)) => take(&mut entries.iter_mut().find(|(key, _)| key.name == section)?.1, rest),
        None => {
            let index = entries.iter().position(|(key, _)| key.name == path)?;
            Some(entries.remove(index).1)
        }
    }
}

/// Inserts the value at the dotted `path` unless a value is already there.
fn put_new(node: &mut Node, path: &str, value: Node) {
    let at = value.at;
    if matches!(node.kind, Kind::Empty) {
        node.kind = Kind::Map(Vec::new());
    }
    let Kind::Map(entries) = &mut node.kind else { return };
    let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
    let found = entries.iter().position(|(key, _)| key.name == name);
    match (found, rest) {
        (Some(index), Some(rest)) => put_new(&mut entries[index].1, rest, value),
        (Some(_), None) => {}
        (None, None) => entries.push((Key { at, name: name.to_owned() }, value)),
        (None, Some(rest)) => {
            let mut section = Node { at, kind: Kind::Map(Vec::new()) };
            put_new(&mut section, rest, value);
            entries.push((Key { at, name: name.to_owned() }, section));
        }
    }
}

/// Fills in `registry.url` for a Storage Box that has none. The legacy tool always stores the registry at the same
/// path.
fn name_the_file(root: &mut Node) {
    let text = |root: &Node, path: &str| -> Option<(Place, String)> {
        let mut node = root;
        for part in path.split('.') {
            let Kind::Map(entries) = &node.kind else { return None };
            node = &entries.iter().find(|(key, _)| key.name == part)?.1;
        }
        match &node.kind {
            Kind::Text(text) => Some((node.at, text.clone())),
            _ => None,
        }
    };
    let is_box = text(root, "registry.type").is_some_and(|(_, kind)| kind == "storagebox");
    if let Some((at, host)) = text(root, "registry.storagebox_host").filter(|_| is_box) {
        let url = format!("https://{host}/morpheus/registry.json");
        put_new(root, "registry.url", Node { at, kind: Kind::Text(url) });
    }
}

#[cfg(test)]
mod tests {
    use super::super::value;
    use super::*;

    const LATER: &str = "machine:\n  provider: hetzner\n  hetzner: { server_type: cx22, server_type_fallback: [cpx11], image: ubuntu-24.04 }\n  \
                         ssh: { key_name: workstation, key_path: \"\" }\n  ipv4: { enabled: false }\n\
                         dns: { provider: none, domain: example.org, ttl: 300 }\n\
                         storage:\n  provider: storagebox\n  storagebox: { host: u1.example.org, username: u1, password: \"${STORAGEBOX_PASSWORD}\" }\n\
                         provisioning: { readiness_timeout: 5m, ssh_port: 22 }\nsecrets: { hetzner_api_token: \"\" }\n";
    const FIRST: &str = "infrastructure:\n  provider: hetzner\n  defaults: { server_type: cx23, image: ubuntu-24.04, ssh_key: main, ssh_key_path: \"\" }\n  \
                         locations: [nbg1, hel1]\nintegration: { nimsforest_url: \"\" }\nsecrets:\n  hetzner_api_token: t0\n";

    fn told(text: &str, names: &[&str]) -> Vec<String> {
        let root = read(text).unwrap();
        names.iter().map(|name| value(&root, name).map_or(String::new(), |shown| shown.text)).collect()
    }

    #[test]
    fn both_legacy_formats_are_mapped_to_current_keys() {
        let names = [
            "machine.provider",
            "machine.hetzner.server_type",
            "machine.hetzner.location",
            "machine.ssh.key_name",
            "registry.url",
        ];
        assert_eq!(
            told(LATER, &names),
            ["hetzner", "cx22", "", "workstation", "https://u1.example.org/morpheus/registry.json"]
        );
        assert_eq!(told(FIRST, &names), ["hetzner", "cx23", "nbg1", "main", ""]);
        assert_eq!(left_aside(LATER), ["dns", "provisioning"]);
        assert_eq!(left_aside(FIRST), [""; 0], "every legacy value must be mapped");
    }

    #[test]
    fn current_keys_override_legacy_keys_and_misspelled_keys_are_preserved() {
        let both = format!("{LATER}infrastructure: {{ provider: local }}\n");
        assert_eq!(told(&both, &["machine.provider"]), ["hetzner"]);
        assert_eq!(left_aside(super::super::TEMPLATE), [""; 0]);
        let root = read("machin: { provider: local }\n").unwrap();
        assert!(matches!(&root.kind, Kind::Map(entries) if entries[0].0.name == "machin"));
    }
}
