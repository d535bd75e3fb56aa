//! The lease keeper: performs all reads and writes of the leader lease, and renews it while this node holds it.
//!
//! Renewal has its own loop and its own connection to the local server. It waits for no probe, no failover action and
//! no client proxy, all of which can be slow exactly when a peer is down.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_basics::platform::proc::boot_id;
use forest_basics::wait::Poller;
use forest_host::atomic_file;
use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::error::NatsResult;
use forest_shared_file::{Clock, SystemClock};
use tokio::sync::{Mutex, watch};

use super::stream::LeaderLeaseStreamClient;
use super::{HeldNimsforestLeaderLease, LeaderLease, LeaderLeaseTracker, LeaseWrite};
use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::nimsforest::failover::plan::MIN_NODES_FOR_FAILOVER;
use crate::node::ObservedNodeState;

/// Interval between checks whether a renewal is due, and between attempts after one has failed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a node releases the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseReleaseCause {
    /// NimsForest moves, and this node keeps running.
    Switchover,
    /// The agent shuts down.
    Shutdown,
}

/// Owns this node's [`LeaderLeaseTracker`], and keeps it in step with the lease stream and with the persisted copy.
#[derive(Debug)]
pub struct LeaderLeaseKeeper {
    tracker: watch::Sender<LeaderLeaseTracker>,
    /// The value of [`LeaderLease::failover_disabled`] for the following renewals.
    failover_disabled: AtomicBool,
    /// Held from preparing a request until its result is recorded. Otherwise the late acknowledgement of a renewal could
    /// restore a lease that has been released since.
    request_lock: Mutex<()>,
    held_lease_file: PathBuf,
}

impl LeaderLeaseKeeper {
    /// Creates the keeper, with the lease that a previous run of the agent held during this boot.
    pub fn load(settings: &AgentSettings) -> Self {
        let held_lease_file = StateFileKind::HeldLease.path(settings);
        let persisted = std::fs::read(&held_lease_file).unwrap_or_default();
        let held = parse_held_lease(&persisted, boot_id());
        Self {
            failover_disabled: AtomicBool::new(held.as_ref().is_some_and(|held| held.failover_disabled)),
            tracker: watch::Sender::new(LeaderLeaseTracker::new(settings.node.as_str(), held)),
            request_lock: Mutex::new(()),
            held_lease_file,
        }
    }

    /// Returns a copy of the tracker.
    pub fn tracker(&self) -> LeaderLeaseTracker {
        self.tracker.borrow().clone()
    }

    /// Returns a receiver that always has the current tracker.
    pub fn subscribe(&self) -> watch::Receiver<LeaderLeaseTracker> {
        self.tracker.subscribe()
    }

    /// Sets [`LeaderLease::failover_disabled`] for the following renewals.
    pub fn set_failover_disabled(&self, failover_disabled: bool) {
        self.failover_disabled.store(failover_disabled, Ordering::Relaxed);
    }

    /// Renews the lease whenever a renewal is due. Runs indefinitely.
    pub async fn run_renewal(&self, settings: &AgentSettings, observed: watch::Receiver<ObservedNodeState>) {
        let mut cached_client = CachedNatsClient::default();
        let poller = Poller::without_timeout(POLL_INTERVAL);
        loop {
            let address = {
                let observed = observed.borrow();
                observed.nimsforest.client_address(settings, &observed.engine)
            };
            if let Some(address) = address
                && self.tracker().is_renewal_due(SystemClock.boottime())
                && let Ok(nats) = cached_client.get_or_connect(address, None, CONNECT_TIMEOUT).await
            {
                let lease_stream = LeaderLeaseStreamClient::new(nats);
                let unfinished = observed.borrow().nimsforest.queue.open_count();
                if !self.renew(&lease_stream, unfinished).await {
                    // An earlier renewal may have been written without an acknowledgement.
                    self.read(&lease_stream).await;
                }
            }
            poller.pause().await;
        }
    }

    /// Writes a renewal. Returns whether it was acknowledged.
    async fn renew(&self, lease_stream: &LeaderLeaseStreamClient, unfinished_events: u64) -> bool {
        let _guard = self.request_lock.lock().await;
        let failover_disabled = self.failover_disabled.load(Ordering::Relaxed);
        let renewal =
            self.update(|tracker| tracker.prepare_renewal(failover_disabled, SystemClock.boottime()));
        let Some(LeaseWrite { lease, expected_sequence }) = renewal else { return false };
        let lease = LeaderLease { unfinished_events, ..lease };
        self.write(lease_stream, &lease, expected_sequence).await.unwrap_or(false)
    }

    /// Reads the lease. After a failure, the last read stays in effect until it is too old.
    pub async fn read(&self, lease_stream: &LeaderLeaseStreamClient) {
        let _guard = self.request_lock.lock().await;
        if let Ok(stored) = lease_stream.read_lease().await {
            self.update(|tracker| tracker.record_read(stored, SystemClock.boottime()));
        }
    }

    /// Tries to acquire the lease. `decided_on` is the tracker in which the lease was available, so the write is rejected
    /// if the lease has changed since.
    ///
    /// # Errors
    /// Fails if a request times out or the stream cannot be created. Losing to another node is not an error.
    pub async fn acquire(
        &self,
        lease_stream: &LeaderLeaseStreamClient,
        decided_on: &LeaderLeaseTracker,
        failover_disabled: bool,
    ) -> NatsResult<()> {
        if decided_on.last_lease().is_none() {
            lease_stream.ensure_exists(if failover_disabled { 1 } else { MIN_NODES_FOR_FAILOVER }).await?;
        }
        let _guard = self.request_lock.lock().await;
        let LeaseWrite { lease, expected_sequence } = decided_on.prepare_acquire(failover_disabled);
        self.write(lease_stream, &lease, expected_sequence).await.map(drop)
    }

    /// Releases the lease to `successor`. NimsForest must already have exited.
    ///
    /// # Errors
    /// Fails if the write times out. This node no longer holds the lease either way.
    pub async fn release(
        &self,
        lease_stream: &LeaderLeaseStreamClient,
        successor: &str,
        cause: LeaseReleaseCause,
    ) -> NatsResult<()> {
        let _guard = self.request_lock.lock().await;
        let Some(LeaseWrite { lease, expected_sequence }) =
            self.update(|tracker| tracker.prepare_release(successor))
        else {
            return Ok(());
        };
        let lease = LeaderLease { released_for_shutdown: cause == LeaseReleaseCause::Shutdown, ..lease };
        if self.write(lease_stream, &lease, expected_sequence).await? {
            tracing::info!(successor, "released the leader lease");
            lease_stream.announce_release().await;
        }
        Ok(())
    }

    /// Writes `lease` and returns whether the stream accepted it. The caller holds the request lock.
    async fn write(
        &self,
        lease_stream: &LeaderLeaseStreamClient,
        lease: &LeaderLease,
        expected_sequence: u64,
    ) -> NatsResult<bool> {
        let sent_at = SystemClock.boottime();
        let sequence = lease_stream.write_lease(lease, expected_sequence).await?;
        self.update(|tracker| tracker.record_write(lease, sequence, sent_at));
        Ok(sequence.is_some())
    }

    /// Changes the tracker, and persists the held lease if that has changed. The caller holds the request lock.
    fn update<T>(&self, change: impl FnOnce(&mut LeaderLeaseTracker) -> T) -> T {
        let mut tracker = self.tracker();
        let result = change(&mut tracker);
        let held = tracker.held().cloned();
        if self.tracker.send_replace(tracker).held() != held.as_ref() {
            self.persist(held.as_ref());
        }
        result
    }

    fn persist(&self, held: Option<&HeldNimsforestLeaderLease>) {
        let path = &self.held_lease_file;
        let (Some(held), Ok(boot)) = (held, boot_id()) else {
            let _ = std::fs::remove_file(path);
            return;
        };
        let result = serde_json::to_vec(&(boot, held))
            .map_err(anyhow::Error::from)
            .and_then(|text| Ok(atomic_file::write_atomic(path, &text, 0o600)?));
        if let Err(err) = result {
            tracing::warn!(path = %path.display(), %err, "failed to persist the leader lease");
        }
    }
}

/// Returns the lease in the `persisted` file if it is known to be from the `current_boot`. Its times count from that boot.
fn parse_held_lease(persisted: &[u8], current_boot: io::Result<String>) -> Option<HeldNimsforestLeaderLease> {
    let (boot, held): (String, _) = serde_json::from_slice(persisted).ok()?;
    // Release 0.2 ends the id with a line break.
    if boot.trim_end() == current_boot.ok()? { Some(held) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn persisted_in(boot: &str) -> Vec<u8> {
        let held = HeldNimsforestLeaderLease {
            term: 3,
            sequence: 412,
            sent_at: Duration::from_secs(60),
            failover_disabled: false,
            write_rejected: false,
        };
        serde_json::to_vec(&(boot, held)).unwrap()
    }

    #[test]
    fn held_lease_is_restored_only_in_the_boot_that_persisted_it() {
        assert!(parse_held_lease(&persisted_in("a\n"), Ok("a".to_owned())).is_some());
        assert!(parse_held_lease(&persisted_in("a\n"), Ok("b".to_owned())).is_none());
    }

    #[test]
    fn sample_held_lease_of_release_0_2_is_restored() {
        let sample = forest_basics::testing::read_sample("0.2/node/lease.json");
        let boot = "93286ec8-71e3-4fb0-aa00-975378fd40b6".to_owned();
        assert!(parse_held_lease(sample.as_bytes(), Ok(boot)).is_some());
    }

    #[test]
    fn held_lease_is_not_restored_if_the_boot_id_is_unreadable() {
        assert!(parse_held_lease(&persisted_in(""), Err(io::ErrorKind::PermissionDenied.into())).is_none());
    }
}
