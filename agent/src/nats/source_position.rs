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

use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;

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
    pub async fn pin_source_positions(
        &self,
        stream: &str,
    ) -> Result<SourcePinOutcome, NatsServerRequestError> {
        let info = self.fetch_info(stream, None).await?;
        let Some(config) = config_with_start_times(&info) else { return Ok(SourcePinOutcome::NotNeeded) };
        if !has_caught_up_with_sources(&info) {
            // The stored messages show the position of a stream that is busy reading its sources.
            let is_empty = info["state"]["messages"] == 0;
            return Ok(if is_empty { SourcePinOutcome::SourcesBehind } else { SourcePinOutcome::NotNeeded });
        }
        self.update_config(stream, None, &config).await?;
        Ok(SourcePinOutcome::Pinned)
    }
}

/// Returns the configuration in the `STREAM.INFO` response `info` with every source starting at the time of the last
/// message, or `None` if that is unnecessary.
fn config_with_start_times(info: &Value) -> Option<Value> {
    let state = &info["state"];
    let mut config = info["config"].clone();
    // A stream that has no such time reports the year 1.
    let last_time =
        Timestamp::deserialize(&state["last_ts"]).ok().filter(|time| *time > Timestamp::UNIX_EPOCH)?;
    if config["retention"] == "limits" && state["messages"] != 0 {
        return None;
    }
    let sources = config.get_mut("sources")?.as_array_mut()?;
    let is_only_source = sources.len() == 1;
    for source in sources.iter_mut().filter_map(Value::as_object_mut) {
        let start_time = source.get("opt_start_time").and_then(|time| Timestamp::deserialize(time).ok());
        // A durable consumer keeps the position itself. One of several sources may not have reached its start sequence.
        let keeps_start = source.contains_key("consumer")
            || (source.contains_key("opt_start_seq") && !is_only_source)
            || start_time >= Some(last_time);
        if !keeps_start {
            source.remove("opt_start_seq");
            source.insert("opt_start_time".to_owned(), json!(last_time));
        }
    }
    (config != info["config"]).then_some(config)
}

fn has_caught_up_with_sources(info: &Value) -> bool {
    let is_caught_up = |source: &Value| {
        // `active` is in nanoseconds, and -1 for a source that has never connected.
        let silence = source["active"].as_u64().map(Duration::from_nanos);
        source["lag"] == 0
            && source["error"].is_null()
            && silence.is_some_and(|time| time <= MAX_SOURCE_SILENCE)
    };
    info["sources"].as_array().is_some_and(|sources| sources.iter().all(is_caught_up))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST_TIME: &str = "2026-03-01T10:00:00.5Z";

    fn pinned_sources(retention: &str, messages: u64, last_time: &str, sources: &Value) -> Option<Value> {
        let config = json!({"retention": retention, "sources": sources});
        let info = json!({"config": config, "state": {"messages": messages, "last_ts": last_time}});
        config_with_start_times(&info).map(|config| config["sources"].clone())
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
        let is_caught_up = |source: Value| has_caught_up_with_sources(&json!({"sources": [source]}));
        assert!(is_caught_up(json!({"lag": 0, "active": 5})));
        assert!(!is_caught_up(json!({"lag": 1, "active": 5})));
        assert!(!is_caught_up(json!({"lag": 0, "active": -1})));
        assert!(!is_caught_up(json!({"lag": 0, "active": 9_000_000_000_u64})));
        assert!(!is_caught_up(json!({"lag": 0, "active": 5, "error": {"code": 404}})));
    }
}
