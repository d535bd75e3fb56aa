//! Reads a shared file without taking the lease. Nothing here writes.

use forest_basics::reason::Reason;

use crate::backend::{
    BackendResult, FileVersionTag, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind,
    ignore_not_found,
};
use crate::clock::{Backoff, Clock};
use crate::content::{CorruptFileError, SharedFile, SharedFilePaths, join};
use crate::format;
use crate::timeouts::RegistryTimeouts;

/// A shared file, such as the registry, as read at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub struct ParsedFile<D> {
    /// The parsed shared file.
    pub value: D,
    /// The shared file's raw bytes.
    pub bytes: Vec<u8>,
    /// The storage's version tag (ETag) for the content that was read.
    pub tag: FileVersionTag,
}

/// Details of a missing shared file, such as the registry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file} {}", match (empty, copy) {
    (true, _) => "is empty and has no last good copy",
    (false, true) => "does not exist, but its last good copy does",
    (false, false) => "does not exist",
})]
pub struct MissingFile {
    /// The missing file's full path or URL.
    pub file: String,
    /// Whether the shared file exists but is empty.
    pub empty: bool,
    /// Whether the missing file's last good copy is valid. If so, the next update restores it, and a new file
    /// must not be created.
    pub copy: bool,
}

/// Error returned when a shared file, such as the registry, cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FileReadError {
    /// The shared file is missing, or it is empty and has no last good copy.
    #[error("{0}")]
    Missing(MissingFile),
    /// The shared file is invalid, and has been for too long to be a torn read.
    #[error("{file} is corrupt {}", if *copy { "but has a last good copy" } else { "and has no last good copy" })]
    Corrupt {
        /// The corrupt file's full path or URL.
        file: String,
        /// The location and nature of the file's corruption.
        #[source]
        cause: CorruptFileError,
        /// Whether the corrupt file's last good copy is valid.
        copy: bool,
    },
    /// The shared file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] RegistryBackendError),
}

impl FileReadError {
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

/// The raw content at a shared file's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RawContent {
    Missing,
    Bytes(Vec<u8>),
    /// An oversized or non-regular file, which is not read. The value describes it.
    Unreadable(String),
}

impl RawContent {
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
) -> BackendResult<(RawContent, FileVersionTag)> {
    classify_read(backend.read(path))
}

fn classify_read(
    result: BackendResult<(Vec<u8>, FileVersionTag)>,
) -> BackendResult<(RawContent, FileVersionTag)> {
    let err = match result {
        Ok((bytes, tag)) => return Ok((RawContent::Bytes(bytes), tag)),
        Err(err) => err,
    };
    let content = match err.kind {
        RegistryBackendErrorKind::NotFound => RawContent::Missing,
        RegistryBackendErrorKind::TooLarge => RawContent::Unreadable(format!("too large: {}", err.source)),
        RegistryBackendErrorKind::NotRegularFile => RawContent::Unreadable(err.source.to_string()),
        _ => return Err(err),
    };
    Ok((content, FileVersionTag::default()))
}

/// The result of one attempt to read a shared file.
pub(super) enum ParseOutcome<D> {
    Valid(ParsedFile<D>),
    Invalid(InvalidContent),
}

/// File content that is not a valid shared file, with the reason.
pub(super) struct InvalidContent {
    pub(super) content: RawContent,
    pub(super) tag: FileVersionTag,
    pub(super) cause: CorruptFileError,
}

impl InvalidContent {
    /// Returns the error to report if the shared file's content stays invalid.
    fn into_error<D>(self, file: String, copy: &LastGoodCopy<D>) -> FileReadError {
        let is_missing = self.content == RawContent::Missing;
        let has_copy = matches!(copy, LastGoodCopy::Valid(_));
        if is_missing || self.content.is_blank() && matches!(copy, LastGoodCopy::Missing) {
            return FileReadError::Missing(MissingFile { file, empty: !is_missing, copy: has_copy });
        }
        FileReadError::Corrupt { file, cause: self.cause, copy: has_copy }
    }
}

/// Reads and parses the shared file for the lease holder, which must see the latest content.
pub(super) fn read_latest<D: SharedFile>(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
) -> BackendResult<ParseOutcome<D>> {
    parse_content(backend, files, backend.read_latest(&files.file))
}

/// Parses the `result` of one read of the shared file.
fn parse_content<D: SharedFile>(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
    result: BackendResult<(Vec<u8>, FileVersionTag)>,
) -> BackendResult<ParseOutcome<D>> {
    let (content, tag) = classify_read(result)?;
    if let RawContent::Bytes(bytes) = &content {
        format::check_format_version(backend, &files.file, bytes, D::NEWEST_FORMAT)?;
    }
    let cause = match &content {
        RawContent::Missing => CorruptFileError("the file is missing".to_owned()),
        RawContent::Unreadable(cause) => CorruptFileError(cause.clone()),
        RawContent::Bytes(_) if content.is_blank() => CorruptFileError::empty(),
        RawContent::Bytes(bytes) => match D::parse(bytes) {
            Ok(value) => {
                return Ok(ParseOutcome::Valid(ParsedFile { value, bytes: bytes.clone(), tag }));
            }
            Err(cause) => cause,
        },
    };
    Ok(ParseOutcome::Invalid(InvalidContent { content, tag, cause }))
}

/// Reads and parses a shared file's last good copy.
pub(super) fn read_last_good<D: SharedFile>(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
) -> BackendResult<LastGoodCopy<D>> {
    Ok(match read_raw(backend, &files.last_good)?.0 {
        RawContent::Missing => LastGoodCopy::Missing,
        RawContent::Unreadable(_) => LastGoodCopy::Invalid,
        RawContent::Bytes(bytes) => {
            format::check_format_version(backend, &files.last_good, &bytes, D::NEWEST_FORMAT)?;
            D::parse(&bytes).map_or(LastGoodCopy::Invalid, LastGoodCopy::Valid)
        }
    })
}

/// The state of a shared file's last good copy, the backup that each commit writes.
pub(super) enum LastGoodCopy<D> {
    Valid(D),
    Invalid,
    Missing,
}

/// Repairs `value` from its last good copy if another program has dropped keys. Returns `None` if no repair is needed or
/// possible.
///
/// # Errors
/// Returns [`RegistryBackendError`] if the copy cannot be read.
pub fn repair_from_last_good<D: SharedFile>(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
    value: &D,
) -> BackendResult<Option<D>> {
    if !value.may_have_lost_keys() {
        return Ok(None);
    }
    Ok(match read_last_good::<D>(backend, files)? {
        LastGoodCopy::Valid(copy) => value.repaired_from(&copy),
        LastGoodCopy::Invalid | LastGoodCopy::Missing => None,
    })
}

/// Reads a shared file, such as the registry.
///
/// A torn read, a transient error, and a missing file that has a last good copy are retried for at most
/// `timeouts.torn_read`. If both files are missing, a second read after a short delay must confirm it.
///
/// # Errors
/// Returns [`FileReadError`] if the file is missing, corrupt or unreadable.
pub fn read<D: SharedFile>(
    backend: &dyn RegistryBackend,
    clock: &dyn Clock,
    timeouts: &RegistryTimeouts,
    files: &SharedFilePaths,
) -> Result<ParsedFile<D>, FileReadError> {
    let deadline = clock.boottime() + timeouts.torn_read;
    let mut backoff = Backoff::new(timeouts.retry_min, timeouts.retry_max);
    let mut were_both_missing = false;

    loop {
        let mut are_both_missing = false;
        let (err, is_retryable) = match parse_content::<D>(backend, files, backend.read(&files.file)) {
            Ok(ParseOutcome::Valid(parsed)) => return Ok(parsed),
            Ok(ParseOutcome::Invalid(invalid)) => match read_last_good::<D>(backend, files) {
                Ok(copy) => {
                    are_both_missing =
                        invalid.content == RawContent::Missing && matches!(copy, LastGoodCopy::Missing);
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
fn classify_error(err: RegistryBackendError) -> (FileReadError, bool) {
    // Apache responds "forbidden" for a file that it cannot open, even if the file was only missing briefly.
    let is_retryable = matches!(
        err.kind,
        RegistryBackendErrorKind::Ambiguous
            | RegistryBackendErrorKind::Other
            | RegistryBackendErrorKind::Denied
    );
    (err.into(), is_retryable)
}

/// Returns the paths of a file's quarantined copies, oldest first. The operator inspects and deletes them.
///
/// # Errors
/// Returns [`RegistryBackendError`] if the directory cannot be listed.
pub fn list_quarantined(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
) -> BackendResult<Vec<String>> {
    let names = ignore_not_found(backend.list(files.dir()))?.unwrap_or_default();
    let mut copies: Vec<String> = names.iter().map(|name| join(files.dir(), name)).collect();
    copies.retain(|name| name.starts_with(&files.corrupt_prefix()));
    copies.sort();
    Ok(copies)
}
