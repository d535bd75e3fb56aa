//! Determines the NATS server version of a binary: from `--version` for nats-server, and from the Go build info for
//! NimsForest.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::version::NatsVersion;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::config::EngineKind;
use crate::engine::binary::FileFingerprint;
use crate::fault::Fault;
use crate::signals::with_signals_unblocked;
use crate::supervisor::PreStartHook;

/// Timeout of running a server binary with `--version`, which takes milliseconds on a healthy host.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the line that a server binary prints for `--version`, in bytes.
const MAX_VERSION_LINE_BYTES: u64 = 200;

/// Cache of binary versions. An entry is valid until its file changes. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct BinaryVersionCache(Arc<Mutex<HashMap<PathBuf, CachedVersion>>>);

type CachedVersion = (FileFingerprint, Option<NatsVersion>);

impl BinaryVersionCache {
    /// Returns the version of `binary`, or `None` if it is missing or reports no version. This call blocks.
    ///
    /// # Errors
    /// Fails with `engine_not_executable` if `--version` times out, or if the file is open for writing.
    pub fn version_of(&self, binary: &Path, kind: EngineKind) -> Result<Option<NatsVersion>, Fault> {
        let Ok(metadata) = std::fs::metadata(binary) else { return Ok(None) };
        let fingerprint = FileFingerprint::from_metadata(&metadata);
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_fingerprint, version)) = cache.get(binary)
            && *cached_fingerprint == fingerprint
        {
            return Ok(*version);
        }
        let version = match kind {
            EngineKind::NatsServer => query_version(binary)?,
            // Do not run NimsForest, because its reaction to `--version` is unknown.
            EngineKind::Nimsforest => read_build_info_version(binary).unwrap_or_default(),
        };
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
    pub fn require_supported(&self, binary: &Path, kind: EngineKind) -> Result<Option<NatsVersion>, Fault> {
        let version = self.version_of(binary, kind)?;
        if let Some(version) = version {
            version.require_supported(binary.display())?;
        }
        Ok(version)
    }

    /// Returns a pre-start hook that refuses an unsupported nats-server. It is for servers that have no store.
    pub fn supported_version_hook(&self) -> PreStartHook {
        let versions = self.clone();
        PreStartHook::new(move |command| {
            versions.require_supported(&command.binary, EngineKind::NatsServer).map(drop)
        })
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

fn query_version(binary: &Path) -> Result<Option<NatsVersion>, Fault> {
    let mut command = Command::new(binary);
    command.arg("--version").env_clear().process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = match with_signals_unblocked(|| command.spawn()) {
        Ok(Ok(child)) => child,
        // The file may become executable a moment later. An unknown version would then let it pass the downgrade guard.
        Ok(Err(err)) if err.kind() == io::ErrorKind::ExecutableFileBusy => {
            let message =
                format!("cannot read the version of {}: the file is open for writing", binary.display());
            return Err(
                Fault::new(Reason::EngineNotExecutable, message).with_remedy("wait for the agent to retry")
            );
        }
        // Any other spawn failure is reported later, when the server is started.
        _ => return Ok(None),
    };
    let line = child
        .stdout
        .take()
        .map(|stdout| read_first_line(BufReader::new(stdout.take(MAX_VERSION_LINE_BYTES))));
    let line = line.map(|line| line.recv_timeout(VERSION_TIMEOUT));
    kill_group(&mut child);
    match line {
        Some(Ok(line)) => Ok(NatsVersion::from_version_output(&line)),
        Some(Err(mpsc::RecvTimeoutError::Timeout)) => {
            let message = format!(
                "`{} --version` timed out after {} s, so its compatibility with the store cannot be checked",
                binary.display(),
                VERSION_TIMEOUT.as_secs()
            );
            Err(Fault::new(Reason::EngineNotExecutable, message).with_remedy("wait for the agent to retry"))
        }
        _ => Ok(None),
    }
}

/// Reads the first line of a child's output on a separate thread, because pipe reads have no timeout. The thread ends
/// at the latest when the last writer closes the pipe.
fn read_first_line(mut reader: impl io::BufRead + Send + 'static) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Vec::new();
        let _ = reader.read_until(b'\n', &mut text);
        // Sending fails if the caller has timed out.
        let _ = sender.send(String::from_utf8_lossy(&text).into_owned());
    });
    receiver
}

/// Kills the child's whole process group, because it may have ignored `--version` and started a server.
fn kill_group(child: &mut Child) {
    if let Some(group) = Pid::from_raw(child.id().cast_signed()) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

fn read_build_info_version(binary: &Path) -> io::Result<Option<NatsVersion>> {
    NatsVersion::from_go_build_info(BufReader::new(File::open(binary)?))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn server_binary_that_is_open_for_writing_fails_the_version_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        forest_core::testing::write_script(&path, "#!/bin/sh\necho 'nats-server: v2.12.8'");
        let _writer = std::fs::OpenOptions::new().append(true).open(&path).unwrap();

        let fault = BinaryVersionCache::default().version_of(&path, EngineKind::NatsServer).unwrap_err();

        assert_eq!(fault.reason, Reason::EngineNotExecutable);
    }

    #[test]
    fn nats_version_of_a_binary_is_read_from_its_version_output_or_go_build_info() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let versions = BinaryVersionCache::default();
        let version_of_content = |content: &str, kind| {
            match kind {
                EngineKind::NatsServer => forest_core::testing::write_script(&path, content),
                // A NimsForest binary is only read, and its content has NUL bytes, which a script cannot have.
                EngineKind::Nimsforest => std::fs::write(&path, content).unwrap(),
            }
            versions.version_of(&path, kind).unwrap().map(|version| version.to_string())
        };
        let nats = EngineKind::NatsServer;
        assert_eq!(
            version_of_content("#!/bin/sh\necho 'nats-server: v2.12.8'", nats).as_deref(),
            Some("2.12.8")
        );
        assert_eq!(
            version_of_content("#!/bin/sh\necho 'nats-server: v2.15.1'; sleep 100", nats).as_deref(),
            Some("2.15.1")
        );
        assert_eq!(version_of_content("#!/bin/sh\nexit 1", nats), None);
        assert_eq!(version_of_content("not a binary", nats), None);
        let module = "x\0dep\tgithub.com/nats-io/nats-server/v2\tv2.12.3\th1:AB=\n";
        assert_eq!(version_of_content(module, EngineKind::Nimsforest).as_deref(), Some("2.12.3"));
        assert_eq!(
            version_of_content("x\tgithub.com/nats-io/nats-server/v2\t", EngineKind::Nimsforest),
            None
        );
        assert_eq!(versions.version_of(Path::new("/nowhere"), nats), Ok(None));
    }
}
