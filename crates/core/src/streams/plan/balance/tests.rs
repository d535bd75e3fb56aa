use forest_basics::testing::sampling;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::streams::test_inventory::{configured_stream, consumer, forest, stream};

const GIB: u64 = 1 << 30;

/// Returns a forest with large stores. Each of `streams` has its replicas, its size in bytes and one consumer.
fn sized_forest(nodes: usize, streams: &[(impl AsRef<str>, u64)]) -> StreamInventory {
    let mut inventory = forest(&"+".repeat(nodes), Vec::new());
    for (number, (replicas, bytes)) in streams.iter().enumerate() {
        let mut stream = stream(&format!("S{number}"), replicas.as_ref());
        stream.contents.as_mut().unwrap().bytes = *bytes;
        stream.consumers.push(consumer("worker", replicas.as_ref(), 0));
        inventory.streams.push(stream);
    }
    for store in &mut inventory.stores {
        store.file.limit_bytes = 10_000 * GIB;
    }
    inventory
}

fn balanced(inventory: &StreamInventory, options: BalanceOptions<'_>) -> StreamInventory {
    let plan = BalancePlan::new(inventory, options);
    let mut after = plan.after_moves(inventory);
    for transfer in plan.leader_transfers {
        let stream = after.streams.iter_mut().find(|stream| stream.name == transfer.stream).unwrap();
        let group = match transfer.consumer {
            Some(_) => &mut stream.consumers[0].replication,
            None => &mut stream.replication,
        };
        assert!(group.replica_on(&transfer.to).is_some());
        group.leader = Some(transfer.to);
    }
    after
}

fn sum_by_node(inventory: &StreamInventory, value: fn(&InventoryStream, &str) -> u64) -> Vec<u64> {
    inventory
        .node_ids()
        .map(|node| inventory.streams.iter().map(|stream| value(stream, node)).sum())
        .collect()
}

fn replicas(stream: &InventoryStream, node: &str) -> u64 {
    stream.replication.replica_on(node).is_some().into()
}

fn leaders(stream: &InventoryStream, node: &str) -> u64 {
    (stream.replication.leader.as_deref() == Some(node)).into()
}

#[test]
fn new_nodes_get_their_share_with_the_fewest_moves() {
    let inventory = sized_forest(
        5,
        &[("+++", 900), ("+++", 500), ("+++", 1), ("+", 7), (".+", 7), ("..+", 7)].repeat(10),
    );

    let after = balanced(&inventory, BalanceOptions::default());

    assert_eq!(BalancePlan::new(&inventory, BalanceOptions::default()).replica_moves.len(), 48);
    assert_eq!(sum_by_node(&after, replicas), [24; 5]);
    assert_eq!(sum_by_node(&after, leaders), [12; 5]);
}

#[test]
fn equally_many_replicas_are_exchanged_only_for_a_large_gain() {
    let sizes_after = |bytes| {
        let inventory = sized_forest(2, &[("+", bytes), ("+", bytes), (".+", 0), (".+", 0)]);
        let after = balanced(&inventory, BalanceOptions::default());
        assert_eq!(sum_by_node(&after, replicas), [2, 2]);
        sum_by_node(&after, |stream, node| replicas(stream, node) * stream.contents.unwrap().bytes)
    };
    assert_eq!(sizes_after(GIB), [GIB, GIB]);
    assert_eq!(sizes_after(1000), [2000, 0]);
}

#[test]
fn leadership_passes_through_a_node_in_between() {
    let inventory = sized_forest(3, &[("++", 0), ("++", 0), (".++", 0)]);
    let after = balanced(&inventory, BalanceOptions { leaders_only: true, ..BalanceOptions::default() });
    assert_eq!(sum_by_node(&after, replicas), [2, 3, 1]);
    assert_eq!(sum_by_node(&after, leaders), [1, 1, 1]);
}

#[test]
fn slow_nodes_give_up_their_leaders_and_get_no_replicas() {
    let slow_nodes = &["n1".to_owned(), "n4".to_owned()];
    let after = balanced(
        &sized_forest(4, &[("+++", 0); 6]),
        BalanceOptions { slow_nodes, ..BalanceOptions::default() },
    );
    assert_eq!(sum_by_node(&after, replicas), [6, 6, 6, 0]);
    assert_eq!(sum_by_node(&after, leaders), [0, 3, 3, 0]);
}

#[test]
fn moves_together_do_not_make_a_store_nearly_full() {
    let mut inventory = sized_forest(2, &[("+", GIB); 10]);
    inventory.stores[1].file.limit_bytes = 3 * GIB;
    let plan = BalancePlan::new(&inventory, BalanceOptions::default());
    assert_eq!(plan.replica_moves.len(), 2);
    assert_eq!(plan.left_alone.len(), 8);
}

#[test]
fn streams_that_cannot_move_safely_are_named_with_the_reason() {
    let rows = [
        ("RIVER", "+++", json!({}), "NimsForest", false),
        ("STOPPED", "++-", json!({}), "not healthy", false),
        ("DIVERGED", "++!", json!({}), "not healthy", false),
        ("RESTORING", "+++", json!({"metadata": {"forest.restoring": "1"}}), "being restored", false),
        (
            "JOBS",
            "+++",
            json!({"retention": "workqueue", "sources": [{"name": "INBOX"}]}),
            "could repeat",
            false,
        ),
        ("INBOX", "+++", json!({"retention": "workqueue"}), "could discard", false),
        ("EVENTS", "+++", json!({"retention": "interest"}), "could lose messages", true),
        (MQTT_RETAINED_STREAM, "+++", json!({}), "MQTT", true),
        ("PINNED", "+++", json!({"placement": {"tags": ["!node:n4"]}}), "placement", true),
        ("RESERVING", "+++", json!({"max_bytes": GIB}), "room", true),
    ];
    let streams =
        rows.iter().map(|(name, replicas, config, ..)| configured_stream(name, replicas, config.clone()));
    let options = BalanceOptions { nimsforest_streams: &["RIVER"], ..BalanceOptions::default() };

    let plan = BalancePlan::new(&forest("++++", streams.collect()), options);

    assert_eq!(plan.replica_moves, []);
    for (name, _, _, reason, changes_leader) in rows {
        assert!(plan.left_alone[name].contains(reason), "{name}: {}", plan.left_alone[name]);
        assert_eq!(
            plan.leader_transfers.iter().any(|transfer| transfer.stream == name),
            changes_leader,
            "{name}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(256)))]

    #[test]
    fn one_plan_evens_out_a_forest_and_a_little_traffic_calls_for_no_other(
        nodes in 5..8_usize,
        streams in prop::collection::vec(("[.+]{0,2}\\+[.+]{0,2}", prop_oneof![0..1000_u64, 0..10 * GIB]), 0..30),
        growth_per_mille in prop::collection::vec(0..5_u64, 30),
    ) {
        let options = BalanceOptions::default();
        let before = sized_forest(nodes, &streams);

        let mut after = balanced(&before, options);

        let counts = sum_by_node(&after, replicas);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        prop_assert_eq!(counts.iter().sum::<u64>(), sum_by_node(&before, replicas).iter().sum::<u64>());
        // A forest in which nothing had to move may be just below the threshold.
        if !BalancePlan::new(&before, options).replica_moves.is_empty() {
            for (stream, growth) in after.streams.iter_mut().zip(growth_per_mille) {
                let bytes = &mut stream.contents.as_mut().unwrap().bytes;
                *bytes += (*bytes / 1000 + 10_000) * growth;
            }
        }
        prop_assert_eq!(BalancePlan::new(&after, options), BalancePlan::default());
    }
}
