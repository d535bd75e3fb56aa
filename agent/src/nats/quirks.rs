//! Behaviour that differs between supported nats-server versions.

use forest_core::version::{MIN_SUPPORTED_VERSION, NatsVersion};

/// First nats-server version in which a restarted server does not acknowledge messages that are then lost.
const FIRST_RESTART_SAFE_VERSION: NatsVersion = NatsVersion::new(2, 15, 0);

/// Returns whether a server of this version must catch up with its peers before it accepts clients.
/// See `cluster::client_gate`.
pub fn needs_client_gate(version: NatsVersion) -> bool {
    (MIN_SUPPORTED_VERSION..FIRST_RESTART_SAFE_VERSION).contains(&version)
}

/// Returns whether a server of this version treats a restored stream as a new one, so that a stream that sources from
/// it reads all of it again.
pub fn restarts_sourcing_after_restore(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 15, 0)
}

/// Returns whether a server of this version has `SERVER.EVACUATE` and `STREAM.PEER.EVACUATE`, which move consumers with
/// their state.
pub fn has_evacuation_api(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 15, 0)
}

/// Returns whether a server of this version lets the empty replicas that it adds to a consumer elect one of themselves
/// when the consumer's stream is scaled up or loses a peer.
pub fn may_elect_empty_consumer_replica(version: NatsVersion) -> bool {
    version < NatsVersion::new(2, 15, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_servers_before_2_15_need_clients_kept_out_until_caught_up_after_a_restart() {
        let needs = |text: &str| needs_client_gate(text.parse().unwrap());
        assert!(["2.12.0", "2.12.8", "2.14.6"].into_iter().all(needs));
        assert!(!["2.15.1", "3.0.0"].into_iter().any(needs));
    }
}
