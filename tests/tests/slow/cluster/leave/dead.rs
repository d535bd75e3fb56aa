//! `forget` removes a permanently dead node, even if quorum was lost with it.

use std::collections::HashSet;
use std::time::Instant;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, make};
use forest_tests::nats;
use forest_tests::stored::numbers;

use crate::common::cluster::Forest;
use crate::common::streams::config;

const MESSAGES: u64 = 500;

/// Servers before 2.15 have no `META.RESCUE`.
#[test]
#[ignore = "slow: make test-full"]
fn rescue_is_refused_and_records_nothing_on_the_oldest_supported_server() {
    let mut forest = Forest::grown(&nats::oldest_supported(), 2);
    let founder = forest.secrets().founder;
    let dies = forest.nodes.iter().position(|node| node.id == founder).unwrap();
    forest.kill_host(dies);
    let survivor = &forest.nodes[1 - dies];
    survivor.until_reason("nats:jetstream", "quorum_lost");

    let refused = survivor.run(&["forget", &founder, "--rescue"]);

    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("2.15 or newer"), "{refused:?}");
    assert!(forest.secrets().leaving.is_none());
}

#[test]
#[ignore = "slow: make test-full"]
fn two_node_forest_is_rescued_after_the_founder_and_witness_die() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 2);
    let record = forest.record();
    let (founder, keeper) = (record["founder"].as_str().unwrap(), &record["witness"]["node"]);
    assert_eq!(keeper, founder);
    let dies = forest.nodes.iter().position(|node| node.id == founder).unwrap();
    let stays = 1 - dies;
    let id = forest.nodes[stays].id.clone();
    let client = Client::connect(&[forest.nodes[stays].client_address()]);
    client.run(|js| async move {
        let tags = vec![format!("node:{id}")];
        let placement = stream::Placement { tags, ..Default::default() };
        js.create_stream(stream::Config { placement: Some(placement), ..config("mine", 1) }).await.unwrap();
        make(&js, config("ours", 2)).await;
        for number in 1..=MESSAGES {
            for subject in ["mine.x", "ours.x"] {
                js.publish(subject, number.to_string().into()).await.unwrap().await.unwrap();
            }
        }
    });
    forest.kill_host(dies);
    let dead = Instant::now();
    let check = forest.nodes[stays].until_reason("nats:jetstream", "quorum_lost");
    println!("{}: quorum_lost reported after {:.1?}: {check}", server.display(), dead.elapsed());
    let refused = forest.nodes[stays].run(&["forget", founder, "--json"]);
    assert_eq!(refused.status.code(), Some(1));
    let said: serde_json::Value = serde_json::from_slice(&refused.stdout).unwrap();
    assert_eq!(said["error"]["reason"], "quorum_lost", "{said:#}");
    assert!(said["error"]["message"].as_str().unwrap().contains("--rescue"), "{said:#}");
    let begun = Instant::now();
    let output = forest.nodes[stays].run(&["forget", founder, "--rescue", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{}: rescued after {:.1?}: {told}", server.display(), begun.elapsed());
    drop(forest.nodes.remove(dies));
    forest.until_well();
    let all: HashSet<u64> = (1..=MESSAGES).collect();
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    crate::common::schema::check("forget", &told);
    assert_eq!(told["rescued"], true, "{told:#}");
    assert_eq!(told["leaderless"], serde_json::json!([]), "{told:#}");
    for name in ["mine", "ours"] {
        forest_tests::wait::until(&format!("{name} has a leader"), || {
            client.run(
                |js| async move { js.get_stream(name).await.ok()?.cached_info().cluster.clone()?.leader },
            )
        });
        assert_eq!(client.run(|js| async move { numbers(&js, name).await }), all, "{name}");
    }
    // The rescued forest can grow normally.
    forest.plant_as("grove-node-3");
    forest.until_well();
    forest.stop();
}
