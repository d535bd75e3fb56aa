//! Repairs a node of a forest of three whose snapshot of the meta group is damaged.

use crate::common::meta_snapshot::assert_remedy_keeps_streams;

#[test]
#[ignore = "slow: make test-slow"]
fn damaged_meta_snapshot_of_one_of_three_nodes_is_repaired_from_its_peers() {
    assert_remedy_keeps_streams(3);
}
