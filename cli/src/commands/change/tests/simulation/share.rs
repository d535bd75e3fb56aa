//! The share, as a directory in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use forest_core::registry::Registry;
use forest_core::rpc::document_files;
use forest_core::signed_document::{RECORD_DIR, SignedForestDocument, TrustedDocument, document_paths};
use forest_shared_file::remote::{FileContent, FileOperation, FileReply, ShareChannel, ShareFailure};
use forest_shared_file::{RegistryBackendErrorKind, SharedFile as _, SharedFilePaths};
use jiff::Timestamp;

use super::device::Connection;
use super::{FOREST, OPERATOR};

#[derive(Debug, Clone, Default)]
pub(super) struct ShareDirectory {
    /// The content by path. A directory has none.
    entries: BTreeMap<String, Vec<u8>>,
    /// The signed document among the entries, unsealed once for all of its readers.
    pub(super) document: Option<Arc<TrustedDocument>>,
}

impl ShareDirectory {
    pub(super) fn registry(&self) -> Registry {
        let bytes = self.entries.get(&SharedFilePaths::default().file);
        bytes.map_or_else(Registry::empty, |bytes| Registry::parse(bytes).unwrap())
    }

    /// Changes the registry for an agent. No lease is needed, because nothing else runs meanwhile.
    pub(super) fn update_registry(&mut self, change: impl FnOnce(&Registry) -> Option<Registry>) {
        let current = self.registry();
        let Some(next) = change(&current) else { return };
        let text = next.with_next_revision(&current).render();
        let SharedFilePaths { file, last_good } = SharedFilePaths::default();
        self.entries.extend([file, last_good].map(|path| (path, text.clone().into_bytes())));
    }

    pub(super) fn put_document(&mut self, document: Arc<TrustedDocument>) {
        self.entries.insert(document_paths(&FOREST).file, document.file().render().into_bytes());
        self.document = Some(document);
    }

    /// Removes the lease of a killed writer. The registry's own tests cover its expiry.
    pub(super) fn expire_lease(&mut self) {
        let registry = SharedFilePaths::default();
        self.entries.retain(|path, _| {
            path.starts_with(RECORD_DIR) || [&registry.file, &registry.last_good].contains(&path)
        });
    }

    fn names_in(&self, dir: &str) -> Vec<String> {
        let paths = self.entries.keys().map(|path| path.rsplit_once('/').unwrap_or(("", path)));
        paths.filter(|(parent, _)| *parent == dir).map(|(_, name)| name.to_owned()).collect()
    }

    fn get(&mut self, path: &str) -> Result<&mut Vec<u8>, RegistryBackendErrorKind> {
        self.entries.get_mut(path).ok_or(RegistryBackendErrorKind::NotFound)
    }

    fn take(&mut self, path: &str) -> Result<Vec<u8>, RegistryBackendErrorKind> {
        self.entries.remove(path).ok_or(RegistryBackendErrorKind::NotFound)
    }

    fn create(&mut self, path: String, content: Vec<u8>) -> Result<(), RegistryBackendErrorKind> {
        if self.entries.contains_key(&path) {
            return Err(RegistryBackendErrorKind::Exists);
        }
        self.entries.insert(path, content);
        Ok(())
    }

    fn move_new(&mut self, from: &str, to: &str) -> Result<(), RegistryBackendErrorKind> {
        let content = self.get(from)?.clone();
        self.create(to.to_owned(), content)?;
        for name in self.names_in(from) {
            self.move_new(&format!("{from}/{name}"), &format!("{to}/{name}"))?;
        }
        self.take(from).map(drop)
    }

    fn execute(&mut self, operation: FileOperation) -> Result<FileReply, RegistryBackendErrorKind> {
        match operation {
            FileOperation::Read(path) => {
                return Ok(FileReply::Content(FileContent(self.get(&path)?.clone())));
            }
            FileOperation::List(path) => {
                if !path.is_empty() {
                    self.get(&path)?;
                }
                return Ok(FileReply::Names(self.names_in(&path)));
            }
            FileOperation::Modified(path) => {
                return self.get(&path).map(|_| FileReply::Modified(Timestamp::now()));
            }
            FileOperation::WriteNew(path, content) | FileOperation::WriteNewUnsynced(path, content) => {
                self.create(path, content.0)?;
            }
            FileOperation::Stage(path, content) => *self.get(&path)? = content.0,
            FileOperation::Mkdir(path) => self.create(path, Vec::new())?,
            FileOperation::Rmdir(path) if !self.names_in(&path).is_empty() => {
                return Err(RegistryBackendErrorKind::NotEmpty);
            }
            FileOperation::Rmdir(path) | FileOperation::Remove(path) => _ = self.take(&path)?,
            FileOperation::Sync(_) => {}
            FileOperation::MoveNew { from, to } => self.move_new(&from, &to)?,
            FileOperation::Publish { staged, target } => {
                let content = self.take(&staged)?;
                if target == document_paths(&FOREST).file {
                    let sealed =
                        TrustedDocument::from_own_copy(SignedForestDocument::parse(&content).unwrap());
                    self.document = Some(Arc::new(sealed.unwrap().unseal(&*OPERATOR)));
                }
                self.entries.insert(target, content);
            }
        }
        Ok(FileReply::Done)
    }
}

impl ShareChannel for Connection {
    fn display_prefix(&self) -> String {
        "simulated:".to_owned()
    }

    fn send(&self, operation: FileOperation) -> Result<FileReply, ShareFailure> {
        // The other writes concern the lease and the backup copies, and change nothing that a reader sees.
        let result = match &operation {
            FileOperation::Publish { target, .. } if document_files(&FOREST).contains(target) => {
                self.apply(|forest| forest.share.execute(operation))
            }
            _ => self.forest().share.execute(operation),
        };
        result.map_err(|kind| ShareFailure::new(kind, format!("{kind:?}")))
    }
}
