//! Reads a document without taking the lease. Nothing here writes.

use forest_basics::reason::Reason;

use crate::backend::{
    BackendResult, FileVersionTag, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind,
    ignore_not_found,
};
use crate::clock::{Backoff, Clock};
use crate::document::{CorruptDocumentError, SharedDocument, SharedDocumentPaths, join};
use crate::format;
use crate::timeouts::RegistryTimeouts;

/// A shared document, such as the registry, as read at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub struct DocumentSnapshot<D> {
    /// The parsed shared document.
    pub doc: D,
    /// The shared document's raw bytes.
    pub bytes: Vec<u8>,
    /// The storage's version tag (ETag) for the content that was read.
    pub tag: FileVersionTag,
}

/// Details of a missing shared document, such as the registry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file} {}", match (empty, copy) {
    (true, _) => "is empty and has no last good copy",
    (false, true) => "does not exist, but its last good copy does",
    (false, false) => "does not exist",
})]
pub struct MissingDocument {
    /// The missing document's full path or URL.
    pub file: String,
    /// Whether the shared document's file exists but is empty.
    pub empty: bool,
    /// Whether the missing document's last good copy is valid. If so, the next update restores it, and a new document
    /// must not be created.
    pub copy: bool,
}

/// Error returned when a shared document, such as the registry, cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DocumentReadError {
    /// The shared document is missing, or it is empty and has no last good copy.
    #[error("{0}")]
    Missing(MissingDocument),
    /// The shared document is invalid, and has been for too long to be a torn read.
    #[error("{file} is corrupt {}", if *copy { "but has a last good copy" } else { "and has no last good copy" })]
    Corrupt {
        /// The corrupt document's full path or URL.
        file: String,
        /// The location and nature of the document's corruption.
        #[source]
        cause: CorruptDocumentError,
        /// Whether the corrupt document's last good copy is valid.
        copy: bool,
    },
    /// The shared document cannot be read.
    #[error(transparent)]
    Unreadable(#[from] RegistryBackendError),
}

impl DocumentReadError {
    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Missing(_) => Reason::RegistryMissing,
            Self::Corrupt { copy: true, .. } => Reason::RegistryCorrupt,
            Self::Corrupt { copy: false, .. } => Reason::RegistryNoCopy,
            Self::Unreadable(err) => err.reason(),
        }
    }
}

/// The raw content at a shared document's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RawDocumentContent {
    Missing,
    Bytes(Vec<u8>),
    /// An oversized or non-regular file, which is not read. The value describes it.
    Unreadable(String),
}

impl RawDocumentContent {
    /// Returns whether the file is missing or contains only whitespace.
    pub(super) fn is_blank(&self) -> bool {
        match self {
            Self::Missing => true,
            Self::Bytes(bytes) => bytes.trim_ascii().is_empty(),
            Self::Unreadable(_) => false,
        }
    }
}

/// Reads `path`. A missing, oversized or non-regular file is a result and not an error.
pub(super) fn read_raw(
    backend: &dyn RegistryBackend,
    path: &str,
) -> BackendResult<(RawDocumentContent, FileVersionTag)> {
    classify_read(backend.read(path))
}

fn classify_read(
    result: BackendResult<(Vec<u8>, FileVersionTag)>,
) -> BackendResult<(RawDocumentContent, FileVersionTag)> {
    let err = match result {
        Ok((bytes, tag)) => return Ok((RawDocumentContent::Bytes(bytes), tag)),
        Err(err) => err,
    };
    let content = match err.kind {
        RegistryBackendErrorKind::NotFound => RawDocumentContent::Missing,
        RegistryBackendErrorKind::TooLarge => {
            RawDocumentContent::Unreadable(format!("too large: {}", err.source))
        }
        RegistryBackendErrorKind::NotRegularFile => RawDocumentContent::Unreadable(err.source.to_string()),
        _ => return Err(err),
    };
    Ok((content, FileVersionTag::default()))
}

/// The result of one attempt to read a shared document.
pub(super) enum SharedDocumentParseOutcome<D> {
    Valid(DocumentSnapshot<D>),
    Invalid(InvalidDocumentContent),
}

/// File content that is not a valid shared document, with the reason.
pub(super) struct InvalidDocumentContent {
    pub(super) content: RawDocumentContent,
    pub(super) tag: FileVersionTag,
    pub(super) cause: CorruptDocumentError,
}

impl InvalidDocumentContent {
    /// Returns the error to report if the shared document's content stays invalid.
    fn into_error<D>(self, file: String, copy: &LastGoodDocumentCopy<D>) -> DocumentReadError {
        let is_missing = self.content == RawDocumentContent::Missing;
        let has_copy = matches!(copy, LastGoodDocumentCopy::Valid(_));
        if is_missing || self.content.is_blank() && matches!(copy, LastGoodDocumentCopy::Missing) {
            return DocumentReadError::Missing(MissingDocument { file, empty: !is_missing, copy: has_copy });
        }
        DocumentReadError::Corrupt { file, cause: self.cause, copy: has_copy }
    }
}

/// Reads and parses the shared document for the lease holder, which must see the latest content.
pub(super) fn read_latest<D: SharedDocument>(
    backend: &dyn RegistryBackend,
    files: &SharedDocumentPaths,
) -> BackendResult<SharedDocumentParseOutcome<D>> {
    parse_content(backend, files, backend.read_latest(&files.file))
}

/// Parses the `result` of one read of the shared document.
fn parse_content<D: SharedDocument>(
    backend: &dyn RegistryBackend,
    files: &SharedDocumentPaths,
    result: BackendResult<(Vec<u8>, FileVersionTag)>,
) -> BackendResult<SharedDocumentParseOutcome<D>> {
    let (content, tag) = classify_read(result)?;
    if let RawDocumentContent::Bytes(bytes) = &content {
        format::check_format_version(backend, &files.file, bytes)?;
    }
    let cause = match &content {
        RawDocumentContent::Missing => CorruptDocumentError("the file is missing".to_owned()),
        RawDocumentContent::Unreadable(cause) => CorruptDocumentError(cause.clone()),
        RawDocumentContent::Bytes(_) if content.is_blank() => CorruptDocumentError::empty(),
        RawDocumentContent::Bytes(bytes) => match D::parse(bytes) {
            Ok(doc) => {
                return Ok(SharedDocumentParseOutcome::Valid(DocumentSnapshot {
                    doc,
                    bytes: bytes.clone(),
                    tag,
                }));
            }
            Err(cause) => cause,
        },
    };
    Ok(SharedDocumentParseOutcome::Invalid(InvalidDocumentContent { content, tag, cause }))
}

/// Reads and parses a shared document's last good copy.
pub(super) fn read_last_good<D: SharedDocument>(
    backend: &dyn RegistryBackend,
    files: &SharedDocumentPaths,
) -> BackendResult<LastGoodDocumentCopy<D>> {
    Ok(match read_raw(backend, &files.last_good)?.0 {
        RawDocumentContent::Missing => LastGoodDocumentCopy::Missing,
        RawDocumentContent::Unreadable(_) => LastGoodDocumentCopy::Invalid,
        RawDocumentContent::Bytes(bytes) => {
            format::check_format_version(backend, &files.last_good, &bytes)?;
            D::parse(&bytes).map_or(LastGoodDocumentCopy::Invalid, LastGoodDocumentCopy::Valid)
        }
    })
}

/// The state of a shared document's last good copy, the backup that each commit writes.
pub(super) enum LastGoodDocumentCopy<D> {
    Valid(D),
    Invalid,
    Missing,
}

/// Repairs `doc` from its last good copy if another program has dropped keys. Returns `None` if no repair is needed or
/// possible.
///
/// # Errors
/// Returns [`RegistryBackendError`] if the copy cannot be read.
pub fn repair_from_last_good<D: SharedDocument>(
    backend: &dyn RegistryBackend,
    files: &SharedDocumentPaths,
    doc: &D,
) -> BackendResult<Option<D>> {
    if !doc.may_have_lost_keys() {
        return Ok(None);
    }
    Ok(match read_last_good::<D>(backend, files)? {
        LastGoodDocumentCopy::Valid(copy) => doc.repaired_from(&copy),
        LastGoodDocumentCopy::Invalid | LastGoodDocumentCopy::Missing => None,
    })
}

/// Reads a shared document, such as the registry.
///
/// A torn read, a transient error, and a missing document that has a last good copy are retried for at most
/// `timeouts.torn_read`. If both files are missing, a second read after a short delay must confirm it.
///
/// # Errors
/// Returns [`DocumentReadError`] if the document is missing, corrupt or unreadable.
pub fn read<D: SharedDocument>(
    backend: &dyn RegistryBackend,
    clock: &dyn Clock,
    timeouts: &RegistryTimeouts,
    files: &SharedDocumentPaths,
) -> Result<DocumentSnapshot<D>, DocumentReadError> {
    let deadline = clock.boottime() + timeouts.torn_read;
    let mut backoff = Backoff::new(timeouts.retry_min, timeouts.retry_max);
    let mut were_both_missing = false;

    loop {
        let mut are_both_missing = false;
        let (err, is_retryable) = match parse_content::<D>(backend, files, backend.read(&files.file)) {
            Ok(SharedDocumentParseOutcome::Valid(snapshot)) => return Ok(snapshot),
            Ok(SharedDocumentParseOutcome::Invalid(invalid)) => match read_last_good::<D>(backend, files) {
                Ok(copy) => {
                    are_both_missing = invalid.content == RawDocumentContent::Missing
                        && matches!(copy, LastGoodDocumentCopy::Missing);
                    // A writer may have moved each file aside just as it was read, so require two such results in a
                    // row.
                    let is_confirmed = are_both_missing && were_both_missing;
                    (invalid.into_error(backend.display_path(&files.file), &copy), !is_confirmed)
                }
                Err(err) => classify_error(err),
            },
            Err(err) => classify_error(err),
        };

        if !is_retryable || clock.boottime() >= deadline {
            return Err(err);
        }
        were_both_missing = are_both_missing;
        backoff.wait(clock);
    }
}

/// Converts a storage error to a read error, and returns whether it may be transient.
fn classify_error(err: RegistryBackendError) -> (DocumentReadError, bool) {
    // Apache responds "forbidden" for a file that it cannot open, even if the file was only missing briefly.
    let is_retryable = matches!(
        err.kind,
        RegistryBackendErrorKind::Ambiguous
            | RegistryBackendErrorKind::Other
            | RegistryBackendErrorKind::Denied
    );
    (err.into(), is_retryable)
}

/// Returns the paths of a document's quarantined copies, oldest first. The operator inspects and deletes them.
///
/// # Errors
/// Returns [`RegistryBackendError`] if the directory cannot be listed.
pub fn list_quarantined(
    backend: &dyn RegistryBackend,
    files: &SharedDocumentPaths,
) -> BackendResult<Vec<String>> {
    let names = ignore_not_found(backend.list(files.dir()))?.unwrap_or_default();
    let mut copies: Vec<String> = names.iter().map(|name| join(files.dir(), name)).collect();
    copies.retain(|name| name.starts_with(&files.corrupt_prefix()));
    copies.sort();
    Ok(copies)
}
