//! Keeps the [`BacklogTracker`] on disk, and reads the MQTT sessions that it asks for.

use std::time::Duration;

use forest_core::streams::BacklogTracker;
use tokio::time::timeout;

use super::StreamInventoryGatherer;
use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// Time for reading sessions in one inventory. The next inventory continues with the others.
const SESSION_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

impl AgentStateFileContents for BacklogTracker {
    const KIND: StateFileKind = StateFileKind::Backlogs;
}

impl StreamInventoryGatherer {
    /// Records the kind of session to which each overdue consumer of an MQTT client belongs.
    pub(super) async fn identify_mqtt_consumers(&self, backlogs: &mut BacklogTracker) {
        let consumers = backlogs.unidentified_mqtt_consumers();
        if consumers.is_empty() {
            return;
        }
        let Ok(nats) = self.context.connect().await else { return };

        let lookups = async {
            for (stream, consumer) in consumers {
                match nats.mqtt_session_kind(&stream, &consumer).await {
                    Ok(session) => backlogs.identify_mqtt_consumer(&stream, &consumer, session),
                    Err(err) => tracing::debug!(%err, "failed to read an MQTT session"),
                }
            }
        };
        // The sessions that were read before the timeout are kept.
        let _ = timeout(SESSION_LOOKUP_TIMEOUT, lookups).await;
    }
}
