//! Computes the path of the local lock for the registry's update queue. Creates nothing.
//!
//! All agents on a machine use one lock file per share, because on CIFS a second process that opens the lock file on
//! the share drops the first one's lock.

use std::path::{Path, PathBuf};

use forest_core::program::Sha256;
use rustix::fs::Access;

use crate::settings::Settings;

/// Directory for machine-wide locks.
const LOCKS: &str = "/run/lock";

/// Returns the lock's path, derived from the share's source and the registry's location on it. This never accesses the
/// share, which may hang.
pub fn path(settings: &Settings) -> PathBuf {
    let dir = settings.registry.parent().unwrap_or(Path::new(""));
    let identity = match &settings.share {
        Some(share) => {
            let below = dir.strip_prefix(&share.mountpoint).unwrap_or(dir);
            Path::new(&format!("//{}/{}", share.host, share.path)).join(below)
        }
        None => std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()),
    };
    let name = Sha256::of(identity.as_os_str().as_encoded_bytes()).prefix(8);
    let dir = of_machine(Path::new(LOCKS)).unwrap_or_else(|| settings.runtime_dir.clone());
    dir.join(format!("registry-queue-{name}.lock"))
}

/// Returns the lock directory shared by this user's agents, if only this user can write to it or it can be created.
fn of_machine(locks: &Path) -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt;

    let dir = locks.join("forest-agent");
    let ours = match std::fs::symlink_metadata(&dir) {
        Ok(found) => {
            found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o022 == 0
        }
        Err(_) => rustix::fs::access(locks, Access::WRITE_OK | Access::EXEC_OK).is_ok(),
    };
    ours.then_some(dir)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn machine_lock_directory_is_used_only_if_no_other_user_can_write_to_it() {
        let locks = tempfile::tempdir().unwrap();
        let dir = locks.path().join("forest-agent");
        assert_eq!(of_machine(locks.path()).as_ref(), Some(&dir));
        assert!(!dir.exists(), "computing the path must not create the directory");
        assert_eq!(of_machine(&locks.path().join("nowhere")), None);

        std::fs::create_dir(&dir).unwrap();
        for (mode, ours) in [(0o700, true), (0o777, false)] {
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(of_machine(locks.path()).is_some(), ours, "{mode:o}");
        }
        std::fs::remove_dir(&dir).unwrap();
        symlink("/tmp", &dir).unwrap();
        assert_eq!(of_machine(locks.path()), None);
    }

    #[test]
    fn agents_on_the_same_share_use_the_same_lock() {
        let of = |mountpoint: &str, source: &str| {
            let text = format!(
                "forest_id: grove\nnode_id: grove-node-1\nregistry: {mountpoint}/a/registry.json\n\
                 share: {{ source: {source}, mountpoint: {mountpoint}, username: u, password_file: /p }}\n\
                 engine: {{ kind: nats-server, binary: /b }}\n"
            );
            path(&Settings::parse(&text, Path::new("agent.yaml")).unwrap())
        };
        assert_eq!(of("/mnt/a", "//h/s"), of("/mnt/b", "//h/s"));
        assert_ne!(of("/mnt/a", "//h/s"), of("/mnt/a", "//h/t"));
    }
}
