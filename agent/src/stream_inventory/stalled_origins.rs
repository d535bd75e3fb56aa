//! Finds streams that have stopped reading their sources or the stream that they mirror, and restarts them if it is safe.
//!
//! nats-server can stop reading permanently when the replica count of a stream that runs on one server changes (see
//! `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`). A new leader resumes.
//! Both 2.12.8 and 2.15.1 are affected.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::streams::{InventoryStream, StreamInventory};
use serde_json::Value;

use super::StreamInventoryGatherer;
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;

/// Silence after which an origin counts as stalled. A working server reconnects after at most 20 seconds.
const STALL_THRESHOLD: Duration = Duration::from_secs(30);

/// Replaces the leaders of stalled streams, and logs a warning for those where that is impossible or unsafe.
#[derive(Debug, Default)]
pub(super) struct StalledOriginGuard {
    /// The streams whose origins were all available in the last inventory.
    candidates: Vec<String>,
    /// The streams whose present stall has been logged.
    reported: BTreeSet<String>,
}

impl StalledOriginGuard {
    pub(super) fn observe(&mut self, inventory: &StreamInventory) {
        let has_leader =
            |name: &String| inventory.stream(name).is_some_and(|stream| stream.replication.leader.is_some());
        // The agent is no client of other accounts, whose streams are named `ACCOUNT/STREAM`.
        let is_candidate = |stream: &&InventoryStream| {
            !stream.name.contains('/')
                && has_leader(&stream.name)
                && stream.suspect_replicas().is_empty()
                && origins(stream).next().is_some()
                && origins(stream).all(has_leader)
        };
        self.candidates =
            inventory.streams.iter().filter(is_candidate).map(|stream| stream.name.clone()).collect();
        self.reported.retain(|name| self.candidates.contains(name));
    }

    /// Checks the candidates of the last inventory. A failure ends the pass, so that timeouts cannot add up.
    pub(super) async fn restart_stalled(&mut self, gatherer: &StreamInventoryGatherer) {
        if self.candidates.is_empty() {
            return;
        }
        let Ok(nats) = gatherer.connect().await else { return };
        for stream in std::mem::take(&mut self.candidates) {
            if let Err(err) = self.check(&nats, &stream).await {
                tracing::debug!(?stream, "failed to check or restart the origins of a stream: {err}");
                return;
            }
        }
    }

    async fn check(&mut self, nats: &NatsClient, stream: &str) -> Result<(), NatsServerRequestError> {
        let info = nats.fetch_info(stream, None).await?;
        if !is_stalled(&info) {
            self.reported.remove(stream);
        } else if let Some(successor) = safe_successor(&info) {
            nats.transfer_stream_leadership(stream, successor).await?;
            tracing::warn!(
                ?stream,
                "asked {successor} to lead a stream that has stopped reading its origins"
            );
        } else if self.reported.insert(stream.to_owned()) {
            tracing::warn!(?stream, "the stream has stopped reading its origins; see docs/limits.md");
        }
        Ok(())
    }
}

/// Returns the names of the streams that `stream` mirrors or sources from.
pub fn origins(stream: &InventoryStream) -> impl Iterator<Item = &String> {
    stream.settings.iter().flat_map(|settings| settings.sources.iter().chain(&settings.mirror))
}

/// Returns whether the `STREAM.INFO` response `info` shows a local origin that is silent without an error.
fn is_stalled(info: &Value) -> bool {
    info["sources"].as_array().into_iter().flatten().chain([&info["mirror"]]).any(|origin| {
        origin["error"].is_null()
            && origin["external"].is_null()
            && origin["active"].as_u64().map(Duration::from_nanos) > Some(STALL_THRESHOLD)
    })
}

/// Returns a follower that would resume at the same position. It finds that of a source in the stored messages.
fn safe_successor(info: &Value) -> Option<&str> {
    let config = &info["config"];
    let state = &info["state"];
    let keeps_position = config["mirror"].is_object()
        || state["messages"] == state["last_seq"]
        || (config["retention"] == "limits" && state["messages"] != 0);
    let followers = info["cluster"]["replicas"].as_array()?;
    let is_steady =
        info["cluster"]["desired"].is_null() && followers.iter().all(|peer| peer["current"] == true);
    followers.first().filter(|_| keeps_position && is_steady)?["name"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_long_unexplained_silence_is_a_stall() {
        let minute = 60_000_000_000_u64;
        assert!(is_stalled(&json!({"mirror": {"active": minute}})));
        assert!(is_stalled(&json!({"sources": [{"active": minute}]})));
        assert!(!is_stalled(&json!({"sources": [{"active": 5}, {"active": -1}]})));
        assert!(!is_stalled(&json!({"mirror": {"active": minute, "error": {}}})));
        assert!(!is_stalled(&json!({"mirror": {"active": minute, "external": {}}})));
    }

    #[test]
    fn work_queue_with_finished_jobs_keeps_its_leader() {
        for (retention, messages, expected) in [
            ("limits", 3, Some("n2")),
            ("workqueue", 9, Some("n2")),
            ("workqueue", 3, None),
            ("limits", 0, None),
        ] {
            let info = json!({
                "config": {"retention": retention}, "state": {"messages": messages, "last_seq": 9},
                "cluster": {"replicas": [{"name": "n2", "current": true}]},
            });
            assert_eq!(safe_successor(&info), expected, "{retention} {messages}");
        }
    }
}
