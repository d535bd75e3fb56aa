//! The binaries and other artifacts that nodes fetch from the share, as listed in forest records.

use forest_core::program::{Download, NotSha256, Sha256};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde::{Deserialize, Serialize};
use url::Url;

use super::record::{self, Plan};
use crate::config::EngineKind;
use crate::failure::Failure;

/// The binaries on the share that a forest's nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Programs {
    /// The CPU architecture as a compiler names it, such as `x86_64`.
    pub architecture: String,
    /// The forest-agent binary.
    pub agent: Shelved,
    /// The kind of engine.
    pub engine_kind: EngineKind,
    /// The engine binary.
    pub engine: Shelved,
    /// The nats-server binary for the witness, if the engine is not nats-server itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<Shelved>,
}

/// An artifact on the share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shelved {
    /// The file name in `bin/`.
    pub file: String,
    /// The SHA-256 digest, as 64 hexadecimal digits.
    pub sha256: String,
}

impl Programs {
    /// Returns the agent, engine and witness binaries.
    pub fn all(&self) -> impl Iterator<Item = &Shelved> {
        [&self.agent, &self.engine].into_iter().chain(&self.witness)
    }
}

/// `None` means that no binaries are recorded.
impl record::Programs for Option<Programs> {
    fn or(self, wished: &Self) -> Self {
        Self::or(self, wished.clone())
    }

    fn sound(self) -> Self {
        self.filter(|programs| programs.all().all(Shelved::is_sound))
    }

    fn files(&self) -> Vec<Shelved> {
        self.iter().flat_map(Programs::all).cloned().collect()
    }

    fn engine(&self) -> Option<EngineKind> {
        self.as_ref().map(|programs| programs.engine_kind)
    }
}

impl Shelved {
    /// Returns the `file://` URL and the digest with which an agent fetches the artifact from `dir` on its machine.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the recorded name or digest is invalid.
    pub fn lying_in(&self, dir: &str) -> Result<Download, Failure> {
        let damaged = |why: String| Failure::new(Reason::LocalState, format!("invalid artifact record for {}: {why}", self.file));
        let url =
            Url::parse(&format!("file://{dir}/{}", self.file)).map_err(|err| damaged(err.to_string()))?;
        let sha256 = self.sha256.parse().map_err(|err: NotSha256| damaged(format!("its digest {err}")))?;
        Ok(Download { url, sha256 })
    }

    /// Returns whether the file name is safe and the digest is well-formed.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        is_name(&self.file) && self.sha256.parse::<Sha256>().is_ok()
    }
}

/// Returns whether `text` is a safe file name, which cannot escape its directory or be interpreted as an option or as
/// shell syntax.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.bytes().all(is_plain) && text.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// Returns those of `files` that no forest in the registry uses.
#[must_use]
pub fn unused(registry: &Registry, files: &[Shelved]) -> Vec<Shelved> {
    let used: Vec<Shelved> = Plan::<Option<Programs>>::all(registry).flat_map(|plan| plan.files()).collect();
    files.iter().filter(|file| !used.iter().any(|used| used.file == file.file)).cloned().collect()
}

/// Returns the total number of nodes in all forests that use the share. Each holds one connection to it.
#[must_use]
pub fn connections(registry: &Registry) -> usize {
    Plan::<Option<Programs>>::all(registry).map(|plan| plan.members.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_with_paths_options_or_shell_syntax_are_rejected() {
        for name in ["forest-agent-x86_64-0a", "a", "nats-server.1"] {
            assert!(is_name(name), "{name}");
        }
        for name in
            ["", ".", "..", "../x", "a/b", "a b", "a;reboot", "$(id)", "a\n", "a'b", "ä", ".hidden", "-rf"]
        {
            assert!(!is_name(name), "{name}");
        }
    }
}
