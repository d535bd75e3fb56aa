//! Caches the NATS server version of each binary, and detects a binary that has been replaced.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::version::NatsVersion;
use forest_host::atomic_file::{FileIdentity, file_identity};
use parking_lot::Mutex;

use crate::servers::engine::Engine;

/// Cache of binary versions. An entry is valid until its file changes. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct BinaryVersionCache(Arc<Mutex<HashMap<PathBuf, CachedVersion>>>);

type CachedVersion = (FileIdentity, Option<NatsVersion>);

impl BinaryVersionCache {
    /// Returns the version of `binary`, which contains `program`. Returns `None` if the file is missing or reports no
    /// version. This call blocks.
    ///
    /// # Errors
    /// Fails with `engine_not_executable` if `--version` times out, or if the file is open for writing.
    pub fn version_of(&self, binary: &Path, program: &dyn Engine) -> Result<Option<NatsVersion>, Fault> {
        let Some(fingerprint) = file_identity(binary) else { return Ok(None) };
        let mut cache = self.0.lock();
        if let Some((cached_fingerprint, version)) = cache.get(binary)
            && *cached_fingerprint == fingerprint
        {
            return Ok(*version);
        }
        let version = program.read_version(binary)?;
        // Do not cache the version of a script, because the binary that it runs can change.
        if !is_script(binary) {
            cache.insert(binary.to_owned(), (fingerprint, version));
        }
        Ok(version)
    }

    /// Returns the version of `binary` like [`Self::version_of`], and checks that it is supported. An unknown version
    /// passes.
    ///
    /// # Errors
    /// Fails with `engine_unsupported` if the version is too old, and with the errors of [`Self::version_of`].
    pub fn require_supported(
        &self,
        binary: &Path,
        program: &dyn Engine,
    ) -> Result<Option<NatsVersion>, Fault> {
        let version = self.version_of(binary, program)?;
        if let Some(version) = version {
            version.require_supported(binary.display())?;
        }
        Ok(version)
    }
}

/// Returns whether the process `pid` runs a different file than the one now at `binary`. Returns `false` for a script,
/// because the binary that it runs is unknown.
pub fn runs_different_binary(pid: u32, binary: &Path) -> bool {
    let running = std::fs::read_link(format!("/proc/{pid}/exe"));
    let installed = binary.canonicalize();
    // The kernel appends "(deleted)" to the path of a replaced file, so the paths differ.
    matches!((running, installed), (Ok(running), Ok(installed)) if running != installed) && !is_script(binary)
}

fn is_script(binary: &Path) -> bool {
    let mut head = [0; 2];
    File::open(binary).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == *b"#!"
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;

    use super::*;
    use crate::servers::engine::nats_server::NatsServerEngine;
    use crate::servers::engine::nimsforest::NimsforestEngine;

    #[test]
    fn server_binary_that_is_open_for_writing_fails_the_version_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        forest_basics::testing::write_script(&path, "#!/bin/sh\necho 'nats-server: v2.12.8'");
        let _writer = std::fs::OpenOptions::new().append(true).open(&path).unwrap();

        let fault = BinaryVersionCache::default().version_of(&path, &NatsServerEngine).unwrap_err();

        assert_eq!(fault.reason, Reason::EngineNotExecutable);
    }

    #[test]
    fn nats_version_of_a_binary_is_read_from_its_version_output_or_go_build_info() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let versions = BinaryVersionCache::default();
        let version_at_path = |program: &dyn Engine| {
            versions.version_of(&path, program).unwrap().map(|version| version.to_string())
        };
        let server_version = |script: &str| {
            forest_basics::testing::write_script(&path, script);
            version_at_path(&NatsServerEngine)
        };
        // A NimsForest binary is only read, and its content has NUL bytes, which a script cannot have.
        let embedded_version = |content: &str| {
            std::fs::write(&path, content).unwrap();
            version_at_path(&NimsforestEngine)
        };
        assert_eq!(server_version("#!/bin/sh\necho 'nats-server: v2.12.8'").as_deref(), Some("2.12.8"));
        assert_eq!(
            server_version("#!/bin/sh\necho 'nats-server: v2.15.1'; sleep 100").as_deref(),
            Some("2.15.1")
        );
        assert_eq!(server_version("#!/bin/sh\nexit 1"), None);
        assert_eq!(server_version("not a binary"), None);
        let module = "x\0dep\tgithub.com/nats-io/nats-server/v2\tv2.12.3\th1:AB=\n";
        assert_eq!(embedded_version(module).as_deref(), Some("2.12.3"));
        assert_eq!(embedded_version("x\tgithub.com/nats-io/nats-server/v2\t"), None);
        assert_eq!(versions.version_of(Path::new("/nowhere"), &NatsServerEngine), Ok(None));
    }
}
