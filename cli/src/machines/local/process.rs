//! Finds a node's processes in `/proc`. An agent and its commands are identified by the path of the node's
//! configuration file. A child is identified by the agent's marker variable together with a node path in its
//! environment or command line. No PID file is needed, so processes left behind by a killed agent or a killed morpheus
//! are found too.
//!
//! Each process is held by a pidfd and identified again after that is opened, so PID reuse cannot send a signal to the
//! wrong process.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use forest_basics::platform::{Pidfd, proc};
use forest_basics::wait::Poller;
use memchr::memmem;
use rustix::process::Signal;

use super::layout::LocalForestNodeDir;

/// Marker variable in the environment of every child of an agent.
const CHILD_ENV_MARKER: &[u8] = b"FOREST_AGENT_CHILD=";
/// Poll interval while waiting for a process to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of 1 ms polls while a process is in the middle of an exec. An exec is fast, but the host may be under
/// load.
const MAX_EXEC_POLLS: u32 = 500;

#[derive(Debug)]
pub struct ProcessPidfdHandle {
    pub(super) pid: i32,
    fd: Pidfd,
}

/// Finds a node's agent processes. There is normally at most one.
pub fn find_agents(node: &LocalForestNodeDir) -> Vec<ProcessPidfdHandle> {
    let config = node.config();
    find_processes(|pid| {
        let arguments = command_line(pid);
        let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
        arguments
            .windows(3)
            .any(|window| window == [b"run".as_slice(), b"--config", config.as_os_str().as_bytes()])
    })
}

/// Finds a node's running agent commands other than `run`, such as a `leave` that has outlived its caller.
pub fn find_agent_commands(node: &LocalForestNodeDir) -> Vec<ProcessPidfdHandle> {
    let config = node.config();
    find_processes(|pid| {
        let arguments = command_line(pid);
        let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
        let is_node_config =
            |window: &[&[u8]]| window == [b"--config".as_slice(), config.as_os_str().as_bytes()];
        arguments.windows(2).any(is_node_config) && !arguments.contains(&b"run".as_slice())
    })
}

/// Finds the processes that a node's agents started (engine and witness) and their descendants.
pub fn find_children(node: &LocalForestNodeDir) -> Vec<ProcessPidfdHandle> {
    let mut node_path_prefix = node.path().as_os_str().as_bytes().to_owned();
    node_path_prefix.push(b'/');
    find_processes(|pid| {
        // Read the command line first because that waits for an exec to finish. The environment is also empty during an
        // exec.
        let arguments = command_line(pid);
        let environment = read_proc_file(pid, "environ");
        environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(CHILD_ENV_MARKER))
            && [&environment, &arguments].iter().any(|text| memmem::find(text, &node_path_prefix).is_some())
    })
}

/// Returns whether the node's agent has a record of a child that it started during this boot. An agent deletes the
/// record when it sees the child exit, so one that outlasts all processes shows that the node did not shut down cleanly.
pub fn has_recorded_child(node: &LocalForestNodeDir) -> bool {
    let Ok(boot_id) = proc::boot_id() else { return false };
    let text = std::fs::read(node.child_records()).unwrap_or_default();
    let records: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    records["children"]
        .as_object()
        .is_some_and(|children| children.values().any(|child| child["boot_id"] == boot_id))
}

/// Reads a file under `/proc/PID`. The result is empty if the process is gone, inaccessible or a zombie.
fn read_proc_file(pid: i32, file: &str) -> Vec<u8> {
    proc::path(&format!("{pid}/{file}")).and_then(std::fs::read).unwrap_or_default()
}

fn executable_path(pid: i32) -> io::Result<PathBuf> {
    proc::path(&format!("{pid}/exe")).and_then(std::fs::read_link)
}

/// Reads a process's command line. It is briefly empty during an exec, such as an agent upgrade, so this waits for the
/// exec to finish.
fn command_line(pid: i32) -> Vec<u8> {
    // Kernel threads and zombies never have a command line, but they have no executable either.
    retry_during_exec(|| read_proc_file(pid, "cmdline"), || executable_path(pid).is_ok())
}

#[expect(clippy::disallowed_methods, reason = "polls a condition a limited number of times")]
fn retry_during_exec(
    mut read_command_line: impl FnMut() -> Vec<u8>,
    has_executable: impl Fn() -> bool,
) -> Vec<u8> {
    for _ in 0..MAX_EXEC_POLLS {
        let arguments = read_command_line();
        if !arguments.is_empty() || !has_executable() {
            return arguments;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Vec::new()
}

fn find_processes(predicate: impl Fn(i32) -> bool) -> Vec<ProcessPidfdHandle> {
    let Ok(entries) = proc::path("").and_then(std::fs::read_dir) else {
        return Vec::new();
    };
    let pid = |name: &OsStr| name.to_str()?.parse::<i32>().ok();
    let pids = entries.flatten().filter_map(|entry| pid(&entry.file_name()));
    pids.filter(|pid| predicate(*pid))
        .filter_map(|pid| Some(ProcessPidfdHandle { pid, fd: Pidfd::open(pid).ok()? }))
        // Check again now that the pidfd is open, in case the PID was reused.
        .filter(|process| predicate(process.pid))
        .collect()
}

impl ProcessPidfdHandle {
    /// Sends `signal` to the process. SIGHUP makes an agent read its configuration again.
    ///
    /// # Errors
    /// Fails if the kernel rejects the signal. A process that has already exited is not an error.
    pub fn send_signal(&self, signal: Signal) -> io::Result<()> {
        self.fd.send_signal(signal)
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it did.
    pub async fn wait_for_exit(&self, timeout: Duration) -> bool {
        Poller::new(timeout, POLL_INTERVAL).until_true(|| async { self.fd.has_exited() }).await
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Instant;

    use super::super::layout::LocalForestDirLayout;
    use super::*;

    #[test]
    fn empty_proc_cmdline_is_read_again_during_exec_but_not_for_a_zombie_process() {
        let delayed_reader = || {
            let mut reads = [&b""[..], b"", b"run"].into_iter();
            move || reads.next().unwrap().to_vec()
        };
        assert_eq!(retry_during_exec(delayed_reader(), || true), b"run");
        assert_eq!(retry_during_exec(delayed_reader(), || false), b"");
    }

    #[tokio::test]
    async fn stopping_a_local_node_finds_and_stops_only_its_own_processes() {
        let layout = LocalForestDirLayout::new("/tmp/morpheus process test".into());
        let node = |n| layout.node(&"grove".parse().unwrap(), &format!("grove-node-{n}").parse().unwrap());
        let one = node(1);
        let ten = node(10);
        let sleeper = |script: &str, arguments: &[&OsStr]| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "sh"]).args(arguments).stdin(Stdio::piped());
            command
        };
        // `read` is a shell builtin that blocks on stdin, which closes when the test ends.
        let wait = "read line; :";
        let config = ten.config();
        let mut agent =
            sleeper(wait, &[OsStr::new("run"), OsStr::new("--config"), config.as_os_str()]).spawn().unwrap();
        let mut child =
            sleeper(wait, &[ten.runtime().as_os_str()]).env("FOREST_AGENT_CHILD", "a.b").spawn().unwrap();
        let mut other = sleeper(wait, &[ten.runtime().as_os_str()]).spawn().unwrap();
        let leave = ["leave", "--json", "--config"].map(OsStr::new);
        let mut command = sleeper(wait, &leave).arg(config.as_os_str()).spawn().unwrap();

        let pids = |processes: &[ProcessPidfdHandle]| {
            processes.iter().map(|process| process.pid.unsigned_abs()).collect::<Vec<_>>()
        };
        // A process briefly has no command line during exec.
        let deadline = Instant::now() + Duration::from_secs(60);
        let all = |node| [find_agents(node), find_children(node), find_agent_commands(node)];
        while all(&ten).map(|processes| pids(&processes))
            != [agent.id(), child.id(), command.id()].map(|pid| vec![pid])
        {
            assert!(Instant::now() < deadline, "{:?}", all(&ten));
            std::thread::yield_now();
        }
        assert!(all(&one).iter().all(Vec::is_empty));
        for processes in all(&ten) {
            processes[0].send_signal(Signal::TERM).unwrap();
            assert!(processes[0].wait_for_exit(Duration::from_secs(60)).await);
        }
        assert!(all(&ten).iter().all(Vec::is_empty), "a zombie must not count as a process of the node");
        other.kill().unwrap();
        for process in [&mut agent, &mut child, &mut command, &mut other] {
            process.wait().unwrap();
        }
    }
}
