//! The plan that takes the servers' streams and consumers to those that a spec declares. A node makes it, and morpheus
//! shows it.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use serde::{Deserialize, Serialize};

use super::{DataSafetyPlan, format_name_list};
use crate::spec::ForestSpec;

/// Something that a spec has declared before, and no longer does. Nothing else is ever deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovedDeclaration {
    /// An account, with all of its streams.
    Account(String),
    /// A stream, a bucket or an object store, with all of its consumers.
    Stream {
        /// The dotted key that it had in the spec.
        key: String,
        /// The qualified name of its stream.
        stream: String,
    },
    /// A consumer of a stream that stays.
    Consumer {
        /// The dotted key that it had in the spec.
        key: String,
        /// The qualified name of its stream.
        stream: String,
        /// The name of the consumer.
        consumer: String,
    },
}

impl RemovedDeclaration {
    /// Returns the dotted key that a stream or a consumer had in the spec, or `None` for an account.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Account(_) => None,
            Self::Stream { key, .. } | Self::Consumer { key, .. } => Some(key),
        }
    }

    /// Returns what `before` declares and `after` does not, together with those of the `earlier` removals that `after`
    /// does not declare again.
    #[must_use]
    pub fn between(before: &ForestSpec, after: &ForestSpec, earlier: Vec<Self>) -> Vec<Self> {
        let mut removed = earlier;
        removed.extend(before.accounts.keys().cloned().map(Self::Account));
        for declared in before.declared_streams().filter(|declared| after.account(declared.account).is_some())
        {
            let stream = declared.stream_name();
            removed.extend(declared.spec.consumers.keys().map(|consumer| Self::Consumer {
                key: declared.consumer_key(consumer),
                stream: stream.clone(),
                consumer: consumer.clone(),
            }));
            removed.push(Self::Stream { key: declared.key(), stream });
        }

        let kept: BTreeMap<_, _> =
            after.declared_streams().map(|kept| (kept.stream_name(), kept.spec)).collect();
        removed.retain(|removal| match removal {
            Self::Account(name) => after.account(name).is_none(),
            Self::Stream { stream, .. } => !kept.contains_key(stream),
            Self::Consumer { stream, consumer, .. } => {
                kept.get(stream).is_some_and(|kept| !kept.consumers.contains_key(consumer))
            }
        });
        removed
    }
}

/// The differences between the declarations and the servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationPlan {
    /// The changes. The list is empty if the servers match the declarations.
    pub changes: Vec<DeclarationChange>,
    /// The declarations that cannot be applied.
    pub refusals: Vec<DeclarationRefusal>,
    /// Explains the changes that act later or interrupt clients, and names whatever could not be checked.
    pub warnings: BTreeSet<String>,
    /// The qualified names of the streams that could not be compared, because they or a declared consumer do not respond.
    pub unavailable: BTreeSet<String>,
    /// The messages and consumer positions that the changes remove.
    pub effects: DataSafetyPlan,
}

/// The reason why a declaration cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{} {problem}", self.path())]
pub struct DeclarationRefusal {
    /// The dotted key of the stream or consumer in the spec.
    pub key: String,
    /// The field at fault, if it is known.
    pub field: Option<String>,
    /// The rest of a sentence that starts with the [path](Self::path).
    pub problem: String,
}

impl DeclarationRefusal {
    /// Returns the dotted key of the field, or else that of the object.
    #[must_use]
    pub fn path(&self) -> String {
        self.field.as_ref().map_or_else(|| self.key.clone(), |field| format!("{}.{field}", self.key))
    }
}

/// Fails with `stream_leaderless` unless the set of `unavailable` streams is empty.
///
/// # Errors
/// The message names the streams.
pub fn require_available(unavailable: &BTreeSet<String>) -> Result<(), Fault> {
    if unavailable.is_empty() {
        return Ok(());
    }
    let names = format_name_list(&Vec::from_iter(unavailable.clone()));
    let message =
        format!("failed to read {names}, where the stream or a consumer has no leader or its server is down");
    Err(Fault::new(Reason::StreamLeaderless, message)
        .with_remedy("run `morpheus doctor FOREST`, and try again afterwards"))
}

/// A declared stream or consumer that `apply` would create or change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclarationDrift {
    /// The qualified name of the stream, or `STREAM > CONSUMER`.
    pub name: String,
    /// The kind of the difference.
    pub reason: Reason,
    /// The fields that differ, or the reason why `apply` would refuse.
    pub detail: Option<String>,
    /// Whether `apply` would refuse the change.
    pub is_refused: bool,
}

/// One change to a stream or a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationChange {
    /// The kind of the change.
    pub action: DeclarationAction,
    /// The dotted key of the stream or consumer in the spec.
    pub key: String,
    /// The field that changes, or `None` if the object is created or deleted.
    pub field: Option<String>,
    /// An explanation for people.
    pub detail: String,
}

/// The kind of a [`DeclarationChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeclarationAction {
    /// The object does not exist yet.
    Create,
    /// One field of the object changes.
    Update,
    /// The object is deleted.
    Delete,
}
