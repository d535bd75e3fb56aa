//! Reads a document without taking the lease. Nothing here writes.

use super::clock::{Backoff, Clock};
use super::document::{Corrupt, Document, Files, join};
use super::door::{Door, DoorError, Kind, Tag, optional};
use super::format;
use super::limits::Limits;
use crate::reason::Reason;

/// A document as read at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshot<D> {
    /// The document.
    pub doc: D,
    /// The file's bytes.
    pub bytes: Vec<u8>,
    /// The backend's version marker for this content.
    pub tag: Tag,
}

/// Details of a missing document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file} {}", match (empty, copy) {
    (true, _) => "is empty and has no last good copy",
    (false, true) => "does not exist, but its last good copy does",
    (false, false) => "does not exist",
})]
pub struct Absent {
    /// The file's full path or URL.
    pub file: String,
    /// Whether the file exists but is empty.
    pub empty: bool,
    /// Whether the last good copy is valid. If so, the next update restores it, and a new document must not be created.
    pub copy: bool,
}

/// Error returned when a document cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is missing, or it is empty and has no last good copy.
    #[error("{0}")]
    Missing(Absent),
    /// The file is invalid, and has been for too long to be a torn read.
    #[error("{file} is corrupt {} last good copy", if *copy { "but has a" } else { "and has no" })]
    Corrupt {
        /// The file's full path or URL.
        file: String,
        /// The location and nature of the corruption.
        #[source]
        what: Corrupt,
        /// Whether the last good copy is valid.
        copy: bool,
    },
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] DoorError),
}

impl ReadError {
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

/// The raw content at a document's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stands {
    Nothing,
    Bytes(Vec<u8>),
    /// An oversized or non-regular file, which is not read. The value describes it.
    Unfit(String),
}

impl Stands {
    /// Returns whether the file is missing or contains only whitespace.
    pub(super) fn is_blank(&self) -> bool {
        match self {
            Self::Nothing => true,
            Self::Bytes(bytes) => bytes.trim_ascii().is_empty(),
            Self::Unfit(_) => false,
        }
    }
}

/// Reads `path`. A missing, oversized or non-regular file is a result and not an error.
pub(super) fn stands(door: &dyn Door, path: &str) -> Result<(Stands, Tag), DoorError> {
    judged(door.read(path))
}

fn unfit(what: String) -> Result<(Stands, Tag), DoorError> {
    Ok((Stands::Unfit(what), Tag::default()))
}

fn judged(read: Result<(Vec<u8>, Tag), DoorError>) -> Result<(Stands, Tag), DoorError> {
    match optional(read) {
        Ok(Some((bytes, tag))) => Ok((Stands::Bytes(bytes), tag)),
        Ok(None) => Ok((Stands::Nothing, Tag::default())),
        Err(err) if err.kind == Kind::TooBig => unfit(format!("too large: {}", err.source)),
        Err(err) if err.kind == Kind::NoFile => unfit(err.source.to_string()),
        Err(err) => Err(err),
    }
}

/// The result of one attempt to read a document.
pub(super) enum Found<D> {
    Good(Snapshot<D>),
    Bad(Bad),
}

/// Content that is not a valid document, with the reason.
pub(super) struct Bad {
    pub(super) stands: Stands,
    pub(super) tag: Tag,
    pub(super) what: Corrupt,
}

impl Bad {
    /// Returns the error to report if the content stays invalid.
    fn told<D>(self, file: String, copy: &LastGood<D>) -> ReadError {
        let missing = self.stands == Stands::Nothing;
        let good = matches!(copy, LastGood::Good(_));
        if missing || self.stands.is_blank() && matches!(copy, LastGood::None) {
            return ReadError::Missing(Absent { file, empty: !missing, copy: good });
        }
        ReadError::Corrupt { file, what: self.what, copy: good }
    }
}

/// Reads and parses the document once.
pub(super) fn look<D: Document>(door: &dyn Door, files: &Files) -> Result<Found<D>, DoorError> {
    found(door, files, stands(door, &files.file)?)
}

/// Reads and parses the document for the lease holder, which must see the latest content.
pub(super) fn look_anew<D: Document>(door: &dyn Door, files: &Files) -> Result<Found<D>, DoorError> {
    found(door, files, judged(door.read_anew(&files.file))?)
}

fn found<D: Document>(
    door: &dyn Door,
    files: &Files,
    (stands, tag): (Stands, Tag),
) -> Result<Found<D>, DoorError> {
    if let Stands::Bytes(bytes) = &stands {
        format::check(door, &files.file, bytes)?;
    }
    let what = match &stands {
        Stands::Nothing => Corrupt("the file is missing".to_owned()),
        Stands::Unfit(what) => Corrupt(what.clone()),
        Stands::Bytes(_) if stands.is_blank() => Corrupt::empty(),
        Stands::Bytes(bytes) => match D::parse(bytes) {
            Ok(doc) => return Ok(Found::Good(Snapshot { doc, bytes: bytes.clone(), tag })),
            Err(what) => what,
        },
    };
    Ok(Found::Bad(Bad { stands, tag, what }))
}

/// Reads and parses the last good copy.
pub(super) fn last_good<D: Document>(door: &dyn Door, files: &Files) -> Result<LastGood<D>, DoorError> {
    Ok(match stands(door, &files.last_good)?.0 {
        Stands::Nothing => LastGood::None,
        Stands::Unfit(_) => LastGood::Bad,
        Stands::Bytes(bytes) => {
            format::check(door, &files.last_good, &bytes)?;
            D::parse(&bytes).map_or(LastGood::Bad, LastGood::Good)
        }
    })
}

/// The state of the last good copy.
pub(super) enum LastGood<D> {
    Good(D),
    Bad,
    None,
}

/// Repairs `doc` from its last good copy if another program has dropped keys. Returns `None` if no repair is needed or
/// possible.
///
/// # Errors
/// Returns [`DoorError`] if the copy cannot be read.
pub fn whole<D: Document>(door: &dyn Door, files: &Files, doc: &D) -> Result<Option<D>, DoorError> {
    if !doc.may_be_cut() {
        return Ok(None);
    }
    Ok(match last_good::<D>(door, files)? {
        LastGood::Good(copy) => doc.recalled(&copy),
        LastGood::Bad | LastGood::None => None,
    })
}

/// Reads the document.
///
/// A torn read, a transient error, and a missing document that has a last good copy are retried for at most
/// `timeouts.torn_read`. If both files are missing, a second read after a short delay must confirm it.
///
/// # Errors
/// Returns [`ReadError`] if the document is missing, corrupt or unreadable.
pub fn read<D: Document>(
    door: &dyn Door,
    clock: &dyn Clock,
    limits: &Limits,
    files: &Files,
) -> Result<Snapshot<D>, ReadError> {
    let until = clock.boottime() + limits.torn;
    let mut backoff = Backoff::new(limits.retry_min, limits.retry_max);
    let mut nothing_before = false;
    loop {
        let mut nothing = false;
        let (err, passes) = match look::<D>(door, files) {
            Ok(Found::Good(snapshot)) => return Ok(snapshot),
            Ok(Found::Bad(bad)) => match last_good::<D>(door, files) {
                Ok(copy) => {
                    nothing = bad.stands == Stands::Nothing && matches!(copy, LastGood::None);
                    // A writer may have moved each file aside just as it was read, so require two such results in a
                    // row.
                    (bad.told(door.shown(&files.file), &copy), !(nothing && nothing_before))
                }
                Err(err) => unreadable(err),
            },
            Err(err) => unreadable(err),
        };
        if !passes || clock.boottime() >= until {
            return Err(err);
        }
        nothing_before = nothing;
        backoff.wait(clock);
    }
}

/// Converts the error and returns whether it may be transient.
fn unreadable(err: DoorError) -> (ReadError, bool) {
    // Apache responds "forbidden" for a file that it cannot open, even if the file was only missing briefly.
    let passes = matches!(err.kind, Kind::Ambiguous | Kind::Other | Kind::Denied);
    (err.into(), passes)
}

/// Returns the paths of a document's quarantined copies, oldest first. The operator inspects and deletes them.
///
/// # Errors
/// Returns [`DoorError`] if the directory cannot be listed.
pub fn corrupt_copies(door: &dyn Door, files: &Files) -> Result<Vec<String>, DoorError> {
    let names = optional(door.list(files.dir()))?.unwrap_or_default();
    let mut copies: Vec<String> = names.iter().map(|name| join(files.dir(), name)).collect();
    copies.retain(|name| name.starts_with(&files.corrupt_prefix()));
    copies.sort();
    Ok(copies)
}
