//! Failover, permissions and certificates, as real clients experience them.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use async_nats::jetstream::stream;
use forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::wait::wait_for_value;
use forest_tests::{http, nats, signed};
use futures::StreamExt as _;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::programs::{PrintedLogin, RunningClient};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

const ALL_PROTOCOLS: &str = "websocket: true, mqtt: true, leafnodes: true";
/// The lines with which the mosquitto clients log an acknowledged publish and a granted subscription with QoS 1.
const PUBLISHED: &str = "received PUBACK";
const SUBSCRIBED: &str = "Subscribed (mid: 1): 1";

/// Applies a spec for the forest `grove` that has these keys in its `clients` section.
#[track_caller]
fn apply(cli: &LocalForestCliFixture, nodes: u8, clients: &str) -> Value {
    let (code, output) = try_apply(cli, nodes, clients);
    assert_eq!(code, Some(0), "{output:#}");
    output
}

fn try_apply(cli: &LocalForestCliFixture, nodes: u8, clients: &str) -> (Option<i32>, Value) {
    let spec = format!(
        "name: grove\nprovider: local\nnodes: {nodes}\nengine: {{ binary: {} }}\nclients: {{ {clients} }}\n\
         users:\n  app: {{ unrestricted: true }}\n  \
         sensor: {{ publish: ['sensors.>', orders.sensor], subscribe: ['sensors.>'] }}\n",
        cli.engine.display()
    );
    let path = cli.state.path().join("grove.yaml");
    fs::write(&path, spec).unwrap();
    cli.run(&["apply", "-f", path.to_str().unwrap(), "--timeout", "5m"])
}

fn create_orders_stream(client: &BlockingJetStreamTestClient, num_replicas: usize) {
    let subjects = vec!["orders.>".to_owned()];
    let config = stream::Config { name: "ORDERS".into(), subjects, num_replicas, ..<_>::default() };
    client.run(async |jetstream| drop(create_stream_with_retry(&jetstream, config).await));
}

/// Waits until `stream` has a message, and returns the subject of its first one.
fn first_subject(client: &BlockingJetStreamTestClient, stream: &str) -> String {
    let read = || {
        client.run(async |jetstream| {
            let message = get_stream_with_retry(&jetstream, stream).await.get_raw_message(1).await;
            message.map(|message| message.subject.to_string())
        })
    };
    wait_for_value("the stream has a message", read, Result::is_ok).unwrap()
}

/// Waits until each of three nodes has a replica of MQTT's five streams, and of `feeds` feeds of retained messages.
fn wait_for_replicated_mqtt_state(cli: &LocalForestCliFixture, feeds: usize) {
    for monitor in cli.addresses("grove", 8222) {
        let count = || {
            let jsz = http::get(monitor, "/jsz?consumers=true").ok()?.json();
            let account =
                jsz["account_details"].as_array()?.iter().find(|account| account["name"] == "default")?;
            let streams = account["stream_detail"].as_array()?;
            let consumers =
                streams.iter().filter_map(|stream| stream["consumer_detail"].as_array()).flatten();
            let is_replicated = |object: &&Value| {
                object["name"].as_str().is_some_and(|name| name.starts_with("$MQTT_"))
                    && object["cluster"]["leader"].is_string()
                    && object["cluster"]["replicas"].as_array().is_some_and(|others| others.len() >= 2)
            };
            Some((streams.iter().filter(is_replicated).count(), consumers.filter(is_replicated).count()))
        };
        wait_for_value("the state of MQTT is replicated", count, |counts| *counts == Some((5, feeds)));
    }
}

/// Waits until MQTT's streams and consumers have finished scaling. Until then, they list peers that cannot take over.
fn wait_for_current_mqtt_replicas(cli: &LocalForestCliFixture) {
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let is_settled = |object: &Value| {
        let cluster = &object["cluster"];
        cluster["desired"].is_null() && (0..2).all(|index| cluster["replicas"][index]["current"] == true)
    };
    for (request, key) in [
        ("STREAM.LIST", "streams"),
        ("CONSUMER.LIST.$MQTT_msgs", "consumers"),
        ("CONSUMER.LIST.$MQTT_rmsgs", "consumers"),
    ] {
        wait_for_value(
            "all replicas are current",
            || client.request(request, &json!({})),
            |list| {
                list["missing"].is_null()
                    && list[key]
                        .as_array()
                        .is_some_and(|objects| !objects.is_empty() && objects.iter().all(is_settled))
            },
        );
    }
}

/// Publishes a retained message through the second node until a later subscriber gets it from the third.
fn assert_message_is_retained(publisher: &PrintedLogin, subscriber: &PrintedLogin, topic: &str) {
    let exchange = || {
        publisher.run_mosquitto(1, &format!("mosquitto_pub -q 1 -r -t {topic} -m kept"));
        subscriber.run_mosquitto(2, &format!("mosquitto_sub -t {topic} -C 1 -W 5"))
    };
    wait_for_value("the retained message arrives", exchange, |output| output == "kept\n");
}

/// Starts the Node.js client over TLS and over WebSocket, and nats-py, and waits until each has stored a message.
fn start_publishers(app: &PrintedLogin) -> [RunningClient; 3] {
    let publishers = [
        app.start_node_js(app.text("servers"), "orders.tls"),
        app.start_node_js(app.text("websocket_servers"), "orders.websocket"),
        app.start_python("orders.python"),
    ];
    for publisher in &publishers {
        publisher.wait_for_output(&["stored through i-grove-node-1"]);
    }
    publishers
}

/// Forwards `port` of the address `public` to `private` until the tests end, as 1:1 NAT does. The first
/// `closed_count` connections are closed instead.
fn forward(public: &str, private: SocketAddr, port: u16, closed_count: usize) {
    let listener = TcpListener::bind((public, port)).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten().skip(closed_count) {
            let Ok(server) = TcpStream::connect((private.ip(), port)) else { continue };
            let upstream = (client.try_clone().unwrap(), server.try_clone().unwrap());
            for (mut from, mut to) in [upstream, (server, client)] {
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_client_continues_after_a_grown_forest_loses_its_first_node() {
    let cli = LocalForestCliFixture::new();
    // The state of MQTT begins with one replica, so it survives only if the growth replicates it.
    apply(&cli, 1, ALL_PROTOCOLS);
    let sensor = PrintedLogin::of(&cli, "sensor");
    let session = "mosquitto_sub -c -i display -q 1 -t sensors/valve";
    sensor.expect_mosquitto(0, &format!("{session} -d -E"), SUBSCRIBED);
    sensor.expect_mosquitto(0, "mosquitto_pub -d -q 1 -t sensors/valve -m open", PUBLISHED);

    apply(&cli, 3, ALL_PROTOCOLS);
    cli.wait_until_healthy("grove", 3);
    let sessions = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
        .request("STREAM.INFO.$MQTT_sess", &json!({}));
    assert_eq!(sessions["config"]["num_replicas"], 3, "the forest is healthy only with replicated sessions");
    let app = PrintedLogin::of(&cli, "app");
    let sensor = PrintedLogin::of(&cli, "sensor");
    let leaf = app.start_leaf(|config| config.replace("urls:", "no_randomize: true\nurls:"));
    let leaf_client = BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]);
    create_orders_stream(&leaf_client, 3);
    let publishers = start_publishers(&app);
    assert_message_is_retained(&sensor, &sensor, "sensors/before");
    let subscriber = sensor.start_mosquitto(2, "mosquitto_sub -v -t sensors/#");
    subscriber.wait_for_output(&["sensors/before kept"]);
    wait_for_replicated_mqtt_state(&cli, 3);
    wait_for_current_mqtt_replicas(&cli);
    cli.wait_until_healthy("grove", 3);

    kill_matching(&cli, "grove-node-1");

    for publisher in &publishers {
        publisher.wait_for_output(&["stored through i-grove-node-2", "stored through i-grove-node-3"]);
    }
    leaf.wait_for_output(&["Leafnode connection closed"]);
    leaf_client.run(async |jetstream| publish_with_retry(&jetstream, "orders.leaf", "hello").await);
    sensor.expect_mosquitto(1, &format!("{session} -C 1 -W 10"), "open\n");
    assert_message_is_retained(&sensor, &sensor, "sensors/after");
    subscriber.wait_for_output(&["sensors/after kept"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn mqtt_clients_and_leaf_nodes_work_within_their_permissions_without_an_engine_restart() {
    let cli = LocalForestCliFixture::new();
    apply(&cli, 1, "");
    let engines = cli.engine_pids();
    apply(&cli, 1, ALL_PROTOCOLS);
    create_orders_stream(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), 1);

    permissions_and_the_removal_of_a_user_apply_to_mqtt_clients_and_leaf_nodes(&cli);
    leaf_node_with_its_own_jetstream_mirrors_a_stream_of_the_forest(&cli);
    port_that_another_program_takes_disables_only_its_own_protocol_until_it_is_free(&cli);

    cli.assert_engines_not_restarted(&engines);
}

fn permissions_and_the_removal_of_a_user_apply_to_mqtt_clients_and_leaf_nodes(cli: &LocalForestCliFixture) {
    let sensor = PrintedLogin::of(cli, "sensor");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));

    sensor.expect_mosquitto(0, "mosquitto_sub -t orders/# -W 5", "denied");
    sensor.expect_mosquitto(0, "mosquitto_pub -P wrong -t sensors/a -m x", "not authorised");
    sensor.expect_mosquitto(0, "mosquitto_pub -d -t orders/forbidden -m x", "sending PUBLISH");
    let leaf = sensor.start_leaf(|config| config);
    let leaf_client = BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]);
    let publish_both = || {
        for subject in ["orders.forbidden", "orders.sensor"] {
            leaf_client.run(async |jetstream| jetstream.client().publish(subject, "x".into()).await.unwrap());
        }
        client.run(async |jetstream| {
            get_stream_with_retry(&jetstream, "ORDERS").await.cached_info().state.messages
        })
    };
    wait_for_value("the leaf node forwards a message", publish_both, |count| *count > 0);
    assert_eq!(first_subject(&client, "ORDERS"), "orders.sensor");

    let subscriber = sensor.start_mosquitto(0, "mosquitto_sub -d -q 1 -t sensors/a");
    subscriber.wait_for_output(&[SUBSCRIBED]);
    cli.run_ok(&["user", "remove", "grove", "sensor"]);
    leaf.wait_for_output(&["Authorization Violation"]);
    subscriber.wait_for_output(&["not authorised"]);
    for key in ["mqtt_password_file", "leaf_config_file"] {
        assert!(!fs::exists(sensor.text(key)).unwrap(), "{key}");
    }
}

fn leaf_node_with_its_own_jetstream_mirrors_a_stream_of_the_forest(cli: &LocalForestCliFixture) {
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.run(async |jetstream| publish_with_retry(&jetstream, "orders.new", "hello").await);
    let store =
        format!("jetstream {{ domain: edge, store_dir: {} }} #", json!(cli.state.path().join("edge")));
    // The new user makes the ingress server reload, which must keep its subject mappings.
    cli.run_ok(&["user", "add", "grove", "edge", "--unrestricted"]);
    let leaf = PrintedLogin::of(cli, "edge").start_leaf(|config| config.replace("default_js_domain", &store));
    let leaf_client = BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]);

    let domain = stream::External { api_prefix: "$JS.grove.API".into(), delivery_prefix: None };
    let origin = stream::Source { name: "ORDERS".into(), external: Some(domain), ..<_>::default() };
    let config = stream::Config { name: "COPY".into(), mirror: Some(origin), ..<_>::default() };
    leaf_client.run(async |jetstream| drop(create_stream_with_retry(&jetstream, config).await));

    assert_eq!(first_subject(&leaf_client, "COPY"), first_subject(&client, "ORDERS"));
}

fn port_that_another_program_takes_disables_only_its_own_protocol_until_it_is_free(
    cli: &LocalForestCliFixture,
) {
    let app = PrintedLogin::of(cli, "app");
    let mqtt_address = cli.addresses("grove", 8883)[0];
    let take_port = || {
        kill_matching(cli, "ingress.conf");
        TcpListener::bind(mqtt_address)
    };
    let other_program = wait_for_value("the test has the port", take_port, Result::is_ok);

    let status = || cli.run(&["status", "grove"]).1.to_string();
    wait_for_value("the node reports the port", status, |status| status.contains("port 8883"));
    start_publishers(&app);

    drop(other_program);
    app.expect_mosquitto(0, "mosquitto_pub -d -q 1 -t orders/mqtt -m x", PUBLISHED);
}

#[test]
#[ignore = "slow: make test-slow"]
fn clients_connect_through_nat_with_the_certificate_of_the_forest_and_then_with_a_supplied_one() {
    let cli = LocalForestCliFixture::new();
    let public = format!("127.0.{}.{}", rand::random_range(2..=254), rand::random_range(2..=254));
    let clients = format!("{ALL_PROTOCOLS}, hostnames: [{public}]");
    apply(&cli, 1, &clients);
    let (code, unreachable) = cli.run(&["user", "add", "grove", "app"]);
    assert_eq!((code, &unreachable["details"]["tested_servers"]), (Some(1), &json!([])), "{unreachable}");
    cli.run_ok(&["user", "add", "grove", "app", "--no-test"]);
    let private = cli.addresses("grove", 4222)[0];
    // The first connection only tests the port. The second is a login, which ends as it would in a reload.
    forward(&public, private, 4224, 2);
    let warnings = cli.run_ok(&["user", "add", "grove", "app"])["details"]["warnings"].to_string();
    assert!(warnings.contains(":8883"), "{warnings}");
    for port in [7422, 8443, 8883] {
        forward(&public, private, port, 0);
    }
    let assert_clients_connect = || {
        let app = PrintedLogin::of(&cli, "app");
        assert_eq!(app.text("servers"), format!("tls://{public}:4224"));
        let leaf = app.start_leaf(|config| config);
        create_orders_stream(&BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]), 1);
        start_publishers(&app);
        app.expect_mosquitto(0, "mosquitto_pub -d -q 1 -t orders/mqtt -m x", PUBLISHED);
        app
    };
    assert_clients_connect();

    apply(&cli, 1, &format!("{ALL_PROTOCOLS}, hostnames: [{public}, nats.example.org]"));
    let ca_file = cli.state.path().join("config/morpheus/clients/grove/ca.pem");
    for (name, is_valid) in
        [("nats.example.org", true), ("grove.forest.internal", true), ("example.org", false)]
    {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-verify_return_error", "-verify_hostname", name, "-connect"]);
        openssl.arg(format!("{public}:8443")).arg("-CAfile").arg(&ca_file);
        assert_eq!(
            forest_tests::command::run_with_timeout(&mut openssl).status.success(),
            is_valid,
            "{name}"
        );
    }

    let mut company = signed::new_document("company");
    let key = signed::admit(&mut company, "localhost", &cli.state.path().join("company"));
    let name = "localhost".parse().unwrap();
    let (intermediate, ca) = company.intermediate_of(&name).unwrap();
    let file = |name: &str| cli.state.path().join(name);
    let write_certificate = |age, lifetime| {
        let issued = key
            .issue_server_certificate(&name, std::slice::from_ref(&public), Timestamp::now() - age, lifetime)
            .unwrap();
        fs::write(file("own.pem"), issued.certificate + intermediate + issued.key.expose()).unwrap();
    };
    fs::write(file("company.pem"), &ca.certificate).unwrap();
    write_certificate(DEFAULT_CERTIFICATE_TTL / 4, DEFAULT_CERTIFICATE_TTL / 3);
    let clients =
        format!("{clients}, certificate: {{ cert_file: own.pem, key_file: own.pem, ca_file: company.pem }}");
    apply(&cli, 1, &clients);
    assert_eq!(fs::read_to_string(assert_clients_connect().text("ca_file")).unwrap(), ca.certificate);

    let warns = || cli.run(&["status", "grove"]).1.to_string().contains("supplied_certificate_expiring");
    wait_for_value("the node warns about the expiry", warns, |warns| *warns);
    write_certificate(Duration::ZERO, DEFAULT_CERTIFICATE_TTL);
    assert_eq!(apply(&cli, 1, &clients)["result"], "applied");
    assert!(!warns());
    write_certificate(Duration::ZERO, DEFAULT_CERTIFICATE_TTL / 2);
    for outdated in [clients.as_str(), ALL_PROTOCOLS] {
        assert_eq!(try_apply(&cli, 1, outdated).1["result"], "refused");
    }
    fs::remove_file(file("own.pem")).unwrap();
    assert_eq!(apply(&cli, 1, &clients)["result"], "unchanged", "other machines do not need the files");
}

#[test]
#[ignore = "slow: make test-slow"]
fn six_day_certificate_from_openssl_req_is_accepted_without_a_warning_and_others_get_the_true_reason() {
    let cli = LocalForestCliFixture::new();
    apply(&cli, 1, "");
    let address = cli.addresses("grove", 4222)[0];
    let clients =
        format!("hostnames: [{}], certificate: {{ cert_file: own.pem, key_file: own.key }}", address.ip());
    let apply_generated = |options: &str| {
        let line = format!("req -x509 -noenc -days 6 -subj /CN=nats -keyout own.key -out own.pem {options}");
        let mut openssl = Command::new("openssl");
        let output = forest_tests::command::run_with_timeout(
            openssl.args(line.split(' ')).current_dir(cli.state.path()),
        );
        assert!(output.status.success(), "{output:?}");
        try_apply(&cli, 1, &clients).1["error"].to_string()
    };
    let name = format!("-addext subjectAltName=IP:{}", address.ip());
    assert!(apply_generated("-newkey rsa:2048").contains("-addext"));
    assert!(
        apply_generated(&format!("-newkey ec -pkeyopt ec_paramgen_curve:P-521 {name}")).contains("P-256")
    );

    assert_eq!(apply_generated(&format!("-newkey rsa:2048 {name}")), "null");

    cli.run_ok(&["status", "grove"]);
    cli.run_ok(&["doctor", "grove"]);
    create_orders_stream(&BlockingJetStreamTestClient::connect(&[address]), 1);
    PrintedLogin::of(&cli, "app").start_python("orders.python").wait_for_output(&["stored through"]);
}

/// Publishes `size` bytes as `sender` until `receiver` gets them.
fn assert_message_arrives(
    sender: &BlockingJetStreamTestClient,
    receiver: &BlockingJetStreamTestClient,
    size: usize,
) {
    let subject = format!("size.{size}");
    let mut messages =
        receiver.run(async |jetstream| jetstream.client().subscribe(subject.clone()).await.unwrap());
    let exchange = || {
        sender.run(async |jetstream| {
            jetstream.client().publish(subject.clone(), vec![0; size].into()).await.unwrap();
        });
        receiver.run(async |_| tokio::time::timeout(Duration::from_secs(1), messages.next()).await.is_ok())
    };
    wait_for_value("the message arrives", exchange, |has_arrived| *has_arrived);
}

#[test]
#[ignore = "slow: make test-slow"]
fn external_clients_reach_a_hub_and_a_leaf_node_receives_messages_of_the_largest_size() {
    let cli = LocalForestCliFixture::new();
    let hub_ip = format!("127.0.{}.{}", rand::random_range(2..=254), rand::random_range(2..=254));
    let hub_config = cli.state.path().join("hub.conf");
    fs::write(
        &hub_config,
        format!("listen: '{hub_ip}:4222', max_payload: 4MB, leafnodes {{ listen: '{hub_ip}:7422' }}"),
    )
    .unwrap();
    let _hub = RunningClient::start(Command::new(nats::server()).arg("-c").arg(hub_config));
    let spec = format!(
        "name: grove\nnodes: 3\nclients: {{ leafnodes: true }}\nusers: {{ app: {{ unrestricted: true }} }}\n\
         server: {{ max_payload: 4MB, leafnodes: {{ remotes: [{{ url: 'nats://{hub_ip}:7422' }}] }} }}"
    );
    cli.apply_expecting("applied", &spec, &[]);
    let hub = BlockingJetStreamTestClient::connect(&[format!("{hub_ip}:4222").parse().unwrap()]);
    let local = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let leaf = PrintedLogin::of(&cli, "app").start_leaf(|config| config);
    let leaf_client = BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]);

    for client in [&local, &cli.connect_as("app")] {
        assert_message_arrives(client, &hub, 1);
        assert_message_arrives(&hub, client, 2);
    }
    assert_message_arrives(&local, &leaf_client, 3_000_000);
}
