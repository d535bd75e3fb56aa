//! `forget` removes a permanently dead node, even if quorum was lost with it.

use std::collections::HashSet;
use std::time::Instant;

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::error::next_step;
use forest_tests::nats;
use forest_tests::stream_contents::stored_numbers;

use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

const MESSAGES: u64 = 50;

/// Versions of nats-server before 2.15 have no `META.RESCUE` API for recovering from a lost quorum.
#[test]
#[ignore = "slow: make test-slow"]
fn lost_quorum_recovery_is_refused_without_changes_on_the_oldest_supported_nats_server() {
    let mut forest = TestForest::with_healthy_nodes(&nats::oldest_supported(), 2);
    let founder = forest.cluster_record().founder;
    let dead_index = forest.nodes.iter().position(|node| node.id == founder).unwrap();
    forest.kill_host(dead_index);
    let survivor = &forest.nodes[1 - dead_index];
    survivor.wait_for_reason("nats:jetstream", "quorum_lost");

    let refused = survivor.run(&["forget", &founder, "--rescue", "--accept-data-loss"]);

    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("2.15"), "{refused:?}");
    assert!(forest.cluster_record().leaving.is_none());
}

#[test]
#[ignore = "slow: make test-slow"]
fn two_node_cluster_recovers_lost_quorum_after_the_first_node_and_its_quorum_witness_die() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 2);
    let record = forest.cluster_record_json();
    let founder = record["founder"].as_str().unwrap();
    let witness_node = &record["witness"]["node"];
    assert_eq!(witness_node, founder);
    let dead_index = forest.nodes.iter().position(|node| node.id == founder).unwrap();
    let survivor_index = 1 - dead_index;
    let id = forest.nodes[survivor_index].id.clone();
    let client = BlockingJetStreamTestClient::connect(&[forest.nodes[survivor_index].client_address()]);
    client.run(|js| async move {
        let tags = vec![format!("node:{id}")];
        let placement = stream::Placement { tags, ..Default::default() };
        js.create_stream(stream::Config {
            placement: Some(placement),
            ..replicated_stream_config("pinned", 1)
        })
        .await
        .unwrap();
        create_stream_with_retry(&js, replicated_stream_config("replicated", 2)).await;
        for number in 1..=MESSAGES {
            for subject in ["pinned.x", "replicated.x"] {
                js.publish(subject, number.to_string().into()).await.unwrap().await.unwrap();
            }
        }
    });
    forest.kill_host(dead_index);
    let killed_at = Instant::now();
    let check = forest.nodes[survivor_index].wait_for_reason("nats:jetstream", "quorum_lost");
    println!("{}: quorum_lost reported after {:.1?}: {check}", server.display(), killed_at.elapsed());
    let refused = forest.nodes[survivor_index].run(&["forget", founder, "--json"]);
    assert_eq!(refused.status.code(), Some(1));
    let refusal: serde_json::Value = serde_json::from_slice(&refused.stdout).unwrap();
    assert_eq!(refusal["error"]["reason"], "quorum_lost", "{refusal:#}");
    assert!(next_step(&refusal["error"]).contains("--rescue"), "{refusal:#}");
    let unaccepted = forest.nodes[survivor_index].run(&["forget", founder, "--rescue", "--json"]);
    assert_eq!(unaccepted.status.code(), Some(1));
    let refusal: serde_json::Value = serde_json::from_slice(&unaccepted.stdout).unwrap();
    assert_eq!(refusal["error"]["reason"], "data_at_risk", "{refusal:#}");
    let started_at = Instant::now();
    let output =
        forest.nodes[survivor_index].run(&["forget", founder, "--rescue", "--accept-data-loss", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let result = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{}: rescued after {:.1?}: {result}", server.display(), started_at.elapsed());
    drop(forest.nodes.remove(dead_index));
    forest.wait_until_healthy();
    let all: HashSet<u64> = (1..=MESSAGES).collect();
    let result: serde_json::Value = serde_json::from_str(&result).unwrap();
    crate::common::schema::assert_matches_schema("forget", &result);
    assert_eq!(result["rescued"], true, "{result:#}");
    assert_eq!(result["leaderless"], serde_json::json!([]), "{result:#}");
    for name in ["pinned", "replicated"] {
        forest_tests::wait::wait_until(&format!("{name} has a leader"), || {
            client.run(
                |js| async move { js.get_stream(name).await.ok()?.cached_info().cluster.clone()?.leader },
            )
        });
        assert_eq!(client.run(|js| async move { stored_numbers(&js, name).await }), all, "{name}");
    }
}
