//! Enables the daily security updates of Debian and Ubuntu, which then restart neither the agent nor the machine. They run
//! at about the same time on all nodes, so either restart could cost the forest its majority.
//!
//! A separate unit installs `unattended-upgrades`, so a slow mirror never delays the node. That package also has the hook
//! that creates `/run/reboot-required` for a new kernel.

use std::path::Path;

use anyhow::{Context as _, ensure};
use forest_host::atomic_file::write_atomic;

use super::{UNIT_DIR, systemctl};

pub(in crate::commands) const UNIT_NAME: &str = "forest-security-updates.service";
const UNIT: &str = include_str!("../../../../systemd/forest-security-updates.service");

/// apt reads this file after those of the package, whose names start with 20 and 50.
const APT_CONFIG_PATH: &str = "/etc/apt/apt.conf.d/90forest-agent";
const APT_CONFIG: &str = r#"// Written by `forest-agent install --security-updates`. Put changes into a file with a higher number.
APT::Periodic::Enable "1";
APT::Periodic::Update-Package-Lists "1";
APT::Periodic::Unattended-Upgrade "1";
Unattended-Upgrade::Automatic-Reboot "false";
"#;

/// needrestart, which Ubuntu installs, restarts the services that use an updated library.
const NEEDRESTART_CONFIG_PATH: &str = "/etc/needrestart/conf.d/forest-agent.conf";
const NEEDRESTART_CONFIG: &str = r"# Written by `forest-agent install --security-updates`. Stopping the agent also stops its servers.
$nrconf{override_rc}{qr(^forest-)} = 0;
";

/// The paths and contents of the files besides the unit.
pub(in crate::commands) const CONFIG_FILES: [(&str, &str); 2] =
    [(APT_CONFIG_PATH, APT_CONFIG), (NEEDRESTART_CONFIG_PATH, NEEDRESTART_CONFIG)];

/// Writes the configuration, and starts the installation of the package without waiting for it.
///
/// # Errors
/// Fails if the machine does not use apt, if a file cannot be written, or if systemd refuses the unit.
pub(super) fn enable() -> anyhow::Result<()> {
    ensure!(Path::new("/etc/apt").is_dir(), "this machine does not use apt");

    for (path, text) in CONFIG_FILES {
        let path = Path::new(path);
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        }
        write_atomic(path, text.as_bytes(), 0o644)?;
    }

    write_atomic(&Path::new(UNIT_DIR).join(UNIT_NAME), UNIT.as_bytes(), 0o644)?;
    systemctl(&["enable", "--now", "--no-block", "--no-reload", "--quiet", UNIT_NAME])
}
