//! The state that the relay of held messages shares with the rest of the agent: the time of the oldest held message.

use std::time::Instant;

use tokio::sync::watch;

#[derive(Debug, Default)]
struct HeldMessageRelayState {
    oldest_held_at: Option<Instant>,
    has_seen_stream: bool,
}

/// Handle of the task that releases held messages to NimsForest. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct HeldMessageRelayHandle(watch::Sender<HeldMessageRelayState>);

impl HeldMessageRelayHandle {
    /// Returns when the oldest held message was stored, or `None` if there is none or the stream cannot be read.
    pub fn oldest_held_at(&self) -> Option<Instant> {
        self.0.borrow().oldest_held_at
    }

    /// Sets the result of [`Self::oldest_held_at`].
    pub fn set_oldest_held_at(&self, stored_at: Option<Instant>) {
        self.0.send_modify(|state| state.oldest_held_at = stored_at);
    }

    /// Returns whether the holding stream has responded since the agent started.
    pub fn has_seen_stream(&self) -> bool {
        self.0.borrow().has_seen_stream
    }

    /// Records that the holding stream has responded.
    pub fn record_stream_seen(&self) {
        self.0.send_if_modified(|state| !std::mem::replace(&mut state.has_seen_stream, true));
    }
}
