//! A small tmpfs for one node, which a test can fill up. Requires root.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::node::Node;
use crate::wait::wait_until;

/// Size of the tmpfs for disk-full tests, in MiB.
const SIZE_MIB: usize = 96;

/// A mounted tmpfs, which is unmounted on drop.
#[derive(Debug)]
pub struct SizeLimitedTmpfs {
    mounts: Vec<PathBuf>,
    filler: PathBuf,
}

impl SizeLimitedTmpfs {
    /// Creates the directory `mountpoint`, and mounts a small tmpfs on it.
    ///
    /// # Panics
    /// Panics if the disk cannot be mounted.
    #[must_use]
    pub fn at(mountpoint: &Path) -> Self {
        let mut disk = Self { mounts: Vec::new(), filler: mountpoint.join("filler") };
        fs::create_dir_all(mountpoint).expect("failed to create the mountpoint");
        disk.mount(&["-t", "tmpfs", "-o", &format!("size={SIZE_MIB}m"), "tmpfs"], mountpoint.to_owned());
        disk
    }

    /// Mounts a small tmpfs that holds the directories `dirs` of `node`. The node must not have been started yet.
    ///
    /// # Panics
    /// Panics if the disk cannot be mounted.
    #[must_use]
    pub fn for_node_dirs(node: &Node, dirs: &[&str]) -> Self {
        let mountpoint = node.path("disk");
        let mut disk = Self::at(&mountpoint);
        for dir in dirs {
            let source = mountpoint.join(dir);
            let target = node.path(dir);
            for dir in [&source, &target] {
                fs::create_dir_all(dir).expect("failed to create a directory");
            }
            disk.mount(&["--bind", &source.display().to_string()], target);
        }
        disk
    }

    fn mount(&mut self, args: &[&str], mountpoint: PathBuf) {
        let status = Command::new("mount").args(args).arg(&mountpoint).status().expect("failed to run mount");
        assert!(status.success(), "failed to mount {}: run the test as root", mountpoint.display());
        self.mounts.push(mountpoint);
    }

    /// Changes the size of the mounted test disk to `size_mib`.
    ///
    /// # Panics
    /// Panics if the disk cannot be remounted.
    pub fn resize(&self, size_mib: usize) {
        let options = format!("remount,size={size_mib}m");
        let status = Command::new("mount").args(["-o", &options]).arg(&self.mounts[0]).status();
        assert!(status.expect("failed to run mount").success(), "failed to resize the test disk");
    }

    /// Changes the size of the mounted test disk, so that about `free_mib` are left.
    ///
    /// # Panics
    /// Panics if the disk cannot be measured or remounted.
    pub fn resize_leaving(&self, free_mib: u64) {
        let disk = rustix::fs::statvfs(&self.mounts[0]).expect("failed to measure the test disk");
        let used_mib = ((disk.f_blocks - disk.f_bfree) * disk.f_frsize) >> 20;
        self.resize(usize::try_from(used_mib + free_mib).expect("the test disk is small"));
    }

    /// Fills all remaining space on the test disk. Processes may free some again, for example by removing a partly
    /// written file.
    ///
    /// # Panics
    /// Panics if the filler file cannot be opened.
    pub fn fill(&self) {
        let filler = File::options().append(true).create(true).open(&self.filler);
        let mut filler = filler.expect("failed to open the filler file");
        let mut chunk: &[u8] = &[1; 1 << 20];
        while !chunk.is_empty() {
            if filler.write_all(chunk).is_err() {
                chunk = &chunk[..chunk.len() / 2];
            }
        }
    }

    /// Grows the filler file until only `free_mib` are left on the test disk.
    ///
    /// # Panics
    /// Panics if less than that is free, or if the filler file cannot be written.
    pub fn fill_leaving(&self, free_mib: u64) {
        let filler = File::options().append(true).create(true).open(&self.filler);
        let filler = filler.expect("failed to open the filler file");
        let length = filler.metadata().expect("failed to inspect the filler file").len();

        let disk = rustix::fs::fstatvfs(&filler).expect("failed to measure the test disk");
        let bytes = disk.f_bavail * disk.f_frsize - (free_mib << 20);
        rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), length, bytes)
            .expect("failed to grow the filler file");
    }

    /// Refills the test disk repeatedly until `node` reports that its engine's store is full.
    #[track_caller]
    pub fn fill_until_reported(&self, node: &Node) {
        wait_until("check engine:process reports engine_store", || {
            self.fill();
            (node.check("engine:process")["reason"] == "engine_store").then_some(())
        });
    }

    /// Frees the space on the test disk by removing the filler file.
    ///
    /// # Panics
    /// Panics if the disk was not filled.
    pub fn free(&self) {
        fs::remove_file(&self.filler).expect("failed to remove the filler file");
    }
}

impl Drop for SizeLimitedTmpfs {
    fn drop(&mut self) {
        for mountpoint in self.mounts.iter().rev() {
            unmount(mountpoint);
        }
    }
}

/// Unmounts lazily, because a server that is still stopping may have a file open.
fn unmount(mountpoint: &Path) {
    let _ = Command::new("umount").arg("-l").arg(mountpoint).status();
}
