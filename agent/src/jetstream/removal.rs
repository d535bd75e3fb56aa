//! Peer-removes a server from the meta group, with a workaround for a stuck meta leader.
//!
//! A leader can keep treating a membership change as pending long after every server has applied it, and then refuses
//! all further changes (seen with nats-server 2.12.8, after two servers joined at the same moment). It returns the same
//! error while a real change is waiting for votes, so it is asked to step down only if the error persists.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::sys;

/// Error text that the leader returns while it considers a membership change to be pending.
const IS_CHANGING: &str = "member change is in progress";
/// Time for which a leader must keep refusing to count as stuck. A real change takes one round of votes, and a leader
/// that gets no votes for this long steps down by itself.
const PATIENCE: Duration = Duration::from_secs(10);
/// Age at which a refusal is discarded. Failed attempts are retried sooner, so an older refusal belongs to another
/// removal.
const FORGOTTEN: Duration = Duration::from_secs(120);

/// Sends peer-remove requests and tracks the leader's refusals across attempts. Clones share that state.
#[derive(Debug, Clone)]
pub struct Remover {
    patience: Duration,
    refusing: Arc<Mutex<Refusing>>,
}

impl Default for Remover {
    fn default() -> Self {
        Self::new(PATIENCE)
    }
}

impl Remover {
    /// Creates a remover that treats a leader as stuck once it has refused for `stuck_timeout`.
    #[must_use]
    pub fn new(patience: Duration) -> Self {
        Self { patience, refusing: Arc::default() }
    }

    /// Makes one attempt to peer-remove the server `name` from the meta group led by `leader`. The caller must have
    /// just checked that the removal is safe.
    ///
    /// # Errors
    /// Fails if the leader refuses or does not respond within `request_timeout`. It also fails after making a stuck
    /// leader step down, because `name` may become the next leader.
    pub async fn remove(
        &self,
        api: &Api,
        name: &str,
        leader: &str,
        deadline: Duration,
    ) -> Result<(), Unanswered> {
        let done = sys::remove(api, name, deadline).await;
        let refuser = done.as_ref().is_err_and(|err| err.why.contains(IS_CHANGING)).then_some(leader);
        let is_stuck = {
            let mut refusing = self.refusing.lock().unwrap_or_else(PoisonError::into_inner);
            refusing.is_stuck(refuser, Instant::now(), self.patience)
        };
        match done {
            Err(err) if is_stuck => {
                let why = match sys::step_down(api, deadline).await {
                    Ok(()) => format!("{}; made the stuck meta leader {leader} step down", err.why),
                    Err(failed) => format!("{}; stuck meta leader {leader} did not step down: {failed}", err.why),
                };
                Err(Unanswered { why, ..err })
            }
            done => done,
        }
    }
}

/// The leader that has refused every recent attempt, and the time of its first refusal.
#[derive(Debug, Default)]
struct Refusing(Option<(String, Instant)>);

impl Refusing {
    /// Records an attempt and returns whether the leader is stuck, which resets the timer. `refusing_leader` is the
    /// leader that refused because of a pending membership change, if any. Pure.
    fn is_stuck(&mut self, refuser: Option<&str>, now: Instant, patience: Duration) -> bool {
        match (self.0.take(), refuser) {
            (Some((before, since)), Some(leader))
                if before == leader && now.saturating_duration_since(since) < FORGOTTEN =>
            {
                let is_stuck = now.saturating_duration_since(since) >= patience;
                self.0 = (!is_stuck).then_some((before, since));
                is_stuck
            }
            (_, refuser) => {
                self.0 = refuser.map(|leader| (leader.to_owned(), now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times, in seconds, of the attempts after which the leader is asked to step down.
    fn stuck_at(tries: &[(u64, Option<&str>)]) -> Vec<u64> {
        let (begun, mut refusing) = (Instant::now(), Refusing::default());
        let is_stuck = |(second, refuser): &&(u64, Option<&str>)| {
            refusing.is_stuck(*refuser, begun + Duration::from_secs(*second), PATIENCE)
        };
        tries.iter().filter(is_stuck).map(|(second, _)| *second).collect()
    }

    #[test]
    fn leader_is_stuck_only_after_refusing_continuously_and_the_timer_then_resets() {
        let (a, b) = (Some("a"), Some("b"));
        assert_eq!(stuck_at(&[(0, a), (9, a), (10, a), (11, a), (20, a), (21, a)]), [10, 21]);
        assert_eq!(stuck_at(&[(0, a), (30, b), (39, b), (60, a)]), [0; 0]);
        assert_eq!(stuck_at(&[(0, a), (5, None), (30, a)]), [0; 0]);
        assert_eq!(stuck_at(&[(0, a), (3600, a), (3610, a)]), [3610]);
    }
}
