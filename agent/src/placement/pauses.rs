//! The pause after a wish has failed. It grows with each failure of the same wish, and delays no other. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::time::doubling_delay;
use tokio::time::Instant;

use super::wish::{Rule, Wish};

const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// Time after the end of a pause at which its failures are forgotten.
const FAILURE_MEMORY: Duration = Duration::from_mins(30);

#[derive(Debug, Default)]
pub(super) struct Pauses(BTreeMap<(Rule, Wish), Pause>);

#[derive(Debug)]
struct Pause {
    failures: u32,
    cause: String,
    ends_at: Instant,
}

impl Pauses {
    /// Returns the cause of the failure after which `wish` is paused.
    pub(super) fn cause(&self, rule: Rule, wish: &Wish, now: Instant) -> Option<&str> {
        let pause = self.0.get(&(rule, wish.clone()))?;
        if now < pause.ends_at { Some(&pause.cause) } else { None }
    }

    /// Pauses `wish`, and returns whether its previous failure, if any, had another cause.
    pub(super) fn begin(&mut self, rule: Rule, wish: &Wish, cause: &str, now: Instant) -> bool {
        let key = (rule, wish.clone());
        let previous = self.0.remove(&key);
        let failures = previous.as_ref().map_or(0, |pause| pause.failures);

        // Each pause is four times as long as the last.
        let length = doubling_delay(FIRST_PAUSE, failures.saturating_mul(2), longest_pause(rule));
        self.0.insert(key, Pause { failures: failures + 1, cause: cause.to_owned(), ends_at: now + length });
        previous.is_none_or(|pause| pause.cause != cause)
    }

    pub(super) fn end(&mut self, rule: Rule, wish: &Wish) {
        self.0.remove(&(rule, wish.clone()));
    }

    pub(super) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, pause| now < pause.ends_at + FAILURE_MEMORY);
    }
}

fn longest_pause(rule: Rule) -> Duration {
    match rule {
        // The server stops within half a minute, whether or not it still leads.
        Rule::StoppingStandby => Duration::ZERO,
        // Every attempt holds up NimsForest's input.
        Rule::OutputLeaders => Duration::from_mins(30),
        _ => Duration::from_secs(30),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_up_to_the_limit_of_its_rule() {
        let wish = Wish::for_leader("HUMUS", "n1", "n2");
        let now = Instant::now();
        for (rule, expected) in [
            (Rule::SuspectLeaders, [2, 8, 30, 30, 30, 30]),
            (Rule::OutputLeaders, [2, 8, 32, 128, 512, 1800]),
            (Rule::StoppingStandby, [0; 6]),
        ] {
            let mut pauses = Pauses::default();

            let lengths = expected.map(|_| {
                pauses.begin(rule, &wish, "timed out", now);
                (pauses.0[&(rule, wish.clone())].ends_at - now).as_secs()
            });

            assert_eq!(lengths, expected, "{rule:?}");
        }
    }
}
