//! The body of /health, written once for all who ask at the same moment.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use forest_core::health::Status;
use jiff::Timestamp;

use crate::health::{Audience, report};
use crate::node::Snapshot;

/// Of one snapshot only ages change, which are told in whole seconds.
const MOMENT: Duration = Duration::from_millis(100);

/// The last answer to each audience.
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
    /// The verdict and the report as JSON; never those of another snapshot.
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
