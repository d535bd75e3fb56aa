//! `morpheus export`: prints the spec of a forest, in the form that `morpheus apply` reads.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use forest_basics::binary::{EngineKind, Sha256};
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_basics::yaml::to_yaml;
use forest_core::keys::OperatorPublicKey;
use forest_core::rpc::ExportDeclarations;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;
use forest_core::spec::engine_files::EngineFiles;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::machines::context::OpenedForest;
use crate::observe::majority::DocumentReading;
use crate::observe::state::ObservedForest;
use crate::plan::declarations::remaining_nodes;
use crate::plan::members;
use crate::record::deployment;
use crate::sanitize;
use crate::share::earlier_files;
use crate::ui::progress::ProgressReporter;
use crate::ui::{CliCommandResult, CommandResult, Ui};

/// The directory next to an exported spec that holds NimsForest's files.
const FILES_DIR: &str = "files";

/// Arguments of `morpheus export`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus export grove > grove.yaml
  morpheus export grove --streams > grove.yaml
  morpheus export grove --dir grove
  morpheus export grove --dir previous --earlier 1
  morpheus export grove --json")]
pub struct ExportSpecArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Write the spec and NimsForest's files to this new or empty directory
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// With --dir: write the files of the deployment that is this many before the current one, up to 5
    #[arg(long, value_name = "N", requires = "dir", value_parser = value_parser!(u8).range(1..))]
    pub earlier: Option<u8>,
    /// Declare all existing streams, buckets and durable consumers as they are now, so that `apply` adopts them
    #[arg(long)]
    pub streams: bool,
}

impl ExportSpecArgs {
    pub(super) async fn run(&self, opened: OpenedForest, ui: &Ui) -> CommandResult {
        let registry = &opened.registry;
        let forest = opened.locate().await;
        let mut observed = ObservedForest::read(&forest, registry).await?;
        forest.provider.registry_client().keyring.require_unsealed(&observed.document)?;
        if let Some(note) = observed.reading.as_ref().and_then(DocumentReading::staleness_note) {
            ui.print_note(&note);
        }

        members::write_spec(&mut observed.document, &forest.nodes.machines);
        let mut spec = observed.document.spec.clone();
        if self.streams {
            let node = forest.select_working_node("read the streams").await?;
            let request =
                ExportDeclarations { spec: spec.into(), nodes: remaining_nodes(&observed.document) };
            spec = forest.call(&node, request, &mut ProgressReporter::silent()).await?;
        }

        spec.operators = name_operators(&observed.document);
        // A node can also be upgraded through its own agent, which cannot sign the spec.
        if spec.engine.kind == Some(EngineKind::NatsServer) {
            let running = observed.server_versions().pop_last();
            spec.engine.version =
                running.or(spec.engine.version).or_else(|| registry.engine_version(&spec.name));
        }

        spec.engine.binary = deployment::pinned_engine_url(&observed.document);
        spec.engine.env = observed.document.engine_variables().map(|(name, _)| name.clone()).collect();
        let files = &match self.earlier {
            Some(steps) => {
                earlier_files::read(&forest.provider.registry_client().storage, &observed.document, steps)?.1
            }
            None => observed.document.engine_files.clone(),
        };
        spec.engine.nims = files.nims();
        if self.dir.is_some() {
            spec.engine.files = files.iter().map(|(path, _)| Path::new(FILES_DIR).join(path)).collect();
        }

        let text = format_spec(&spec)?;
        let output = match &self.dir {
            Some(dir) => write_export(dir, spec.name.as_str(), &text, files)?,
            None => text + &list_as_comments(&observed.document),
        };
        Ok(CliCommandResult::new(&spec, output.trim_end()).verbatim())
    }
}

/// Returns `spec` as YAML without any character that printing would replace.
fn format_spec(spec: &ForestSpec) -> Result<String, CliError> {
    let text = to_yaml(spec).map_err(|err| {
        let message = format!("failed to write the spec as YAML: {err}");
        CliError::new(Reason::ConfigInvalid, message).with_next("use --json")
    })?;
    // A value with such a character is in double quotes, where YAML has the escapes of JSON.
    Ok(sanitize::json(&text).into_owned())
}

/// Returns the operators' keys under the names that the stored spec gives them, or else under a part of the key. A sole
/// operator is listed only if the spec has a list.
fn name_operators(
    ForestDocument { operators, spec, .. }: &ForestDocument,
) -> BTreeMap<String, OperatorPublicKey> {
    if operators.len() <= 1 && spec.operators.is_empty() {
        return BTreeMap::new();
    }

    let name = |key: OperatorPublicKey| {
        let stored = spec.operators.iter().find(|(_, listed)| **listed == key);
        let generated = || format!("operator-{:.8}", key.to_string().to_lowercase());
        (stored.map_or_else(generated, |(name, _)| name.clone()), key)
    };
    operators.iter().cloned().map(name).collect()
}

/// Writes the text of the `spec` and the `files` to `dir`, and returns the output for people.
fn write_export(dir: &Path, forest: &str, spec: &str, files: &EngineFiles) -> Result<String, CliError> {
    // The directory of an earlier export may hold edits that have not been applied.
    let has_entries = match dir.read_dir() {
        Ok(mut entries) => entries.next().is_some(),
        Err(err) if err.kind() == ErrorKind::NotFound => false,
        Err(err) => return Err(CliError::local_io("list", dir, &err)),
    };
    if has_entries {
        let message = format!("{} is not empty", dir.display());
        return Err(CliError::usage(message).with_next("pass a new directory with --dir"));
    }
    let spec_path = dir.join(format!("{forest}.yaml"));
    let files = files.iter().map(|(path, text)| (dir.join(FILES_DIR).join(path), text));
    for (path, text) in files.chain([(spec_path.clone(), spec)]) {
        atomic_file::replace_in_private_dir(&path, text)?;
    }
    Ok(format!("exported forest {forest} to {}", spec_path.display()))
}

/// Returns YAML comments with the digest and the path of each file, and with the earlier deployments.
fn list_as_comments(document: &ForestDocument) -> String {
    let ForestDocument { forest, engine_files: files, file_history, .. } = document;
    if files.is_empty() {
        return String::new();
    }
    let mut lines =
        vec![format!("# The forest keeps these files, which `morpheus export {forest} --dir DIR` writes:")];
    lines.extend(files.iter().map(|(path, text)| format!("#   {}  {path}", Sha256::digest(text))));
    for (number, earlier) in (1..).zip(&file_history.deployments) {
        lines.push(format!(
            "# With --earlier {number}, it writes those that ran until {}.",
            rfc3339(earlier.replaced_at)
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn printed_spec_is_read_again_with_the_same_descriptions_and_metadata() {
        let odd = [
            "one\ntwo\n\n",
            "a\tb\r\n",
            " padded ",
            "a: b # c",
            "\u{1b}[31mred",
            "שלום\u{200f}",
            "a\u{2028}b\u{85}",
        ];
        let typed = ["null", "~", "True", "no", "007", "1e3", "0x1F", ".inf", "-", "*a", "'\"\\"];
        for text in odd.into_iter().chain(typed) {
            let metadata = json!({"a.b/c": text, "empty": "", "long": "x".repeat(5000)});
            let stored =
                json!({"name": "grove", "streams": {"A": {"description": text, "metadata": metadata}}});
            let spec: ForestSpec = serde_json::from_value(stored).unwrap();

            let yaml = format_spec(&spec).unwrap();

            assert_eq!(ForestSpec::parse(&sanitize::text(yaml.trim_end())), Ok(spec), "{text:?}");
        }
    }
}
