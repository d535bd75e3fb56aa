//! The steps that stop ingress servers on purpose while MQTT clients have sessions.

use std::ops::Range;

use forest_tests::application_probe::{ExternalLogin, MqttSession, MqttSubscriber};
use forest_tests::wait::{wait_for_value, wait_until};

use super::agreement::Journey;
use super::commands;
use super::forest::JourneyForest;

/// The stream that has a consumer for each subscription with QoS 1, and keeps a message until all have acknowledged it.
const MESSAGE_STREAM: &str = "$MQTT_msgs";
const CLEAN_SESSIONS_PER_NODE: usize = 3;

pub(super) fn upgrade_ends_only_clean_sessions(journey: &mut Journey) {
    let nodes = journey.forest.nodes().len();
    assert_only_clean_sessions_end(journey, 0..nodes, |journey| {
        // Each run of this step needs a binary that the forest does not have yet.
        let forest = &journey.forest;
        let engine = forest.home().join("mqtt-engine");
        let mut previous = forest.local().engine.clone();
        if engine.exists() {
            previous = engine.with_extension("previous");
            std::fs::rename(&engine, &previous).unwrap();
        }
        commands::copy_with_another_digest(&previous, &engine);

        let output = forest.run_ok("upgrade grove --engine-binary mqtt-engine --timeout 5m");
        assert_eq!(output["result"], "applied");
    });
}

pub(super) fn stop_ends_only_clean_sessions(journey: &mut Journey) {
    if journey.forest.runs_nimsforest {
        journey.forest.apply("clients: { mqtt: true }").assert_exit_code(0);
    }
    // The other nodes have no clients, but must keep the quorum until the first has ended its sessions.
    assert_only_clean_sessions_end(journey, 0..1, commands::stop_and_start);
}

pub(super) fn shrink_ends_only_clean_sessions(journey: &mut Journey) {
    let nodes = journey.forest.nodes();
    let last = nodes.len() - 1;
    assert_only_clean_sessions_end(journey, last..nodes.len(), |journey| {
        journey.forest.run_ok(&format!("shrink grove {}", nodes[last].id));
    });
}

/// Runs `stop` while the nodes with the indices `nodes` have clients. One persistent session is connected at that time,
/// and another is offline with a backlog.
fn assert_only_clean_sessions_end(
    journey: &mut Journey,
    nodes: Range<usize>,
    stop: impl FnOnce(&mut Journey),
) {
    let login = fetch_login(&journey.forest);
    let consumers_before = subscription_count(&journey.forest, &login);
    let topic = format!("topic{}", rand::random::<u32>());
    let offline_id = format!("{topic}-offline");
    let online_id = format!("{topic}-online");
    let subscribe = |node: usize, session: MqttSession<'_>| {
        let mut client = connect(&login, node, session);
        client.subscribe(&topic).unwrap();
        client
    };

    drop(subscribe(nodes.start, MqttSession::Persistent(&offline_id)));
    login.publish_over_mqtt(&topic, "before").unwrap();
    let mut clients = vec![subscribe(nodes.start, MqttSession::Persistent(&online_id))];
    for node in nodes {
        for _ in 0..CLEAN_SESSIONS_PER_NODE {
            clients.push(subscribe(node, MqttSession::Clean));
        }
    }

    stop(journey);

    let login = fetch_login(&journey.forest);
    wait_for_value(
        "only the persistent sessions have consumers",
        || subscription_count(&journey.forest, &login),
        |count| *count == consumers_before + 2,
    );
    drop(clients);

    // Neither client subscribes again.
    login.publish_over_mqtt(&topic, "after").unwrap();
    let mut offline = connect(&login, 0, MqttSession::Persistent(&offline_id));
    assert_eq!(offline.receive(&topic).unwrap(), "before");
    assert_eq!(offline.receive(&topic).unwrap(), "after");
    let mut online = connect(&login, 0, MqttSession::Persistent(&online_id));
    assert_eq!(online.receive(&topic).unwrap(), "after");

    let info = || journey.forest.stream_info(MESSAGE_STREAM);
    wait_for_value("no consumer holds a message", info, |info| info["state"]["messages"] == 0);
}

fn fetch_login(forest: &JourneyForest) -> ExternalLogin {
    serde_json::from_value(forest.run_ok("user add grove probe --unrestricted --no-test")["details"].take())
        .unwrap()
}

fn connect(login: &ExternalLogin, node: usize, session: MqttSession<'_>) -> MqttSubscriber {
    wait_until("an MQTT client connects", || MqttSubscriber::connect(login, node, session).ok())
}

fn subscription_count(forest: &JourneyForest, login: &ExternalLogin) -> u64 {
    // The first client creates the stream.
    drop(connect(login, 0, MqttSession::Clean));
    forest.stream_info(MESSAGE_STREAM)["state"]["consumer_count"].as_u64().unwrap()
}
