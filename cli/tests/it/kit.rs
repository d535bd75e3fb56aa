//! Test helpers that run morpheus in a temporary home directory, and kill its processes afterwards.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::Value;
use tempfile::TempDir;

/// A generous timeout that only detects hangs in a test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary home directory. Dropping it kills the processes that use it.
pub(crate) struct TempHome(TempDir);

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CapturedCommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CapturedCommandOutput {
    fn from_output(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("the output is not UTF-8");
        Self { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }

    /// Parses stdout as JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|err| panic!("{err}: {self:?}"))
    }

    /// Asserts the exit code and returns the output.
    pub(crate) fn assert_exit_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }
}

/// Returns the path of the fake forest-agent.
pub(crate) fn fake_agent_path() -> PathBuf {
    let agent = Path::new(env!("CARGO_BIN_EXE_morpheus")).with_file_name("examples").join("fake-agent");
    assert!(agent.exists(), "{} is missing: `cargo test -p morpheus` builds it", agent.display());
    agent
}

impl TempHome {
    pub(crate) fn new() -> Self {
        // morpheus rejects a configuration file that a umask of 002 leaves writable by the group.
        forest_basics::umask::restrict();
        Self(TempDir::with_prefix("morpheus.").expect("failed to create a temporary directory"))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the state directory of the local provider.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.path().join(".local/state/morpheus/local")
    }

    /// Builds a morpheus command with these arguments and a clean environment.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_morpheus"));
        command.args(arguments).env_clear().current_dir(self.path());
        command.env("HOME", self.path()).env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CapturedCommandOutput {
        CapturedCommandOutput::from_output(&self.command(arguments).output().expect("failed to run morpheus"))
    }

    /// Builds a `plant local` command with the fake agent and nats-server binaries and these additional arguments.
    pub(crate) fn plant_command(&self, arguments: &[&str]) -> Command {
        let engine = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake-nats-server");
        let mut command = self.command(&["plant", "local", "--engine-binary", engine, "--agent-binary"]);
        command.arg(fake_agent_path()).args(arguments);
        command
    }

    pub(crate) fn run_plant(&self, arguments: &[&str]) -> CapturedCommandOutput {
        run_command(&mut self.plant_command(arguments))
    }

    /// Returns the PIDs of processes whose command line or environment mentions the path `part` under the state
    /// directory.
    pub(crate) fn pids_using(&self, part: &str) -> Vec<i32> {
        let needle = self.path().join(".local/state").join("morpheus/local").join(part);
        let needle = needle.to_str().expect("the state path is not UTF-8").trim_end_matches('/').to_owned();
        let mentions_path = |pid: i32, file: &str| {
            let text = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(&needle)
        };
        let entries = std::fs::read_dir("/proc").expect("failed to list /proc").flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        pids.filter(|pid| mentions_path(*pid, "cmdline") || mentions_path(*pid, "environ")).collect()
    }

    /// Returns the PIDs of a forest's agents.
    pub(crate) fn agent_pids(&self, forest: &str) -> Vec<i32> {
        let is_agent = |pid: &i32| {
            let text = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&text).contains("\0run\0--config\0")
        };
        self.pids_using(&format!("forests/{forest}/")).into_iter().filter(is_agent).collect()
    }

    /// Reads the local registry as JSON. A missing file yields an empty object.
    pub(crate) fn registry(&self) -> Value {
        let text = std::fs::read_to_string(self.state_dir().join("registry.json"))
            .unwrap_or_else(|_| "{}".to_owned());
        serde_json::from_str(&text).expect("registry.json must always be valid JSON")
    }

    /// Asserts that no process, directory, forest record, registry entry or lock file of `forest` remains.
    pub(crate) fn assert_forest_removed(&self, forest: &str) {
        assert_eq!(self.pids_using(&format!("forests/{forest}")), [0; 0]);
        assert!(!self.state_dir().join("forests").join(forest).exists());
        let registry = self.registry();
        assert_eq!((registry["forests"].get(forest), registry["nodes"].get(forest)), (None, None));
        let remaining =
            std::fs::read_dir(self.state_dir()).expect("failed to list the state directory").flatten();
        let remaining: Vec<_> =
            remaining.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        assert!(
            !remaining.iter().any(|name| name.starts_with(&format!("{forest}.operation-"))),
            "{remaining:?}"
        );
    }
}

impl Drop for TempHome {
    fn drop(&mut self) {
        for pid in self.pids_using("") {
            kill(pid);
        }
    }
}

pub(crate) fn run_command(command: &mut Command) -> CapturedCommandOutput {
    CapturedCommandOutput::from_output(&command.output().expect("failed to run morpheus"))
}

/// Sends SIGKILL to one process.
pub(crate) fn kill(pid: i32) {
    if let Some(pid) = rustix::process::Pid::from_raw(pid) {
        // The process may already have exited.
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    }
}

/// Waits for `condition`, and panics on a timeout.
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::yield_now();
    }
}

/// Kills a running command with SIGKILL, and reaps it.
pub(crate) fn kill_and_reap(mut child: Child) {
    child.kill().expect("failed to kill the command");
    child.wait().expect("failed to wait for the killed command");
}

/// Runs `command` at a terminal and types `answer`. Returns the exit code and what the terminal showed.
pub(crate) fn run_at_terminal(command: Command, answer: &str) -> (Option<i32>, String) {
    run_at_terminal_of_width(command, 0, answer)
}

/// Like [`run_at_terminal`], at a terminal with this number of `columns`. With 0, its width is unknown.
pub(crate) fn run_at_terminal_of_width(
    mut command: Command,
    columns: u16,
    answer: &str,
) -> (Option<i32>, String) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let mut controller = File::from(openpt(flags).expect("failed to open a pseudoterminal"));
    unlockpt(&controller).expect("failed to unlock the pseudoterminal");
    let terminal =
        ioctl_tiocgptpeer(&controller, flags).expect("failed to open the child's side of the pseudoterminal");
    let size = Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&terminal, size).expect("failed to set the size of the pseudoterminal");
    let copy = || terminal.try_clone().expect("failed to clone a file descriptor");
    let mut child =
        command.stdin(copy()).stdout(copy()).stderr(copy()).spawn().expect("failed to start morpheus");
    // Reading ends only when the child holds the last descriptor of the other side and closes it.
    drop((command, terminal));
    writeln!(controller, "{answer}").expect("failed to write the answer to the terminal");
    let mut output = Vec::new();
    // Linux reports that close as an I/O error.
    let _ = controller.read_to_end(&mut output);
    (child.wait().expect("failed to wait for morpheus").code(), String::from_utf8_lossy(&output).into_owned())
}
