//! Taking a server out of the meta group, also where its leader is stuck.
//!
//! A leader may go on believing in a change of members that all have long applied, and refuse every other (seen with
//! nats-server 2.12.8, of one that had joined at the same moment as another). It says the same while a real change waits
//! for votes, so only one that keeps saying it is told to let another lead.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::sys;

/// What a leader says while it believes that a server is being taken in or out.
const IS_CHANGING: &str = "member change is in progress";
/// A real change takes one round of votes, and a leader that gets none for so long gives up by itself.
const PATIENCE: Duration = Duration::from_secs(10);
/// Tries that fail are repeated sooner: a refusal that is so old was of another removal.
const FORGOTTEN: Duration = Duration::from_secs(120);

/// Remembers who has refused, from one try to the next. Clones share that.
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
    /// One that lets a leader refuse for so long.
    #[must_use]
    pub fn new(patience: Duration) -> Self {
        Self { patience, refusing: Arc::default() }
    }

    /// One try to take the server `name` out of the group that `leader` leads. The caller has just seen that it may go.
    ///
    /// # Errors
    /// No answer within `deadline`, or a refusal. Also where the leader has made way: who leads next may be `name`.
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
                    Ok(()) => format!("{}; {leader} goes on saying so, and lets another lead", err.why),
                    Err(failed) => format!("{}; {leader} was told to let another lead: {failed}", err.why),
                };
                Err(Unanswered { why, ..err })
            }
            done => done,
        }
    }
}

/// The leader that has refused every try since a moment.
#[derive(Debug, Default)]
struct Refusing(Option<(String, Instant)>);

impl Refusing {
    /// Notes a try, and who refused it so if anybody did. After `true` the count begins anew. Pure.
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

    /// The seconds of those tries after which the leader is to make way.
    fn stuck_at(tries: &[(u64, Option<&str>)]) -> Vec<u64> {
        let (begun, mut refusing) = (Instant::now(), Refusing::default());
        let is_stuck = |(second, refuser): &&(u64, Option<&str>)| {
            refusing.is_stuck(*refuser, begun + Duration::from_secs(*second), PATIENCE)
        };
        tries.iter().filter(is_stuck).map(|(second, _)| *second).collect()
    }

    #[test]
    fn only_one_leader_that_refuses_every_try_for_long_makes_way_and_that_once() {
        let (a, b) = (Some("a"), Some("b"));
        assert_eq!(stuck_at(&[(0, a), (9, a), (10, a), (11, a), (20, a), (21, a)]), [10, 21]);
        assert_eq!(stuck_at(&[(0, a), (30, b), (39, b), (60, a)]), [0; 0]);
        assert_eq!(stuck_at(&[(0, a), (5, None), (30, a)]), [0; 0]);
        assert_eq!(stuck_at(&[(0, a), (3600, a), (3610, a)]), [3610]);
    }
}
