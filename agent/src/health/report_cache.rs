//! Caches the serialized `/health` body, so that concurrent requests share one rendering.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use forest_basics::reason::HealthStatus;
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::health::{HttpCallerTrustLevel, build_report};
use crate::node::NodeStatus;

/// Lifetime of a cached `/health` body. For a given node status only the ages change, and they are reported in whole
/// seconds.
const CACHE_TTL: Duration = Duration::from_millis(100);

/// The most recent `/health` response for trusted and for untrusted callers.
#[derive(Default)]
pub(super) struct HealthReportCache {
    trusted: Mutex<Option<CachedHealthReport>>,
    untrusted: Mutex<Option<CachedHealthReport>>,
}

struct CachedHealthReport {
    node_status: Arc<NodeStatus>,
    rendered_at: Instant,
    response: (HealthStatus, Bytes),
}

impl HealthReportCache {
    /// Returns the overall status and the JSON health report. A cached response is used only while the node's status
    /// is unchanged.
    pub(super) fn get_or_render(
        &self,
        node_status: &Arc<NodeStatus>,
        trust: HttpCallerTrustLevel,
        now: Instant,
    ) -> (HealthStatus, Bytes) {
        let slot = match trust {
            HttpCallerTrustLevel::Trusted => &self.trusted,
            HttpCallerTrustLevel::Untrusted => &self.untrusted,
        };
        let mut slot = slot.lock();
        slot.take_if(|cached| {
            !Arc::ptr_eq(&cached.node_status, node_status) || now >= cached.rendered_at + CACHE_TTL
        });

        let render = || {
            let report = build_report(node_status, trust, now, Timestamp::now());
            let body = serde_json::to_vec(&report).unwrap_or_default();
            CachedHealthReport {
                node_status: Arc::clone(node_status),
                rendered_at: now,
                response: (report.status, body.into()),
            }
        };
        slot.get_or_insert_with(render).response.clone()
    }
}
