//! A message on its way between two components of NimsForest.

use bytes::Bytes;

/// A message that one component has passed to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Leaf {
    pub(super) subject: String,
    pub(super) payload: Bytes,
    /// The label of the relayed nim that it is meant for. Otherwise it is for all subscribers.
    pub(super) nim: Option<String>,
}
