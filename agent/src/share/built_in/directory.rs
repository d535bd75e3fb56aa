//! The directory of the built-in share on its host, `state_dir/share/GENERATION`.

use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::{fs, io};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::document_files;
use forest_core::signed_document::RECORD_DIR;
use forest_host::atomic_file::{self, file_identity};
use forest_shared_file::remote::{FileOperation, FileReply, ShareFailure};
use forest_shared_file::{FsRegistryBackend, RegistryBackendErrorKind};

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::node::AcceptedDocument;

/// Maximum size of the directory in bytes, so that no member can fill the host's disk.
const MAX_SHARE_BYTES: u64 = 64 << 20;
/// The size with which even an empty file or directory counts. It limits their number to 1,024.
const MIN_ENTRY_BYTES: u64 = 64 << 10;
/// The free space in bytes that the update of the largest document needs, with its last good copy.
const MIN_FREE_BYTES: u64 = 4 << 20;

/// The directory of the generation that this node serves.
pub(super) struct HostedDirectory<'a> {
    settings: &'a AgentSettings,
    path: PathBuf,
}

impl<'a> HostedDirectory<'a> {
    /// Fails unless `document` makes this node the host of `generation`. A lost directory is created again, and the
    /// members restore its content.
    pub(super) fn open(
        settings: &'a AgentSettings,
        document: &AcceptedDocument,
        generation: u64,
    ) -> Result<Self, ShareFailure> {
        let node = &settings.node;
        let content = document.content();
        if content.share_host()? != node
            || content.share_generation() != generation
            || !document.is_admitted()
        {
            return Err(ShareFailure::no_host(format!(
                "{node} does not keep generation {generation} of the share"
            )));
        }
        let path = path_of(settings, generation);
        atomic_file::create_private_dir(&path).map_err(|err| ShareFailure::no_host(format_chain(&err)))?;
        Ok(Self { settings, path })
    }

    pub(super) fn execute(&self, operation: &FileOperation) -> Result<FileReply, ShareFailure> {
        use FileOperation::{Mkdir, Stage, WriteNew, WriteNewUnsynced};
        let needs_space = matches!(operation, Mkdir(_) | Stage(..) | WriteNew(..) | WriteNewUnsynced(..));
        if needs_space && !used_bytes(&self.path).is_ok_and(|used| used < MAX_SHARE_BYTES) {
            return Err(ShareFailure::new(
                RegistryBackendErrorKind::StorageFull,
                "the built-in share is full",
            ));
        }
        operation.execute(&FsRegistryBackend::open(&self.path, None)?)
    }

    pub(super) fn stamp(&self) -> String {
        format!(
            "{:?}",
            document_files(&self.settings.forest).map(|file| file_identity(&self.path.join(file)))
        )
    }

    /// Fails if the disk cannot take an update. morpheus then moves the share, which needs no write to it.
    pub(super) fn require_writable_disk(&self) -> Result<(), ShareFailure> {
        let is_writable = rustix::fs::statvfs(&self.path).is_ok_and(|disk| {
            disk.f_bfree * disk.f_frsize >= MIN_FREE_BYTES
                && !disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY)
        });
        if !is_writable {
            let message =
                format!("{} keeps the share, and its disk is full or read-only", self.settings.node);
            return Err(ShareFailure::no_host(message));
        }
        Ok(())
    }
}

fn path_of(settings: &AgentSettings, generation: u64) -> PathBuf {
    StateFileKind::BuiltInShare.path(settings).join(generation.to_string())
}

fn used_bytes(path: &Path) -> io::Result<u64> {
    let measure = || {
        let metadata = fs::symlink_metadata(path)?;
        if !metadata.is_dir() {
            return Ok(metadata.len().max(MIN_ENTRY_BYTES));
        }
        fs::read_dir(path)?.map(|entry| used_bytes(&entry?.path())).chain([Ok(MIN_ENTRY_BYTES)]).sum()
    };
    // Leases come and go while they are counted.
    measure().or_else(|err: io::Error| if err.kind() == io::ErrorKind::NotFound { Ok(0) } else { Err(err) })
}

/// Writes those of the [`document_files`] that `generation` does not have yet.
pub(super) fn seed(
    settings: &AgentSettings,
    generation: u64,
    contents: [Option<&String>; 3],
) -> Result<(), Fault> {
    let path = path_of(settings, generation);
    let to_fault = |err| Fault::new(Reason::RegistryWrite, format_chain(&err));
    atomic_file::create_private_dir(&path.join(RECORD_DIR)).map_err(to_fault)?;

    for (file, content) in document_files(&settings.forest).map(|file| path.join(file)).iter().zip(contents) {
        if let Some(content) = content
            && !file.exists()
        {
            atomic_file::write_atomic(file, content.as_bytes(), 0o600).map_err(to_fault)?;
        }
    }
    Ok(())
}

pub(super) fn delete_generations(settings: &AgentSettings, generations: impl RangeBounds<u64>) {
    for entry in fs::read_dir(StateFileKind::BuiltInShare.path(settings)).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().parse().is_ok_and(|number: u64| generations.contains(&number))
            && let Err(err) = fs::remove_dir_all(entry.path())
        {
            tracing::debug!(%err, path = %entry.path().display(), "failed to delete an earlier share");
        }
    }
}
