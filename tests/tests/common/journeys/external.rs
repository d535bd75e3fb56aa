//! External clients of a NimsForest forest. They run on the operator's host, which is not a node.

use std::fs;
use std::net::SocketAddr;

use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::RunningCommand;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::nimsforest::{NimsforestLoadPublisher, PAYMENT_SUBJECT, payment_message};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::agreement::Journey;
use super::commands;
use super::deploy::wait_until_in_soil;
use super::forest::{JourneyForest, JourneyHosts, JourneyNode, OPERATOR_HOST};

const SHOP_USER: &str = "shop --publish river.stripe.*";

pub(super) fn external_payments_outlast_restarts(journey: &mut Journey) {
    let forest = &journey.forest;
    assert_internals_are_out_of_reach(forest, &add_user(forest, "admin --unrestricted"));
    let login = add_user(forest, SHOP_USER);

    let payments = pay_during(forest, &login, || {
        let count = |node: &JourneyNode| forest.health(node)["load"]["external_connections"].as_u64();
        let nodes = forest.nodes();
        let total = || nodes.iter().map(count).sum::<Option<u64>>();
        wait_for_value("every node counts its external clients", total, |total| *total == Some(1));
        forest.run_ok(&format!("node promote grove {} --timeout 5m", node_with_role(forest, "standby").id));
    });
    wait_until_in_soil(forest, &payments);
    println!("switchover: all {} payments reached KV_SOIL", payments.len());

    let active = node_with_role(forest, "active");
    let engine_pid = || forest.health(&active)["engine"]["pid"].as_u64();
    let payments = pay_during(forest, &login, || {
        let pid = wait_until("NimsForest has a pid", engine_pid);
        let JourneyHosts::Ssh(machines) = &forest.hosts else { unreachable!() };
        machines.run(forest.machine_of(&active), &format!("kill -9 {pid}")).assert_exit_code(0);
        wait_until("the process is replaced", || engine_pid().filter(|new| *new != pid));
        wait_until("the node is healthy", || (forest.health(&active)["status"] == "pass").then_some(()));
    });
    wait_until_in_soil(forest, &payments);
}

pub(super) fn every_protocol_passes_through_the_queue(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.apply("clients: { websocket: true, mqtt: true, leafnodes: true }").assert_exit_code(0);
    pay_with_every_protocol(forest);
    forest.run_ok(&format!("grow grove --nodes 1 {} --timeout 5m", forest.take_machine_flags(1)));
    assert_eq!(forest.nodes().len(), 2);
    pay_with_every_protocol(forest);
}

pub(super) fn ingress_server_waits_for_the_queue(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let login = add_user(forest, SHOP_USER);
    let first = node_with_role(forest, "standby");
    let mut others = forest.nodes();
    for node in &others {
        forest.kill(node);
    }
    others.retain(|node| *node != first);

    forest.power_on(&first);
    // Without a quorum, the standby server admits local clients only after a delay, and RIVER has no leader.
    drop(forest.connect_to(&first));
    assert_eq!(forest.network().try_connect(OPERATOR_HOST, (first.ip, 4224)), TcpConnectOutcome::Refused);

    forest.repair(&others);
    wait_until_in_soil(forest, &pay_during(forest, &login, || ()));
}

pub(super) fn revoke_restarts_no_ingress_server(journey: &mut Journey) {
    add_user(&journey.forest, SHOP_USER);
    commands::revoke_a_node(journey);
    let forest = &journey.forest;
    for node in forest.nodes() {
        let starts = read_log(forest, &node, "ingress").matches("Starting nats-server").count();
        assert_eq!(starts, 1, "the ingress server of {} was restarted", node.id);
    }
    wait_until_in_soil(forest, &pay_during(forest, &add_user(forest, SHOP_USER), || ()));
}

/// Sends a payment in each way as a limited user, and asserts that RIVER stores it and that it becomes a task.
fn pay_with_every_protocol(forest: &JourneyForest) {
    let login = add_user(forest, SHOP_USER);
    let last_sequence = || forest.stream_info("RIVER")["state"]["last_seq"].as_u64().unwrap();
    let pay = |protocol: &str, publish: &(dyn Fn(&str) -> anyhow::Result<()> + Sync)| {
        let before = last_sequence();
        let number = rand::random();
        let attempt = || forest.network().in_namespace(OPERATOR_HOST, || publish(&payment_message(number)));
        wait_for_value(&format!("a payment is accepted over {protocol}"), attempt, Result::is_ok).unwrap();
        wait_until_in_soil(forest, &[number]);
        assert!(last_sequence() > before, "a payment over {protocol} has bypassed RIVER");
    };
    let request = async |client: async_nats::Client, payment: &str| {
        let request = async_nats::Request::new().inbox("_INBOX_shop.payment".to_owned());
        client.send_request(PAYMENT_SUBJECT, request.payload(payment.to_owned().into())).await?;
        Ok(())
    };
    pay("TLS", &|payment| block_on(async { request(login.connect().await?, payment).await }));
    pay("WebSocket", &|payment| login.publish_over_websocket(PAYMENT_SUBJECT, payment));
    pay("MQTT", &|payment| login.publish_over_mqtt(PAYMENT_SUBJECT, payment));
    let (_leaf, leaf_client) = connect_through_leaf(forest, &login, 4300);
    pay("a leaf node", &|payment| leaf_client.run(|js| request(js.client(), payment)));

    let publish_elsewhere = || login.publish_over_websocket("river.general.api", "{}");
    let refusal = forest.network().in_namespace(OPERATOR_HOST, publish_elsewhere).unwrap_err();
    assert!(refusal.to_string().contains("Permissions Violation"), "{refusal}");

    let (_leaf, admin) = connect_through_leaf(forest, &add_user(forest, "admin --unrestricted"), 4301);
    wait_until("the forest's JetStream domain responds", || {
        admin.run(async |js| js.client().request("$JS.grove.API.STREAM.INFO.RIVER", "".into()).await.ok())
    });
}

/// Asserts that an unrestricted user can neither find nor use NimsForest's own port and the agents' subjects.
fn assert_internals_are_out_of_reach(forest: &JourneyForest, login: &ExternalLogin) {
    let forbidden = [
        "FOREST_AGENTS.promote",
        "_FOREST_AGENT.webhook",
        "$JS.API.STREAM.INFO.FOREST_AGENTS",
        "$JS.API.STREAM.MSG.GET.FOREST_AGENTS",
    ];
    forest.network().in_namespace(OPERATOR_HOST, || {
        block_on(async {
            let client = login.connect().await.unwrap();
            let _subscription = client.subscribe("FOREST_AGENTS.lease").await.unwrap();
            for subject in forbidden {
                client.publish(subject, "".into()).await.unwrap();
            }
            let jetstream = async_nats::jetstream::new(client.clone());
            let _: Value = jetstream.request("STREAM.INFO.KV_SOIL", &json!({})).await.unwrap();
            assert_eq!(client.server_info().connect_urls, [""; 0]);
        });
    });
    let logs: String = forest.nodes().iter().map(|node| read_log(forest, node, "ingress")).collect();
    for subject in forbidden.into_iter().chain(["FOREST_AGENTS.lease"]) {
        assert!(
            logs.lines().any(|line| line.contains("Violation") && line.contains(subject)),
            "{subject}: {logs}"
        );
    }

    let active = node_with_role(forest, "active");
    let own_port = forest.connect_to(&active).run(async |js| js.client().server_info().port);
    for port in [own_port, 6224, 8224] {
        let outcome = forest.network().try_connect(OPERATOR_HOST, SocketAddr::new(active.ip, port));
        assert_ne!(outcome, TcpConnectOutcome::Open, "port {port}");
    }
}

/// Publishes before, during and after `work`, and returns the numbers of the acknowledged payments.
pub(super) fn pay_during(forest: &JourneyForest, login: &ExternalLogin, work: impl FnOnce()) -> Vec<u64> {
    let publisher = NimsforestLoadPublisher::start_external(forest.network(), OPERATOR_HOST, login);
    let wait_for_more = || {
        let goal = publisher.acknowledged_count() + 20;
        wait_for_value(
            "payments are acknowledged",
            || publisher.acknowledged_count(),
            |count| *count >= goal,
        );
    };
    wait_for_more();
    work();
    wait_for_more();
    publisher.stop().acknowledged
}

/// Starts a leaf node on `port`, and returns the guard of its process and a client of it.
fn connect_through_leaf(
    forest: &JourneyForest,
    login: &ExternalLogin,
    port: u16,
) -> (RunningCommand, BlockingJetStreamTestClient) {
    forest.network().in_namespace(OPERATOR_HOST, || {
        let (leaf, address) = login.start_leaf_node(&forest_tests::nats::server(), port).unwrap();
        (leaf, BlockingJetStreamTestClient::connect(&[address]))
    })
}

fn add_user(forest: &JourneyForest, arguments: &str) -> ExternalLogin {
    serde_json::from_value(forest.run_ok(&format!("user add grove {arguments}"))["details"].take()).unwrap()
}

pub(super) fn node_with_role(forest: &JourneyForest, role: &str) -> JourneyNode {
    wait_until(&format!("a node is {role}"), || {
        forest.nodes().into_iter().find(|node| forest.health(node)["role"] == role)
    })
}

pub(super) fn read_log(forest: &JourneyForest, node: &JourneyNode, server: &str) -> String {
    fs::read_to_string(forest.state_dir(node).join(format!("log/{server}.log"))).unwrap()
}

/// Runs `work` on a new runtime, whose threads are in the caller's network namespace.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(work)
}
