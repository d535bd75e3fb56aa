//! A NimsForest cluster grows and shrinks under load without losing an acknowledged message.

use std::fs;

use async_nats::jetstream::stream::{Config, StorageType};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::nimsforest::NimsforestFixture;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::failover::{
    HOSTS, other_hosts, run_ok, start_publisher, wait_for_active_host, wait_for_more_acks,
    wait_until_replicated,
};
use crate::common::consumer_positions::{
    consume, consumer_states, create_consumer, create_one_replica_consumers,
};
use crate::common::schema;

/// `(name, replicas)` of streams that belong to other applications. The servers choose their placement. `C` is in
/// memory.
const OTHER_STREAMS: [(&str, usize); 4] = [("A", 1), ("B", 1), ("C", 1), ("D", 3)];

fn create_other_streams(client: &BlockingJetStreamTestClient) {
    client.run(async |jetstream| {
        for (name, num_replicas) in OTHER_STREAMS {
            let subjects = vec![format!("{name}.>")];
            let storage = if name == "C" { StorageType::Memory } else { StorageType::File };
            let config =
                Config { name: name.to_owned(), subjects, storage, num_replicas, ..Config::default() };
            create_stream_with_retry(&jetstream, config).await;
            publish_with_retry(&jetstream, &format!("{name}.1"), "payload").await;
        }
    });
}

/// Returns the total message count of the other applications' streams, or `None` if one is unavailable.
fn other_streams_message_count(client: &BlockingJetStreamTestClient) -> Option<u64> {
    client.run(async |jetstream| {
        let mut count = 0;
        for (name, _) in OTHER_STREAMS {
            count += jetstream.get_stream(name).await.ok()?.cached_info().state.messages;
        }
        Some(count)
    })
}

fn growth_from_one_node_to_three_resets_no_consumer_of_humus(forest: &mut NimsforestFixture) {
    let first = wait_for_active_host(forest, &[1]);
    let publisher = start_publisher(forest, first);
    forest.assert_no_messages_lost(first, &publisher.stop());
    let client = forest.client(first);
    for position in 1..=20 {
        let name = format!("reader-{position}");
        create_consumer(&client, "HUMUS", &name, &json!({"durable_name": name}));
        consume(&client, "HUMUS", &name, position, position - 1);
    }
    let before = consumer_states(&client, "HUMUS");

    HOSTS[1..].iter().for_each(|_| forest.start_node());
    wait_until_replicated(forest, first);

    // A replica that is still starting answers with position 0. Nothing reads these consumers, so a reset would last.
    wait_for_value(
        "the consumers have their positions",
        || consumer_states(&client, "HUMUS"),
        |now| *now == before,
    );
    let last_seq =
        || client.run(async |js| get_stream_with_retry(&js, "HUMUS").await.cached_info().state.last_sequence);
    let seq_after_growth = last_seq();
    let publisher = start_publisher(forest, 3);
    wait_until("new payments become tasks", || (last_seq() > seq_after_growth).then_some(()));
    drop(publisher.stop());
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_shrinks_to_one_node_and_grows_again_without_data_loss() {
    let mut forest = NimsforestFixture::new(5);
    forest.start_node();
    growth_from_one_node_to_three_resets_no_consumer_of_humus(&mut forest);
    // NimsForest was stopped for the scale-up, and its start moves memory streams.
    let first = wait_for_active_host(&forest, &[1]);
    let others = other_hosts(first);
    let leaving_host = others[0];
    let last = others[1];
    create_other_streams(&forest.client(last));
    for (name, replicas) in OTHER_STREAMS {
        // The server of the active node restarts during each leave.
        let node = (replicas == HOSTS.len()).then(|| forest.nodes[first - 1].id.as_str());
        create_one_replica_consumers(&forest.client(last), name, node, 1);
    }
    let all_consumer_states =
        |client: BlockingJetStreamTestClient| OTHER_STREAMS.map(|(name, _)| consumer_states(&client, name));
    let consumers_before = all_consumer_states(forest.client(last));
    let publisher = start_publisher(&forest, last);

    let plan = run_ok(&forest, leaving_host, &["leave", "--dry-run", "--json"]);
    let is_announced = |effect: &Value| {
        effect["kind"] == "moved" && effect["stream"] == "D" && effect["consumer"] == "memory"
    };
    assert!(plan["effects"].as_array().unwrap().iter().any(is_announced), "{plan:#}");

    // A standby node leaves, and its agent re-executes itself during the leave.
    std::thread::scope(|scope| {
        let leave_thread = scope.spawn(|| run_ok(&forest, leaving_host, &["leave", "--json"]));
        let record = forest.path("share/secrets/grove.json");
        wait_until("the leaving node starts to evacuate", || {
            fs::read_to_string(&record).unwrap().contains("\"moving\"").then_some(())
        });
        forest.nodes[leaving_host - 1].signal(Signal::HUP);
        let result = leave_thread.join().unwrap();
        assert_eq!(result["status"], "left", "{result:#}");
        schema::assert_matches_schema("leave", &result);
    });
    assert_eq!(wait_for_active_host(&forest, &[first, last]), first);
    wait_for_more_acks(&publisher);

    assert_eq!(all_consumer_states(forest.client(last)), consumers_before);

    // The active node leaves. NimsForest moves, which restarts both servers.
    let result = run_ok(&forest, first, &["leave", "--json"]);
    assert_eq!(result["status"], "left", "{result:#}");
    assert_eq!(wait_for_active_host(&forest, &[last]), last);
    wait_for_more_acks(&publisher);
    wait_for_value(
        "the other streams have all their messages",
        || other_streams_message_count(&forest.client(last)),
        |count| *count == Some(4),
    );
    assert_eq!(all_consumer_states(forest.client(last)), consumers_before);

    HOSTS[..2].iter().for_each(|_| forest.start_node());
    wait_until_replicated(&forest, last);
    assert_eq!(wait_for_active_host(&forest, &[last, 4, 5]), last);
    forest.assert_no_messages_lost(last, &publisher.stop());
}
