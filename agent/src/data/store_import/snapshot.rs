//! The snapshot files of a store import. They are next to the store that they copy, so they are not encrypted.

use std::fs::File;
use std::io::{self, Read};

use forest_jetstream::snapshot::{SnapshotSink, SnapshotSource, StreamBackupRecord};

use crate::host::engine_dir::{EngineOwnedDir, if_exists};

/// The snapshots of `records` in `dir`. As a sink, it writes the snapshot that follows them.
pub struct LocalSnapshots<'a> {
    pub dir: &'a EngineOwnedDir,
    pub records: &'a [StreamBackupRecord],
}

impl LocalSnapshots<'_> {
    /// Opens the file of snapshot number `index` with `open`, and adds its path to an error.
    fn open_with(&self, index: usize, open: impl FnOnce(&str) -> io::Result<File>) -> io::Result<File> {
        let name = format!("{index}.snapshot");
        let path = self.dir.untrusted_path().join(&name);
        open(&name).map_err(|err| io::Error::other(format!("failed to open {}: {err}", path.display())))
    }
}

impl SnapshotSink for LocalSnapshots<'_> {
    type Writer = File;

    fn create(&mut self) -> io::Result<File> {
        self.open_with(self.records.len(), |name| {
            if_exists(self.dir.remove(name))?;
            self.dir.create_file(name)
        })
    }
}

impl SnapshotSource for LocalSnapshots<'_> {
    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>> {
        let index =
            self.records.iter().position(|record| record.name == stream).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(self.open_with(index, |name| self.dir.open_file(name))?))
    }
}
