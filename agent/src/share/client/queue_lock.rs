//! Computes the path of the local lock for the registry's update queue. Creates nothing.
//!
//! All agents on a machine use one lock file per share, because on CIFS a second process that opens the lock file on
//! the share drops the first one's lock.

use std::path::{Path, PathBuf};

use forest_basics::binary::Sha256;
use rustix::fs::Access;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;

/// Directory for machine-wide locks.
const MACHINE_LOCK_DIR: &str = "/run/lock";

/// Returns the path of the local lock file on which this machine's registry writers queue, derived from the share's
/// source and the registry's location on it. This never accesses the share, which may hang.
pub fn lock_path(settings: &AgentSettings) -> PathBuf {
    let dir = settings.registry.parent().unwrap_or(Path::new(""));
    let identity = match &settings.share {
        Some(share) => {
            let relative = dir.strip_prefix(&share.mountpoint).unwrap_or(dir);
            Path::new(&format!("//{}/{}", share.host, share.path)).join(relative)
        }
        None => std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()),
    };
    let name = Sha256::digest(identity.as_os_str().as_encoded_bytes()).hex_prefix(8);
    let dir = machine_lock_dir(Path::new(MACHINE_LOCK_DIR)).unwrap_or_else(|| settings.runtime_dir.clone());
    dir.join(format!("{}.{name}.lock", StateFileKind::RegistryQueueLock.name()))
}

/// Returns the lock directory shared by this user's agents, if only this user can write to it or it can be created.
fn machine_lock_dir(locks: &Path) -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt;

    let dir = locks.join("forest-agent");
    let is_usable = match std::fs::symlink_metadata(&dir) {
        Ok(metadata) => {
            metadata.is_dir()
                && metadata.uid() == rustix::process::geteuid().as_raw()
                && metadata.mode() & 0o022 == 0
        }
        Err(_) => rustix::fs::access(locks, Access::WRITE_OK | Access::EXEC_OK).is_ok(),
    };
    if is_usable { Some(dir) } else { None }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn machine_lock_directory_is_used_only_if_no_other_user_can_write_to_it() {
        let locks = tempfile::tempdir().unwrap();
        let dir = locks.path().join("forest-agent");
        assert_eq!(machine_lock_dir(locks.path()).as_ref(), Some(&dir));
        assert!(!dir.exists(), "computing the path must not create the directory");
        assert_eq!(machine_lock_dir(&locks.path().join("nowhere")), None);

        std::fs::create_dir(&dir).unwrap();
        for (mode, is_usable) in [(0o700, true), (0o777, false)] {
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(machine_lock_dir(locks.path()).is_some(), is_usable, "{mode:o}");
        }
        std::fs::remove_dir(&dir).unwrap();
        symlink("/tmp", &dir).unwrap();
        assert_eq!(machine_lock_dir(locks.path()), None);
    }

    #[test]
    fn agents_on_the_same_network_share_use_the_same_lock_file_whatever_the_mountpoint() {
        let lock_for = |mountpoint: &str, source: &str| {
            let text = format!(
                "forest_id: grove\nnode_id: grove-node-1\nregistry: {mountpoint}/a/registry.json\n\
                 share: {{ source: {source}, mountpoint: {mountpoint}, username: u, password_file: /p }}\n\
                 engine: {{ kind: nats-server, binary: /b }}\n"
            );
            lock_path(&AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap())
        };
        assert_eq!(lock_for("/mnt/a", "//h/s"), lock_for("/mnt/b", "//h/s"));
        assert_ne!(lock_for("/mnt/a", "//h/s"), lock_for("/mnt/a", "//h/t"));
    }
}
