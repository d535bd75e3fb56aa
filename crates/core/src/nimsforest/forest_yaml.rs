//! The model of NimsForest's configuration file, `forest.yaml` (`pkg/runtime/config.go`).
//!
//! ```text
//! source ──► RIVER ──► tree ──► treehouses and nims ──► songbird
//! ```
//!
//! As in NimsForest, a missing or null text is empty, and an unknown key is ignored. A source's path can be its only secret,
//! so no type with one has `Debug`.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

use super::relayed_nim::RelayedNim;

/// Starts every subject of `RIVER`.
const RIVER_PREFIX: &str = "river.";
/// The types of the sources that NimsForest serves on its webhook port.
const WEBHOOK_TYPES: [&str; 2] = ["http_webhook", "telegram"];

/// The sources and the components of a `forest.yaml` by name, with the subjects that connect them.
#[derive(Default, Deserialize)]
pub struct ForestYaml {
    sources: Option<BTreeMap<String, ConfiguredSource>>,
    trees: Option<BTreeMap<String, ConfiguredTree>>,
    /// The scripts between other components.
    pub treehouses: Option<BTreeMap<String, ConfiguredSubscriber>>,
    /// The components that ask an AI service.
    pub nims: Option<BTreeMap<String, ConfiguredSubscriber>>,
    /// The components that send replies.
    pub songbirds: Option<BTreeMap<String, ConfiguredSongbird>>,
    /// In the file that a node has installed, the nims of which `nims` are the [copies](super::copies).
    #[serde(default, rename = "x-relayed-nims")]
    pub relayed_nims: Vec<RelayedNim>,
}

/// A webhook, a poll or a timer that stores events in `RIVER`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ConfiguredSource {
    /// The type, such as `http_webhook`.
    #[serde(rename = "type", deserialize_with = "text")]
    pub kind: String,
    /// The path of a webhook, as a pattern of Go's `http.ServeMux`.
    #[serde(deserialize_with = "text")]
    pub path: String,
    /// The key with which a sender signs, or the variable that has it.
    pub secret: Option<String>,
    #[serde(deserialize_with = "text")]
    publishes: String,
}

/// A script that turns the events in `RIVER` into messages.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConfiguredTree {
    #[serde(deserialize_with = "text")]
    watches: String,
    /// The subject of its results.
    #[serde(deserialize_with = "text")]
    pub publishes: String,
    #[serde(deserialize_with = "text")]
    script: String,
}

/// A treehouse or a nim.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConfiguredSubscriber {
    /// The filter of the subjects that it receives.
    #[serde(deserialize_with = "text")]
    pub subscribes: String,
    /// The subject of its results. That of a nim can have placeholders, as in `song.{chat_id}`.
    #[serde(deserialize_with = "text")]
    pub publishes: String,
    #[serde(deserialize_with = "text")]
    script: String,
    #[serde(deserialize_with = "text")]
    prompt: String,
}

/// A component that sends messages to an outside service.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConfiguredSongbird {
    /// The filter of the subjects that it receives.
    #[serde(deserialize_with = "text")]
    pub listens: String,
}

fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.unwrap_or_default())
}

/// The section of `forest.yaml` that has a component.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ComponentKind {
    /// See [`ConfiguredTree`].
    Tree,
    /// A script between other components.
    Treehouse,
    /// A component that asks an AI service.
    Nim,
    /// See [`ConfiguredSongbird`].
    Songbird,
}

/// A component of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component<'a> {
    /// The section that has it.
    pub kind: ComponentKind,
    /// The name, which is unique within its kind.
    pub name: &'a str,
    /// The filter of the subjects that it receives.
    pub input: String,
    /// A filter that matches every subject on which it publishes. A songbird has none.
    pub output: Option<String>,
    /// The path of its script or prompt, relative to `forest.yaml` unless it is absolute.
    pub file: Option<&'a str>,
}

impl<'a> Component<'a> {
    /// Returns the name under which the health report has its results.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{} {}", self.kind, self.name)
    }

    fn new(kind: ComponentKind, name: &'a str, input: &str, publishes: &str, file: &'a str) -> Self {
        let output = Some(publishes).filter(|subject| !subject.is_empty()).map(template_to_filter);
        Self { kind, name, input: input.to_owned(), output, file: Some(file).filter(|file| !file.is_empty()) }
    }
}

impl ConfiguredSource {
    /// Returns the subject of its events in `RIVER`.
    #[must_use]
    pub fn subject(&self) -> String {
        in_river(&self.publishes)
    }

    /// Returns its path if NimsForest serves it on the webhook port.
    #[must_use]
    pub fn webhook_path(&self) -> Option<&str> {
        let is_served = WEBHOOK_TYPES.contains(&self.kind.as_str()) && self.path.starts_with('/');
        is_served.then_some(&self.path)
    }
}

impl ConfiguredTree {
    /// Returns the subject filter of the tree's consumer.
    #[must_use]
    pub fn filter(&self) -> String {
        in_river(&self.watches)
    }
}

impl ForestYaml {
    /// Returns `None` if `text` does not parse. NimsForest may still be able to use it, because it has another YAML parser.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_or_locate_error(text).ok()
    }

    /// Fails with only the line of the error, because the parser's message can quote a secret.
    pub(super) fn parse_or_locate_error(text: &str) -> Result<Self, Option<u64>> {
        let parsed = serde_saphyr::from_str::<Option<Self>>(text);
        parsed.map(Option::unwrap_or_default).map_err(|err| err.location().map(|location| location.line()))
    }

    /// Returns the sources with their names.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &ConfiguredSource)> {
        entries(self.sources.as_ref())
    }

    /// Returns the trees that can have a consumer.
    pub fn trees(&self) -> impl Iterator<Item = &ConfiguredTree> {
        entries(self.trees.as_ref()).map(|(_, tree)| tree).filter(|tree| is_valid_filter(&tree.filter()))
    }

    /// Returns all trees, treehouses, nims and songbirds, in that order.
    #[must_use]
    pub fn components(&self) -> Vec<Component<'_>> {
        use ComponentKind::{Nim, Songbird, Tree, Treehouse};

        let mut components = Vec::new();
        for (name, tree) in entries(self.trees.as_ref()) {
            components.push(Component::new(Tree, name, &tree.filter(), &tree.publishes, &tree.script));
        }
        for (name, house) in entries(self.treehouses.as_ref()) {
            components.push(Component::new(
                Treehouse,
                name,
                &house.subscribes,
                &house.publishes,
                &house.script,
            ));
        }
        for (name, nim) in entries(self.nims.as_ref()) {
            components.push(Component::new(Nim, name, &nim.subscribes, &nim.publishes, &nim.prompt));
        }
        for (name, songbird) in entries(self.songbirds.as_ref()) {
            components.push(Component::new(Songbird, name, &songbird.listens, "", ""));
        }
        components
    }
}

fn entries<T>(section: Option<&BTreeMap<String, T>>) -> impl Iterator<Item = (&str, &T)> {
    section.into_iter().flatten().map(|(name, entry)| (name.as_str(), entry))
}

/// Adds the prefix of `RIVER` if it is missing, as NimsForest does.
fn in_river(subject: &str) -> String {
    format!("{RIVER_PREFIX}{}", subject.strip_prefix(RIVER_PREFIX).unwrap_or(subject))
}

/// Returns a filter that matches every subject which `template` can become. A value for `{field}` may contain dots.
fn template_to_filter(template: &str) -> String {
    if !template.contains('{') {
        return template.to_owned();
    }
    let literal = template.split('.').take_while(|token| !token.contains('{'));
    literal.chain([">"]).collect::<Vec<_>>().join(".")
}

/// Returns whether a consumer can have this filter. NimsForest reports any other as a failure of its tree.
fn is_valid_filter(filter: &str) -> bool {
    let literal_part = filter.strip_suffix(".>").unwrap_or(filter);
    literal_part
        .split('.')
        .all(|token| !token.is_empty() && token != ">" && !token.contains(char::is_whitespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree_filters(text: &str) -> Vec<String> {
        ForestYaml::parse(text).unwrap().trees().map(ConfiguredTree::filter).collect()
    }

    #[test]
    fn only_trees_with_a_valid_filter_have_a_consumer() {
        let text = "sources: {}\ntrees:\n  a: { watches: river.chat.*, script: a.lua }\n  b: { watches: mail.> }\n  \
                    c: { watches: river..x }\n";
        assert_eq!(tree_filters(text), ["river.chat.*", "river.mail.>"]);
        for without_trees in ["", "trees:\n", "nims: {}\n"] {
            assert_eq!(tree_filters(without_trees), [""; 0], "{without_trees}");
        }
    }

    #[test]
    fn values_are_read_as_nimsforest_reads_them() {
        let text = "\u{feff}x-base: &base { subscribes: on, script: }\r\n\
                    nims: { 7: { <<: *base, publishes: 'song.{chat_id}.x', prompt: 1.0 } }\r\n\
                    sources: { shop: { type: http_webhook, path: /shop, secret: 0123, publishes: shop } }\r\n";
        let config = ForestYaml::parse(text).unwrap();

        let nim = Component::new(ComponentKind::Nim, "7", "on", "song.>", "1.0");
        assert_eq!(config.components(), [nim]);
        let (_, shop) = config.sources().next().unwrap();
        assert_eq!((shop.subject().as_str(), shop.webhook_path()), ("river.shop", Some("/shop")));
        assert_eq!(shop.secret.as_deref(), Some("0123"));
    }
}
