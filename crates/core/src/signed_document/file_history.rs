//! The history of NimsForest's files.
//!
//! The files of each earlier deployment are in one file on the share, encrypted with a key of its own. That key is among the
//! document's secrets, so whoever can read the current files can read the earlier ones, even an operator who joined later.

use forest_basics::binary::Sha256;
use forest_basics::id::ForestId;
use forest_basics::secret::{self, Secret};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::RECORD_DIR;
use crate::keys::seal::{self, UnsealingKey};
use crate::spec::engine_files::EngineFiles;

/// Number of earlier deployments that are kept.
const KEPT_DEPLOYMENTS: usize = 5;
/// Number of replaced versions of single files that are recognized. Each takes 20 bytes of the document.
const MAX_FINGERPRINTS: usize = 1000;

/// The deployments that have worked, and that a later one has replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileHistory {
    /// The last of them, the newest first.
    pub deployments: Vec<EarlierDeployment>,
    /// The fingerprints of the replaced files, the newest first.
    replaced_files: Vec<String>,
}

/// The reference to the files of an earlier deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierDeployment {
    /// The time at which the next deployment succeeded.
    pub replaced_at: Timestamp,
    /// The random end of the name of its file.
    id: u32,
    /// The digest of the files. It proves that the operator has deployed them, which the encryption does not.
    sha256: String,
    #[serde(with = "secret::exposed")]
    key: Secret,
}

impl UnsealingKey for EarlierDeployment {
    fn age_identity(&self) -> Option<Secret> {
        Some(self.key.clone())
    }
}

impl EarlierDeployment {
    /// Returns the reference to `files`, and the content of their file on the share.
    #[must_use]
    pub fn seal(files: &EngineFiles, replaced_at: Timestamp) -> Option<(Self, Vec<u8>)> {
        let (key, content) = seal::seal_to_new_key(json!(files).to_string().as_bytes())?;
        Some((Self { replaced_at, id: rand::random(), sha256: digest(files), key }, content))
    }

    /// Returns the files, or `None` if `content` is not what [`Self::seal`] has returned.
    #[must_use]
    pub fn unseal(&self, content: &[u8]) -> Option<EngineFiles> {
        let files = serde_json::from_slice(&seal::unseal_bytes(content, self)?).ok()?;
        (digest(&files) == self.sha256).then_some(files)
    }

    /// Returns the path of its file, relative to the registry's directory.
    #[must_use]
    pub fn path(&self, forest: &ForestId) -> String {
        format!("{}{:08x}", Self::path_prefix(forest), self.id)
    }

    /// Returns the start of all those paths of a forest.
    #[must_use]
    pub fn path_prefix(forest: &ForestId) -> String {
        format!("{RECORD_DIR}/{forest}.deployment.")
    }
}

impl FileHistory {
    /// Records that `current` has replaced `previous`, to which `reference` refers.
    pub fn record(&mut self, reference: EarlierDeployment, previous: &EngineFiles, current: &EngineFiles) {
        let repeated = [reference.sha256.clone(), digest(current)];
        self.deployments.retain(|earlier| !repeated.contains(&earlier.sha256));
        self.deployments.insert(0, reference);
        self.deployments.truncate(KEPT_DEPLOYMENTS);

        let [previous, current] = [previous, current]
            .map(|files| files.iter().map(|(path, text)| fingerprint(path, text)).collect::<Vec<_>>());
        self.replaced_files.retain(|known| !previous.contains(known));
        self.replaced_files.splice(0..0, previous);
        self.replaced_files.retain(|known| !current.contains(known));
        self.replaced_files.truncate(MAX_FINGERPRINTS);
    }

    /// Returns the paths of the `wanted` files that would replace a `current` one with an earlier version.
    #[must_use]
    pub fn outdated_files<'a>(&self, current: &EngineFiles, wanted: &'a EngineFiles) -> Vec<&'a str> {
        let is_outdated = |(path, text): &(&str, &str)| {
            let version = fingerprint(path, text);
            let is_changed = match current.get(path) {
                Some(text) => fingerprint(path, text) != version,
                // All paths change when a deployment first refers to a file in a directory above them.
                None => wanted.forest_yaml() == Some(*path),
            };
            is_changed && self.replaced_files.contains(&version)
        };
        wanted.iter().filter(is_outdated).map(|(path, _)| path).collect()
    }
}

fn digest(files: &EngineFiles) -> String {
    Sha256::digest(json!(files).to_string()).to_string()
}

/// Identifies a version of a file, whichever line endings a checkout or an editor has given it.
fn fingerprint(path: &str, text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}').trim_end().replace("\r\n", "\n");
    Sha256::digest(format!("{path}\n{text}")).hex_prefix(8)
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;

    fn files(script: &str) -> EngineFiles {
        serde_json::from_value(json!({"forest.yaml": "trees: {}", "a.lua": script})).unwrap()
    }

    /// Returns the history after the `scripts` were deployed in their order.
    fn history_of(scripts: &[&str]) -> FileHistory {
        let mut history = FileHistory::default();
        for pair in scripts.windows(2) {
            let (reference, _) = EarlierDeployment::seal(&files(pair[0]), Timestamp::UNIX_EPOCH).unwrap();
            history.record(reference, &files(pair[0]), &files(pair[1]));
        }
        history
    }

    #[test]
    fn only_a_replaced_version_is_outdated_however_old_it_is() {
        let history = history_of(&["a\nb\n", "2", "3", "4", "5", "6", "7", "8"]);

        for (script, is_outdated) in
            [("a\nb\n", true), ("a\r\nb", true), ("7", true), ("8", false), ("9", false)]
        {
            let wanted = files(script);
            let expected = if is_outdated { vec!["a.lua"] } else { Vec::new() };
            assert_eq!(history.outdated_files(&files("8"), &wanted), expected, "{script:?}");
        }
        assert_eq!(history.deployments.len(), KEPT_DEPLOYMENTS);
    }

    #[test]
    fn return_to_earlier_files_makes_the_newer_ones_the_previous_deployment() {
        let history = history_of(&["1", "2", "3", "2"]);

        let digests: Vec<_> = history.deployments.iter().map(|earlier| earlier.sha256.clone()).collect();
        assert_eq!(digests, ["3", "1"].map(|script| digest(&files(script))));
        assert_eq!(history.outdated_files(&files("2"), &files("3")), ["a.lua"]);
    }

    #[test]
    fn forest_yaml_is_outdated_even_if_the_current_files_have_other_paths() {
        let moved = serde_json::from_value(json!({"config/forest.yaml": "nims: {}", "a.lua": "1"})).unwrap();
        let (reference, _) = EarlierDeployment::seal(&files("1"), Timestamp::UNIX_EPOCH).unwrap();
        let mut history = FileHistory::default();
        history.record(reference, &files("1"), &moved);

        assert_eq!(history.outdated_files(&moved, &files("1")), ["forest.yaml"]);
    }

    #[test]
    fn sample_history_is_understood() {
        let history: FileHistory = parse_losslessly(&read_sample("0.3/share/file-history.json"));

        assert_eq!(
            history.deployments[0].path(&"grove".parse().unwrap()),
            "secrets/grove.deployment.000000ff"
        );
        assert_eq!(history.deployments[0].sha256, digest(&files("1")));
        assert_eq!(history.outdated_files(&files("2"), &files("1")), ["a.lua"]);
    }

    #[test]
    fn sealed_files_open_only_with_their_own_reference() {
        let seal = |script| EarlierDeployment::seal(&files(script), Timestamp::UNIX_EPOCH).unwrap();
        let (reference, content) = seal("canary");

        assert!(!String::from_utf8_lossy(&content).contains("canary"));
        assert_eq!(reference.unseal(&content), Some(files("canary")));
        assert_eq!(reference.unseal(&seal("canary").1), None);
        assert_eq!(EarlierDeployment { sha256: digest(&files("other")), ..reference }.unseal(&content), None);
    }
}
