//! The demo's temporary directory and the processes that run in it.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::Command;

use super::print_indented;
use crate::retry::RETRY_INTERVAL;
use crate::workspace;

const AGENT: &str = "forest-agent";
pub(super) const MORPHEUS: &str = "morpheus";

/// How long the demo's cleanup waits for killed processes to exit.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the demo's morpheus and forest-agent in a temporary directory. Dropping it kills their processes and removes
/// the directory.
pub(super) struct DemoSandbox {
    directory: TempDir,
    binary_directory: PathBuf,
    server: PathBuf,
    /// The value of `PATH` for the demo's commands.
    search_path: OsString,
}

impl DemoSandbox {
    /// Creates the demo's temporary directory and the links in `target/bin`, which stay for the tutorial's commands. Fails
    /// if morpheus or forest-agent has not been built.
    pub(super) fn new(server: &Path) -> anyhow::Result<Self> {
        // The paths are compared with /proc/PID/exe, which contains no symbolic links.
        let binary_directory = canonicalize(&workspace::root().join("target/debug"))?;
        let server = canonicalize(server)?;
        // The server is not linked next to morpheus, because tests of a machine without one would find it there.
        let links = workspace::root().join("target/bin");
        fs::create_dir_all(&links).with_context(|| format!("cannot create {}", links.display()))?;
        replace_link(&server, &links.join("nats-server"))?;
        for program in [AGENT, MORPHEUS] {
            let path = binary_directory.join(program);
            ensure!(path.is_file(), "{} does not exist; run `make demo`, which builds it", path.display());
            replace_link(&path, &links.join(program))?;
        }
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let search_path = std::env::join_paths([links].into_iter().chain(std::env::split_paths(&inherited)))?;
        let parent = canonicalize(&std::env::temp_dir())?;
        let directory = TempDir::with_prefix_in("forest-demo-", &parent)
            .with_context(|| format!("cannot create a directory in {}", parent.display()))?;
        Ok(Self { directory, binary_directory, server, search_path })
    }

    /// Returns the absolute path of the demo's temporary directory.
    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Prepares a command that does not see the user's own configuration, credentials or forests.
    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(args).current_dir(self.path()).stdin(Stdio::null()).kill_on_drop(true);
        command.env_clear().env("PATH", &self.search_path);
        command.envs(["HOME", "TMPDIR", "XDG_STATE_HOME"].map(|name| (name, self.path())));
        command
    }

    /// Runs a command without printing anything.
    pub(super) async fn output(&self, program: &str, args: &[&str]) -> anyhow::Result<Output> {
        self.command(program, args).output().await.with_context(|| format!("cannot run {program}"))
    }

    /// Prints a command and its output. Fails if the command does.
    pub(super) async fn show(&self, program: &str, args: &[&str]) -> anyhow::Result<()> {
        let status = self.show_unchecked(program, args).await?;
        ensure!(status.success(), "`{program} {}` failed ({status})", args.join(" "));
        Ok(())
    }

    /// Prints a command and its output, and returns its exit status.
    pub(super) async fn show_unchecked(&self, program: &str, args: &[&str]) -> anyhow::Result<ExitStatus> {
        println!("    $ {program} {}", args.join(" "));
        let Output { status, stdout, stderr } = self.output(program, args).await?;
        // As on a terminal, progress messages precede the result, and an error message follows it.
        let streams = if status.success() { [stderr, stdout] } else { [stdout, stderr] };
        for stream in streams {
            print_indented(&String::from_utf8_lossy(&stream));
        }
        Ok(status)
    }

    /// Sends SIGKILL to the demo's processes whose arguments name `directory`, and returns how many there were.
    pub(super) fn kill_processes(&self, directory: &Path) -> usize {
        let processes = self.processes(directory);
        for pid in &processes {
            // The process may have exited since it was listed.
            let _ = kill_process(*pid, Signal::KILL);
        }
        processes.len()
    }

    /// Fails if any of the demo's processes is still running.
    pub(super) fn ensure_no_processes(&self) -> anyhow::Result<()> {
        let processes = self.processes(self.path());
        ensure!(processes.is_empty(), "these processes are still running: {processes:?}");
        Ok(())
    }

    /// Lists the demo's processes whose arguments name `directory`.
    ///
    /// Agents detach from morpheus and servers outlive their agents, so only /proc lists all of them. The executable is
    /// checked too, so that a user's `tail -f` on one of the logs is never killed.
    fn processes(&self, directory: &Path) -> Vec<Pid> {
        let directory = directory.to_string_lossy();
        let locations = [self.path(), &self.binary_directory, &self.server];
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let matching = entries.filter_map(|entry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let executable = fs::read_link(entry.path().join("exe")).ok()?;
            let arguments = fs::read(entry.path().join("cmdline")).ok()?;
            let is_ours = locations.iter().any(|location| executable.starts_with(location));
            (is_ours && String::from_utf8_lossy(&arguments).contains(&*directory)).then_some(pid)
        });
        matching.collect()
    }
}

impl Drop for DemoSandbox {
    #[expect(clippy::disallowed_methods, reason = "a destructor cannot await, and the wait has a timeout")]
    fn drop(&mut self) {
        // A process that is being started can be missed by one scan, so two scans in a row must find nothing.
        let started = Instant::now();
        let mut empty_scans = 0;
        while empty_scans < 2 && started.elapsed() < CLEANUP_TIMEOUT {
            empty_scans = if self.kill_processes(self.path()) == 0 { empty_scans + 1 } else { 0 };
            std::thread::sleep(RETRY_INTERVAL);
        }
        if let Err(error) = self.ensure_no_processes() {
            eprintln!("warning: {error}");
        }
    }
}

fn canonicalize(path: &Path) -> anyhow::Result<PathBuf> {
    path.canonicalize().with_context(|| format!("cannot resolve {}", path.display()))
}

fn replace_link(target: &Path, link: &Path) -> anyhow::Result<()> {
    // If an old link cannot be removed, creating the new one reports it.
    let _ = fs::remove_file(link);
    std::os::unix::fs::symlink(target, link).with_context(|| format!("cannot create {}", link.display()))
}
