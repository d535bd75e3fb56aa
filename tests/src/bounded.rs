//! Runs commands with a timeout, so that a command that hangs fails its test and shows its output.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use crate::wait::pause;

/// Timeout for a whole command. Only a hung command reaches it.
const LIMIT: Duration = Duration::from_secs(600);

/// A running command whose output is captured. It is killed on drop.
#[derive(Debug)]
pub struct Started {
    child: Child,
    said: [File; 2],
    what: String,
}

impl Started {
    /// Starts the command.
    ///
    /// # Panics
    /// Panics if the command cannot be started.
    #[must_use]
    #[track_caller]
    pub fn new(command: &mut Command) -> Self {
        let what = format!("{command:?}");
        let said = [(); 2].map(|()| tempfile::tempfile().expect("failed to create an output file"));
        let [out, err] = said.each_ref().map(|file| Stdio::from(file.try_clone().expect("failed to clone a file descriptor")));
        let child = command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .unwrap_or_else(|err| panic!("failed to start {what}: {err}"));
        Self { child, said, what }
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and returns the exit status. The process may have exited earlier by itself.
    ///
    /// # Panics
    /// Panics if the process cannot be killed or waited for.
    pub fn kill(&mut self) -> ExitStatus {
        self.child.kill().expect("failed to kill the command");
        self.child.wait().expect("failed to wait for the killed command")
    }

    /// Returns the exit status, or `None` if the process is still running.
    ///
    /// # Panics
    /// Panics if the status cannot be queried.
    pub fn has_ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("failed to query the child's exit status")
    }

    /// Waits for the process to exit, and returns its output and exit status.
    ///
    /// # Panics
    /// Panics if the process does not exit within ten minutes.
    #[must_use]
    #[track_caller]
    pub fn ended(mut self) -> Output {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.has_ended() {
                let [stdout, stderr] = self.said();
                return Output { status, stdout, stderr };
            }
            if begun.elapsed() >= LIMIT {
                let [out, err] = self.said().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                panic!("timed out waiting for {} to exit; its output so far:\n{out}\n{err}", self.what);
            }
            pause();
        }
    }

    fn said(&mut self) -> [Vec<u8>; 2] {
        self.said.each_mut().map(|file| {
            let mut bytes = Vec::new();
            file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("failed to read the command's output");
            bytes
        })
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command to completion and returns its output.
///
/// # Panics
/// Panics if the command cannot be started or does not exit within ten minutes.
#[must_use]
#[track_caller]
pub fn output(command: &mut Command) -> Output {
    Started::new(command).ended()
}
