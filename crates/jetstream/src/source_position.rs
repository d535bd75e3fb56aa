//! Keeps a work queue from reading its sources again when another replica starts to lead it.
//!
//! A new leader resumes each source after the newest stored message. If consumers have removed all messages, it resumes
//! at the time of the last one, but a replica that was built from the empty stream does not know that time and starts
//! from the beginning. Every job then runs again (2.12.8 and 2.15.1, see
//! `findings/nats-server-refills-a-finished-work-queue.sh`).
//!
//! The remedy is to store that time in the configuration, as `opt_start_time` of each source. It must stay there,
//! because the replicas remain without the time until the next message arrives. The server ignores it once it knows a
//! later position. `opt_start_seq` is unsuitable, because 2.12 returns to it whenever the stream is empty at a restart.

use std::time::Duration;

use forest_core::nats::monitor::{StreamInfo, StreamOrigin};
use jiff::Timestamp;

use crate::client::NatsClient;
use crate::error::NatsResult;

/// Maximum time since a source's last activity for it to count as connected. An idle one sends a heartbeat every second.
const MAX_SOURCE_SILENCE: Duration = Duration::from_secs(3);

/// The result of [`NatsClient::pin_source_positions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourcePinOutcome {
    /// A new replica finds the positions without a change.
    NotNeeded,
    /// The positions are now part of the configuration.
    Pinned,
    /// The stream is empty and a source lags or is disconnected, so a start time could skip messages. Nothing changed.
    SourcesBehind,
}

impl NatsClient {
    /// Stores the position of the sources of `stream` in its configuration if a new replica could lose it. Call this
    /// before the stream is moved or scaled up. It can be repeated.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn pin_source_positions(&self, stream: &str) -> NatsResult<SourcePinOutcome> {
        let info = self.stream_info(stream).await?;
        let Some(sources) = sources_with_start_times(&info) else { return Ok(SourcePinOutcome::NotNeeded) };
        if !has_caught_up_with_sources(&info) {
            // The stored messages show the position of a stream that is busy reading its sources.
            let is_empty = info.state.messages == 0;
            return Ok(if is_empty { SourcePinOutcome::SourcesBehind } else { SourcePinOutcome::NotNeeded });
        }
        self.update_stream(stream, |config| config.sources = sources).await?;
        Ok(SourcePinOutcome::Pinned)
    }
}

/// Returns the stream's sources, each starting at the time of the last message, or `None` if that is unnecessary.
fn sources_with_start_times(info: &StreamInfo) -> Option<Vec<StreamOrigin>> {
    // A stream that has no such time reports the year 1.
    let last_time = info.state.last_ts.filter(|time| *time > Timestamp::UNIX_EPOCH)?;
    if info.config.has_limits_retention() && info.state.messages != 0 {
        return None;
    }

    let mut sources = info.config.sources.clone();
    let is_only_source = sources.len() == 1;
    for source in &mut sources {
        // A durable consumer keeps the position itself. One of several sources may not have reached its start sequence.
        let keeps_start = source.consumer.is_some()
            || (source.opt_start_seq.is_some() && !is_only_source)
            || source.start_time() >= Some(last_time);
        if !keeps_start {
            source.opt_start_seq = None;
            source.opt_start_time = Some(last_time.to_string());
        }
    }

    if sources == info.config.sources { None } else { Some(sources) }
}

fn has_caught_up_with_sources(info: &StreamInfo) -> bool {
    !info.sources.is_empty() && info.sources.iter().all(|source| source.has_caught_up(MAX_SOURCE_SILENCE))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const LAST_TIME: &str = "2026-03-01T10:00:00.5Z";

    fn pinned_sources(retention: &str, messages: u64, last_time: &str, sources: &Value) -> Option<Value> {
        let config = json!({"retention": retention, "sources": sources});
        let info = json!({"config": config, "state": {"messages": messages, "last_ts": last_time}});
        sources_with_start_times(&from_value(info).unwrap()).map(|sources| json!(sources))
    }

    #[test]
    fn sources_of_a_stream_that_may_be_empty_start_at_its_last_message() {
        let plain = json!([{"name": "a"}]);
        let pinned = json!([{"name": "a", "opt_start_time": LAST_TIME}]);
        assert_eq!(pinned_sources("workqueue", 7, LAST_TIME, &plain), Some(pinned.clone()));
        assert_eq!(pinned_sources("limits", 0, LAST_TIME, &plain), Some(pinned.clone()));
        let by_sequence = json!([{"name": "a", "opt_start_seq": 3}]);
        assert_eq!(pinned_sources("interest", 0, LAST_TIME, &by_sequence), Some(pinned.clone()));

        assert_eq!(pinned_sources("limits", 7, LAST_TIME, &plain), None);
        assert_eq!(pinned_sources("workqueue", 0, LAST_TIME, &pinned), None);
        assert_eq!(pinned_sources("workqueue", 0, "0001-01-01T00:00:00Z", &plain), None);
        let several = json!([{"name": "a", "opt_start_seq": 3}, {"name": "b", "consumer": {"name": "c"}}]);
        assert_eq!(pinned_sources("workqueue", 0, LAST_TIME, &several), None);
    }

    #[test]
    fn source_that_lags_or_is_disconnected_has_not_caught_up() {
        let is_caught_up =
            |source: Value| has_caught_up_with_sources(&from_value(json!({"sources": [source]})).unwrap());
        assert!(is_caught_up(json!({"lag": 0, "active": 5})));
        assert!(!is_caught_up(json!({"lag": 1, "active": 5})));
        assert!(!is_caught_up(json!({"lag": 0, "active": -1})));
        assert!(!is_caught_up(json!({"lag": 0, "active": 9_000_000_000_u64})));
        assert!(!is_caught_up(json!({"lag": 0, "active": 5, "error": {"code": 404}})));
    }
}
