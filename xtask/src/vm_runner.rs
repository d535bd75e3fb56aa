//! `xtask vm`: prepares the machine for the virtual machine scenarios of `bin/vm`, and runs them.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::nats_server::{self, PinnedNatsServerVersion};
use crate::{system_packages, workspace};

/// Whether VM tests can run on this architecture. Debian builds User-Mode Linux, which runs the virtual machines, only
/// for x86.
pub(crate) const IS_SUPPORTED: bool = cfg!(target_arch = "x86_64");

/// The Debian packages for the guest kernel, the guest image and the simulated Storage Box.
pub(crate) const PACKAGES: &[&str] = &[
    "apache2",
    "binutils",
    "e2fsprogs",
    "iproute2",
    "mmdebstrap",
    "nftables",
    "openssh-client",
    "openssl",
    "samba",
    "tcpdump",
    "uml-utilities",
    "user-mode-linux",
    "xorriso",
];

/// Builds the guest image in `.tools/vm` unless it is current. [`PACKAGES`] must be installed.
pub(crate) fn build_image() -> anyhow::Result<()> {
    workspace::run("tools/vm-image.sh", &[])
}

/// Runs the named VM test scenarios, or all regular ones if `scenarios` is empty. They print their output as they
/// run, and `time_limit` applies to all of them together.
///
/// # Errors
/// Fails without root, on another architecture than x86-64, if a scenario fails twice, or at the time limit.
pub(crate) fn run(scenarios: &[String], time_limit: Option<Duration>) -> anyhow::Result<()> {
    ensure!(IS_SUPPORTED, "the virtual machines need User-Mode Linux, which exists only for x86-64");
    system_packages::install(PACKAGES)?;
    for server in PinnedNatsServerVersion::SUPPORTED {
        nats_server::install(server)?;
    }
    workspace::run("cargo", &["build", "--locked", "--workspace", "--bins", "--examples", "--all-features"])?;

    let scenarios: Vec<&str> = scenarios.iter().map(String::as_str).collect();
    let Some(time_limit) = time_limit else {
        return workspace::run("tools/vm.sh", &scenarios);
    };

    // Without --foreground, the scenarios would get a process group that Ctrl-C does not reach.
    let seconds = time_limit.as_secs().to_string();
    let mut args = vec!["--foreground", "--verbose", &seconds, "tools/vm.sh"];
    args.extend(scenarios);
    workspace::run("timeout", &args)
        .with_context(|| format!("the virtual machine scenarios failed, or took more than {seconds} s"))
}
