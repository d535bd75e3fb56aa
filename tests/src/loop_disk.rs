//! An ext4 file system on a loop device, which can lose its unsynced data as in a power failure. Requires root,
//! `mkfs.ext4` and `xfs_io`.
//!
//! Killing a process does not simulate a power failure, because the kernel still writes the process's data to disk.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::command::run_with_timeout;

/// Size of the disk's sparse image, in bytes.
const IMAGE_BYTES: u64 = 256 << 20;

/// A mounted ext4 image. Dropping it unmounts it, upon which the kernel releases its loop device.
#[derive(Debug)]
pub struct Ext4LoopDisk {
    image_dir: TempDir,
    mountpoint: PathBuf,
}

impl Ext4LoopDisk {
    /// Creates an empty file system and mounts it at `mountpoint`. The directory is created if necessary.
    ///
    /// # Panics
    /// Panics if the file system cannot be created or mounted.
    #[must_use]
    pub fn new(mountpoint: &Path) -> Self {
        let image_dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let disk = Self { image_dir, mountpoint: mountpoint.to_owned() };
        fs::create_dir_all(mountpoint).expect("failed to create the mountpoint");
        File::create(disk.image())
            .and_then(|file| file.set_len(IMAGE_BYTES))
            .expect("failed to create the image");
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(disk.image()));
        disk.mount();
        disk
    }

    /// Stops the file system without flushing its data or its journal. All further access fails.
    ///
    /// # Panics
    /// Panics if the file system cannot be shut down.
    pub fn cut_power(&self) {
        // Without `-f`, this is the shutdown ioctl with the flag "no log flush", which ext4 shares with XFS.
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mountpoint));
        assert!(File::create(self.mountpoint.join("probe")).is_err(), "the file system was not shut down");
    }

    /// Mounts the data that had reached the disk before [`Self::cut_power`].
    ///
    /// # Panics
    /// Panics if the file system cannot be mounted.
    pub fn restore_power(&self) {
        run(&mut self.unmount_command());
        // Another test's mount namespace can keep the stopped file system alive, and mounting the same image would then
        // return it. A copy always gets a new loop device.
        let copy = self.image_dir.path().join("copy");
        run(Command::new("cp").arg("--sparse=always").arg(self.image()).arg(&copy));
        fs::rename(copy, self.image()).expect("failed to replace the image");
        self.mount();
    }

    fn image(&self) -> PathBuf {
        self.image_dir.path().join("ext4.img")
    }

    fn mount(&self) {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.image()).arg(&self.mountpoint));
    }

    /// Returns a command that unmounts lazily, because a server may still have a file open.
    fn unmount_command(&self) -> Command {
        let mut command = Command::new("umount");
        command.arg("-l").arg(&self.mountpoint);
        command
    }
}

impl Drop for Ext4LoopDisk {
    fn drop(&mut self) {
        let _ = self.unmount_command().output();
    }
}

#[track_caller]
fn run(command: &mut Command) {
    let output = run_with_timeout(command);
    assert!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
}
