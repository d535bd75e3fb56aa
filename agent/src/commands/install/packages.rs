//! Installs the distribution's packages of the tools that minimal cloud images lack.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use forest_basics::wait::Poller;

use crate::commands::output::print_diagnostic;

/// The directories that systemd puts in the `PATH` of the agent's unit. The caller's `PATH` may lack some of them.
const SYSTEMD_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Time after which no further attempt starts. On a new machine, unattended upgrades may hold the package manager's
/// lock for minutes.
const FIRST_INSTALL_TIMEOUT: Duration = Duration::from_secs(180);
/// The same time on a machine that has a node already. A machine without a mirror must not hold up every upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The supported package managers, each with the arguments that install a package without a prompt.
const PACKAGE_MANAGERS: [(&str, &[&str]); 3] = [
    ("apt-get", &["install", "--yes", "--no-install-recommends"]),
    ("dnf", &["install", "--assumeyes"]),
    ("zypper", &["--non-interactive", "install"]),
];

/// Installs `package` unless the agent's unit would find its program `tool`.
///
/// # Errors
/// Fails if there is no supported package manager, or if it keeps failing.
pub(super) async fn install_if_missing(tool: &str, package: &str) -> anyhow::Result<()> {
    if find_program(tool).is_some() {
        return Ok(());
    }
    let (program, args) = PACKAGE_MANAGERS
        .into_iter()
        .find_map(|(name, args)| Some((find_program(name)?, args)))
        .context("this machine has none of apt-get, dnf and zypper")?;
    print_diagnostic(&format!("{tool} is missing; installing {package} with {}", program.display()));
    let install = || {
        if program.ends_with("apt-get") {
            // A new image has no package lists. One broken source fails the update, but not the installation.
            let _ = run(&program, &["update"]);
        }
        std::future::ready(run(&program, &[args, &[package]].concat()))
    };
    let is_upgrade = Path::new(super::UNIT_DIR).join(super::UNIT_NAME).exists();
    let timeout = if is_upgrade { UPGRADE_TIMEOUT } else { FIRST_INSTALL_TIMEOUT };
    Poller::new(timeout, RETRY_INTERVAL).until(install).await
}

fn find_program(name: &str) -> Option<PathBuf> {
    std::env::split_paths(SYSTEMD_SEARCH_PATH).map(|dir| dir.join(name)).find(|path| path.is_file())
}

fn run(program: &Path, args: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    command.env("PATH", SYSTEMD_SEARCH_PATH).env("DEBIAN_FRONTEND", "noninteractive");
    super::run_command(&mut command, args).map(drop)
}
