//! Repairs a forest of one node whose snapshot of the meta group is damaged.

use crate::common::meta_snapshot::assert_remedy_keeps_streams;

#[test]
#[ignore = "needs nats-server: make test"]
fn damaged_meta_snapshot_of_the_only_node_is_repaired_from_the_witness() {
    assert_remedy_keeps_streams(1);
}
