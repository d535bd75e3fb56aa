//! Peer-removes a server from the meta group, with a workaround for a stuck meta leader.
//!
//! A leader can keep treating a membership change as pending long after every server has applied it, and then refuses
//! all further changes (seen with nats-server 2.12.8, after two servers joined at the same moment). It returns the same
//! error while a real change is waiting for votes, so it is asked to step down only if the error persists.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::{NatsApiErrorKind, NatsResult, NatsServerRequestError};
use crate::meta_leader::MetaLeaderClient;

/// Time for which a meta leader must keep refusing peer-removes to count as stuck. A real change takes one round of
/// votes, and a leader that gets no votes for this long steps down by itself.
const STUCK_LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Age at which the meta leader's refusal of a peer-remove is forgotten. Failed attempts are retried sooner, so an
/// older refusal belongs to another removal.
const REFUSAL_TTL: Duration = Duration::from_secs(120);

/// Sends peer-remove requests and tracks the leader's refusals across attempts. Clones share that state.
#[derive(Debug, Clone)]
pub struct PeerRemover {
    stuck_timeout: Duration,
    refusals: Arc<Mutex<PeerRemoveRefusalTracker>>,
}

impl Default for PeerRemover {
    fn default() -> Self {
        Self::new(STUCK_LEADER_TIMEOUT)
    }
}

impl PeerRemover {
    /// Creates a sender of peer-remove requests that treats a meta leader as stuck once it has refused for
    /// `stuck_timeout`.
    #[must_use]
    pub fn new(stuck_timeout: Duration) -> Self {
        Self { stuck_timeout, refusals: Arc::default() }
    }

    /// Makes one attempt to peer-remove the server `name` from the meta group led by `leader`. The caller must have
    /// just checked that the removal is safe.
    ///
    /// # Errors
    /// Fails if the leader refuses or does not respond within `request_timeout`. It also fails after making a stuck
    /// leader step down, because `name` may become the next leader.
    pub async fn remove(
        &self,
        client: &MetaLeaderClient,
        name: &str,
        leader: &str,
        request_timeout: Duration,
    ) -> NatsResult<()> {
        let result = client.peer_remove(name, request_timeout).await;
        let refusing_leader = match &result {
            Err(err) if err.is(NatsApiErrorKind::MemberChangeInProgress) => Some(leader),
            _ => None,
        };
        let is_stuck = {
            let mut refusals = self.refusals.lock();
            refusals.record_and_check_stuck(refusing_leader, Instant::now(), self.stuck_timeout)
        };

        match result {
            Err(err) if is_stuck => {
                let cause = match client.step_down(request_timeout).await {
                    Ok(()) => format!("{}; made the stuck meta leader {leader} step down", err.cause),
                    Err(step_down_error) => format!(
                        "{}; stuck meta leader {leader} did not step down: {step_down_error}",
                        err.cause
                    ),
                };
                Err(NatsServerRequestError::new(err.request, cause))
            }
            result => result,
        }
    }
}

/// The meta leader that has refused every recent peer-remove, and the time of its first refusal.
#[derive(Debug, Default)]
struct PeerRemoveRefusalTracker(Option<(String, Instant)>);

impl PeerRemoveRefusalTracker {
    /// Records a peer-remove attempt and returns whether the meta leader is stuck, which resets the timer.
    /// `refusing_leader` is the leader that refused because of a pending membership change, if any. Pure.
    fn record_and_check_stuck(
        &mut self,
        refusing_leader: Option<&str>,
        now: Instant,
        stuck_timeout: Duration,
    ) -> bool {
        match (self.0.take(), refusing_leader) {
            (Some((previous_leader, since)), Some(leader))
                if previous_leader == leader && now.saturating_duration_since(since) < REFUSAL_TTL =>
            {
                let is_stuck = now.saturating_duration_since(since) >= stuck_timeout;
                if !is_stuck {
                    self.0 = Some((previous_leader, since));
                }
                is_stuck
            }
            (_, refusing_leader) => {
                self.0 = refusing_leader.map(|leader| (leader.to_owned(), now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times, in seconds, of the peer-remove attempts after which the meta leader is asked to step down.
    fn step_down_times(attempts: &[(u64, Option<&str>)]) -> Vec<u64> {
        let started_at = Instant::now();
        let mut refusals = PeerRemoveRefusalTracker::default();
        let is_stuck = |(second, refusing_leader): &&(u64, Option<&str>)| {
            refusals.record_and_check_stuck(
                *refusing_leader,
                started_at + Duration::from_secs(*second),
                STUCK_LEADER_TIMEOUT,
            )
        };
        attempts.iter().filter(is_stuck).map(|(second, _)| *second).collect()
    }

    #[test]
    fn meta_leader_is_stepped_down_only_after_refusing_peer_removal_for_a_continuous_period() {
        let a = Some("a");
        let b = Some("b");
        assert_eq!(step_down_times(&[(0, a), (9, a), (10, a), (11, a), (20, a), (21, a)]), [10, 21]);
        assert_eq!(step_down_times(&[(0, a), (30, b), (39, b), (60, a)]), [0; 0]);
        assert_eq!(step_down_times(&[(0, a), (5, None), (30, a)]), [0; 0]);
        assert_eq!(step_down_times(&[(0, a), (3600, a), (3610, a)]), [3610]);
    }
}
