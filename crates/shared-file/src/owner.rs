//! The identity of a lease holder. It names the process in messages, and lets another process on the same machine
//! detect that the holder has exited. The only files read are in /proc. On a system without it, every holder counts
//! as alive until its lease expires.

use std::fs;
use std::sync::LazyLock;

use forest_basics::platform::proc::{self, boot_id, stat};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

/// Random id of this process image. An exec changes it, whereas the pid and start time stay the same.
static PROCESS_IMAGE_ID: LazyLock<String> = LazyLock::new(|| format!("{:016x}", rand::random::<u64>()));

/// Identifies one process in one boot of one machine. A value that could not be determined is empty or 0, and is
/// treated as unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, displaydoc::Display)]
#[displaydoc("{label} on {host} (pid {pid})")]
#[serde(default)]
pub struct ProcessIdentity {
    /// The name that the process gives itself, such as `forest-agent grove-node-1`.
    #[serde(rename = "owner")]
    pub label: String,
    /// The machine's host name.
    pub host: String,
    /// The kernel's id of this boot.
    pub boot_id: String,
    /// The process id.
    pub pid: u32,
    /// Start time in clock ticks since boot. It distinguishes the process from a later one that reuses the pid.
    pub pid_start: u64,
    /// The PID namespace, such as `pid:[4026531836]`.
    pub pid_ns: String,
    /// Random id of the process image, regenerated on each exec. Only the process itself can compare it.
    pub image: String,
}

impl ProcessIdentity {
    /// Returns the identity of this process, with the name `label`.
    #[must_use]
    pub fn current(label: &str) -> Self {
        let pid = std::process::id();
        let pid_ns = proc::path("self/ns/pid").and_then(fs::read_link).unwrap_or_default();
        Self {
            label: label.to_owned(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            boot_id: boot_id().unwrap_or_default(),
            pid,
            pid_start: stat(pid).map_or(0, |stat| stat.starttime),
            pid_ns: pid_ns.to_string_lossy().into_owned(),
            image: PROCESS_IMAGE_ID.clone(),
        }
    }

    /// Returns whether this process, a lease holder, has certainly exited, or was replaced by an exec of the running
    /// process `current`.
    ///
    /// This can be determined only within the same boot and PID namespace. A process that cannot be inspected counts as
    /// alive.
    #[must_use]
    pub fn has_exited(&self, current: &ProcessIdentity) -> bool {
        let is_identifiable = !self.boot_id.is_empty() && !self.pid_ns.is_empty() && self.pid_start != 0;
        if !is_identifiable || self.boot_id != current.boot_id || self.pid_ns != current.pid_ns {
            return false;
        }
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return false;
        };
        if test_kill_process(pid) == Err(Errno::SRCH) {
            return true;
        }
        if stat(self.pid).is_ok_and(|stat| stat.starttime != self.pid_start) {
            return true;
        }
        // The owner may be this same process before an exec.
        let is_same_process = (self.pid, self.pid_start) == (current.pid, current.pid_start);
        is_same_process && !self.image.is_empty() && self.image != current.image
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn process_liveness_check_reports_the_current_process_as_running() {
        let current = ProcessIdentity::current("test");
        assert!(current.pid_start > 0 && !current.boot_id.is_empty() && current.pid_ns.starts_with("pid:["));
        assert!(!current.has_exited(&current));
    }

    #[test]
    fn registry_lease_owner_process_counts_as_exited_when_reaped_or_its_pid_is_reused() {
        let current = ProcessIdentity::current("test");
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let dead = ProcessIdentity { pid: child.id(), ..current.clone() };
        assert!(dead.has_exited(&current));
        let reused = ProcessIdentity { pid_start: current.pid_start + 1, ..current.clone() };
        assert!(reused.has_exited(&current));
    }

    #[test]
    fn registry_lease_owner_process_counts_as_exited_after_an_exec() {
        let current = ProcessIdentity::current("test");
        let before_exec = ProcessIdentity { image: "0123456789abcdef".into(), ..current.clone() };
        assert!(before_exec.has_exited(&current));
        assert!(
            !ProcessIdentity { image: String::new(), ..current.clone() }.has_exited(&current),
            "an unknown image counts as alive"
        );
    }

    #[test]
    fn registry_lease_owner_from_another_boot_or_pid_namespace_never_counts_as_exited() {
        let current = ProcessIdentity::current("test");
        let dead = ProcessIdentity { pid_start: current.pid_start + 1, ..current.clone() };
        assert!(!ProcessIdentity { boot_id: "other".into(), ..dead.clone() }.has_exited(&current));
        assert!(!ProcessIdentity { pid_ns: "pid:[1]".into(), ..dead.clone() }.has_exited(&current));
        assert!(!ProcessIdentity::default().has_exited(&ProcessIdentity::default()));
    }
}
