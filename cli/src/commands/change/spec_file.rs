//! Names the edits that a spec file needs after a command other than `apply` has changed its forest.
//!
//! The file may be on another computer, so the signed document records the little that must be known about it. An export
//! is no substitute for the edits, because it has none of the file's comments and paths.

use forest_basics::binary_location::BinaryLocation;
use forest_basics::sanitize;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::SpecDifference;

use crate::config::SpecSource;
use crate::record::deployment::{self, SignedBinaries, SpecFileName, SpecFileOmissions};

/// The keys that other commands change, and for which `apply` keeps the forest's value if the file leaves them out.
const OPTIONAL_KEYS: [&str; 11] = [
    "nodes",
    "machines",
    "operators",
    "monitoring_from",
    "clients.from",
    "engine.binary",
    "engine.env",
    "engine.version",
    "hetzner.server_type",
    "hetzner.locations",
    "hetzner.ssh_keys",
];

/// One change to a spec file.
struct FileEdit {
    /// The dotted key that it concerns.
    key: String,
    instruction: String,
}

impl FileEdit {
    fn new(key: &str, instruction: String) -> Self {
        Self { key: key.to_owned(), instruction }
    }

    fn set(key: &str, value: impl std::fmt::Display) -> Self {
        Self::new(key, format!("set {key} to {value}"))
    }
}

/// Records in `document` that it was applied from `source`, a file called `name`.
pub(super) fn record(document: &mut ForestDocument, name: &str, source: &SpecSource) {
    let omitted = OPTIONAL_KEYS.into_iter().filter(|key| !source.has_key(key)).map(str::to_owned).collect();
    deployment::set(document, &SpecFileName(Some(name.to_owned())));
    deployment::set(document, &SpecFileOmissions(omitted));
}

/// Returns how to update the file from which the forest was applied, if there is one and `document` differs from the
/// `previous` one in what that file states.
pub(crate) fn spec_file_advice(previous: &ForestDocument, document: &ForestDocument) -> Option<String> {
    let file = sanitize::line(&deployment::section::<SpecFileName>(document).ok()?.0?);
    let SpecFileOmissions(omitted) = deployment::section(document).ok()?;

    let mut edits = spec_edits(previous, document);
    edits.extend(operator_edits(previous, document));
    edits.extend(binary_edit(previous, document));
    // `apply` keeps the variables that the file does not list, so only a removal matters.
    for (name, _) in previous.engine_variables().filter(|(name, _)| !document.has_engine_variable(name)) {
        edits.push(FileEdit::new("engine.env", format!("remove {name} from engine.env")));
    }

    edits.retain(|edit| !omitted.contains(&edit.key));
    if edits.is_empty() {
        return None;
    }

    let instructions: Vec<_> = edits.iter().map(|edit| sanitize::line(&edit.instruction)).collect();
    Some(format!("Before you next apply {file}, {}.", instructions.join(", and ")))
}

fn spec_edits(previous: &ForestDocument, document: &ForestDocument) -> Vec<FileEdit> {
    let mut edits = Vec::new();

    // A file may have `nodes` beside `machines`, which the stored spec never has.
    if let Some(count) = document.spec.node_count()
        && previous.spec.node_count() != Some(count)
    {
        edits.push(FileEdit::set("nodes", count));
    }

    for SpecDifference { key, after, .. } in previous.spec.differences(&document.spec) {
        // The value of a new account includes its keys.
        let is_included = edits.iter().any(|edit| key.starts_with(&format!("{}.", edit.key)));
        if key == "nodes" || is_included {
            continue;
        }

        // JSON is valid YAML, and fits on one line.
        edits.push(match after {
            Some(value) => FileEdit::set(&key, value),
            None => FileEdit::new(&key, format!("remove {key}")),
        });
    }
    edits
}

fn operator_edits(previous: &ForestDocument, document: &ForestDocument) -> Vec<FileEdit> {
    let mut edits = Vec::new();
    for key in document.operators.iter().filter(|key| !previous.operators.contains(key)) {
        edits.push(FileEdit::new("operators", format!("add {key} to operators")));
    }
    for key in previous.operators.iter().filter(|key| !document.operators.contains(key)) {
        edits.push(FileEdit::new("operators", format!("remove {key} from operators")));
    }
    edits
}

fn binary_edit(previous: &ForestDocument, document: &ForestDocument) -> Option<FileEdit> {
    let before = deployment::section::<SignedBinaries>(previous).ok()??;
    let after = deployment::section::<SignedBinaries>(document).ok()??;
    let url = after.pinned_engine_url();
    if after.engine.sha256 == before.engine.sha256 && url == before.pinned_engine_url() {
        return None;
    }

    Some(match url {
        Some(BinaryLocation::Url(url)) => FileEdit::set("engine.binary", url),
        _ => FileEdit::set("engine.binary", "the path of the new binary or remove it"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::load_spec;
    use crate::plan::tests::model::{ModelForest, spec};

    /// Returns the advice for a file with the keys `applied`, once the forest has the keys `changed`.
    fn advice(applied: &str, changed: &str) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("name: grove\n{applied}")).unwrap();
        let (stored, source) = load_spec(file.path()).unwrap();

        let mut previous = ModelForest::of(1).document;
        previous.spec = stored;
        record(&mut previous, "grove.yaml", &source);
        let mut document = previous.clone();
        document.spec = spec(changed);
        spec_file_advice(&previous, &document)
    }

    #[test]
    fn advice_names_each_key_with_its_new_value() {
        for (applied, changed, edits) in [
            ("machines: [a]", "machines: [a, b]", r#"set machines to ["a","b"]"#),
            (
                "nodes: 1\nmachines: [a]",
                "machines: [a, b]",
                r#"set nodes to 2, and set machines to ["a","b"]"#,
            ),
            ("", "users: { app: { unrestricted: true } }", r#"set users.app to {"unrestricted":true}"#),
            ("users: { app: { unrestricted: true } }", "", "remove users.app"),
        ] {
            assert_eq!(advice(applied, changed), Some(format!("Before you next apply grove.yaml, {edits}.")));
        }
    }

    #[test]
    fn file_that_leaves_the_value_to_the_forest_needs_no_edit() {
        assert_eq!(advice("", "nodes: 3\nengine: { version: 2.15.1 }"), None);
    }
}
