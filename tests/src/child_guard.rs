//! A guard for a child process that captures its log and ensures that its process group does not outlive the test.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::wait::Poller;
use forest_host::supervisor::ChildCommand;
use rustix::process::{Pid, Signal};

/// Timeout for waiting on a child process to exit. Only a hang reaches it.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process in its own process group, with its output in a log file. The whole group is killed on drop.
#[derive(Debug)]
pub struct ChildGuard {
    child: Child,
    log: PathBuf,
}

impl ChildGuard {
    /// Starts `command` and appends its output to `log`. The child inherits only `PATH` from this process's
    /// environment.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the binary cannot be started.
    pub fn start(command: &ChildCommand, log: &Path) -> io::Result<Self> {
        let log_file = File::options().create(true).append(true).open(log)?;
        let child = std::process::Command::new(&command.binary)
            .args(&command.args)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .envs(command.env.iter().map(|(name, value)| (name, value)))
            .current_dir(&command.cwd)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .spawn()?;
        Ok(Self { child, log: log.to_owned() })
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns all lines of the child process's log so far.
    #[must_use]
    pub fn log_lines(&self) -> Vec<String> {
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
    }

    /// Sends `signal` to the process, not to its group.
    ///
    /// # Panics
    /// Panics if the process has already been reaped.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw).expect("invalid pid");
        rustix::process::kill_process(pid, signal).expect("failed to signal the child process");
    }

    /// Waits for the process to exit and returns its exit status.
    ///
    /// # Panics
    /// Panics if the process does not exit within [`EXIT_TIMEOUT`].
    pub async fn wait_for_exit(&mut self) -> LastEngineExit {
        let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(5));
        loop {
            if let Some(status) = self.child.try_wait().expect("failed to query the child's exit status") {
                return LastEngineExit { code: status.code(), signal: status.signal(), time: String::new() };
            }
            assert!(
                poller.pause().await,
                "timed out waiting for the child process to exit; its log:\n{}",
                self.log_lines().join("\n")
            );
        }
    }

    /// Returns whether the process is still running.
    ///
    /// # Panics
    /// Panics if the status cannot be queried.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("failed to query the child's exit status").is_none()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(group) = i32::try_from(self.pid()).ok().and_then(Pid::from_raw) {
            // An error means that the group has already exited.
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        let _ = self.child.wait();
    }
}
