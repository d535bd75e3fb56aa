//! The id of a backup, and the paths that follow from it.

use std::str::FromStr;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::serde_as_text;
use jiff::Timestamp;
use schemars::JsonSchema;

/// The directory of everything but the manifests, relative to the repository.
pub(crate) const DATA_DIR: &str = "data";

/// Identifies a backup by the time of its start in UTC, down to the millisecond, such as `20261227-071728-123`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, JsonSchema, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct BackupId(String);

impl BackupId {
    /// Returns the id of a backup that starts at `time`. Ids sort in the order of their times.
    #[must_use]
    pub fn at(time: Timestamp) -> Self {
        Self(format!("{}-{:03}", time.strftime("%Y%m%d-%H%M%S"), time.subsec_millisecond()))
    }

    /// Returns the path of the backup's manifest, relative to the repository.
    #[must_use]
    pub fn manifest_path(&self) -> String {
        format!("{self}.json")
    }

    /// Returns the path of the backup's copy of the signed document, relative to the repository.
    #[must_use]
    pub fn document_path(&self) -> String {
        format!("{}/document.json", self.data_dir())
    }

    pub(crate) fn marker_path(&self) -> String {
        format!("{self}.running")
    }

    pub(crate) fn data_dir(&self) -> String {
        format!("{DATA_DIR}/{self}")
    }
}

impl FromStr for BackupId {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let is_valid = text.split('-').map(str::len).eq([8, 6, 3])
            && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        if !is_valid {
            let message = format!("`{}` is not the id of a backup", text.escape_default());
            return Err(Fault::new(Reason::BackupUnknown, message));
        }
        Ok(Self(text.to_owned()))
    }
}

serde_as_text! { BackupId }
