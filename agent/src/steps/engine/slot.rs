//! When a server before 2.10 is reloaded: at another moment than the others, in a forest of up to five. Pure.
//!
//! nats-server 2.9.10 loses a subscription that a route brings while it reloads, with a line in its log or without. One that
//! has just reloaded subscribes anew for the answers of JetStream's API. And all nodes have cause to reload at once, when
//! another joins: so each has its own part of the clock.

use std::collections::BTreeSet;
use std::time::Duration;

/// Milliseconds for a reload and the subscriptions that follow it, and in the first so many of which one may begin.
const SLOT: u64 = 700;
const OPEN: u64 = 100;
/// Of more nodes some share a slot: nobody waits for longer than a round.
const MOST: usize = 5;

/// How long `me` waits for its slot, at `clock` milliseconds since 1970.
pub(super) fn wait(me: &str, nodes: &BTreeSet<String>, clock: u64) -> Duration {
    let slots = nodes.len().min(MOST) as u64;
    if slots < 2 {
        return Duration::ZERO;
    }
    let own = nodes.iter().take_while(|node| node.as_str() < me).count() as u64 % slots;
    let round = slots * SLOT;
    let past = (clock % round + round - own * SLOT) % round;
    Duration::from_millis(if past < OPEN { 0 } else { round - past })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn two_nodes_never_begin_close_to_each_other_and_none_waits_long(
            count in 1..=MOST,
            clock in 0..2_000_000_000_000_u64,
            delays in prop::collection::vec(0..10_000_u64, MOST),
        ) {
            let nodes: BTreeSet<String> = (0..count).map(|n| format!("n{n}")).collect();
            let mut begins = Vec::new();
            for (node, delay) in nodes.iter().zip(delays) {
                let waits = u64::try_from(wait(node, &nodes, clock + delay).as_millis()).unwrap();
                prop_assert!(waits < SLOT * count as u64 && (count > 1 || waits == 0));
                begins.push(clock + delay + waits);
            }
            begins.sort_unstable();
            prop_assert!(begins.windows(2).all(|pair| pair[1] - pair[0] > SLOT - OPEN), "{begins:?}");
        }
    }
}
