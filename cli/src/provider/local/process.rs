//! The processes of a node, found in /proc by what only they have: an agent and its commands by the path of its
//! settings, a child of it by the agent's mark and a path of the node in its environment or command line. No file is needed for
//! it, so nothing escapes that a killed agent, or a killed morpheus, has left behind.
//!
//! A process is held by a pidfd, opened before it is looked at: no signal ever meets another one.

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

/// What every child of an agent has in its environment.
const CHILD_MARK: &[u8] = b"FOREST_AGENT_CHILD=";
/// How often a process that is waited for is looked at.
const LOOK: Duration = Duration::from_millis(50);
/// How many milliseconds a process may be in the midst of an exec: few, but the machine may be a loaded one.
const EXEC_LOOKS: u32 = 500;

#[derive(Debug)]
pub struct Process {
    pid: i32,
    fd: OwnedFd,
}

/// The agents of a node: one, or none.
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

/// What was asked of a node's agent by a command of its own and goes on, though whoever asked is gone: a `leave` that
/// follows its node out.
pub fn commands(node: &NodeDir) -> Vec<Process> {
    let config = node.config();
    find(|pid| {
        let arguments = command_line(pid);
        let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
        let of_node = |two: &[&[u8]]| two == [b"--config".as_slice(), config.as_os_str().as_bytes()];
        arguments.windows(2).any(of_node) && !arguments.contains(&b"run".as_slice())
    })
}

/// What the agents of a node have started: engine and witness, and what those have started.
pub fn children(node: &NodeDir) -> Vec<Process> {
    let mut inside = node.path().as_os_str().as_bytes().to_owned();
    inside.push(b'/');
    find(|pid| {
        // First, for it waits out an exec, in which the environment is empty too.
        let arguments = command_line(pid);
        let environment = read(pid, "environ");
        environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(CHILD_MARK))
            && (contains(&environment, &inside) || contains(&arguments, &inside))
    })
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// A process that is gone, or not ours to look into, has nothing to read; nor has a zombie.
fn read(pid: i32, file: &str) -> Vec<u8> {
    std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

/// A process in the midst of an exec, as an agent is that goes over to a newer one, has no arguments for a moment.
fn command_line(pid: i32) -> Vec<u8> {
    // A kernel thread or a zombie, which has none for good, has no executable either.
    after_exec(|| read(pid, "cmdline"), || std::fs::read_link(format!("/proc/{pid}/exe")).is_ok())
}

#[expect(clippy::disallowed_methods, reason = "polling a condition, with a bound")]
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
        // Once more, now that the pidfd holds it.
        .filter(|process| is_it(process.pid))
        .collect()
}

impl Process {
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Asks it to end.
    ///
    /// # Errors
    /// The kernel's, where it may not be asked; one that is gone is no failure.
    pub fn term(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Asks it to execute its successor.
    pub fn hup(&self) -> io::Result<()> {
        self.signal(Signal::HUP)
    }

    /// Does it execute this very file?
    pub fn executes(&self, file: &Path) -> bool {
        let running = std::fs::read_link(format!("/proc/{}/exe", self.pid));
        running.is_ok_and(|running| std::fs::canonicalize(file).is_ok_and(|file| file == running))
    }

    /// Is `path` the name by which it was started?
    pub fn is_started_as(&self, path: &Path) -> bool {
        command_line(self.pid).split(|byte| *byte == 0).next() == Some(path.as_os_str().as_bytes())
    }

    /// Ends it.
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

    /// Waits for its end; `false`: it lives on after `limit`.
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
    fn an_exec_is_waited_out_and_a_zombie_is_not() {
        let slow = || {
            let mut looks = [&b""[..], b"", b"run"].into_iter();
            move || looks.next().unwrap().to_vec()
        };
        assert_eq!(after_exec(slow(), || true), b"run");
        assert_eq!(after_exec(slow(), || false), b"");
    }

    #[tokio::test]
    async fn a_nodes_processes_are_found_ended_and_no_others() {
        let layout = Layout::new("/tmp/morpheus process test".into());
        let node = |n| layout.node(&"grove".parse().unwrap(), &format!("grove-node-{n}").parse().unwrap());
        let (one, ten) = (node(1), node(10));
        let sleeper = |script: &str, arguments: &[&OsStr]| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "sh"]).args(arguments).stdin(Stdio::piped());
            command
        };
        // `read` is the shell's own and waits for its standard input, which ends with the test.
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
        // A process that is just being executed has no command line for a moment.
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
        assert!(all(&ten).iter().all(Vec::is_empty), "a zombie is no process of a node");
        other.kill().unwrap();
        for process in [&mut agent, &mut child, &mut command, &mut other] {
            process.wait().unwrap();
        }
    }
}
