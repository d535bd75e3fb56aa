//! The binaries and other artifacts that nodes fetch, as the signed document names them.

use std::path::Path;

use forest_basics::binary::{BinaryDownloadUrlAndDigest, Sha256};
use forest_basics::binary_location::{BinaryLocation, BinaryUrl};
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use url::Url;

use crate::args::{NodeBinaryAndMachineArgs, engine_option};
use crate::config::EngineKind;
use crate::error::CliError;
use crate::record::ForestRecord;

/// The key that lists the files which a forest's nodes use or may roll back to, so that no other forest deletes them.
pub(super) const ARTIFACTS_KEY: &str = "artifacts";

/// The binaries that a forest's nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBinaries {
    /// The CPU architecture as a compiler names it, such as `x86_64`.
    pub architecture: String,
    /// The forest-agent binary.
    pub agent: ShareArtifactRef,
    /// The kind of engine.
    pub engine_kind: EngineKind,
    /// The engine binary.
    pub engine: ShareArtifactRef,
    /// The URL from which morpheus downloaded the engine, or `None` if it was a file. Nodes never contact it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_url: Option<Url>,
    /// The nats-server binary for the witness, if the engine is not nats-server itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<ShareArtifactRef>,
}

/// A binary that is staged for nodes to fetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareArtifactRef {
    /// The artifact's file name in the cache and in the nodes' staging area.
    pub file: String,
    /// The artifact's SHA-256 digest.
    pub sha256: Sha256,
}

/// What a binary runs as on a node: agent, engine or witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeBinaryKind {
    /// The `forest-agent` binary.
    Agent,
    /// The binary that provides the NATS server.
    Engine(EngineKind),
    /// The nats-server for the witness of a NimsForest forest.
    Witness,
}

impl NodeBinaries {
    /// Returns each binary with its role: agent, engine or witness.
    pub fn with_roles(&self) -> impl Iterator<Item = (NodeBinaryKind, &ShareArtifactRef)> {
        let witness = self.witness.iter().map(|binary| (NodeBinaryKind::Witness, binary));
        [(NodeBinaryKind::Agent, &self.agent), (NodeBinaryKind::Engine(self.engine_kind), &self.engine)]
            .into_iter()
            .chain(witness)
    }

    /// Replaces the binary that has this role.
    pub fn set(&mut self, role: NodeBinaryKind, binary: ShareArtifactRef) {
        match role {
            NodeBinaryKind::Agent => self.agent = binary,
            NodeBinaryKind::Engine(_) => {
                if self.engine != binary {
                    self.engine_url = None;
                }
                self.engine = binary;
            }
            NodeBinaryKind::Witness => self.witness = Some(binary),
        }
    }

    /// Returns the engine's URL with the digest that it had, or `None` if the engine was a file.
    pub(crate) fn pinned_engine_url(&self) -> Option<BinaryLocation> {
        let url = self.engine_url.clone()?;
        Some(BinaryLocation::Url(BinaryUrl { url, sha256: Some(self.engine.sha256) }))
    }

    /// Returns whether `location` is the URL from which the engine came, and asks for no other digest. Except in
    /// `upgrade`, it then stands for the stored copy, whatever the URL serves by now.
    pub(crate) fn has_engine_from(&self, location: &BinaryLocation) -> bool {
        let BinaryLocation::Url(source) = location else { return false };
        self.engine_url.as_ref() == Some(&source.url)
            && source.sha256.is_none_or(|digest| digest == self.engine.sha256)
    }

    /// Returns the agent, engine and witness binaries.
    pub fn all(&self) -> impl Iterator<Item = &ShareArtifactRef> {
        [&self.agent, &self.engine].into_iter().chain(&self.witness)
    }
}

impl NodeBinaryKind {
    /// Returns the program's name, which starts the name of its artifact.
    pub(crate) fn program_name(self) -> &'static str {
        match self {
            Self::Agent => "forest-agent",
            Self::Engine(EngineKind::NatsServer) | Self::Witness => "nats-server",
            Self::Engine(EngineKind::Nimsforest) => "forest",
        }
    }

    /// Returns the option that names a binary for this role.
    pub(crate) fn cli_option(self) -> &'static str {
        match self {
            Self::Agent => "--agent-binary",
            Self::Engine(kind) => engine_option(kind),
            Self::Witness => "--standby-binary",
        }
    }

    /// Returns the file or URL that the command line names for this role.
    pub(crate) fn named_in(self, args: &NodeBinaryAndMachineArgs) -> Option<BinaryLocation> {
        match self {
            Self::Agent => args.agent_binary.clone().map(BinaryLocation::File),
            Self::Engine(EngineKind::NatsServer) => args.engine_binary.clone().map(BinaryLocation::File),
            Self::Engine(EngineKind::Nimsforest) => args.forest_binary.clone(),
            Self::Witness => args.standby_binary.clone().map(BinaryLocation::File),
        }
    }
}

impl ShareArtifactRef {
    /// Returns whether `bytes` have the artifact's digest.
    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        Sha256::digest(bytes) == self.sha256
    }

    /// Returns whether the file at `path` is readable and has the artifact's digest.
    pub(crate) fn matches_file(&self, path: &Path) -> bool {
        let digest = std::fs::File::open(path).and_then(Sha256::digest_reader);
        digest.is_ok_and(|digest| digest == self.sha256)
    }

    /// Returns the `file://` URL and the digest with which an agent fetches the artifact from `dir` on its machine.
    ///
    /// # Errors
    /// Returns a [`CliError`] if `dir` is not an absolute path.
    pub fn to_download(&self, dir: &str) -> Result<BinaryDownloadUrlAndDigest, CliError> {
        let url = Url::from_file_path(Path::new(dir).join(&self.file)).map_err(|()| {
            let message = format!("invalid artifact record for {}: {dir} is not an absolute path", self.file);
            CliError::new(Reason::LocalState, message)
        })?;
        Ok(BinaryDownloadUrlAndDigest { url, sha256: self.sha256 })
    }
}

/// Returns whether `text` is a safe file name, which cannot escape its directory or be interpreted as an option or as
/// shell syntax.
#[must_use]
pub fn is_safe_file_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.bytes().all(is_plain) && text.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// Returns the artifacts among `files` that no forest in the registry uses.
#[must_use]
pub fn unused_artifacts(registry: &Registry, files: &[String]) -> Vec<String> {
    let used: Vec<String> =
        ForestRecord::all(registry).flat_map(|record| listed_artifacts(registry, &record.id)).collect();
    files.iter().filter(|file| !used.contains(file)).cloned().collect()
}

/// Returns the total number of nodes in all forests that use the share. Each holds one connection to the share.
#[must_use]
pub fn share_connection_count(registry: &Registry) -> usize {
    ForestRecord::all(registry).map(|record| record.members.len()).sum()
}

/// Returns the names of the files that the registry lists as used by `forest`. They are safe as part of a path.
pub fn listed_artifacts(registry: &Registry, forest: &ForestId) -> Vec<String> {
    let listed = registry.forest(forest).and_then(|stored| stored.get(ARTIFACTS_KEY)?.as_array());
    let names = listed.into_iter().flatten().filter_map(Value::as_str);
    names.filter(|name| is_safe_file_name(name)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn artifact_file_names_with_paths_leading_dashes_or_shell_syntax_are_rejected() {
        for name in ["forest-agent-x86_64-0a", "a", "nats-server.1"] {
            assert!(is_safe_file_name(name), "{name}");
        }
        for name in
            ["", ".", "..", "../x", "a/b", "a b", "a;reboot", "$(id)", "a\n", "a'b", "ä", ".hidden", "-rf"]
        {
            assert!(!is_safe_file_name(name), "{name}");
        }
    }
}
