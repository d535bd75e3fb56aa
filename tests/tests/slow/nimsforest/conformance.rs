//! Behaviour of NimsForest without an agent, which the fake must share with the real program. Run these tests with
//! `FOREST_TEST_NIMSFOREST` to check the expectations themselves.

use std::fs;
use std::net::Ipv4Addr;

use forest_host::supervisor::ChildCommand;
use forest_tests::child_guard::ChildGuard;
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::nats;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::nimsforest::{HumusTaskCounter, NimsforestFixture, PAYMENT_SUBJECT, payment_message};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

/// Starts NimsForest on host 1 and waits until it is operational.
fn start(forest: &NimsforestFixture) -> ChildGuard {
    let info = forest.path("node-info.json");
    fs::write(&info, r#"{"forest_id":"grove","node_id":"grove-node-1"}"#).unwrap();
    let command = ChildCommand::new(forest.path("forest"))
        .args(["run"])
        .env("NATS_CLUSTER_NODE_INFO", &info)
        .env("NATS_CLUSTER_REGISTRY", forest.path("none"))
        .env("JETSTREAM_DIR", forest.path("store"));
    let run_count = forest.operational_count();
    let running =
        forest.network.in_namespace(1, || ChildGuard::start(&command, &forest.path("log")).unwrap());
    wait_until("NimsForest is operational", || (forest.operational_count() > run_count).then_some(()));
    running
}

fn api(client: &BlockingJetStreamTestClient, subject: &str) -> Value {
    client.run(async |jetstream| jetstream.request(subject.to_owned(), &json!({})).await.unwrap())
}

fn publish_payments(client: &BlockingJetStreamTestClient, payments: &[u64]) {
    client.run(async |jetstream| {
        for number in payments {
            publish_with_retry(&jetstream, PAYMENT_SUBJECT, &payment_message(*number)).await;
        }
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_listens_on_all_addresses_and_logs_about_a_kilobyte_per_payment() {
    let forest = NimsforestFixture::new(2);
    forest.network.run(1, &["ip", "addr", "add", "192.0.2.1/24", "dev", "eth0"]).unwrap();
    forest.network.run(2, &["ip", "addr", "add", "192.0.2.2/24", "dev", "eth0"]).unwrap();
    let _running = start(&forest);
    let varz = forest.get_json(1, 8222, "/varz");
    assert_eq!(varz["version"], nats::NIMSFOREST_EMBEDDED_VERSION);
    for port in [8222, u16::try_from(varz["port"].as_u64().unwrap()).unwrap()] {
        for ip in [std::net::IpAddr::V6(forest.network.address(1)), Ipv4Addr::new(192, 0, 2, 1).into()] {
            let connect = || forest.network.try_connect(2, (ip, port));
            wait_for_value("the port is open", connect, |outcome| *outcome == TcpConnectOutcome::Open);
        }
    }

    let log_bytes = || fs::metadata(forest.path("log")).unwrap().len();
    let before = log_bytes();
    let payments: Vec<u64> = (1_000_000..1_000_100).collect();
    publish_payments(&forest.client(1), &payments);
    assert_eq!(forest.wait_for_tasks(1, &payments), 0);
    wait_for_value("the log has grown", || (log_bytes() - before) / 100, |bytes| (900..1400).contains(bytes));
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_acknowledges_payments_of_a_backlog_before_its_nims_subscribe() {
    // The loss is a race, which the real program's nims sometimes win on a busy machine.
    assert!((0..10).any(|_| start_loses_part_of_a_backlog()), "NimsForest no longer loses its backlog");
}

fn start_loses_part_of_a_backlog() -> bool {
    let forest = NimsforestFixture::new(1);
    let backlog: Vec<u64> = (1..=200).collect();
    {
        let _running = start(&forest);
        let client = forest.client(1);
        for name in api(&client, "CONSUMER.NAMES.RIVER")["consumers"].as_array().unwrap() {
            api(&client, &format!("CONSUMER.DELETE.RIVER.{}", name.as_str().unwrap()));
        }
        publish_payments(&client, &backlog);
    }
    wait_until("the server has exited", || forest.get_json(1, 8222, "/varz").is_null().then_some(()));

    let _running = start(&forest);

    let client = forest.client(1);
    // A nim works in order, so the backlog is finished once a later payment has its task.
    publish_payments(&client, &[1000]);
    forest.wait_for_tasks(1, &[1000]);
    let mut tasks = HumusTaskCounter::default();
    assert!(tasks.refresh(&client));
    !tasks.missing(&backlog).is_empty()
}

#[test]
#[ignore = "slow: make test-slow"]
fn silent_host_neither_refuses_connections_nor_becomes_unreachable() {
    let forest = NimsforestFixture::new(2);
    let network = &forest.network;
    let target = (network.address(1), 4222);
    network.silence(1).unwrap();
    // This is longer than the three seconds after which a neighbor lookup fails.
    let timeout = std::time::Duration::from_secs(5);
    let attempt = network.in_namespace(2, || std::net::TcpStream::connect_timeout(&target.into(), timeout));
    assert_eq!(attempt.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    network.reconnect(1).unwrap();
    let connect = || network.try_connect(2, target);
    wait_for_value("the host responds", connect, |outcome| *outcome == TcpConnectOutcome::Refused);
}
