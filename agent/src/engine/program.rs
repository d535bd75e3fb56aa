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
use forest_core::version::Version;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::child::Gate;
use crate::engine::binary::Identity;
use crate::fault::Fault;
use crate::settings::EngineKind;
use crate::signals::unblocked;

/// Timeout of `--version`, which takes milliseconds on a healthy host.
const ANSWER: Duration = Duration::from_secs(5);
/// Maximum length of the version line, in bytes.
const LINE: u64 = 200;

/// Cache of binary versions. An entry is valid until its file changes. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct Versions(Arc<Mutex<HashMap<PathBuf, Known>>>);

type Known = (Identity, Option<Version>);

impl Versions {
    /// Returns the version of `binary`, or `None` if it is missing or reports no version. This call blocks.
    ///
    /// # Errors
    /// Fails with `engine_not_executable` if `--version` times out.
    pub fn of(&self, program: &Path, kind: EngineKind) -> Result<Option<Version>, Fault> {
        let Ok(metadata) = std::fs::metadata(program) else { return Ok(None) };
        let identity = Identity::of(&metadata);
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((of, version)) = known.get(program)
            && *of == identity
        {
            return Ok(*version);
        }
        let version = match kind {
            EngineKind::NatsServer => asked(program)?,
            // Do not run NimsForest, because its reaction to `--version` is unknown.
            EngineKind::Nimsforest => built_in(program).unwrap_or_default(),
        };
        // Do not cache the version of a script, because the binary that it runs can change.
        if !is_script(program) {
            known.insert(program.to_owned(), (identity, version));
        }
        Ok(version)
    }

    /// Returns the version of `binary` like [`Self::of`], and checks that it is supported. An unknown version passes.
    ///
    /// # Errors
    /// Fails with `engine_unsupported` if the version is too old, and with the errors of [`Self::of`].
    pub fn supported(&self, program: &Path, kind: EngineKind) -> Result<Option<Version>, Fault> {
        let version = self.of(program, kind)?;
        if let Some(version) = version {
            version.require_supported(program.display())?;
        }
        Ok(version)
    }

    /// Returns a pre-start hook that refuses an unsupported nats-server. It is for servers that have no store.
    pub fn supported_gate(&self) -> Gate {
        let versions = self.clone();
        Gate::new(move |command| versions.supported(&command.program, EngineKind::NatsServer).map(drop))
    }
}

/// Returns whether the process `pid` runs a different file than the one now at `binary`. Returns `false` for a script,
/// because the binary that it runs is unknown.
pub fn runs_another(pid: u32, program: &Path) -> bool {
    let (runs, stands) = (std::fs::read_link(format!("/proc/{pid}/exe")), program.canonicalize());
    // The kernel appends "(deleted)" to the path of a replaced file, so the paths differ.
    matches!((runs, stands), (Ok(runs), Ok(stands)) if runs != stands) && !is_script(program)
}

fn is_script(program: &Path) -> bool {
    let mut head = [0; 2];
    File::open(program).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == *b"#!"
}

fn asked(program: &Path) -> Result<Option<Version>, Fault> {
    let mut command = Command::new(program);
    command.arg("--version").env_clear().process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    // A spawn failure is reported later, when the server is started.
    let Ok(Ok(mut child)) = unblocked(|| command.spawn()) else { return Ok(None) };
    let line = child.stdout.take().map(|stdout| first_line(BufReader::new(stdout.take(LINE))));
    let line = line.map(|line| line.recv_timeout(ANSWER));
    end(&mut child);
    match line {
        Some(Ok(line)) => Ok(Version::printed(&line)),
        Some(Err(mpsc::RecvTimeoutError::Timeout)) => {
            let message = format!(
                "`{} --version` timed out after {} s, so its compatibility with the store cannot be checked",
                program.display(),
                ANSWER.as_secs()
            );
            Err(Fault::new(Reason::EngineNotExecutable, message).advise("wait for the agent to retry"))
        }
        _ => Ok(None),
    }
}

/// Reads the first line on a separate thread, because pipe reads have no timeout. The thread ends at the latest when
/// the last writer closes the pipe.
fn first_line(mut from: impl io::BufRead + Send + 'static) -> mpsc::Receiver<String> {
    let (line, answer) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Vec::new();
        let _ = from.read_until(b'\n', &mut text);
        // Sending fails if the caller has timed out.
        let _ = line.send(String::from_utf8_lossy(&text).into_owned());
    });
    answer
}

/// Kills the child's whole process group, because it may have ignored `--version` and started a server.
fn end(child: &mut Child) {
    if let Some(group) = Pid::from_raw(child.id().cast_signed()) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

fn built_in(program: &Path) -> io::Result<Option<Version>> {
    Version::from_go_build_info(BufReader::new(File::open(program)?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn version_is_read_from_version_output_or_go_build_info() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let versions = Versions::default();
        let told = |content: &str, kind| {
            let next = dir.path().join("next");
            std::fs::write(&next, content).unwrap();
            std::fs::set_permissions(&next, std::fs::Permissions::from_mode(0o755)).unwrap();
            std::fs::rename(&next, &path).unwrap();
            versions.of(&path, kind).unwrap().map(|version| version.to_string())
        };
        let nats = EngineKind::NatsServer;
        assert_eq!(told("#!/bin/sh\necho 'nats-server: v2.12.8'", nats).as_deref(), Some("2.12.8"));
        assert_eq!(
            told("#!/bin/sh\necho 'nats-server: v2.15.1'; sleep 100", nats).as_deref(),
            Some("2.15.1")
        );
        assert_eq!(told("#!/bin/sh\nexit 1", nats), None);
        assert_eq!(told("not a binary", nats), None);
        let module = "x\0dep\tgithub.com/nats-io/nats-server/v2\tv2.12.3\th1:AB=\n";
        assert_eq!(told(module, EngineKind::Nimsforest).as_deref(), Some("2.12.3"));
        assert_eq!(told("x\tgithub.com/nats-io/nats-server/v2\t", EngineKind::Nimsforest), None);
        assert_eq!(versions.of(Path::new("/nowhere"), nats), Ok(None));
    }
}
