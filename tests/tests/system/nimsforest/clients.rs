//! Clients reach NimsForest at a fixed port, although its own client port changes with every start.

use std::net::TcpStream;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry,
};
use forest_tests::nimsforest::write_wrapper_script;
use forest_tests::node::Node;
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;

use super::{on_ipv6_host, start_nimsforest_node};

fn wait_for_more_acks(publisher: &BackgroundPublisher) {
    let count = publisher.acknowledged_count();
    wait_until("more messages are acknowledged", || {
        (publisher.acknowledged_count() > count + 20).then_some(())
    });
}

fn wait_for_new_engine(grove: &Node, engine: u32) {
    wait_until("a new engine is running", || {
        grove.health()["engine"]["pid"].as_u64().filter(|pid| *pid != u64::from(engine))
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn clients_use_one_fixed_port_and_lose_no_messages_across_nimsforest_restarts() {
    on_ipv6_host(|| {
        let (mut grove, _ports) = start_nimsforest_node("server_only");
        assert_eq!(grove.wait_until_healthy()["role"], "active");
        let address = grove.client_address();
        wait_until("the client port is open", || TcpStream::connect(address).ok());
        let client = BlockingJetStreamTestClient::connect(&[address]);
        client.run(async |jetstream| {
            let subjects = vec!["orders.>".to_owned()];
            let config = Config { name: "ORDERS".to_owned(), subjects, ..Config::default() };
            create_stream_with_retry(&jetstream, config).await;
        });
        let publisher = BackgroundPublisher::start(vec![address], "orders.new");
        wait_for_more_acks(&publisher);
        for _ in 0..3 {
            let engine = grove.engine_pid();
            process::signal(engine, Signal::KILL);
            wait_for_new_engine(&grove, engine);
            wait_for_more_acks(&publisher);
        }
        // The running engine may still be held.
        grove.wait_until_healthy();
        // When the agent re-executes itself, the engine keeps running and the clients reconnect.
        let engine = grove.engine_pid();
        grove.signal(Signal::HUP);
        wait_for_more_acks(&publisher);
        wait_for_more_acks(&publisher);
        assert_eq!(grove.engine_pid(), engine);
        let published = publisher.stop();
        let reader = BackgroundConsumer::start(vec![address], "ORDERS");
        wait_for_value(
            "the reader has consumed all acknowledged messages",
            || reader.count_missing(&published.acknowledged),
            |missing| *missing == 0,
        );
        reader.stop();
        assert_eq!(grove.stop(), Some(0));
        assert_eq!(grove.processes(), []);
        assert!(TcpStream::connect(address).is_err(), "the client port should be closed");
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn client_port_conflict_is_reported_until_the_port_is_free() {
    on_ipv6_host(|| {
        let (mut grove, _ports) = start_nimsforest_node("server_only");
        grove.wait_until_healthy();
        assert_eq!(grove.stop(), Some(0));
        let other = std::net::TcpListener::bind(grove.client_address()).unwrap();
        grove.start();
        let check = grove.wait_for_reason("nats:server", "engine_port_taken");
        assert!(check["output"].as_str().unwrap().contains("4222"), "{check:#}");
        drop(other);
        grove.wait_until_healthy();
        wait_until("the client port accepts connections", || TcpStream::connect(grove.client_address()).ok());
        assert_eq!(grove.stop(), Some(0));
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_command_fails_if_nimsforest_does_not_come_back() {
    on_ipv6_host(|| {
        let (mut grove, ports) = start_nimsforest_node("server_only");
        grove.wait_until_healthy();
        let [monitor, cluster] = [&ports[0], &ports[1]].map(|port| port.number.to_string());
        let variables = [
            ("FAKE_NIMSFOREST_MONITOR", &*monitor),
            ("FAKE_NIMSFOREST_CLUSTER", &*cluster),
            ("FAKE_NIMSFOREST_FAULT", "exit:7"),
        ];
        write_wrapper_script(&grove.path("forest"), &variables);
        let restart = || {
            let restarted = grove.run(&["restart", "--accept-data-loss", "--wait", "20s", "--json"]);
            let result: serde_json::Value = serde_json::from_slice(&restarted.stdout).unwrap();
            assert_eq!(restarted.status.code(), Some(1), "{result:#}");
            result["error"].clone()
        };
        // Retry, because under load NimsForest may not have started yet, so there is no exit code to report.
        let error = wait_for_value("restart reports NimsForest's exit code", restart, |error| {
            error["message"].as_str().is_some_and(|message| message.contains("exited with code 7"))
        });
        assert_eq!(error["reason"], "not_healthy");
        assert_eq!(grove.stop(), Some(0));
    });
}
