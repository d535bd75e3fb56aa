//! The `machines` section of the forest spec: the existing machines of a forest with the provider `ssh`.

use super::parse_text;
use crate::yaml::{ConfigField, ConfigProblem};

pub(super) fn parse(field: &ConfigField<'_>) -> Result<Vec<String>, ConfigProblem> {
    field.parse_list(parse_text)
}
