//! The `backup` section of the forest spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{is_default, optional, parse_text};
use crate::yaml::{ConfigProblem, KeyCheckedYamlMapping};

/// The schedule of a forest's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct BackupSpec {
    /// Time between two backups, such as `6h`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub every: Option<String>,
    /// Number of backups to keep.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep: Option<u32>,
}

impl BackupSpec {
    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        Ok(Self {
            every: optional(table, "every", parse_text)?,
            keep: optional(table, "keep", |field| field.parse("use a whole number"))?,
        })
    }
}
