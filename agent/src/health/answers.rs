//! Caches the serialized `/health` body, so that concurrent requests share one rendering.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use forest_core::health::Status;
use jiff::Timestamp;

use crate::health::{Audience, report};
use crate::node::Snapshot;

/// Lifetime of a cached body. For a given snapshot only the ages change, and they are reported in whole seconds.
const MOMENT: Duration = Duration::from_millis(100);

/// The most recent response for each audience.
#[derive(Default)]
pub(super) struct Answers {
    trusted: Mutex<Option<Answer>>,
    stranger: Mutex<Option<Answer>>,
}

struct Answer {
    of: Arc<Snapshot>,
    at: Instant,
    said: (Status, Bytes),
}

impl Answers {
    /// Returns the overall status and the JSON report. A cached response is used only for the same snapshot.
    pub(super) fn of(&self, snapshot: &Arc<Snapshot>, audience: Audience, now: Instant) -> (Status, Bytes) {
        let last = match audience {
            Audience::Trusted => &self.trusted,
            Audience::Stranger => &self.stranger,
        };
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|answer| !Arc::ptr_eq(&answer.of, snapshot) || now >= answer.at + MOMENT);
        let anew = || {
            let report = report(snapshot, audience, now, Timestamp::now());
            let body = serde_json::to_vec(&report).unwrap_or_default();
            Answer { of: Arc::clone(snapshot), at: now, said: (report.status, body.into()) }
        };
        last.get_or_insert_with(anew).said.clone()
    }
}
