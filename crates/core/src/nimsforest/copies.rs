//! Lets a nim work on several events at once, by running several copies of it.
//!
//! A nim handles one leaf at a time. The forest.yaml that a node installs therefore has copies on private subjects in its
//! place, and the agent passes each leaf to a free one:
//!
//! ```text
//!   its subject ──► the agent ──► chat#1, chat#2, … ──► the agent ──► the subject on which it publishes
//! ```
//!
//! If one nim has settings, all are relayed in this way, because the agent cannot tell a busy copy from another busy nim.

use std::collections::BTreeMap;
use std::path::Path;

use forest_basics::yaml::edit;
use serde_json::{Map, Value, json};

use super::forest_yaml::{Component, ComponentKind, ForestYaml};
use super::relayed_nim::{NimCopy, NimSpec, RelayedNim};
use crate::nats::subjects::subjects_overlap;

/// The function with which a script before a nim leaves something for one after it. The scripts share no other memory.
const SHARED_STATE_FUNCTION: &str = "os.setenv";

/// The reason why nims cannot have their settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNims {
    /// No nim has the first name. The second text lists those that exist.
    #[error("forest.yaml has no nim {0:?}; its nims are: {1}")]
    Unknown(String, String),
    /// The script at this path may leave something for a later script, and runs before this nim.
    #[error(
        "{0} uses {SHARED_STATE_FUNCTION}, so with copies of nim {1:?} a later script could take the value of another \
         event; return the value as a field, and name that in `order_by`, which adds it to the nim's answer"
    )]
    SharedState(String, String),
    /// The section of the nims cannot be replaced.
    #[error(
        "the nims of forest.yaml cannot be copied; write `nims:` at the start of a line, and define no anchor below it \
         that another section uses"
    )]
    Layout,
}

/// Checks that the nims in the `text` of a forest.yaml can have the `settings`. The `files` are paths with their texts.
pub(crate) fn check(
    text: &str,
    settings: &BTreeMap<String, NimSpec>,
    files: &[(&str, &str)],
) -> Result<(), InvalidNims> {
    let config = ForestYaml::parse(text).unwrap_or_default();
    let components = config.components();
    let nims = || components.iter().filter(|component| component.kind == ComponentKind::Nim);

    for (name, spec) in settings.clone() {
        let Some(nim) = nims().find(|nim| nim.name == name) else {
            let known = Vec::from_iter(nims().map(|nim| nim.name)).join(", ");
            return Err(InvalidNims::Unknown(name, if known.is_empty() { "none".to_owned() } else { known }));
        };
        let scripts: Vec<_> =
            upstream_of(nim, &components).filter_map(|it| Path::new(it.file?).file_name()).collect();
        let shares_state = |(path, text): &(&str, &str)| {
            let mut code = text.lines().filter(|line| !line.trim_start().starts_with("--"));
            Path::new(path).file_name().is_some_and(|name| scripts.contains(&name))
                && code.any(|line| line.contains(SHARED_STATE_FUNCTION))
        };
        if let Some((path, _)) = files.iter().copied().find(shares_state).filter(|_| spec.count() > 1) {
            return Err(InvalidNims::SharedState(path.to_owned(), name));
        }
    }
    render(text, settings).map(drop)
}

/// Returns the components whose leaves can reach `nim`.
fn upstream_of<'a>(
    nim: &'a Component<'a>,
    all: &'a [Component<'a>],
) -> impl Iterator<Item = &'a Component<'a>> {
    let mut others: Vec<_> = all.iter().collect();
    let mut found = vec![nim];
    let mut visited = 0;
    while let Some(component) = found.get(visited).copied() {
        let feeds = |other: &mut &Component<'_>| {
            other.output.as_ref().is_some_and(|output| subjects_overlap(&component.input, output))
        };
        found.extend(others.extract_if(.., feeds));
        visited += 1;
    }
    found.into_iter().skip(1)
}

/// Returns the `text` of a forest.yaml as a node installs it for the `settings`.
///
/// # Errors
/// Fails if that would change anything but the nims.
pub(crate) fn render(text: &str, settings: &BTreeMap<String, NimSpec>) -> Result<String, InvalidNims> {
    if settings.is_empty() {
        return Ok(text.to_owned());
    }
    let parse = |text: &str| serde_saphyr::from_str::<Map<String, Value>>(text).ok();
    let (mut expected, config) = parse(text).zip(ForestYaml::parse(text)).ok_or(InvalidNims::Layout)?;

    let mut copies = Map::new();
    let mut relayed = Vec::new();
    for (name, configured) in config.nims.iter().flatten() {
        let spec = settings.get(name).cloned().unwrap_or_default();
        let nim = RelayedNim { name: name.clone(), subscribes: configured.subscribes.clone(), spec };
        for NimCopy { name: copy, input, output_prefix } in nim.copies() {
            let mut entry = expected["nims"][name].as_object().cloned().unwrap_or_default();
            entry.insert("subscribes".to_owned(), input.into());
            entry.insert("publishes".to_owned(), (output_prefix + &configured.publishes).into());
            copies.insert(copy, entry.into());
        }
        relayed.push(nim);
    }

    let mut rendered = edit::remove_section(text, "nims").ok_or(InvalidNims::Layout)?;
    for (key, value) in [("nims", json!(copies)), ("x-relayed-nims", json!(relayed))] {
        rendered.extend([key, ": ", &value.to_string(), "\n"]);
        expected.insert(key.to_owned(), value);
    }
    if parse(&rendered) == Some(expected) { Ok(rendered) } else { Err(InvalidNims::Layout) }
}
