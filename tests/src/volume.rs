//! A simulated volume: a file system that can be unmounted and mounted again with its contents intact. Requires root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};

/// A simulated disk volume. It is unmounted and its contents are discarded on drop.
#[derive(Debug)]
pub struct SimulatedVolume {
    /// The tmpfs that holds the simulated volume's data. It stays mounted while the volume is unmounted.
    disk: PathBuf,
    mountpoint: PathBuf,
}

impl SimulatedVolume {
    /// Creates an empty volume and mounts it at `mountpoint`. The directory is created if necessary.
    ///
    /// # Errors
    /// Fails if the volume cannot be mounted.
    pub fn new(mountpoint: &Path) -> anyhow::Result<Self> {
        let mut disk = mountpoint.to_owned().into_os_string();
        disk.push(".disk");
        let disk = PathBuf::from(disk);
        fs::create_dir_all(&disk).with_context(|| format!("failed to create {}", disk.display()))?;
        mount("volume", &disk, "tmpfs", MountFlags::empty(), None)
            .with_context(|| format!("failed to mount a tmpfs at {}", disk.display()))?;
        let volume = Self { disk, mountpoint: mountpoint.to_owned() };
        volume.mount()?;
        Ok(volume)
    }

    /// Mounts the volume at its mountpoint.
    ///
    /// # Errors
    /// Fails if the volume cannot be mounted.
    pub fn mount(&self) -> anyhow::Result<()> {
        fs::create_dir_all(&self.mountpoint)
            .with_context(|| format!("failed to create {}", self.mountpoint.display()))?;
        mount_bind(&self.disk, &self.mountpoint)
            .with_context(|| format!("failed to mount {}", self.mountpoint.display()))
    }

    /// Unmounts the volume lazily, so that open files stay usable.
    ///
    /// # Errors
    /// Fails if the volume is not mounted.
    pub fn unmount(&self) -> anyhow::Result<()> {
        unmount(&self.mountpoint, UnmountFlags::DETACH)
            .with_context(|| format!("failed to unmount {}", self.mountpoint.display()))
    }
}

impl Drop for SimulatedVolume {
    fn drop(&mut self) {
        let _ = self.unmount();
        let _ = unmount(&self.disk, UnmountFlags::DETACH);
    }
}
