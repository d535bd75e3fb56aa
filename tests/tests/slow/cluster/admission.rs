//! How nodes become members of open and closed forests, and how they learn of the changes that they have missed.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use forest_core::keys::OperatorKey;
use forest_core::signed_document::ForestDocument;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::node::{Node, node_builder};
use forest_tests::signed::{self, OPERATOR_KEY};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats};
use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

fn share_dir(forest: &TestForest) -> PathBuf {
    forest.registry().parent().unwrap().to_owned()
}

fn prepare_pinned_node(forest: &TestForest, config: &str) -> Node {
    let node = node_builder(&format!("grove-node-{}", forest.nodes.len() + 1), &forest.server);
    let pins = format!("operator: {{ keys: [{}] }}", OPERATOR_KEY.public_key());
    node.registry(forest.registry()).config(&pins).config(config).prepare()
}

fn publish(forest: &TestForest, document: &mut ForestDocument) {
    document.counter += 1;
    signed::write_document(&share_dir(forest), document, &OPERATOR_KEY);
}

fn start_member(forest: &mut TestForest, document: &mut ForestDocument, config: &str) {
    let mut node = prepare_pinned_node(forest, config);
    signed::admit(document, &node.id, &node.path("state"));
    publish(forest, document);
    node.start();
    forest.nodes.push(node);
}

#[track_caller]
fn wait_until_applied(node: &Node, document: &ForestDocument) {
    let description = format!("{} has applied version {}", node.id, document.counter);
    wait_for_value(
        &description,
        || node.health(),
        |health| health["applied_document"]["counter"] == document.counter,
    );
}

#[track_caller]
fn wait_for_routes(node: &Node, peers: &[&str]) {
    let routed = || {
        let routez =
            http::get((node.ip, 8222).into(), "/routez").map_or(Value::Null, |response| response.json());
        let routes = routez["routes"].as_array().into_iter().flatten();
        routes.filter_map(|route| route["remote_name"].as_str().map(str::to_owned)).collect::<BTreeSet<_>>()
    };
    wait_for_value(&format!("{} has routes to {peers:?}", node.id), routed, |routed| routed.iter().eq(peers));
}

fn assert_stores_messages(node: &Node, replicas: usize) {
    BlockingJetStreamTestClient::connect(&[node.client_address()]).run(async |js| {
        let mut config = replicated_stream_config("canary", replicas);
        config.subjects = vec!["canary".to_owned()];
        create_stream_with_retry(&js, config).await;
        js.publish("canary", "1".into()).await.unwrap().await.unwrap();
    });
}

/// This needs three healthy nodes without an operator, and leaves a stream behind.
pub(super) fn open_forest_survives_a_duplicate_and_a_lost_key(forest: &TestForest) {
    let members = |forest: &TestForest| signed::read_document(&share_dir(forest), "grove").membership.members;
    let first_members = members(forest);
    assert_eq!(first_members.len(), 3);
    assert!(forest.nodes.iter().all(|node| node.health()["admission"] == "open"));

    let duplicate = node_builder("grove-node-3", &forest.server).registry(forest.registry()).start();
    duplicate.wait_for_reason("engine:process", "id_conflict");
    assert_eq!(members(forest), first_members);
    drop(duplicate);

    fs::remove_file(forest.nodes[2].path("state/node.key")).unwrap();
    wait_until("the node has admitted its new key", || (members(forest) != first_members).then_some(()));
    let document = signed::read_document(&share_dir(forest), "grove");
    forest.nodes.iter().for_each(|node| wait_until_applied(node, &document));
    forest.wait_until_healthy();
    assert_stores_messages(&forest.nodes[2], 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn pinned_node_neither_creates_nor_joins_an_open_forest() {
    let mut forest = TestForest::new(&nats::server());
    let mut pinned = prepare_pinned_node(&forest, "");
    pinned.start();
    pinned.wait_for_reason("engine:process", "document_missing");
    assert!(!pinned.run(&["register"]).status.success());
    assert_eq!(signed::try_read_document(&share_dir(&forest), "grove"), None);

    let other = node_builder("grove-node-2", &forest.server).registry(forest.registry()).prepare();
    other.retry_until_success(&["register"]);
    let mut open = signed::read_document(&share_dir(&forest), "grove");
    signed::admit(&mut open, &pinned.id, &pinned.path("state"));
    signed::write_document(&share_dir(&forest), &open, open.open_key.as_ref().unwrap());
    assert!(!pinned.run(&["register"]).status.success());
    pinned.wait_for_reason("engine:process", "unsigned_change");
    assert_eq!((pinned.health()["admission"].clone(), pinned.processes().len()), (Value::Null, 1));
    forest.nodes.push(pinned);
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_with_a_damaged_key_starts_no_server_until_its_new_key_is_admitted() {
    let mut forest = TestForest::new(&nats::server());
    let mut document = signed::new_document("grove");
    start_member(&mut forest, &mut document, "");
    forest.wait_until_healthy();
    assert_eq!(forest.nodes[0].get("/document").unwrap().code, 404, "the document needs a node's key");
    forest.stop();
    fs::write(forest.nodes[0].path("state/node.key"), "canary").unwrap();
    forest.nodes[0].start();

    let node = &forest.nodes[0];
    let check = node.wait_for_reason("engine:process", "not_admitted");
    signed::admit(&mut document, &node.id, &node.path("state"));
    assert!(check["output"].as_str().unwrap().contains("morpheus node repair"), "{check}");
    assert_eq!(node.processes().len(), 1, "only the agent should run");
    let mut files = fs::read_dir(node.path("state")).unwrap().flatten();
    assert!(
        files.any(|file| fs::read(file.path()).is_ok_and(|text| text == b"canary")),
        "the damaged key is gone"
    );

    publish(&forest, &mut document);
    assert_eq!(node.wait_until_healthy()["admission"], "closed");
    assert_stores_messages(node, 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn member_that_was_off_during_a_join_a_revocation_a_root_rotation_and_its_certificates_expiry_catches_up() {
    assert_absent_member_catches_up(false);
}

#[test]
#[ignore = "slow: make test-slow"]
fn member_that_was_off_fetches_the_document_that_the_share_withholds_from_a_peer() {
    assert_absent_member_catches_up(true);
}

fn assert_absent_member_catches_up(is_withheld: bool) {
    let mut forest = TestForest::new(&nats::server());
    let mut document = signed::new_document("grove");
    for config in ["", "", "certificate_lifetime: 1m"] {
        start_member(&mut forest, &mut document, config);
    }
    forest.wait_until_healthy();
    let outdated = document.clone();
    assert_eq!(forest.nodes[2].stop(), Some(0));
    let expired_at = Timestamp::now() + Duration::from_secs(60);

    start_member(&mut forest, &mut document, "");
    wait_for_routes(&forest.nodes[3], &["grove-node-1", "grove-node-2"]);
    document.revoke(&"grove-node-2".parse().unwrap());
    document.prepare_next_root(Timestamp::now()).unwrap();
    publish(&forest, &mut document);
    let revoked = forest.nodes.remove(1);
    revoked.wait_for_reason("engine:process", "removed");
    wait_until("the revoked node has no server and no configuration", || {
        (revoked.processes().len() == 1 && !revoked.path("run/nats-server.conf").exists()).then_some(())
    });
    drop(revoked);
    document.switch_root();
    publish(&forest, &mut document);
    wait_until_applied(&forest.nodes[0], &document);
    wait_until_applied(&forest.nodes[2], &document);
    if is_withheld {
        // The other nodes would replace an outdated document, but not that of an unknown signer.
        signed::write_document(&share_dir(&forest), &outdated, &OperatorKey::generate().unwrap());
    } else {
        wait_until("the certificate has expired", || (Timestamp::now() > expired_at).then_some(()));
    }

    forest.nodes[1].start();
    wait_until_applied(&forest.nodes[1], &document);
    wait_for_routes(&forest.nodes[1], &["grove-node-1", "grove-node-4"]);
    signed::write_document(&share_dir(&forest), &outdated, &OPERATOR_KEY);
    let counter = || signed::read_document(&share_dir(&forest), "grove").counter;
    wait_for_value("a node has restored the document", counter, |counter| *counter == document.counter);
    assert_stores_messages(&forest.nodes[1], 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn delivered_revocation_closes_routes_without_the_share_or_a_quorum_while_a_restart_is_pending() {
    let mut forest = TestForest::new(&nats::server());
    let mut document = signed::new_document("grove");
    for _ in 0..3 {
        start_member(&mut forest, &mut document, "");
    }
    forest.wait_until_healthy();
    let node = &forest.nodes[0];
    let pid = node.engine_pid();
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), config + "server: { max_subscriptions: 1000 }\n").unwrap();
    node.signal(Signal::HUP);
    node.wait_for_reason("engine:process", "engine_restart_needed");
    // An honest agent would stop its own server once it learns of the revocation.
    for other in &forest.nodes[1..] {
        other.signal(Signal::STOP);
    }
    // The agent would recreate a missing directory, so a file takes its place in one step.
    let file = forest.share.path().join("gone");
    fs::write(&file, "").unwrap();
    renameat_with(CWD, &file, CWD, share_dir(&forest), RenameFlags::EXCHANGE).unwrap();

    for (revoked, remaining) in [("grove-node-3", &["grove-node-2"][..]), ("grove-node-2", &[])] {
        document.revoke(&revoked.parse().unwrap());
        document.counter += 1;
        let request = serde_json::json!({"deliver_document/1": document.sign(&OPERATOR_KEY).unwrap().file()});
        fs::write(node.path("request"), format!("{request}\n")).unwrap();
        let output =
            node.command(&["rpc"]).stdin(fs::File::open(node.path("request")).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        wait_until_applied(node, &document);
        wait_for_routes(node, remaining);
    }
    assert_eq!(node.engine_pid(), pid);
    assert!(
        node.path("run/nats-server.conf.next").exists(),
        "the new option should still wait for a restart"
    );
}
