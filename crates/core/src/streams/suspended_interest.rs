//! Gives an interest stream limits retention while it gets a new replica.
//!
//! A new replica gets its consumers last, and with interest retention it skips every message until then
//! (`findings/nats-server-skips-interest-messages-on-a-new-replica.sh`). A key in the stream's metadata records the
//! suspension, so that any agent can end it.
//!
//! A user who applies a configuration without that key has made a later decision, which stays. One who chooses limits
//! retention and keeps the key changes nothing that an agent could notice, so interest retention returns.

use crate::nats::monitor::{RetentionPolicy, StreamConfig};

const DESIRED_RETENTION_KEY: &str = "forest.desired_retention";

impl StreamConfig {
    /// Returns whether an agent has given this interest stream limits retention, and has yet to undo that.
    #[must_use]
    pub fn is_interest_suspended(&self) -> bool {
        self.metadata.get(DESIRED_RETENTION_KEY).is_some()
    }

    /// Replaces interest retention with limits retention, and records that in the metadata.
    pub fn suspend_interest(&mut self) {
        if self.has_interest_retention() {
            self.retention = Some(RetentionPolicy::Limits);
            self.metadata.set(DESIRED_RETENTION_KEY, Some("interest".to_owned()));
        }
    }

    /// Undoes [`Self::suspend_interest`].
    pub fn resume_interest(&mut self) {
        if self.is_interest_suspended() {
            self.retention = Some(RetentionPolicy::Interest);
            self.metadata.set(DESIRED_RETENTION_KEY, None);
        }
    }
}
