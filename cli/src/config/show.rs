//! Looks up configuration values for display. Values appear as written, with secrets masked.

use forest_basics::redact::mask_url_passwords;
use forest_basics::yaml::raw::{YamlNode, YamlValue};

use super::expand::is_reference;
use super::{CONFIG_KEYS, is_secret};

/// Placeholder displayed instead of a secret.
const MASK: &str = "********";

/// A configuration value that is safe to display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedactedConfigValue {
    pub name: String,
    /// The configuration value as written, or asterisks if it is a secret.
    pub text: String,
}

/// Returns all values in the configuration file, in the order in which the known keys are declared.
pub fn display_values(root: &YamlNode) -> Vec<RedactedConfigValue> {
    CONFIG_KEYS.value_keys().filter_map(|key| display_value(root, &key.name)).collect()
}

/// Returns the value of the dotted key `name`, if the configuration file has it.
pub fn display_value(root: &YamlNode, name: &str) -> Option<RedactedConfigValue> {
    let text = node_text(root.find(name)?)?;
    let text = match (is_secret(name), is_reference(&text)) {
        (true, true) => format!("{MASK} (from {text})"),
        (true, false) => MASK.to_owned(),
        (false, _) => mask_url_passwords(&text),
    };
    Some(RedactedConfigValue { name: name.to_owned(), text })
}

fn node_text(node: &YamlNode) -> Option<String> {
    match &node.kind {
        YamlValue::Text(text) => Some(text.clone()),
        YamlValue::List(items) => {
            let items: Vec<String> = items.iter().filter_map(node_text).collect();
            Some(format!("[{}]", items.join(", ")))
        }
        YamlValue::Empty | YamlValue::FreeText(_) | YamlValue::Map(_) => None,
    }
}
