//! The record of the losses that the operator knows about, at `forests.<forest>.acknowledged`. The module is pure.
//!
//! Each kind of loss has a counter. A node compares it with the value that it remembers, so an acknowledgement depends on
//! no clock, and also reaches a node that was down when it was given.

use jiff::Timestamp;

use super::edit_forest;
use super::model::{Registry, ensure_object};
use crate::id::ForestId;

const KEY: &str = "acknowledged";

/// A kind of loss that the operator can acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcknowledgedLoss<'a> {
    /// Streams have lost their newest messages.
    Messages,
    /// A change has damaged replicas, so that a node has failed its gate.
    Replicas,
    /// The last good backup is gone.
    Backup,
    /// The node with this id has been given an empty store.
    Store(&'a str),
}

impl AcknowledgedLoss<'_> {
    fn key(self) -> String {
        match self {
            Self::Messages => "messages".to_owned(),
            Self::Replicas => "replicas".to_owned(),
            Self::Backup => "backup".to_owned(),
            Self::Store(node) => format!("store:{node}"),
        }
    }
}

impl Registry {
    /// Returns a number that grows whenever the operator acknowledges `loss`. It is 0 before the first time.
    #[must_use]
    pub fn acknowledgement(&self, forest: &ForestId, loss: AcknowledgedLoss<'_>) -> u64 {
        self.forest(forest).and_then(|record| record.get(KEY)?.get(loss.key())?.as_u64()).unwrap_or(0)
    }

    /// Returns the registry with a new acknowledgement of `loss`, or `None` if the forest has no nodes to read it.
    #[must_use]
    pub fn with_acknowledgement(
        &self,
        forest: &ForestId,
        loss: AcknowledgedLoss<'_>,
        now: Timestamp,
    ) -> Option<Self> {
        if self.entries(forest).is_empty() {
            return None;
        }
        // Starting from the time keeps the counter growing even if the registry has lost it.
        let counter =
            self.acknowledgement(forest, loss).saturating_add(1).max(now.as_second().unsigned_abs());
        edit_forest(self, forest, now, |record| {
            ensure_object(record, KEY).insert(loss.key(), counter.into());
        })
    }
}
