//! The binaries and other artifacts that nodes fetch from the share, as listed in forest records.

use std::path::Path;

use forest_core::binary::{BinaryDownloadUrlAndDigest, ParseSha256Error, Sha256};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde::{Deserialize, Serialize};
use url::Url;

use super::engine_binary::read_binary;
use super::record::{self, ForestRegistryRecord};
use crate::config::EngineKind;
use crate::error::CliError;

/// The binaries on the share that a forest's nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBinariesOnShare {
    /// The CPU architecture as a compiler names it, such as `x86_64`.
    pub architecture: String,
    /// The forest-agent binary.
    pub agent: ShareArtifactRef,
    /// The kind of engine.
    pub engine_kind: EngineKind,
    /// The engine binary.
    pub engine: ShareArtifactRef,
    /// The nats-server binary for the witness, if the engine is not nats-server itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<ShareArtifactRef>,
}

/// A binary or engine file that is stored on the share for nodes to fetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareArtifactRef {
    /// The artifact's file name in the share's `bin/` directory.
    pub file: String,
    /// The artifact's SHA-256 digest, as 64 hexadecimal digits.
    pub sha256: String,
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

impl NodeBinariesOnShare {
    /// Returns each binary with its role: agent, engine or witness.
    pub fn with_roles(&self) -> impl Iterator<Item = (NodeBinaryKind, &ShareArtifactRef)> {
        let witness = self.witness.iter().map(|binary| (NodeBinaryKind::Witness, binary));
        [(NodeBinaryKind::Agent, &self.agent), (NodeBinaryKind::Engine(self.engine_kind), &self.engine)]
            .into_iter()
            .chain(witness)
    }

    /// Returns the binary that has this role, if there is one.
    #[must_use]
    pub fn by_role(&self, role: NodeBinaryKind) -> Option<&ShareArtifactRef> {
        self.with_roles().find(|(other, _)| *other == role).map(|(_, binary)| binary)
    }

    /// Replaces the binary that has this role.
    pub fn set(&mut self, role: NodeBinaryKind, binary: ShareArtifactRef) {
        match role {
            NodeBinaryKind::Agent => self.agent = binary,
            NodeBinaryKind::Engine(_) => self.engine = binary,
            NodeBinaryKind::Witness => self.witness = Some(binary),
        }
    }

    /// Returns the agent, engine and witness binaries.
    pub fn all(&self) -> impl Iterator<Item = &ShareArtifactRef> {
        [&self.agent, &self.engine].into_iter().chain(&self.witness)
    }
}

/// `None` means that no binaries are recorded.
impl record::ForestBinariesSpec for Option<NodeBinariesOnShare> {
    fn merge_on_resume(self, requested: &Self) -> Self {
        Self::or(self, requested.clone())
    }

    fn sanitize(self) -> Self {
        self.filter(|binaries| binaries.all().all(ShareArtifactRef::is_valid))
    }

    fn artifacts(&self) -> Vec<ShareArtifactRef> {
        self.iter().flat_map(NodeBinariesOnShare::all).cloned().collect()
    }

    fn engine_kind(&self) -> Option<EngineKind> {
        self.as_ref().map(|binaries| binaries.engine_kind)
    }

    fn architecture(&self) -> Option<&str> {
        self.as_ref().map(|binaries| binaries.architecture.as_str())
    }

    fn is_same_engine(&self, path: &Path) -> Result<bool, CliError> {
        let digest = Sha256::digest(read_binary(path)?).to_string();
        Ok(self.as_ref().is_some_and(|binaries| binaries.engine.sha256 == digest))
    }
}

impl ShareArtifactRef {
    /// Returns the `file://` URL and the digest with which an agent fetches the artifact from `dir` on its machine.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the recorded name or digest is invalid.
    pub fn to_download(&self, dir: &str) -> Result<BinaryDownloadUrlAndDigest, CliError> {
        let invalid = |cause: String| {
            CliError::new(Reason::LocalState, format!("invalid artifact record for {}: {cause}", self.file))
        };
        let url =
            Url::parse(&format!("file://{dir}/{}", self.file)).map_err(|err| invalid(err.to_string()))?;
        let sha256 = self
            .sha256
            .parse()
            .map_err(|err: ParseSha256Error| invalid(format!("invalid SHA-256 digest: {err}")))?;
        Ok(BinaryDownloadUrlAndDigest { url, sha256 })
    }

    /// Returns whether the artifact's file name is safe and its SHA-256 digest is well-formed.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        is_safe_file_name(&self.file) && self.sha256.parse::<Sha256>().is_ok()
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
pub fn unused_artifacts(registry: &Registry, files: &[ShareArtifactRef]) -> Vec<ShareArtifactRef> {
    let used: Vec<ShareArtifactRef> = ForestRegistryRecord::<Option<NodeBinariesOnShare>>::all(registry)
        .flat_map(|record| record.artifacts())
        .collect();
    files.iter().filter(|file| !used.iter().any(|artifact| artifact.file == file.file)).cloned().collect()
}

/// Returns the total number of nodes in all forests that use the share. Each holds one connection to the share.
#[must_use]
pub fn share_connection_count(registry: &Registry) -> usize {
    ForestRegistryRecord::<Option<NodeBinariesOnShare>>::all(registry)
        .map(|record| record.members.len())
        .sum()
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
