//! Installs Debian packages for the system tests without starting or enabling their services.
//!
//! The tests start their own sshd, Apache and Samba in private namespaces. Debian would also start those services on
//! the host and enable them at boot, so this module prevents the first and reverts the second.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::interrupt;

/// Package scripts ask this program before they start a service; exit code 101 forbids it (see invoke-rc.d(8)).
const POLICY: &str = "usr/sbin/policy-rc.d";
const POLICY_BACKUP: &str = "usr/sbin/policy-rc.d.forest-backup";
const DENY_ALL_POLICY: &str =
    "#!/bin/sh\n# Written by the forest system tests while they install packages.\nexit 101\n";

/// Lists the missing ones among `packages`, with their dependencies, and installs them.
///
/// # Errors
/// Fails on a system without dpkg, without root if a package is missing, or if apt fails.
pub(crate) fn install(packages: &[&str]) -> anyhow::Result<()> {
    let mut missing = Vec::new();
    for package in packages {
        let query = Command::new("dpkg-query").args(["-W", "-f=${db:Status-Status}", package]).output();
        let query = query.context("failed to run dpkg-query; this command needs Debian or Ubuntu")?;
        if query.stdout != b"installed" && !missing.contains(package) {
            missing.push(*package);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let names = missing.join(" ");
    ensure!(
        rustix::process::geteuid().is_root(),
        "these packages are missing: {names}; run this command as root"
    );
    eprintln!("These packages will be installed, with their services stopped and disabled:\n  {names}");
    apt_get(&["update"])?;
    let plan = apt_get(&[&["install", "--simulate", "--no-install-recommends"], &missing[..]].concat())?;
    let planned = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let dependencies: Vec<&str> = planned.filter(|name| !missing.contains(name)).collect();
    if !dependencies.is_empty() {
        eprintln!("Their dependencies will be installed or upgraded too:\n  {}", dependencies.join(" "));
    }

    // A signal must not stop this process before it has restored the policy and disabled the services.
    interrupt::defer()?;
    let result = without_services(Path::new("/"), || {
        apt_get(&[&["install", "--yes", "--no-install-recommends"], &missing[..]].concat()).map(drop)
    });
    ensure!(!interrupt::received(), "the installation was interrupted");
    result
}

/// Runs apt-get and returns its standard output.
fn apt_get(args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("apt-get");
    command.arg("-q").args(args).env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null());
    // In its own process group, Ctrl-C cannot leave packages half configured. A later `dpkg --configure` would start
    // them.
    let output = command.process_group(0).output().context("failed to run apt-get")?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`apt-get {}` failed:\n{stdout}{stderr}", args.join(" "));
    Ok(stdout)
}

/// Calls `install` while no service may start in the system at `root`, then disables the services that it enabled.
fn without_services(root: &Path, install: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let policy = root.join(POLICY);
    let backup = root.join(POLICY_BACKUP);
    let failed = |action: &str, path: &Path| format!("failed to {action} {}", path.display());
    // Our own policy is found only after a run that was killed. It must not replace the backup.
    if policy.exists() && fs::read(&policy).ok().as_deref() != Some(DENY_ALL_POLICY.as_bytes()) {
        fs::rename(&policy, &backup).with_context(|| failed("move", &policy))?;
    }
    fs::write(&policy, DENY_ALL_POLICY)
        .and_then(|()| fs::set_permissions(&policy, fs::Permissions::from_mode(0o755)))
        .with_context(|| failed("write", &policy))?;
    let enabled_before = enabling_links(root);

    let result = install();

    let restored = if backup.exists() { fs::rename(&backup, &policy) } else { fs::remove_file(&policy) };
    for link in enabling_links(root).difference(&enabled_before) {
        disable(link).with_context(|| failed("disable the service at", link))?;
    }
    restored.with_context(|| failed("restore", &policy))?;
    result
}

/// Returns the symbolic links that start a service at boot: systemd's, and the `S` links of System V init.
fn enabling_links(root: &Path) -> BTreeSet<PathBuf> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let dependency_dirs = entries(&root.join("etc/systemd/system"))
        .filter(|dir| dir.extension().is_some_and(|kind| kind == "wants" || kind == "requires"));
    let systemd = dependency_dirs.flat_map(|dir| entries(&dir));
    let runlevel_dirs = "S2345".chars().map(|level| root.join(format!("etc/rc{level}.d")));
    let system_v =
        runlevel_dirs.flat_map(|dir| entries(&dir)).filter(|link| system_v_service(link).is_some());
    systemd.chain(system_v).collect()
}

/// Returns "01nginx" for the start link /etc/rc2.d/S01nginx.
fn system_v_service(link: &Path) -> Option<&str> {
    link.parent()?.extension().filter(|extension| *extension == "d")?;
    link.file_name()?.to_str()?.strip_prefix('S')
}

/// Does to one link what `systemctl disable` or `update-rc.d disable` does. Neither program exists on every system.
fn disable(link: &Path) -> std::io::Result<()> {
    match system_v_service(link) {
        Some(service) => fs::rename(link, link.with_file_name(format!("K{service}"))),
        None => fs::remove_file(link),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enable(root: &Path, link: &str) {
        let link = root.join(link);
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink("/nowhere", link).unwrap();
    }

    fn system() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("usr/sbin")).unwrap();
        root
    }

    #[test]
    fn only_services_enabled_by_an_apt_install_are_disabled_afterwards_even_if_it_fails() {
        let system = system();
        let root = system.path();
        let existing = ["etc/rc2.d/S01cron", "etc/systemd/system/multi-user.target.wants/cron.service"];
        existing.iter().for_each(|link| enable(root, link));

        let result = without_services(root, || {
            assert_eq!(fs::read_to_string(root.join(POLICY)).unwrap(), DENY_ALL_POLICY);
            enable(root, "etc/systemd/system/multi-user.target.wants/nginx.service");
            enable(root, "etc/systemd/system/sockets.target.wants/ssh.socket");
            enable(root, "etc/rc2.d/S01nginx");
            anyhow::bail!("apt failed")
        });

        assert_eq!(result.unwrap_err().to_string(), "apt failed");
        assert_eq!(enabling_links(root), existing.map(|link| root.join(link)).into());
        assert!(root.join("etc/rc2.d/K01nginx").is_symlink());
        assert!(!root.join(POLICY).exists());
    }

    #[test]
    fn existing_policy_rc_d_is_restored_after_an_apt_install_even_if_an_earlier_run_was_killed() {
        for leftover in [false, true] {
            let system = system();
            let root = system.path();
            fs::write(root.join(if leftover { POLICY_BACKUP } else { POLICY }), "exit 0").unwrap();
            if leftover {
                fs::write(root.join(POLICY), DENY_ALL_POLICY).unwrap();
            }

            without_services(root, || Ok(())).unwrap();

            assert_eq!(fs::read_to_string(root.join(POLICY)).unwrap(), "exit 0");
            assert!(!root.join(POLICY_BACKUP).exists());
        }
    }
}
