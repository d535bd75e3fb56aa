//! The backend for a directory on another machine, which carries the built-in share.
//!
//! [`RemoteBackend`] turns each call into a [`FileOperation`], and the host [executes](FileOperation::execute) that on its
//! own file system. The share therefore has the guarantees of a local directory, except that a response can be lost.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forest_basics::sanitize;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::backend::{
    BackendResult, DirectoryStorage, FileReplacePrecondition, FileVersionTag, RegistryBackend,
    RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
};
use crate::fs::FsRegistryBackend;

/// The bytes of a file, which travel in Base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FileContent(pub Vec<u8>);

impl TryFrom<String> for FileContent {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64_STANDARD.decode(text).map(Self)
    }
}

impl From<FileContent> for String {
    fn from(content: FileContent) -> Self {
        BASE64_STANDARD.encode(content.0)
    }
}

/// One call of a [`RegistryBackend`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant names the backend method, and holds its arguments")]
pub enum FileOperation {
    Read(String),
    List(String),
    Modified(String),
    WriteNew(String, FileContent),
    WriteNewUnsynced(String, FileContent),
    Stage(String, FileContent),
    Mkdir(String),
    Rmdir(String),
    Remove(String),
    Sync(String),
    MoveNew { from: String, to: String },
    Publish { staged: String, target: String },
}

/// The result of a [`FileOperation`] that has succeeded.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileReply {
    /// The directory has been changed.
    Done,
    /// The content of a file.
    Content(FileContent),
    /// The names in a directory.
    Names(Vec<String>),
    /// A modification time, by the host's clock.
    Modified(Timestamp),
}

/// The answer of the host to one request, in the form in which it is sent.
pub type ShareResponse<T> = Result<T, ShareFailure>;

/// The reason why a request to the share's host has failed.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{:.1000}", sanitize::line(message))]
pub struct ShareFailure {
    /// The category, which tells the update algorithm whether the request may have taken effect.
    pub kind: RegistryBackendErrorKind,
    /// The cause, for people. It may come from another machine.
    pub message: String,
}

impl ShareFailure {
    /// Creates a failure.
    pub fn new(kind: RegistryBackendErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns the failure of a request that no host has executed.
    pub fn no_host(message: impl Into<String>) -> Self {
        Self::new(RegistryBackendErrorKind::HostUnavailable, message)
    }
}

impl From<RegistryBackendError> for ShareFailure {
    fn from(error: RegistryBackendError) -> Self {
        Self::new(error.kind, error.source.to_string())
    }
}

impl FileOperation {
    /// Returns whether the operation changes nothing, and can therefore be repeated.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Read(_) | Self::List(_) | Self::Modified(_))
    }

    /// Runs the operation in `directory`, which must hold no links. No operation creates one.
    ///
    /// # Errors
    /// Returns the file system's error, or refuses a path that leads out of the directory.
    pub fn execute(&self, directory: &FsRegistryBackend) -> Result<FileReply, ShareFailure> {
        match self {
            Self::Read(path) => {
                return Ok(FileReply::Content(FileContent(directory.read(beneath(path)?)?.0)));
            }
            Self::List(path) => return Ok(FileReply::Names(directory.list(beneath(path)?)?)),
            Self::Modified(path) => return Ok(FileReply::Modified(directory.modified(beneath(path)?)?)),
            Self::WriteNew(path, content) => directory.write_new(beneath(path)?, &content.0)?,
            Self::WriteNewUnsynced(path, content) => {
                directory.write_new_unsynced(beneath(path)?, &content.0)?;
            }
            Self::Stage(path, content) => directory.stage(beneath(path)?, &content.0)?,
            Self::Mkdir(path) => directory.mkdir(beneath(path)?)?,
            Self::Rmdir(path) => directory.rmdir(beneath(path)?)?,
            Self::Remove(path) => directory.remove(beneath(path)?)?,
            Self::Sync(path) => directory.sync(beneath(path)?)?,
            Self::MoveNew { from, to } => directory.move_new(beneath(from)?, beneath(to)?)?,
            // A file system renames the staged file, and needs neither its content nor a precondition.
            Self::Publish { staged, target } => directory.publish(&ReplaceFileRequest {
                staged: beneath(staged)?,
                target: beneath(target)?,
                bytes: &[],
                base: &FileReplacePrecondition::Any,
            })?,
        }
        Ok(FileReply::Done)
    }
}

fn beneath(path: &str) -> Result<&str, ShareFailure> {
    if !path.is_empty() && path.split('/').any(|name| matches!(name, "" | "." | "..")) {
        return Err(ShareFailure::new(RegistryBackendErrorKind::Denied, "the path is not inside the share"));
    }
    Ok(path)
}

/// The way to the machine that has the directory.
pub trait ShareChannel: Send + Sync {
    /// Returns the name of the directory for messages, with a final separator.
    fn display_prefix(&self) -> String;

    /// Has the host execute `operation` at most once, unless it is read-only. Blocks.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::Ambiguous`] if the response is lost.
    fn send(&self, operation: FileOperation) -> Result<FileReply, ShareFailure>;
}

/// A registry backend whose calls go through a channel.
#[derive(Debug)]
pub struct RemoteBackend<C>(pub C);

impl<C: ShareChannel> RemoteBackend<C> {
    fn call(&self, op: RegistryBackendOp, path: &str, operation: FileOperation) -> BackendResult<FileReply> {
        self.0.send(operation).map_err(|failure| self.error(op, path, failure))
    }

    fn error(&self, op: RegistryBackendOp, path: &str, failure: ShareFailure) -> RegistryBackendError {
        RegistryBackendError { op, path: self.display_path(path), kind: failure.kind, source: failure.into() }
    }

    fn wrong_reply(&self, op: RegistryBackendOp, path: &str) -> RegistryBackendError {
        self.error(op, path, ShareFailure::no_host("the host has answered another request"))
    }
}

impl<C: ShareChannel> DirectoryStorage for RemoteBackend<C> {
    fn display_path(&self, path: &str) -> String {
        self.0.display_prefix() + path
    }

    fn read(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        match self.call(RegistryBackendOp::Read, path, FileOperation::Read(path.into()))? {
            FileReply::Content(content) => Ok((content.0, FileVersionTag::default())),
            _ => Err(self.wrong_reply(RegistryBackendOp::Read, path)),
        }
    }

    fn list(&self, path: &str) -> BackendResult<Vec<String>> {
        match self.call(RegistryBackendOp::List, path, FileOperation::List(path.into()))? {
            FileReply::Names(names) => Ok(names),
            _ => Err(self.wrong_reply(RegistryBackendOp::List, path)),
        }
    }

    fn modified(&self, path: &str) -> BackendResult<Timestamp> {
        match self.call(RegistryBackendOp::Modified, path, FileOperation::Modified(path.into()))? {
            FileReply::Modified(time) => Ok(time),
            _ => Err(self.wrong_reply(RegistryBackendOp::Modified, path)),
        }
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        let operation = FileOperation::WriteNew(path.into(), FileContent(bytes.into()));
        self.call(RegistryBackendOp::WriteNew, path, operation).map(drop)
    }

    fn mkdir(&self, path: &str) -> BackendResult<()> {
        self.call(RegistryBackendOp::Mkdir, path, FileOperation::Mkdir(path.into())).map(drop)
    }

    fn move_new(&self, from: &str, to: &str) -> BackendResult<()> {
        let operation = FileOperation::MoveNew { from: from.into(), to: to.into() };
        self.call(RegistryBackendOp::MoveNew, &format!("{from} to {to}"), operation).map(drop)
    }

    fn rmdir(&self, path: &str) -> BackendResult<()> {
        self.call(RegistryBackendOp::Rmdir, path, FileOperation::Rmdir(path.into())).map(drop)
    }

    fn remove(&self, path: &str) -> BackendResult<()> {
        self.call(RegistryBackendOp::Remove, path, FileOperation::Remove(path.into())).map(drop)
    }
}

impl<C: ShareChannel> RegistryBackend for RemoteBackend<C> {
    fn write_new_unsynced(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        let operation = FileOperation::WriteNewUnsynced(path.into(), FileContent(bytes.into()));
        self.call(RegistryBackendOp::WriteNew, path, operation).map(drop)
    }

    fn stage(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        let operation = FileOperation::Stage(path.into(), FileContent(bytes.into()));
        self.call(RegistryBackendOp::Stage, path, operation).map(drop)
    }

    fn publish(&self, request: &ReplaceFileRequest<'_>) -> BackendResult<()> {
        let operation =
            FileOperation::Publish { staged: request.staged.into(), target: request.target.into() };
        self.call(RegistryBackendOp::Publish, request.target, operation).map(drop)
    }

    fn sync(&self, path: &str) -> BackendResult<()> {
        self.call(RegistryBackendOp::Sync, path, FileOperation::Sync(path.into())).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_operation_reaches_a_file_beside_the_share() {
        let parent = tempfile::tempdir().unwrap();
        let canary = parent.path().join("canary");
        std::fs::write(&canary, "kept").unwrap();
        std::fs::create_dir(parent.path().join("share")).unwrap();
        let directory = FsRegistryBackend::open(&parent.path().join("share"), None).unwrap();
        directory.write_new("own", b"1").unwrap();
        for outside in ["../canary", canary.to_str().unwrap()] {
            for operation in [
                FileOperation::Read(outside.into()),
                FileOperation::Modified(outside.into()),
                FileOperation::Remove(outside.into()),
                FileOperation::Mkdir(outside.into()),
                FileOperation::MoveNew { from: outside.into(), to: "moved".into() },
                FileOperation::Publish { staged: "own".into(), target: outside.into() },
            ] {
                assert_eq!(operation.execute(&directory).unwrap_err().kind, RegistryBackendErrorKind::Denied);
            }
        }
        assert_eq!(std::fs::read_to_string(canary).unwrap(), "kept");
    }
}
