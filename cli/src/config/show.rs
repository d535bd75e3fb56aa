//! Looks up configuration values for display. Values appear as written, with secrets masked.

use forest_core::yaml::raw::{Kind, Node};

use super::expand::is_reference;
use super::{VOCABULARY, is_secret};

/// Placeholder displayed instead of a secret.
const MASK: &str = "********";

/// A configuration value that is safe to display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    pub name: String,
    /// The value as written, or a mask.
    pub text: String,
}

/// Returns all values in the file, in the order in which the known keys are declared.
pub fn values(root: &Node) -> Vec<Shown> {
    VOCABULARY.names().filter_map(|name| value(root, &name)).collect()
}

/// Returns the value of the dotted key `name`, if the file has it.
pub fn value(root: &Node, name: &str) -> Option<Shown> {
    let mut node = root;
    for part in name.split('.') {
        let Kind::Map(entries) = &node.kind else {
            return None;
        };
        node = &entries.iter().find(|(key, _)| key.name == part)?.1;
    }
    let text = plain(node)?;
    let text = match (is_secret(name), is_reference(&text)) {
        (true, true) => format!("{MASK} (from {text})"),
        (true, false) => MASK.to_owned(),
        (false, _) => text,
    };
    Some(Shown { name: name.to_owned(), text })
}

fn plain(node: &Node) -> Option<String> {
    match &node.kind {
        Kind::Text(text) => Some(text.clone()),
        Kind::List(items) => {
            let items: Vec<String> = items.iter().filter_map(plain).collect();
            Some(format!("[{}]", items.join(", ")))
        }
        Kind::Empty | Kind::Unplain | Kind::Map(_) => None,
    }
}
