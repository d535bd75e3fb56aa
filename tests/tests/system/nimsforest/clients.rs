//! Clients reach NimsForest at a fixed port, although its own client port changes with every start.

use std::net::TcpStream;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{Client, Publisher, Reader, make};
use forest_tests::nimsforest::program;
use forest_tests::node::Node;
use forest_tests::process;
use forest_tests::wait::{until, until_value};
use rustix::process::Signal;

use super::{grove, on_ipv6_host};

fn until_more(publisher: &Publisher) {
    let count = publisher.count();
    until("more messages are acknowledged", || (publisher.count() > count + 20).then_some(()));
}

fn until_another(grove: &Node, engine: u32) {
    until("a new engine is running", || {
        grove.health()["engine"]["pid"].as_u64().filter(|pid| *pid != u64::from(engine))
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn clients_keep_one_port_and_lose_no_messages_across_restarts() {
    on_ipv6_host(|| {
        let (mut grove, _ports) = grove("server_only");
        assert_eq!(grove.until_pass()["role"], "active");
        let at = grove.client_address();
        until("the client port is open", || TcpStream::connect(at).ok());
        let client = Client::connect(&[at]);
        client.run(async |jetstream| {
            let subjects = vec!["orders.>".to_owned()];
            let config = Config { name: "ORDERS".to_owned(), subjects, ..Config::default() };
            make(&jetstream, config).await;
        });
        let publisher = Publisher::start(vec![at], "orders.new");
        until_more(&publisher);
        for _ in 0..3 {
            let engine = grove.engine_pid();
            process::signal(engine, Signal::KILL);
            until_another(&grove, engine);
            until_more(&publisher);
        }
        // The running engine may still be the standby server that prepares the store.
        grove.until_pass();
        // When the agent re-executes itself, the engine keeps running and the clients reconnect.
        let engine = grove.engine_pid();
        grove.signal(Signal::HUP);
        until_more(&publisher);
        until_more(&publisher);
        assert_eq!(grove.engine_pid(), engine);
        let published = publisher.stop();
        let reader = Reader::start(vec![at], "ORDERS");
        until_value(
            "the reader has consumed all acknowledged messages",
            || reader.missing(&published.acknowledged),
            |missing| *missing == 0,
        );
        reader.stop();
        assert_eq!(grove.stop(), Some(0));
        assert_eq!(grove.processes(), []);
        assert!(TcpStream::connect(at).is_err(), "the client port should be closed");
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn client_port_conflict_is_reported_until_the_port_is_free() {
    on_ipv6_host(|| {
        let (mut grove, _ports) = grove("server_only");
        grove.until_pass();
        assert_eq!(grove.stop(), Some(0));
        let other = std::net::TcpListener::bind(grove.client_address()).unwrap();
        grove.start();
        // The standby server, which starts before NimsForest, needs the same port.
        let check = grove.until_reason("engine:process", "engine_port_taken");
        assert!(check["output"].as_str().unwrap().contains("4222"), "{check:#}");
        drop(other);
        grove.until_pass();
        until("the client port accepts connections", || TcpStream::connect(grove.client_address()).ok());
        assert_eq!(grove.stop(), Some(0));
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn restart_command_fails_if_nimsforest_does_not_come_back() {
    on_ipv6_host(|| {
        let (mut grove, ports) = grove("server_only");
        grove.until_pass();
        let [monitor, cluster] = [&ports[0], &ports[1]].map(|port| port.number.to_string());
        let variables =
            [("STAND_IN_MONITOR", &*monitor), ("STAND_IN_CLUSTER", &*cluster), ("STAND_IN_FAULT", "exit:7")];
        program(&grove.path("forest"), &variables);
        let restart = || {
            let restarted = grove.run(&["restart", "--wait", "20s", "--json"]);
            let told: serde_json::Value = serde_json::from_slice(&restarted.stdout).unwrap();
            assert_eq!(restarted.status.code(), Some(1), "{told:#}");
            told["error"].clone()
        };
        // Retry, because under load NimsForest may not have started yet, so there is no exit code to report.
        let error = until_value("restart reports NimsForest's exit code", restart, |error| {
            error["message"].as_str().is_some_and(|words| words.contains("exit code 7"))
        });
        assert_eq!(error["reason"], "not_healthy");
        assert_eq!(grove.stop(), Some(0));
    });
}
