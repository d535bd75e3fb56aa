//! Prerequisites of the units: the service users, the directories that they must reach, those that the agent writes to,
//! and the exemption from needrestart.

use std::path::{Path, PathBuf};

use anyhow::bail;
use forest_host::atomic_file;
use forest_host::service_user::{INGRESS_USER_NAME, SERVICE_USER_NAME, ServiceUser};

use super::run_tool;
use crate::config::AgentSettings;

/// Definition of the service users for `systemd-sysusers`.
const SYSUSERS_CONFIG: &str = include_str!("../../../../systemd/nimsforest.conf");
pub(in super::super) const SYSUSERS_CONFIG_PATH: &str = "/etc/sysusers.d/nimsforest.conf";
pub(in super::super) const HOME_PARENT_DIR: &str = "/var/lib/nimsforest";

/// needrestart, which Ubuntu installs, restarts the services that use an updated library.
pub(in super::super) const NEEDRESTART_CONFIG_PATH: &str = "/etc/needrestart/conf.d/forest-agent.conf";
const NEEDRESTART_CONFIG: &str = r"# Written by `forest-agent install`. Stopping the agent also stops its servers.
$nrconf{override_rc}{qr(^forest-)} = 0;
";

/// Keeps needrestart from restarting the units, even if it is installed later. The nodes get an update at about the same
/// time, so such restarts could stop a majority and empty the memory streams.
pub(super) fn exempt_from_needrestart() -> anyhow::Result<()> {
    let path = Path::new(NEEDRESTART_CONFIG_PATH);
    atomic_file::create_parent_dirs(path)?;
    atomic_file::write_atomic(path, NEEDRESTART_CONFIG.as_bytes(), 0o644)?;
    Ok(())
}

/// Creates the service users and the agent's directories. Existing ones are kept, but their permissions may be adjusted.
pub(super) fn prepare(settings: &AgentSettings) -> anyhow::Result<()> {
    let name = settings.engine.user.as_deref().unwrap_or(SERVICE_USER_NAME);
    let ingress_name = settings.ingress.user.as_deref().unwrap_or(INGRESS_USER_NAME);
    if name == SERVICE_USER_NAME || ingress_name == INGRESS_USER_NAME {
        atomic_file::create_parent_dirs(Path::new(SYSUSERS_CONFIG_PATH))?;
        atomic_file::write_atomic(Path::new(SYSUSERS_CONFIG_PATH), SYSUSERS_CONFIG.as_bytes(), 0o644)?;
        run_tool("systemd-sysusers", &[SYSUSERS_CONFIG_PATH])?;
    }

    let engine = &settings.engine;
    atomic_file::create_parent_dirs(&engine.binary)?;
    atomic_file::create_parent_dirs(&settings.node_info)?;
    atomic_file::create_parent_dirs(&engine.data_dir)?;
    for dir in writable_dirs(settings) {
        atomic_file::create_private_dir(&dir)?;
    }

    let server = settings.standby_binary().map(|server| server.path);
    if let Some(ingress_user) = ServiceUser::lookup(Some(ingress_name))? {
        // Most forests have no external clients, so a binary in a home directory is reported only when it is needed.
        let binary = server.as_ref().unwrap_or(&engine.binary);
        let dirs = ingress_user.inaccessible_ancestors(binary);
        for dir in dirs.iter().filter(|dir| !is_hidden_by_protect_home(dir)) {
            atomic_file::allow_traversal(dir)?;
        }
    }

    let Some(service_user) = ServiceUser::lookup(Some(name))? else { return Ok(()) };
    let required_paths = [Some(&engine.binary), server.as_ref(), Some(&engine.data_dir)];
    for dir in required_paths.into_iter().flatten().flat_map(|path| service_user.inaccessible_ancestors(path))
    {
        if is_hidden_by_protect_home(&dir) {
            let dir = dir.display();
            bail!(
                "the engine's user {name} cannot access {dir}; move the paths configured in agent.yaml out \
                 of that directory, or set `engine.user: root`"
            );
        }
        atomic_file::allow_traversal(&dir)?;
    }

    if service_user.home.starts_with(HOME_PARENT_DIR) {
        atomic_file::create_parent_dirs(&service_user.home)?;
        atomic_file::create_private_dir(&service_user.home)?;
        service_user.chown_store(&service_user.home)?;
    }
    Ok(())
}

/// Returns the directories that the agent writes to.
pub(super) fn writable_dirs(settings: &AgentSettings) -> Vec<PathBuf> {
    let parent_of = |path: &Path| path.parent().unwrap_or(Path::new("/")).to_owned();
    let registry = match &settings.share {
        // Use the parent, never the mountpoint itself. The unit file explains why.
        Some(share) => parent_of(&share.mountpoint),
        None => parent_of(&settings.registry),
    };
    let server = settings.standby_binary().map(|server| server.path);
    let binaries = [Some(&settings.engine.binary), server.as_ref()];
    let binaries = binaries.into_iter().flatten().map(|binary| parent_of(binary));
    let agent_dirs =
        [&settings.state_dir, &settings.runtime_dir, &settings.engine.data_dir].map(Clone::clone);
    agent_dirs.into_iter().chain([parent_of(&settings.node_info), registry]).chain(binaries).collect()
}

/// Returns whether `ProtectHome` hides `path`.
pub(super) fn is_hidden_by_protect_home(path: &Path) -> bool {
    ["/home", "/root", "/run/user"].iter().any(|top| path.starts_with(top))
}
