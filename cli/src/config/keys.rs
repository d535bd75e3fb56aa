//! The single definition of the keys of `config.yaml`.

use forest_core::yaml::ConfigKeySchema;

/// All valid configuration keys, by section.
pub const CONFIG_KEYS: ConfigKeySchema = ConfigKeySchema {
    tables: &[
        ("", &["machine", "machines", "registry", "engine", "secrets"]),
        ("machine", &["provider", "hetzner", "ssh", "ipv4"]),
        ("machine.hetzner", &["server_type", "server_type_fallback", "image", "location"]),
        ("machine.ssh", &["key_name", "key_path"]),
        ("machine.ipv4", &["enabled"]),
        ("registry", &["type", "url", "path", "storagebox_host", "username", "password"]),
        ("engine", &["kind", "binary", "download_url", "sha256"]),
        ("secrets", &["hetzner_api_token"]),
    ],
    empty_file_remedy: "add at least `machine: { provider: local }`",
    unknown_key_hint,
};

fn unknown_key_hint(_key: &str) -> Option<&'static str> {
    None
}

/// Returns whether the value of this configuration key is a secret that must never be displayed.
#[must_use]
pub fn is_secret(name: &str) -> bool {
    name == "registry.password" || name.starts_with("secrets.")
}
