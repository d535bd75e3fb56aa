use proptest::prelude::*;
use serde_json::json;

use super::DataEffectKind::{
    Blocked, Lost, Moved, Reconfigured, Refilled, ScaledDown, Stranded, Unavailable, Unmovable,
};
use super::*;
use crate::streams::test_inventory::{configured_stream, consumer, forest, set_messages, stream};
use crate::streams::{ConsumerSettings, InventoryStream, StreamContents};

fn ids(nodes: &[usize]) -> Vec<String> {
    nodes.iter().map(|number| format!("n{number}")).collect()
}

fn remove(nodes: &[usize]) -> ServerOperation {
    ServerOperation::Remove { nodes: ids(nodes) }
}

fn restart(nodes: &[usize]) -> ServerOperation {
    ServerOperation::Restart { nodes: ids(nodes) }
}

fn replace(node: &str) -> ServerOperation {
    ServerOperation::Replace { node: node.to_owned() }
}

fn memory_stream(replicas: &str) -> InventoryStream {
    configured_stream("S", replicas, json!({"storage": "memory"}))
}

fn kinds(nodes: &str, stream: InventoryStream, operation: &ServerOperation) -> Vec<DataEffectKind> {
    let plan = DataSafetyPlan::new(&forest(nodes, vec![stream]), operation);
    plan.effects.iter().map(|effect| effect.kind).collect()
}

#[test]
fn removal_moves_scales_down_or_loses_a_stream_depending_on_its_replicas() {
    let cases: [(&str, &str, ServerOperation, &[DataEffectKind]); 14] = [
        ("+++", "+..", remove(&[3]), &[]),
        ("+++", "..+", remove(&[3]), &[Moved]),
        ("+++", "+++", remove(&[3]), &[ScaledDown]),
        ("+++", "+++", remove(&[2, 3]), &[ScaledDown]),
        ("+++", "+++", replace("n3"), &[Moved]),
        ("++++", "+++.", remove(&[3]), &[Moved]),
        ("++x", "++x", remove(&[3]), &[ScaledDown]),
        ("++x", "..x", remove(&[3]), &[Lost]),
        ("++x", "..x", replace("n3"), &[Lost]),
        ("++x", "..x", ServerOperation::Recreate { nodes: ids(&[3]) }, &[Lost]),
        ("++x+", "..x.", remove(&[4]), &[]),
        ("+++", "+-+", remove(&[3]), &[Stranded]),
        ("+xx++", "+xx..", remove(&[2, 3]), &[Lost]),
        ("+", "+", remove(&[1]), &[Lost]),
    ];
    for (nodes, replicas, operation, expected) in cases {
        assert_eq!(
            kinds(nodes, stream("S", replicas), &operation),
            expected,
            "{nodes} {replicas} {operation:?}"
        );
    }
}

#[test]
fn restart_endangers_only_data_in_memory_that_no_other_server_keeps() {
    let pinned = json!({"storage": "memory", "placement": {"tags": ["node:n1"]}});
    let cases: [(&str, InventoryStream, ServerOperation, &[DataEffectKind]); 12] = [
        ("+++", stream("S", "+++"), restart(&[1, 2, 3]), &[]),
        ("+++", stream("S", "+.."), restart(&[1]), &[Unavailable]),
        ("++x", stream("S", "++x"), restart(&[1]), &[Unavailable]),
        ("+++", memory_stream("+.."), restart(&[1, 2, 3]), &[Moved]),
        ("++x", memory_stream("+.."), restart(&[1]), &[Lost]),
        ("+++", configured_stream("S", "+..", pinned), restart(&[1]), &[Lost]),
        ("+", memory_stream("+"), restart(&[1]), &[Lost]),
        ("++", memory_stream("++"), restart(&[1, 2]), &[Unavailable]),
        ("++x", memory_stream("++x"), restart(&[1]), &[Lost]),
        ("++x", memory_stream("++x"), restart(&[1, 2, 3]), &[]),
        ("++x", memory_stream("..x"), restart(&[3]), &[]),
        ("++?", memory_stream("..x"), restart(&[3]), &[Lost]),
    ];
    for (nodes, stream, operation, expected) in cases {
        assert_eq!(kinds(nodes, stream.clone(), &operation), expected, "{nodes} {stream:?} {operation:?}");
    }
}

#[test]
fn stream_that_fits_on_no_remaining_node_is_lost_unless_a_node_is_added() {
    let mut inventory = forest("++", vec![stream("S", ".+")]);
    inventory.stores[0].file.limit_bytes = 999;
    assert!(DataSafetyPlan::new(&inventory, &remove(&[2])).render().contains("no other node has room"));
    assert_eq!(DataSafetyPlan::new(&inventory, &replace("n2")).approve(false), Ok(()));
}

#[test]
fn stream_whose_placement_matches_no_remaining_node_is_refused_even_if_a_node_is_added() {
    let placed = |replicas: &str, tag: &str| {
        configured_stream("S", replicas, json!({"storage": "file", "placement": {"tags": [tag]}}))
    };
    assert_eq!(kinds("+++", placed("..+", "node:n3"), &remove(&[2, 3])), [Unmovable, Lost]);
    assert_eq!(kinds("+++", placed("..+", "node:n3"), &replace("n3")), [Unmovable, Lost]);
    assert_eq!(kinds("+++", placed(".++", "!node:n1"), &remove(&[3])), [Unmovable]);
    assert_eq!(kinds("+++", placed(".++", "!node:n1"), &replace("n3")), [Moved]);
    assert_eq!(kinds("+++", placed("..+", "NODE:N1"), &remove(&[3])), [Moved]);
    let plan = DataSafetyPlan::new(&forest("++", vec![placed(".+", "node:n2")]), &remove(&[2]));
    assert!(plan.require_movable().unwrap_err().to_string().contains("S: its placement tags"));
    assert!(plan.render_dry_run().ends_with("would be refused"));
}

#[test]
fn placement_is_matched_against_the_tags_that_the_servers_report() {
    for (tag, tagged_nodes, operation, is_movable) in [
        ("SSD", 3, remove(&[1]), true),
        ("ssd", 2, remove(&[1]), false),
        ("!ssd", 2, remove(&[1]), true),
        ("!ssd", 3, remove(&[1]), false),
        ("ssd", 3, replace("n1"), true),
        // Nothing says that the new node gets a tag which only some nodes have.
        ("ssd", 2, replace("n1"), false),
    ] {
        let placed = configured_stream("S", "++.", json!({"storage": "file", "placement": {"tags": [tag]}}));
        let mut inventory = forest("+++", vec![placed]);
        for store in &mut inventory.stores[..tagged_nodes] {
            store.tags.push("ssd".to_owned());
        }
        let plan = DataSafetyPlan::new(&inventory, &operation);
        assert_eq!(plan.require_movable().is_ok(), is_movable, "{tag} {tagged_nodes} {operation:?}");
    }
}

#[test]
fn new_node_gets_the_common_tags_but_not_the_name_of_the_only_node() {
    let mut inventory = forest("+", Vec::new());
    inventory.stores[0].tags.push("ssd".to_owned());
    assert_eq!(inventory.server_tags("n2"), ["ssd", "node:n2"]);
}

#[test]
fn reservations_count_against_the_room_for_all_moves_together() {
    let reserving = |name: &str, replicas: &str, storage: &str| {
        configured_stream(name, replicas, json!({"storage": storage, "max_bytes": 600_000}))
    };
    let plan = |nodes: &str, storage: &str, [first, second]: [&str; 2], operation: ServerOperation| {
        let streams = vec![reserving("A", first, storage), reserving("B", second, storage)];
        DataSafetyPlan::new(&forest(nodes, streams), &operation)
    };
    for (nodes, replicas, operation, fits) in [
        ("++", ["+.", ".+"], remove(&[2]), false),
        ("++", ["+.", ".+"], replace("n2"), true),
        ("+++", [".+.", "..+"], remove(&[3]), true),
        ("+++", [".+.", "..+"], remove(&[2, 3]), false),
        ("++++", ["+++.", "...+"], remove(&[3]), false),
        ("+++", ["+++", "+++"], remove(&[3]), true),
    ] {
        let plan = plan(nodes, "file", replicas, operation);
        assert_eq!(plan.require_movable().is_ok(), fits, "{nodes} {replicas:?} {plan:?}");
    }
    assert!(plan("++", "memory", ["+.", ".+"], restart(&[1])).requires_accept_data_loss);
    assert!(!plan("+++", "memory", ["+..", ".+."], restart(&[1, 2, 3])).requires_accept_data_loss);
}

#[test]
fn plan_names_the_consumers_whose_fate_differs_from_that_of_their_stream() {
    let mut watcher = consumer("watcher", "...+", 1);
    watcher.settings = watcher.settings.map(|settings| ConsumerSettings {
        durable: false,
        inactive_threshold_ms: Some(5000),
        ..settings
    });
    let consumers =
        vec![consumer("all", ".+x+", 1), consumer("dead", "..x.", 1), consumer("one", "...+", 1), watcher];
    let orders = InventoryStream { consumers, ..stream("ORDERS", ".+x+") };
    let plan = DataSafetyPlan::new(&forest("++x+", vec![orders]), &remove(&[3, 4]));
    let expected = "will be lost:\n  ORDERS > dead: it is offline, and its only copy may be on n3\n\
        will be scaled down:\n  ORDERS: from 3 to 2 replicas\n\
        will move:\n  ORDERS > one: moves off n4";
    assert_eq!(plan.render(), expected);
    assert!(plan.approve(false).unwrap_err().to_string().contains("ORDERS > dead"));
    assert_eq!(plan.approve(true), Ok(()));
}

#[test]
fn old_server_loses_a_replicated_consumer_without_a_durable_name_only_with_a_dead_node() {
    let cases = [
        (3, "++x", false, replace("n3"), true),
        (3, "++x", false, remove(&[3]), true),
        (3, "++x", false, restart(&[3]), false),
        (3, "++x", true, remove(&[3]), false),
        (3, "+++", false, remove(&[3]), false),
        (5, "++x", false, remove(&[3]), false),
    ];
    for (api_level, nodes, durable, operation, is_lost) in cases {
        let mut worker = consumer("worker", nodes, 1);
        worker.settings = worker.settings.map(|settings| ConsumerSettings {
            durable,
            inactive_threshold_ms: Some(3_600_000),
            ..settings
        });
        let orders = InventoryStream { consumers: vec![worker], ..stream("ORDERS", nodes) };
        let inventory = StreamInventory { api_level: Some(api_level), ..forest(nodes, vec![orders]) };
        let plan = DataSafetyPlan::new(&inventory, &operation);
        assert_eq!(plan.approve(false).is_err(), is_lost, "{api_level} {nodes} {durable} {operation:?}");
    }
}

#[test]
fn diverged_replica_blocks_an_operation_that_would_copy_it_or_keep_only_it() {
    assert_eq!(kinds("+++", stream("S", "!++"), &replace("n3")), [Blocked, Moved]);
    assert_eq!(kinds("+++", stream("S", "++!"), &remove(&[1, 2])), [Blocked, ScaledDown]);
    assert_eq!(kinds("+++", stream("S", "+!+"), &remove(&[3])), [Blocked, ScaledDown]);
    assert_eq!(kinds("+++", stream("S", "++!"), &replace("n3")), [Moved]);
    let plan = DataSafetyPlan::new(&forest("+++", vec![stream("S", "!++")]), &replace("n3"));
    assert!(plan.approve(true).unwrap_err().remedy().contains("verify FOREST --repair"));
}

#[test]
fn work_queue_with_sources_is_reconfigured_if_finished_and_refilled_if_it_holds_an_old_job() {
    let effects = |replicas: &str, has_old_job: bool, operation: ServerOperation| {
        let config = json!({"storage": "file", "retention": "workqueue", "sources": [{"name": "ORIGIN"}]});
        let mut queue = configured_stream("JOBS", replicas, config);
        set_messages(&mut queue, 101, 100, 0);
        if has_old_job {
            queue.contents = Some(StreamContents { messages: 1, bytes: 10, first_seq: 7, last_seq: 100 });
        }
        kinds("+++", queue, &operation)
    };
    assert_eq!(effects("..+", false, remove(&[3])), [Reconfigured, Moved]);
    assert_eq!(effects("+++", false, restart(&[1, 2, 3])), [Reconfigured]);
    assert_eq!(effects("..+", false, restart(&[3])), [Unavailable]);
    assert_eq!(effects("..+", true, remove(&[3])), [Refilled, Moved]);
    assert_eq!(effects("..+", true, restart(&[3])), [Refilled, Unavailable]);
    assert_eq!(effects("..+", true, remove(&[2])), []);
}

#[test]
fn unreadable_inventory_is_stated_and_requires_the_flag_only_if_a_server_stops() {
    for plan in [
        DataSafetyPlan::new(&StreamInventory::default(), &remove(&[1])),
        DataSafetyPlan::without_inventory("no agent responds".to_owned(), &restart(&[1])),
    ] {
        assert!(plan.render_dry_run().contains("the streams cannot be read"), "{plan:?}");
        assert!(plan.approve(false).is_err() && plan.approve(true).is_ok(), "{plan:?}");
    }
    assert!(DataSafetyPlan::without_inventory("no agent responds".to_owned(), &restart(&[])).is_empty());
}

/// One node of a random forest.
#[derive(Debug, Clone, Copy)]
struct RandomNode {
    is_alive: bool,
    has_replica: bool,
    is_affected: bool,
}

fn random_nodes() -> impl Strategy<Value = Vec<RandomNode>> {
    let node = (prop::bool::weighted(0.7), any::<bool>(), any::<bool>())
        .prop_map(|(is_alive, has_replica, is_affected)| RandomNode { is_alive, has_replica, is_affected });
    prop::collection::vec(node, 1..7)
        .prop_filter("the stream needs a replica", |nodes| nodes.iter().any(|node| node.has_replica))
}

/// Returns the forest with one stream, and the numbers of the affected nodes.
fn build(nodes: &[RandomNode], storage: &str) -> (StreamInventory, Vec<usize>) {
    let state = |node: &RandomNode| if node.is_alive { '+' } else { 'x' };
    let replicas: String =
        nodes.iter().map(|node| if node.has_replica { state(node) } else { '.' }).collect();
    let stream = configured_stream("S", &replicas, json!({"storage": storage}));
    let affected = (1..=nodes.len()).filter(|number| nodes[number - 1].is_affected).collect();
    (forest(&nodes.iter().map(state).collect::<String>(), vec![stream]), affected)
}

proptest! {
    /// An acknowledged message is on some majority of the replicas. Without a leader that can copy it, every majority
    /// must include a node that stays.
    #[test]
    fn removal_without_the_flag_keeps_every_acknowledged_message(nodes in random_nodes()) {
        let (inventory, affected) = build(&nodes, "file");
        prop_assume!(DataSafetyPlan::new(&inventory, &remove(&affected)).approve(false).is_ok());
        let count = |is_counted: fn(&RandomNode) -> bool| {
            nodes.iter().filter(|node| node.has_replica && is_counted(node)).count()
        };
        let (size, running) = (count(|_| true), count(|node| node.is_alive));
        let can_be_copied = running * 2 > size && nodes.iter().any(|node| node.is_alive && !node.is_affected);
        prop_assert!(can_be_copied || count(|node| node.is_affected) * 2 <= size);
    }

    #[test]
    fn healthy_forest_needs_no_flag_while_another_node_runs(mut nodes in random_nodes(), in_memory: bool) {
        nodes.push(RandomNode { is_alive: true, has_replica: false, is_affected: false });
        for node in &mut nodes {
            node.is_alive = true;
        }
        let (inventory, affected) = build(&nodes, if in_memory { "memory" } else { "file" });
        for operation in [remove(&affected), restart(&affected), replace("n1")] {
            prop_assert_eq!(DataSafetyPlan::new(&inventory, &operation).approve(false), Ok(()));
        }
    }

    #[test]
    fn removal_plan_names_every_stream_that_has_a_replica_on_a_removed_node(nodes in random_nodes()) {
        let (inventory, affected) = build(&nodes, "file");
        let is_touched = nodes.iter().any(|node| node.has_replica && node.is_affected);
        let is_online = nodes.iter().any(|node| node.has_replica && node.is_alive);
        let plan = DataSafetyPlan::new(&inventory, &remove(&affected));
        prop_assert!(is_touched != plan.is_empty() || (!is_online && !is_touched), "{:?}", plan);
        prop_assert_eq!(plan.approve(true), Ok(()));
    }

    #[test]
    fn restart_never_loses_a_file_stream(nodes in random_nodes()) {
        let (inventory, affected) = build(&nodes, "file");
        prop_assert_eq!(DataSafetyPlan::new(&inventory, &restart(&affected)).approve(false), Ok(()));
    }
}

#[test]
fn restarts_for_nimsforest_are_planned_only_on_the_active_node() {
    // The columns are the nodes, the replicas of RIVER and those of a memory stream. NimsForest runs on n1.
    let cases: [(&str, &str, &str, ServerOperation, &[DataEffectKind]); 12] = [
        ("+++", "+++", "+..", remove(&[3]), &[Moved]),
        ("+++", "+++", ".+.", remove(&[3]), &[]),
        ("+++", "+++", ".+.", remove(&[1]), &[]),
        ("+++", "+++", "+..", remove(&[1]), &[Moved]),
        ("++x", "++x", "+..", remove(&[3]), &[Lost]),
        ("++x", "++x", "+..", replace("n3"), &[]),
        ("++++", "+++.", "+...", remove(&[3]), &[Moved]),
        ("++++", "+++.", "+...", remove(&[4]), &[]),
        ("++", "+.", "+.", remove(&[2]), &[]),
        ("+", "+", "+", replace("n1"), &[Moved]),
        ("+++", "+++", "..+", restart(&[1]), &[]),
        ("+++", "+++", "..+", restart(&[2]), &[]),
    ];
    for (nodes, river, replicas, operation, expected) in cases {
        let mut inventory = forest(nodes, vec![stream("RIVER", river), memory_stream(replicas)]);
        inventory.nimsforest_node = Some("n1".to_owned());
        let effects = DataSafetyPlan::new(&inventory, &operation).effects;
        let kinds: Vec<_> =
            effects.iter().filter(|effect| effect.stream == "S").map(|effect| effect.kind).collect();
        assert_eq!(kinds, expected, "{nodes} {replicas} {operation:?}");
    }
}

#[test]
fn stop_loses_what_is_only_in_memory_however_many_replicas_it_has() {
    let stop = ServerOperation::Stop { nodes: ids(&[1, 2, 3]) };
    assert_eq!(kinds("+++", stream("S", "+.."), &stop), []);
    assert_eq!(kinds("++x", stream("S", "++x"), &stop), []);
    assert_eq!(kinds("+++", memory_stream("+++"), &stop), [Lost]);

    let mut worker = consumer("worker", "+++", 1);
    worker.settings.as_mut().unwrap().memory_storage = true;
    let with_worker = InventoryStream { consumers: vec![worker], ..stream("S", "+++") };
    assert_eq!(kinds("+++", with_worker, &stop), [Lost]);
}

#[test]
fn refusal_counts_most_of_many_lost_streams_and_the_plan_lists_them_all() {
    let streams = (0..300).map(|n| stream(&format!("S{n}"), "+")).collect();
    let removal = ServerOperation::Remove { nodes: vec!["n1".to_owned()] };
    let plan = DataSafetyPlan::new(&forest("+", streams), &removal);
    let refusal = plan.approve(false).unwrap_err().to_string();
    assert!(refusal.len() < 500 && refusal.contains("297 more"), "{refusal}");
    assert!(plan.render_summary(8).contains("S299"));
}

#[test]
fn summary_has_one_line_for_the_streams_that_are_affected_in_the_same_way() {
    let streams = (0..8).map(|n| stream(&format!("S{n}"), ["+..", ".+."][n % 2])).collect();
    let plan = DataSafetyPlan::new(&forest("+++", streams), &restart(&[1, 2]));
    let expected = [
        "will be unavailable:",
        "  S0, S2 and 2 more: while n1 restarts",
        "  S1, S3 and 2 more: while n2 restarts",
    ];
    assert_eq!(plan.render_summary(2), expected.join("\n"));
    assert!(plan.render().contains("S1, S3, S5, S7: "));
}
