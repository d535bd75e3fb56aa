//! Event log: persists the node's events across restarts in `state_dir/events.json`. The file is written shortly after
//! a change and is not synced, so a power cut may lose the latest events.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fault::chain;
use crate::files::put_unsynced;
use crate::node::{EventRecord, Events, Snapshot};

/// Name of the file in `state_dir`.
pub const FILE_NAME: &str = "events.json";
/// Delay before writing, so that a burst of events is written once.
const CROWD: Duration = Duration::from_secs(2);

/// Loads the events of previous runs. Returns an empty log if the file is missing or damaged.
#[must_use]
pub fn kept(state_dir: &Path) -> Events {
    let text = std::fs::read(state_dir.join(FILE_NAME));
    let all: Option<Vec<EventRecord>> = text.ok().and_then(|text| serde_json::from_slice(&text).ok());
    all.unwrap_or_default().into()
}

/// Persists the events whenever they change, until `stop` is cancelled. Pending events are written before returning.
pub async fn keep(
    state_dir: PathBuf,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    stop: CancellationToken,
) {
    let path = state_dir.join(FILE_NAME);
    let (mut written, mut fails) = (Events::default(), false);
    loop {
        let ends = tokio::select! {
            changed = snapshots.wait_for(|snapshot| snapshot.events != written) => changed.is_err(),
            () = stop.cancelled() => true,
        };
        if !ends {
            tokio::select! {
                () = sleep(CROWD) => {}
                () = stop.cancelled() => {}
            }
        }
        let events = snapshots.borrow().events.clone();
        if events != written {
            let done = serde_json::to_vec(&events.all()).map_err(|err| err.to_string());
            let done = done.and_then(|text| put_unsynced(&path, &text, 0o600).map_err(|err| chain(&err)));
            if let Err(err) = &done
                && !fails
            {
                tracing::warn!(path = %path.display(), %err, "failed to write the event log");
            }
            fails = done.is_err();
            written = events;
        }
        if ends || stop.is_cancelled() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_damaged_event_file_loads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(kept(dir.path()), Events::default());
        for text in ["", "[{", "{}", "[1]"] {
            std::fs::write(dir.path().join(FILE_NAME), text).unwrap();
            assert_eq!(kept(dir.path()), Events::default());
        }
        let mut events = Events::default();
        events.push("share", "pass", None, "share mounted");
        std::fs::write(dir.path().join(FILE_NAME), serde_json::to_vec(&events.all()).unwrap()).unwrap();
        assert_eq!(kept(dir.path()), events);
    }
}
