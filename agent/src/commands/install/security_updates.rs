//! Enables the daily security updates of Debian and Ubuntu, which then restart neither the agent nor the machine. They run
//! at about the same time on all nodes, so either restart could cost the forest its majority.
//!
//! A separate unit installs `unattended-upgrades`, so a slow mirror never delays the node. That package also has the hook
//! that creates `/run/reboot-required` for a new kernel.

use std::path::Path;

use anyhow::ensure;
use forest_host::atomic_file::{create_parent_dirs, write_atomic};

use super::{UNIT_DIR, systemctl};

pub(in crate::commands) const UNIT_NAME: &str = "forest-security-updates.service";
const UNIT: &str = include_str!("../../../../systemd/forest-security-updates.service");

/// apt reads this file after those of the package, whose names start with 20 and 50.
pub(in crate::commands) const APT_CONFIG_PATH: &str = "/etc/apt/apt.conf.d/90forest-agent";
const APT_CONFIG: &str = r#"// Written by `forest-agent install --security-updates`. Put changes into a file with a higher number.
APT::Periodic::Enable "1";
APT::Periodic::Update-Package-Lists "1";
APT::Periodic::Unattended-Upgrade "1";
Unattended-Upgrade::Automatic-Reboot "false";
"#;

/// Writes the configuration, and starts the installation of the package without waiting for it.
///
/// # Errors
/// Fails if the machine does not use apt, if a file cannot be written, or if systemd refuses the unit.
pub(super) fn enable() -> anyhow::Result<()> {
    ensure!(Path::new("/etc/apt").is_dir(), "this machine does not use apt");

    create_parent_dirs(Path::new(APT_CONFIG_PATH))?;
    write_atomic(Path::new(APT_CONFIG_PATH), APT_CONFIG.as_bytes(), 0o644)?;

    write_atomic(&Path::new(UNIT_DIR).join(UNIT_NAME), UNIT.as_bytes(), 0o644)?;
    systemctl(&["enable", "--now", "--no-block", "--no-reload", "--quiet", UNIT_NAME])
}
