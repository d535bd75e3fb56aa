//! Tells a slow copy of a stream from one that has stalled, and measures how much of it is done. Pure.
//!
//! Every wait for replicas starts its timeout again when a copy advances, so no limit depends on the size of a stream.

use std::collections::BTreeMap;

use super::InventoryStream;

/// Follows the replicas that lack messages through consecutive inventories.
#[derive(Debug, Clone, Default)]
pub struct CopyProgress {
    /// Every replica that has been seen behind, by stream and node.
    copies: BTreeMap<(String, String), ReplicaCopy>,
}

/// The copy to one replica. Messages are counted by their sequence numbers, so deleted ones in the middle count too.
#[derive(Debug, Clone, Copy)]
struct ReplicaCopy {
    /// The stream's last sequence number when the replica was first seen behind.
    initial_target: u64,
    /// The highest sequence number that the replica has reported, up to `initial_target`.
    reached: u64,
    missing: u64,
    fewest_missing: u64,
    most_missing: u64,
}

impl CopyProgress {
    /// Takes the next reading of `streams`, and returns whether a copy has advanced on any node.
    ///
    /// A copy advances when it gets more of the messages that it lacked at first, or lacks fewer than ever. Both are
    /// finite, so neither a replica that keeps starting over nor one that publishers outrun prolongs a wait forever.
    pub fn observe<'a>(&mut self, streams: impl IntoIterator<Item = &'a InventoryStream>) -> bool {
        self.observe_nodes(streams, |_| true)
    }

    /// Like [`Self::observe`], for the replicas on the nodes that `is_awaited` selects.
    pub fn observe_nodes<'a>(
        &mut self,
        streams: impl IntoIterator<Item = &'a InventoryStream>,
        is_awaited: impl Fn(&str) -> bool,
    ) -> bool {
        let mut has_advanced = false;
        for stream in streams {
            for replica in stream.replication.replicas.iter().filter(|replica| is_awaited(&replica.node_id)) {
                let Some(own) = replica.contents else { continue };
                let key = (stream.name.clone(), replica.node_id.clone());

                // On a slow route, the leader's report waits behind the copied messages. The number of missing ones is
                // unknown then, but the replica's own report still shows that they arrive.
                let (Some(_), Some(source)) = (&stream.replication.leader, stream.contents) else {
                    if let Some(copy) = self.copies.get_mut(&key) {
                        has_advanced |= copy.update(own.last_seq, copy.missing);
                    }
                    continue;
                };

                // Messages that have expired are not copied.
                let position = own.last_seq.max(source.first_seq.saturating_sub(1));
                let missing = source.last_seq.saturating_sub(position);

                if let Some(copy) = self.copies.get_mut(&key) {
                    has_advanced |= copy.update(own.last_seq, missing);
                } else if missing > 0 {
                    self.copies.insert(key, ReplicaCopy::new(source.last_seq, own.last_seq, missing));
                }
            }
        }
        has_advanced
    }

    /// Returns the share of the missing messages that has arrived, from 0 to 99, or `None` if no more are missing.
    #[must_use]
    pub fn percent_done(&self) -> Option<u8> {
        let missing: u128 = self.copies.values().map(|copy| u128::from(copy.missing)).sum();
        if missing == 0 {
            return None;
        }

        let total: u128 = self.copies.values().map(|copy| u128::from(copy.most_missing)).sum();
        u8::try_from((total - missing) * 100 / total).ok()
    }

    /// Puts the share that is done before `detail`, as in `40 % copied, ORDERS`, if messages are missing.
    #[must_use]
    pub fn describe(&self, detail: &str) -> String {
        match self.percent_done() {
            Some(percent) => format!("{percent} % copied, {detail}"),
            None => detail.to_owned(),
        }
    }
}

impl ReplicaCopy {
    fn new(initial_target: u64, reached: u64, missing: u64) -> Self {
        Self { initial_target, reached, missing, fewest_missing: missing, most_missing: missing }
    }

    /// Records the replica's next report, and returns whether the copy has advanced.
    fn update(&mut self, last_seq: u64, missing: u64) -> bool {
        let reached = last_seq.min(self.initial_target);
        let has_advanced = reached > self.reached || missing < self.fewest_missing;

        self.reached = self.reached.max(reached);
        self.missing = missing;
        self.fewest_missing = self.fewest_missing.min(missing);
        self.most_missing = self.most_missing.max(missing);
        has_advanced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::StreamContents;
    use crate::streams::test_inventory::stream;

    /// Returns a stream that holds the messages from 1001 to `last_seq`, and whose replica on `n3` is at `copied_seq`.
    fn orders((last_seq, copied_seq): (u64, u64)) -> InventoryStream {
        let contents = StreamContents { first_seq: 1001, last_seq, ..StreamContents::default() };
        let mut orders = stream("ORDERS", "+++");
        orders.contents = Some(contents);
        orders.replication.replicas[2].contents = Some(StreamContents { last_seq: copied_seq, ..contents });
        orders
    }

    fn advances<const N: usize>(readings: [(u64, u64); N]) -> [bool; N] {
        let mut progress = CopyProgress::default();
        readings.map(|reading| progress.observe([&orders(reading)]))
    }

    #[test]
    fn copy_advances_with_each_message_but_not_while_it_stands_still_or_starts_over() {
        let readings = [0, 1001, 1002, 1002, 0, 1002, 1003].map(|copied_seq| (2000, copied_seq));
        assert_eq!(advances(readings), [false, true, true, false, false, false, true]);
    }

    #[test]
    fn copy_of_a_busy_stream_advances_beyond_its_first_target_only_while_it_gains() {
        assert_eq!(advances([(2000, 0), (2500, 2000), (2750, 2500)]), [false, true, true]);
        assert_eq!(advances([(2000, 0), (4000, 2000), (6000, 3000)]), [false, true, false]);
    }

    #[test]
    fn copy_advances_while_the_report_of_the_leader_is_late() {
        let mut progress = CopyProgress::default();
        progress.observe([&orders((2000, 0))]);

        let mut without_leader = orders((1500, 1500));
        without_leader.replication.leader = None;

        assert!(progress.observe([&without_leader]));
        assert!(!progress.observe([&without_leader]));
    }

    #[test]
    fn copy_to_a_node_that_is_not_awaited_is_no_progress() {
        let mut progress = CopyProgress::default();
        for copied_seq in [0, 1500] {
            assert!(!progress.observe_nodes([&orders((2000, copied_seq))], |node| node == "n2"));
        }
    }

    #[test]
    fn share_that_is_done_leaves_out_the_expired_messages() {
        let mut progress = CopyProgress::default();
        let shares = [0, 1400, 1999, 2000].map(|copied_seq| {
            progress.observe([&orders((2000, copied_seq))]);
            progress.percent_done()
        });
        assert_eq!(shares, [Some(0), Some(40), Some(99), None]);
    }
}
