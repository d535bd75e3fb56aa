//! The differences between the operating systems on which morpheus runs: Linux, macOS, and Android with Termux.
//!
//! All system calls that morpheus makes on only some of them are in this module. Each has a portable replacement, or
//! fails with [`std::io::ErrorKind::Unsupported`]. forest-agent runs only on Linux, and makes such calls directly.
//!
//! The choice is made at run time, so that [`OperatingSystem::simulate`] can select the portable code on Linux.

pub mod fs;
mod pidfd;
pub mod proc;

use std::sync::OnceLock;
use std::time::Duration;

pub use pidfd::Pidfd;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

static SIMULATED_SYSTEM: OnceLock<OperatingSystem> = OnceLock::new();

/// An operating system on which morpheus runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub enum OperatingSystem {
    /// Any Linux distribution. Only this system runs forest-agent and the other binaries of a node.
    Linux,
    /// macOS.
    #[strum(serialize = "macOS")]
    MacOs,
    /// Android, in the Termux app. It has a Linux kernel, but hides most of `/proc` from an app, and kills an app that
    /// makes a system call outside its seccomp filter.
    Android,
}

impl OperatingSystem {
    #[cfg(target_os = "linux")]
    const NATIVE: Self = Self::Linux;
    #[cfg(target_os = "macos")]
    const NATIVE: Self = Self::MacOs;
    #[cfg(target_os = "android")]
    const NATIVE: Self = Self::Android;

    /// Returns the system that this process runs on or simulates.
    #[must_use]
    pub fn current() -> Self {
        SIMULATED_SYSTEM.get().copied().unwrap_or(Self::NATIVE)
    }

    /// Makes this process take the code paths of this system, for tests. Only the first call has an effect.
    pub fn simulate(self) {
        SIMULATED_SYSTEM.get_or_init(|| self);
    }

    /// Returns a temporary directory that exists whatever `TMPDIR` says. Its path is short enough for Unix sockets.
    #[must_use]
    pub fn fallback_temp_dir(self) -> &'static str {
        match self {
            Self::Linux | Self::MacOs => "/tmp",
            // An Android app cannot write to /tmp.
            Self::Android => "/data/data/com.termux/files/usr/tmp",
        }
    }
}

/// Returns whether the [current system](OperatingSystem::current) is Linux.
#[must_use]
pub fn is_linux() -> bool {
    OperatingSystem::current() == OperatingSystem::Linux
}

/// Returns the time since boot, including the time for which the machine was suspended.
#[must_use]
pub fn time_since_boot() -> Duration {
    let time = clock_gettime(match OperatingSystem::current() {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        OperatingSystem::Linux | OperatingSystem::Android => ClockId::Boottime,
        // On macOS, this clock keeps counting while the machine sleeps; see clock_gettime(3).
        _ => ClockId::Monotonic,
    });
    Duration::new(
        u64::try_from(time.tv_sec).unwrap_or_default(),
        u32::try_from(time.tv_nsec).unwrap_or_default(),
    )
}

/// Raises the soft limit on open files to `desired`, as far as the hard limit allows.
pub fn raise_open_file_limit(desired: u64) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let desired = desired.min(maximum.unwrap_or(u64::MAX));
    if current.is_some_and(|current| current < desired) {
        // Both programs also work with the lower limit.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum });
    }
}
