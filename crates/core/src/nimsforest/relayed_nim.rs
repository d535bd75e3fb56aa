//! The settings of a nim that works on several events at once, and the names of its [copies](super::copies).

use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The most copies of a nim. A kill repeats at most this many events of a tree.
pub const MAX_COPIES: usize = 32;

/// The settings of one nim of forest.yaml.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct NimSpec {
    /// The number of events on which it works at once, up to 32. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
    /// A field of its input, such as `chat_id` or `chat.id`. Events with the same value keep their order, and the nim's
    /// answer gets the field too. Default: none, so any event can overtake another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order_by: Option<String>,
}

impl NimSpec {
    /// Returns the number of copies.
    #[must_use]
    pub fn count(&self) -> usize {
        self.copies.unwrap_or(1).clamp(1, MAX_COPIES)
    }

    pub(crate) fn validate(&self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        if self.copies.is_some_and(|copies| copies != self.count()) {
            return Err(section.problem_at("copies", "is out of range", format!("use 1 to {MAX_COPIES}")));
        }
        let is_name = |name: &str| !name.is_empty() && !name.contains([' ', '{', '}', '$']);
        if self.order_by.as_ref().is_some_and(|path| !path.split('.').all(is_name)) {
            return Err(section.problem_at(
                "order_by",
                "is not the name of a field",
                "write it as chat_id or chat.id",
            ));
        }
        Ok(())
    }
}

/// A nim whose leaves the agent passes to its copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedNim {
    /// Its name in the operator's forest.yaml.
    pub name: String,
    /// The filter of the subjects that it receives.
    pub subscribes: String,
    /// The operator's settings.
    pub spec: NimSpec,
}

/// One copy of a [`RelayedNim`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NimCopy {
    /// The name under which it logs.
    pub name: String,
    /// The subject on which it takes leaves.
    pub input: String,
    /// Precedes the subject on which the nim would publish.
    pub output_prefix: String,
}

impl RelayedNim {
    /// Returns the name under which the health report has its results.
    #[must_use]
    pub fn label(&self) -> String {
        format!("nim {}", self.name)
    }

    /// Returns its copies.
    pub fn copies(&self) -> impl Iterator<Item = NimCopy> {
        (1..=self.spec.count()).map(|number| {
            let prefix = format!("_FOREST_AGENT.nim.{}.{number}", const_hex::encode(&self.name));
            let name = format!("{}#{number}", self.name);
            NimCopy { name, input: format!("{prefix}.in"), output_prefix: format!("{prefix}.out.") }
        })
    }
}
