//! Makes the leader of `decomposer` announce itself continuously while NimsForest starts on another node.
//!
//! A restarted server knows no leader for its replica of a consumer until that leader sends something, which an idle one
//! does once a second. Until then the server answers `CONSUMER.INFO` itself, and reports every push consumer as bound
//! (`jsConsumerInfoRequest` in nats-server 2.12.3). NimsForest asks once, shortly after its server has started, and exits
//! on that answer with `consumer is already bound to a subscription`. On a busy machine, five starts in a row failed.
//!
//! The standby nodes therefore acknowledge the consumer's sequence 0, which no message has. That changes nothing in the
//! consumer's state, but the leader replicates it at once, so a new replica learns of the leader within milliseconds.

use std::time::Duration;

use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_shared_file::{Clock, SystemClock};
use tokio::sync::watch;

use super::lease::LeaderLeaseTracker;
use super::streams::{DECOMPOSER, HUMUS};
use crate::config::AgentSettings;

const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(5);
/// Age of the lease after which its holder is no longer expected to be starting NimsForest.
const MAX_LEASE_AGE: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the acknowledgements whenever the lease says that its holder is starting NimsForest. Runs until the agent exits.
pub(super) async fn run_leader_announcement(
    settings: &AgentSettings,
    mut tracker: watch::Receiver<LeaderLeaseTracker>,
) {
    // The tokens are the delivery count, the stream and consumer sequences, a timestamp and the pending count.
    let subject = format!("$JS.ACK.{HUMUS}.{DECOMPOSER}.1.0.0.0.0");
    let poller = Poller::without_timeout(ANNOUNCEMENT_INTERVAL);

    // The tracker changes with every read of the lease, so a failed connection is retried.
    while tracker.changed().await.is_ok() {
        let is_needed =
            || is_starting_elsewhere(&tracker.borrow(), settings.node.as_str(), SystemClock.boottime());
        if !is_needed() {
            continue;
        }

        let Ok(nats) = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await else { continue };
        while is_needed() {
            if nats.client().publish(subject.clone(), Bytes::new()).await.is_err() {
                break;
            }
            poller.pause().await;
        }
    }
}

/// Returns whether another node is starting NimsForest with a replicated `decomposer`.
fn is_starting_elsewhere(tracker: &LeaderLeaseTracker, local_node: &str, now: Duration) -> bool {
    let lease = tracker.last_lease().map(|stored| &stored.lease);
    lease.is_some_and(|lease| lease.is_starting && !lease.failover_disabled && lease.holder != local_node)
        && tracker.lease_age(now) < MAX_LEASE_AGE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nimsforest::lease::{LeaderLease, StoredLeaderLease};

    #[test]
    fn decomposer_leader_is_announced_only_while_a_live_holder_on_another_node_is_starting() {
        let is_needed = |holder: &str, is_starting, age| {
            let lease = LeaderLease { holder: holder.to_owned(), is_starting, ..LeaderLease::default() };
            let mut tracker = LeaderLeaseTracker::new("n1", None);
            tracker.record_read(Some(StoredLeaderLease { lease, sequence: 1 }), Duration::ZERO);
            is_starting_elsewhere(&tracker, "n1", age)
        };
        assert!(is_needed("n2", true, Duration::ZERO));
        assert!(!is_needed("n2", false, Duration::ZERO));
        assert!(!is_needed("n1", true, Duration::ZERO));
        assert!(!is_needed("n2", true, MAX_LEASE_AGE));
    }
}
