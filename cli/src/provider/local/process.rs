//! Finds a node's processes in `/proc`. An agent and its commands are identified by the path of the node's
//! configuration file. A child is identified by the agent's marker variable together with a node path in its
//! environment or command line. No PID file is needed, so processes left behind by a killed agent or a killed morpheus
//! are found too.
//!
//! Each process is held by a pidfd and identified again after that is opened, so PID reuse cannot send a signal to the
//! wrong process.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::layout::NodeDir;

/// Marker variable in the environment of every child of an agent.
const CHILD_MARK: &[u8] = b"FOREST_AGENT_CHILD=";
/// Poll interval while waiting for a process to exit.
const LOOK: Duration = Duration::from_millis(50);
/// Maximum number of 1 ms polls while a process is in the middle of an exec. An exec is fast, but the host may be under
/// load.
const EXEC_LOOKS: u32 = 500;

#[derive(Debug)]
pub struct Process {
    pid: i32,
    fd: OwnedFd,
}

/// Finds a node's agent processes. There is normally at most one.
pub fn agents(node: &NodeDir) -> Vec<Process> {
    let config = node.config();
    find(|pid| {
        let arguments = command_line(pid);
        let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
        arguments
            .windows(3)
            .any(|three| three == [b"run".as_slice(), b"--config", config.as_os_str().as_bytes()])
    })
}

/// Finds a node's running agent commands other than `run`, such as a `leave` that has outlived its caller.
pub fn commands(node: &NodeDir) -> Vec<Process> {
    let config = node.config();
    find(|pid| {
        let arguments = command_line(pid);
        let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
        let of_node = |two: &[&[u8]]| two == [b"--config".as_slice(), config.as_os_str().as_bytes()];
        arguments.windows(2).any(of_node) && !arguments.contains(&b"run".as_slice())
    })
}

/// Finds the processes that a node's agents started (engine and witness) and their descendants.
pub fn children(node: &NodeDir) -> Vec<Process> {
    let mut inside = node.path().as_os_str().as_bytes().to_owned();
    inside.push(b'/');
    find(|pid| {
        // Read the command line first because that waits for an exec to finish. The environment is also empty during an
        // exec.
        let arguments = command_line(pid);
        let environment = read(pid, "environ");
        environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(CHILD_MARK))
            && (contains(&environment, &inside) || contains(&arguments, &inside))
    })
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// Reads a file under `/proc/PID`. The result is empty if the process is gone, inaccessible or a zombie.
fn read(pid: i32, file: &str) -> Vec<u8> {
    std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

/// Reads a process's command line. It is briefly empty during an exec, such as an agent upgrade, so this waits for the
/// exec to finish.
fn command_line(pid: i32) -> Vec<u8> {
    // Kernel threads and zombies never have a command line, but they have no executable either.
    after_exec(|| read(pid, "cmdline"), || std::fs::read_link(format!("/proc/{pid}/exe")).is_ok())
}

#[expect(clippy::disallowed_methods, reason = "polls a condition a limited number of times")]
fn after_exec(mut look: impl FnMut() -> Vec<u8>, executes: impl Fn() -> bool) -> Vec<u8> {
    for _ in 0..EXEC_LOOKS {
        let arguments = look();
        if !arguments.is_empty() || !executes() {
            return arguments;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Vec::new()
}

fn find(is_it: impl Fn(i32) -> bool) -> Vec<Process> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pid = |name: &OsStr| name.to_str()?.parse::<i32>().ok();
    let pids = entries.flatten().filter_map(|entry| pid(&entry.file_name()));
    pids.filter(|pid| is_it(*pid))
        .filter_map(|pid| {
            Some(Process { pid, fd: pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()? })
        })
        // Check again now that the pidfd is open, in case the PID was reused.
        .filter(|process| is_it(process.pid))
        .collect()
}

impl Process {
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Sends SIGTERM.
    ///
    /// # Errors
    /// Fails if the kernel rejects the signal. A process that has already exited is not an error.
    pub fn term(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGHUP, which makes an agent execute its new binary.
    pub fn hup(&self) -> io::Result<()> {
        self.signal(Signal::HUP)
    }

    /// Returns whether the process is running this file, with symlinks resolved.
    pub fn executes(&self, file: &Path) -> bool {
        let running = std::fs::read_link(format!("/proc/{}/exe", self.pid));
        running.is_ok_and(|running| std::fs::canonicalize(file).is_ok_and(|file| file == running))
    }

    /// Returns whether `path` is the process's `argv[0]`.
    pub fn is_started_as(&self, path: &Path) -> bool {
        command_line(self.pid).split(|byte| *byte == 0).next() == Some(path.as_os_str().as_bytes())
    }

    /// Sends SIGKILL.
    pub fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.fd, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(err) => Err(err.into()),
        }
    }

    fn is_gone(&self) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&self.fd, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it did.
    pub async fn gone_within(&self, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        while !self.is_gone() {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(LOOK).await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::super::layout::Layout;
    use super::*;

    #[test]
    fn empty_command_line_is_retried_during_exec_but_not_for_a_zombie() {
        let slow = || {
            let mut looks = [&b""[..], b"", b"run"].into_iter();
            move || looks.next().unwrap().to_vec()
        };
        assert_eq!(after_exec(slow(), || true), b"run");
        assert_eq!(after_exec(slow(), || false), b"");
    }

    #[tokio::test]
    async fn only_the_nodes_own_processes_are_found_and_stopped() {
        let layout = Layout::new("/tmp/morpheus process test".into());
        let node = |n| layout.node(&"grove".parse().unwrap(), &format!("grove-node-{n}").parse().unwrap());
        let (one, ten) = (node(1), node(10));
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

        let pids =
            |found: &[Process]| found.iter().map(|process| process.pid.unsigned_abs()).collect::<Vec<_>>();
        // A process briefly has no command line during exec.
        let until = Instant::now() + Duration::from_secs(60);
        let all = |node| [agents(node), children(node), commands(node)];
        while all(&ten).map(|found| pids(&found))
            != [agent.id(), child.id(), command.id()].map(|pid| vec![pid])
        {
            assert!(Instant::now() < until, "{:?}", all(&ten));
            std::thread::yield_now();
        }
        assert!(all(&one).iter().all(Vec::is_empty));
        for found in all(&ten) {
            found[0].term().unwrap();
            assert!(found[0].gone_within(Duration::from_secs(60)).await);
        }
        assert!(all(&ten).iter().all(Vec::is_empty), "a zombie must not count as a process of the node");
        other.kill().unwrap();
        for process in [&mut agent, &mut child, &mut command, &mut other] {
            process.wait().unwrap();
        }
    }
}
