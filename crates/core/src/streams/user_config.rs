//! Recovers a stream's configuration as its user set it. This module does no I/O.
//!
//! While a stream gets or loses replicas, the agents override its [replica count](super::replica_count), its
//! [limits](super::suspended_limits) and its retention policy. Each override keeps the user's value in the metadata.

use super::replica_count::ReplicaSetting;
use crate::nats::monitor::StreamConfig;

impl StreamConfig {
    /// Returns this configuration without any of the agents' temporary overrides.
    #[must_use]
    pub fn as_set_by_user(&self) -> Self {
        let mut config = self.clone();
        config.resume_interest();
        config.resume_limits();

        let replicas = self.replica_setting().desired_for_stream();
        config.set_replica_setting(ReplicaSetting::new(replicas, replicas));
        config
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::streams::suspended_limits::LimitSuspension;

    #[test]
    fn every_override_of_a_move_is_undone() {
        let original = json!({"name": "A", "retention": "interest", "max_msgs": 5, "num_replicas": 3});
        let original: StreamConfig = serde_json::from_value(original).unwrap();

        let mut moving = original.clone();
        moving.set_replica_setting(ReplicaSetting::new(4, 3));
        moving.suspend_limits(LimitSuspension::Lift);
        moving.suspend_interest();

        assert_eq!(json!(moving.as_set_by_user()), json!(original));
    }
}
