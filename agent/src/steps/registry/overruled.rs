//! Detects an unreachable agent with the same node id. Pure.
//!
//! This agent overwrites an entry whose address does not respond. If that address reappears in the entry, its agent is
//! alive, perhaps behind a firewall. Without this check, the two agents would overwrite each other's entry forever.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time for which an agent that rewrote the entry is considered alive. After that the entry is overwritten again.
const BELIEVED: Duration = Duration::from_secs(600);

/// The addresses that this process has overwritten in its entry, each with the time.
#[derive(Debug, Default)]
pub(super) struct Overruled(BTreeMap<String, Instant>);

impl Overruled {
    /// Records that the unresponsive `addresses` in this node's entry were replaced with `own_address`.
    pub(super) fn note(&mut self, addresses: Vec<String>, own: &str, now: Instant) {
        self.0.retain(|_, at| now.saturating_duration_since(*at) < BELIEVED);
        self.0.extend(addresses.into_iter().map(|address| (address, now)));
        // This node may have had its current address before, so that address must not count as another agent's.
        self.0.remove(own);
    }

    /// Records that `address` has responded. From now on, a failed probe is enough to consider it dead.
    pub(super) fn heard(&mut self, address: &str) {
        self.0.remove(address);
    }

    /// Returns whether `address` was overwritten recently, so that its presence in the entry proves that its agent is
    /// alive.
    pub(super) fn insists(&self, address: &str, now: Instant) -> bool {
        self.0.get(address).is_some_and(|at| now.saturating_duration_since(*at) < BELIEVED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwritten_address_that_reappears_counts_as_alive_until_the_timeout() {
        let (mut overruled, start) = (Overruled::default(), Instant::now());
        assert!(!overruled.insists("b", start));
        overruled.note(vec!["b".to_owned()], "a", start);
        assert!(overruled.insists("b", start + BELIEVED / 2) && !overruled.insists("b", start + BELIEVED));
        overruled.heard("b");
        assert!(!overruled.insists("b", start));
        // A node that returns to its previous address is not a duplicate of itself.
        overruled.note(vec!["a".to_owned()], "b", start);
        assert!(!overruled.insists("b", start) && overruled.insists("a", start));
    }
}
