//! Keeps the limits of an interest stream from evicting unread messages while it gets a new replica. Pure.
//!
//! The stream has limits retention until the move has finished, although the servers already report interest retention
//! (measured with 2.15.1). Finished messages pile up meanwhile, and `discard: old` would remove the backlog to make room for
//! them. The user's limits wait in the stream's metadata, like its [replica count](super::replica_count).

use super::InventoryStream;
use crate::nats::monitor::{DiscardPolicy, StreamConfig};

const MAX_MSGS_KEY: &str = "forest.desired_max_msgs";
const MAX_BYTES_KEY: &str = "forest.desired_max_bytes";
const DISCARD_KEY: &str = "forest.desired_discard";

/// The way in which a stream's limits are kept from evicting messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitSuspension {
    /// The stream has neither `max_msgs` nor `max_bytes`.
    Lift,
    /// The stream refuses new messages at its limits. This is for accounts that require `max_bytes`.
    DiscardNew,
}

impl StreamConfig {
    /// Keeps `max_msgs` and `max_bytes` from evicting messages, and records them in the journal.
    pub fn suspend_limits(&mut self, suspension: LimitSuspension) {
        if self.discards_new_messages() || (self.max_msgs <= 0 && self.max_bytes <= 0) {
            return;
        }

        for (key, limit) in [(MAX_MSGS_KEY, &mut self.max_msgs), (MAX_BYTES_KEY, &mut self.max_bytes)] {
            if *limit > 0 {
                self.metadata.set(key, Some(limit.to_string()));
                if suspension == LimitSuspension::Lift {
                    *limit = -1;
                }
            }
        }

        if suspension == LimitSuspension::DiscardNew {
            self.metadata.set(DISCARD_KEY, Some("old".to_owned()));
            self.discard = Some(DiscardPolicy::New);
        }
    }

    /// Undoes [`Self::suspend_limits`], and returns the suspension if there was one. A limit that the user has set since
    /// then stays.
    pub fn resume_limits(&mut self) -> Option<LimitSuspension> {
        let mut suspension = None;
        for (key, limit) in [(MAX_MSGS_KEY, &mut self.max_msgs), (MAX_BYTES_KEY, &mut self.max_bytes)] {
            let Some(desired) = self.metadata.get(key) else { continue };
            if *limit <= 0 {
                *limit = desired.parse().unwrap_or(-1);
            }
            self.metadata.set(key, None);
            suspension = Some(LimitSuspension::Lift);
        }

        if self.metadata.get(DISCARD_KEY).is_some() {
            self.metadata.set(DISCARD_KEY, None);
            self.discard = Some(DiscardPolicy::Old);
            suspension = Some(LimitSuspension::DiscardNew);
        }
        suspension
    }

    pub(super) fn suspended_max_msgs(&self) -> Option<u64> {
        self.suspended_limit(MAX_MSGS_KEY, self.max_msgs)
    }

    pub(super) fn suspended_max_bytes(&self) -> Option<u64> {
        self.suspended_limit(MAX_BYTES_KEY, self.max_bytes)
    }

    /// Returns the limit that [`Self::resume_limits`] would leave, or `None` if the journal lacks `key`.
    fn suspended_limit(&self, key: &str, present: i64) -> Option<u64> {
        let desired = self.metadata.get(key)?;
        if present > 0 { u64::try_from(present).ok() } else { desired.parse().ok() }
    }
}

impl InventoryStream {
    /// Returns whether an agent has suspended the stream's limits, and has yet to undo that.
    #[must_use]
    pub fn has_suspended_limits(&self) -> bool {
        let Some(settings) = &self.settings else { return false };
        settings.suspended_max_msgs.is_some() || settings.suspended_max_bytes.is_some()
    }

    /// Returns whether the consumers' backlog fits the suspended limits, but a replica exceeds them with other messages.
    /// The size of the backlog is estimated from the average message.
    #[must_use]
    pub fn would_limits_evict_backlog(&self) -> bool {
        let Some(settings) = &self.settings else { return false };
        let max_msgs = settings.suspended_max_msgs.unwrap_or(u64::MAX);
        let max_bytes = settings.suspended_max_bytes.unwrap_or(u64::MAX);
        let needed = self.combined_backlog();

        self.replication.replicas.iter().filter_map(|replica| replica.contents).any(|contents| {
            let needed_bytes = needed.saturating_mul(contents.bytes.div_ceil(contents.messages.max(1)));
            let backlog_fits = (1..=max_msgs).contains(&needed) && needed_bytes <= max_bytes;
            backlog_fits && (contents.messages > max_msgs || contents.bytes > max_bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::streams::test_inventory::{configured_stream, consumer, set_messages};

    #[test]
    fn limits_return_after_repeated_suspensions_unless_the_user_has_set_others() {
        let original: StreamConfig =
            serde_json::from_value(json!({"max_msgs": 50, "max_bytes": 900, "discard": "old"})).unwrap();

        for (suspension, max_bytes, discard) in
            [(LimitSuspension::Lift, -1, "old"), (LimitSuspension::DiscardNew, 900, "new")]
        {
            let mut config = original.clone();
            config.suspend_limits(suspension);
            config.suspend_limits(suspension);
            assert_eq!(config.max_bytes, max_bytes);
            assert_eq!(json!(config.discard), discard);

            config.max_msgs = 70;
            assert_eq!(config.suspended_max_msgs(), Some(70));
            assert_eq!(config.resume_limits(), Some(suspension));
            assert_eq!(config, StreamConfig { max_msgs: 70, ..original.clone() });
        }
    }

    #[test]
    fn limits_may_evict_only_a_backlog_that_exceeds_them_by_itself() {
        for metadata in [json!({"forest.desired_max_msgs": "50"}), json!({"forest.desired_max_bytes": "500"})]
        {
            for (messages, backlog, expected) in
                [(80, 30, true), (50, 30, false), (80, 80, false), (80, 0, false)]
            {
                let mut stream = configured_stream("S", "+", json!({"metadata": metadata}));
                set_messages(&mut stream, 1, messages, 0);
                stream.replication.replicas[0].contents = stream.contents;
                let mut reader = consumer("reader", "+", 0);
                reader.progress.as_mut().unwrap().undelivered = backlog;
                stream.consumers.push(reader);

                assert_eq!(stream.would_limits_evict_backlog(), expected, "{backlog} of {messages}");
            }
        }
    }
}
