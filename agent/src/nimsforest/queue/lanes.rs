//! Keeps the events with the same key in order. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::watch;

#[derive(Debug, Default)]
struct LaneState {
    next_ticket: u64,
    /// The tickets of each key, oldest first.
    tickets: BTreeMap<String, VecDeque<u64>>,
}

/// One line of events for each key.
#[derive(Debug, Default)]
pub(super) struct Lanes(watch::Sender<LaneState>);

/// A place in a line, which is given up when this is dropped.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    lanes: &'a Lanes,
    key: String,
    number: u64,
}

impl Lanes {
    /// Joins the line of `key`.
    pub(super) fn join(&self, key: String) -> Ticket<'_> {
        let mut number = 0;
        self.0.send_modify(|state| {
            number = state.next_ticket;
            state.next_ticket += 1;
            state.tickets.entry(key.clone()).or_default().push_back(number);
        });
        Ticket { lanes: self, key, number }
    }
}

impl Ticket<'_> {
    pub(super) fn is_first(&self) -> bool {
        self.count_ahead(&self.lanes.0.borrow()) == 0
    }

    /// Waits until at most `count` others are ahead.
    pub(super) async fn wait_until_behind(&self, count: usize) {
        // The wait cannot fail, because `self` keeps the channel open.
        let _ = self.lanes.0.subscribe().wait_for(|state| self.count_ahead(state) <= count).await.map(drop);
    }

    fn count_ahead(&self, state: &LaneState) -> usize {
        state.tickets[&self.key].partition_point(|other| *other < self.number)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.lanes.0.send_modify(|state| {
            let line = state.tickets.entry(self.key.clone()).or_default();
            line.retain(|other| *other != self.number);
            if line.is_empty() {
                state.tickets.remove(&self.key);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn event_waits_only_for_earlier_ones_with_its_key() {
        let lanes = Lanes::default();
        let [first, other, second, third] = ["a", "b", "a", "a"].map(|key| lanes.join(key.to_owned()));
        assert!(first.is_first() && other.is_first() && !second.is_first());

        drop(second);
        assert_eq!(third.wait_until_behind(0).now_or_never(), None);

        drop(first);
        assert_eq!(third.wait_until_behind(0).now_or_never(), Some(()));

        drop((other, third));
        assert!(lanes.0.borrow().tickets.is_empty());
    }
}
