//! Runs commands with a timeout, so that a command that hangs fails its test and shows its output.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use crate::wait::sleep_poll_interval;

/// Timeout for a whole command. Only a hung command reaches it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A running command whose output is captured. It is killed on drop.
#[derive(Debug)]
pub struct RunningCommand {
    child: Child,
    captured_output: [File; 2],
    command_line: String,
}

impl RunningCommand {
    /// Starts the command.
    ///
    /// # Panics
    /// Panics if the command cannot be started.
    #[must_use]
    #[track_caller]
    pub fn new(command: &mut Command) -> Self {
        let command_line = format!("{command:?}");
        let captured_output =
            [(); 2].map(|()| tempfile::tempfile().expect("failed to create an output file"));
        let [out, err] = captured_output
            .each_ref()
            .map(|file| Stdio::from(file.try_clone().expect("failed to clone a file descriptor")));
        let child = command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .unwrap_or_else(|err| panic!("failed to start {command_line}: {err}"));
        Self { child, captured_output, command_line }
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
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("failed to query the child's exit status")
    }

    /// Waits for the process to exit, and returns its output and exit status.
    ///
    /// # Panics
    /// Panics if the process does not exit within ten minutes.
    #[must_use]
    #[track_caller]
    pub fn wait_with_output(mut self) -> Output {
        let start = Instant::now();
        loop {
            if let Some(status) = self.try_wait() {
                let [stdout, stderr] = self.captured_output();
                return Output { status, stdout, stderr };
            }
            if start.elapsed() >= COMMAND_TIMEOUT {
                let [out, err] =
                    self.captured_output().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                panic!(
                    "timed out waiting for {} to exit; its output so far:\n{out}\n{err}",
                    self.command_line
                );
            }
            sleep_poll_interval();
        }
    }

    /// Returns what the command has written to its standard output so far.
    ///
    /// # Panics
    /// Panics if the output cannot be read.
    #[must_use]
    pub fn stdout_so_far(&self) -> Vec<u8> {
        read_so_far(&self.captured_output[0])
    }

    /// Like [`Self::stdout_so_far`], for its standard error.
    #[must_use]
    pub fn stderr_so_far(&self) -> Vec<u8> {
        read_so_far(&self.captured_output[1])
    }

    fn captured_output(&mut self) -> [Vec<u8>; 2] {
        self.captured_output.each_mut().map(|file| {
            let mut bytes = Vec::new();
            file.rewind()
                .and_then(|()| file.read_to_end(&mut bytes))
                .expect("failed to read the command's output");
            bytes
        })
    }
}

fn read_so_far(output: &File) -> Vec<u8> {
    let length = output.metadata().expect("failed to inspect the command's output").len();
    let mut bytes = vec![0; length.try_into().expect("the command's output is too large")];
    // The command shares the file offset, so it must not be moved.
    output.read_exact_at(&mut bytes, 0).expect("failed to read the command's output");
    bytes
}

impl Drop for RunningCommand {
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
pub fn run_with_timeout(command: &mut Command) -> Output {
    RunningCommand::new(command).wait_with_output()
}
