//! Event log: persists the node's events across restarts in `state_dir/events.json`. The file is written shortly after
//! a change and is not synced, so a power cut may lose the latest events.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::error::format_chain;
use forest_core::output::AgentEventLogEntry;
use forest_host::atomic_file::write_atomic_unsynced;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::state_file::StateFileKind;
use crate::node::{AgentEventLog, NodeStatus};

/// Name of the event log file in `state_dir`.
pub const FILE_NAME: &str = StateFileKind::EventLog.name();
/// Delay before writing the event log, so that a burst of events is written once.
const WRITE_DEBOUNCE_DELAY: Duration = Duration::from_secs(2);

/// Loads the events of previous agent runs. Returns an empty log if the file is missing or damaged.
#[must_use]
pub fn load_events(state_dir: &Path) -> AgentEventLog {
    let text = std::fs::read(state_dir.join(FILE_NAME));
    let records: Option<Vec<AgentEventLogEntry>> =
        text.ok().and_then(|text| serde_json::from_slice(&text).ok());
    records.unwrap_or_default().into()
}

/// Persists the events whenever they change, until `stop` is cancelled. Pending events are written before returning.
#[expect(clippy::disallowed_methods, reason = "the delay debounces writes")]
pub async fn run_event_writer(
    state_dir: PathBuf,
    mut status_updates: watch::Receiver<Arc<NodeStatus>>,
    stop: CancellationToken,
) {
    let path = state_dir.join(FILE_NAME);
    let mut last_written = AgentEventLog::default();
    let mut last_write_failed = false;

    loop {
        let is_stopping = tokio::select! {
            changed = status_updates.wait_for(|node_status| node_status.events != last_written) => changed.is_err(),
            () = stop.cancelled() => true,
        };
        if !is_stopping {
            stop.run_until_cancelled(sleep(WRITE_DEBOUNCE_DELAY)).await;
        }

        let events = status_updates.borrow().events.clone();
        if events != last_written {
            let result = write_events(path.clone(), &events).await;
            if let Err(err) = &result
                && !last_write_failed
            {
                tracing::warn!(path = %path.display(), err = format_chain(err.as_ref()), "failed to write the event log");
            }
            last_write_failed = result.is_err();
            last_written = events;
        }

        if is_stopping || stop.is_cancelled() {
            return;
        }
    }
}

async fn write_events(path: PathBuf, events: &AgentEventLog) -> anyhow::Result<()> {
    let text = serde_json::to_vec(&events.all())?;
    let written = tokio::task::spawn_blocking(move || write_atomic_unsynced(&path, &text, 0o600)).await?;
    Ok(written?)
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{assert_json_includes, read_sample, sample_path};
    use forest_core::output::{EventStatus, EventSubject};

    use super::*;

    #[test]
    fn missing_or_damaged_event_file_loads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load_events(dir.path()), AgentEventLog::default());
        for text in ["", "[{", "{}", "[1]"] {
            std::fs::write(dir.path().join(FILE_NAME), text).unwrap();
            assert_eq!(load_events(dir.path()), AgentEventLog::default());
        }
        let mut events = AgentEventLog::default();
        events.push(EventSubject::Ready, EventStatus::Pass, None, "the node is ready");
        std::fs::write(dir.path().join(FILE_NAME), serde_json::to_vec(&events.all()).unwrap()).unwrap();
        assert_eq!(load_events(dir.path()), events);
    }

    #[test]
    fn sample_event_file_loses_nothing() {
        let events = serde_json::json!(load_events(&sample_path("0.1/node")).all());
        assert_json_includes(&events, &read_sample("0.1/node/events.json").parse().unwrap());
    }
}
