//! A small tmpfs for one node, which a test can fill up. Requires root.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::node::Node;
use crate::wait::until;

/// Size of the disk, in MiB.
const SIZE: usize = 96;

/// A mounted tmpfs, which is unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    mounts: Vec<PathBuf>,
    filler: PathBuf,
}

impl Disk {
    /// Mounts a disk that holds the directories `dirs` of `node`. The node must not have been started yet.
    ///
    /// # Panics
    /// Panics if the disk cannot be mounted.
    #[must_use]
    pub fn holding(node: &Node, dirs: &[&str]) -> Self {
        let at = node.path("disk");
        let mut disk = Self { mounts: Vec::new(), filler: at.join("filler") };
        fs::create_dir_all(&at).expect("failed to create the mountpoint");
        disk.mount(&["-t", "tmpfs", "-o", &format!("size={SIZE}m"), "tmpfs"], at.clone());
        for dir in dirs {
            let (on, place) = (at.join(dir), node.path(dir));
            for dir in [&on, &place] {
                fs::create_dir_all(dir).expect("failed to create a directory");
            }
            disk.mount(&["--bind", &on.display().to_string()], place);
        }
        disk
    }

    fn mount(&mut self, what: &[&str], at: PathBuf) {
        let mounted = Command::new("mount").args(what).arg(&at).status().expect("failed to run mount");
        assert!(mounted.success(), "failed to mount {}: run the test as root", at.display());
        self.mounts.push(at);
    }

    /// Fills all remaining space. Processes may free some again, for example by removing a partly written file.
    ///
    /// # Panics
    /// Panics if the filler file cannot be opened.
    pub fn fill(&self) {
        let filler = File::options().append(true).create(true).open(&self.filler);
        let mut filler = filler.expect("failed to open the filler file");
        let mut piece: &[u8] = &[1; 1 << 20];
        while !piece.is_empty() {
            if filler.write_all(piece).is_err() {
                piece = &piece[..piece.len() / 2];
            }
        }
    }

    /// Refills the disk repeatedly until `node` reports that its engine's store is full.
    #[track_caller]
    pub fn fill_until_said(&self, node: &Node) {
        until("check engine:process reports engine_store", || {
            self.fill();
            (node.check("engine:process")["reason"] == "engine_store").then_some(())
        });
    }

    /// Frees the space that was filled.
    ///
    /// # Panics
    /// Panics if the disk was not filled.
    pub fn free(&self) {
        fs::remove_file(&self.filler).expect("failed to remove the filler file");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        for at in self.mounts.iter().rev() {
            unmount(at);
        }
    }
}

/// Unmounts lazily, because a server that is still stopping may have a file open.
fn unmount(at: &Path) {
    let _ = Command::new("umount").arg("-l").arg(at).status();
}
