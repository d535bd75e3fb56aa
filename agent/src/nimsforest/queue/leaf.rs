//! A message on its way between two components of NimsForest.

use bytes::Bytes;
use forest_basics::time::doubling_delay;
use forest_basics::wait::Poller;
use forest_core::health::{ComponentResults, ParkCause};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A message that one component has passed to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Leaf {
    pub(super) subject: String,
    pub(super) payload: Bytes,
    /// The label of the relayed nim that it is meant for. Otherwise it is for all subscribers.
    pub(super) nim: Option<String>,
}
