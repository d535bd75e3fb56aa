//! Loads agent.yaml. This is the only file access in the configuration module, and it only reads.

use std::path::Path;

use forest_basics::yaml::raw::{self, YamlNode, YamlValue};
use forest_basics::yaml::{self, ConfigError};

use super::{AgentSettings, validate};

impl AgentSettings {
    /// Reads and validates the agent.yaml at `path`. It neither reads the environment nor checks that the configured
    /// paths exist.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file cannot be read, is not YAML, or has an invalid value.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&yaml::load(path)?, path)
    }

    /// Parses and validates `text` as agent.yaml. `path` is used only in error messages.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the text is not YAML or has an invalid value.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        raw::parse(text)
            .and_then(|node| validate::parse_settings(&node))
            .map_err(|problem| ConfigError::invalid(path, &problem))
    }

    /// Reads what is valid in the agent.yaml at `path`, so that a node with a broken configuration can be uninstalled.
    /// An invalid key gets its default, and so does every key if the file is missing or is not YAML.
    ///
    /// # Errors
    /// Returns [`ConfigError`] only if the defaults themselves are invalid.
    pub fn salvage(path: &Path) -> Result<Self, ConfigError> {
        let root = yaml::load(path).ok().and_then(|text| raw::parse(&text).ok());
        let mut settings = match root.and_then(parse_valid_keys) {
            Some(settings) => settings,
            None => Self::parse("{forest_id: unknown, node_id: unknown}", path)?,
        };
        // The node may never have managed its firewall, so an inaccessible one must not be an error.
        settings.firewall.manage = false;
        Ok(settings)
    }
}

/// Removes the keys that validation rejects until the rest is valid. Returns `None` if a required key is affected.
fn parse_valid_keys(mut root: YamlNode) -> Option<AgentSettings> {
    loop {
        match validate::parse_settings(&root) {
            Ok(settings) => return Some(settings),
            Err(problem) if remove_key(&mut root, &problem.key) => {}
            Err(_) => return None,
        }
    }
}

/// Removes the dotted key `name`, or the innermost section that should contain it. Returns whether anything was removed.
fn remove_key(node: &mut YamlNode, name: &str) -> bool {
    let YamlValue::Map(entries) = &mut node.kind else { return false };
    // An unknown key may itself contain a dot, as `firewall.manage` does when it is written without nesting.
    let is_literal = entries.iter().any(|(key, _)| key.name == name);
    let (first, rest) = match name.split_once('.') {
        Some(parts) if !is_literal => parts,
        _ => (name, ""),
    };
    let Some(index) = entries.iter().position(|(key, _)| key.name == first) else { return false };
    if !remove_key(&mut entries[index].1, rest) {
        entries.remove(index);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn salvage(text: &str) -> AgentSettings {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        AgentSettings::salvage(file.path()).unwrap()
    }

    #[test]
    fn salvaged_config_keeps_its_valid_keys_and_has_defaults_for_the_rest() {
        let settings = salvage(
            "forest_id: grove\nnode_id: n1\ncolour: green\nstate_dir: /srv/state\npoll_interval: never\n\
             share: { source: //h/s, username: u, mountpoint: /srv/share, size: 1 }\nengine: { download: {} }\n\
             firewall.manage: false\n",
        );
        assert_eq!(settings.state_dir, Path::new("/srv/state"));
        assert_eq!(settings.share.unwrap().mountpoint, Path::new("/srv/share"));
        for text in ["", "forest_id: [", "colour: green"] {
            assert_eq!(salvage(text).state_dir, Path::new("/var/lib/forest-agent"), "{text}");
        }
    }
}
