//! External clients during rotations and restarts, their count in the reports, and logins to the system account.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectError, ConnectOptions, Event};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value, wait_until};
use forest_tests::{command, http};
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::{interval, timeout};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;
use crate::common::status_page::OpenedStatusPage;

/// Interval between the messages of a steady publisher.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(5);

/// The forest `grove` with one external user.
struct ForestWithUser {
    runtime: Runtime,
    cli: LocalForestCliFixture,
    servers: Vec<SocketAddr>,
    seed: String,
    /// The clients' own copy of the CA file, which morpheus does not update.
    ca_file: PathBuf,
    /// The events of all clients, in order, each with the client's server.
    events: Arc<Mutex<Vec<(SocketAddr, Event)>>>,
}

impl ForestWithUser {
    fn plant(size: &str, user_flags: &[&str]) -> Self {
        let cli = LocalForestCliFixture::new();
        cli.run_ok(&["plant", "local", size, "--name", "grove"]);
        let added = cli.run_ok(&[&["user", "add", "grove", "app"], user_flags].concat())["details"].take();
        let seed = fs::read_to_string(added["key_file"].as_str().unwrap()).unwrap().trim().to_owned();
        let ca_file = cli.state.path().join("client-ca.pem");
        fs::copy(added["ca_file"].as_str().unwrap(), &ca_file).unwrap();
        let servers = cli.addresses("grove", 4224);
        Self { runtime: Runtime::new().unwrap(), cli, servers, seed, ca_file, events: Arc::default() }
    }

    fn connect_with(&self, options: ConnectOptions, server: SocketAddr) -> Result<Client, ConnectError> {
        let events = Arc::clone(&self.events);
        let options = options.add_root_certificates(self.ca_file.clone()).event_callback(move |event| {
            events.lock().unwrap().push((server, event));
            async {}
        });
        self.runtime.block_on(options.connect(format!("tls://{server}")))
    }

    fn connect(&self, server: SocketAddr) -> Result<Client, ConnectError> {
        self.connect_with(ConnectOptions::with_nkey(self.seed.clone()), server)
    }

    fn connect_to_each_node(&self) -> Vec<Client> {
        self.servers
            .iter()
            .map(|server| wait_until("a client connects", || self.connect(*server).ok()))
            .collect()
    }

    fn events(&self) -> Vec<(SocketAddr, Event)> {
        self.events.lock().unwrap().clone()
    }

    fn create_stream(&self) {
        let config = stream::Config {
            name: "orders".to_owned(),
            num_replicas: self.servers.len(),
            ..stream::Config::default()
        };
        BlockingJetStreamTestClient::connect(&self.cli.addresses("grove", 4222)).run(|js| async move {
            create_stream_with_retry(&js, config).await;
        });
    }

    /// Runs morpheus while a client on each node publishes to the stream and sends requests to the client on the next
    /// node. Asserts that nothing fails, although no client retries.
    fn run_under_load(&self, args: &[&str]) -> Value {
        let clients = self.connect_to_each_node();
        let is_done = Arc::new(AtomicBool::new(false));
        let mut publishers = Vec::new();
        for (client, responder) in clients.iter().zip(clients.iter().cycle().skip(1)) {
            let subject = responder.new_inbox();
            self.runtime.spawn(respond(responder.clone(), subject.clone()));
            wait_until("the client reaches the stream and its responder", || {
                self.runtime.block_on(publish_and_request(client, &subject)).ok()
            });
            publishers.push(self.runtime.spawn(publish_steadily(
                client.clone(),
                subject,
                Arc::clone(&is_done),
            )));
        }
        let output = self.cli.run_ok(args);
        is_done.store(true, Ordering::Relaxed);
        for (publisher, client) in publishers.into_iter().zip(clients) {
            let count = self.runtime.block_on(publisher).unwrap().expect("no publish should fail");
            println!("{args:?}: {count} publishes and requests succeeded");
            assert!(count > 0);
            assert_eq!(client.statistics().connects.load(Ordering::Relaxed), 1, "a client had to reconnect");
        }
        output
    }
}

async fn respond(client: Client, subject: String) {
    let mut requests = client.subscribe(subject).await.unwrap();
    while let Some(request) = requests.next().await {
        client.publish(request.reply.unwrap(), "".into()).await.unwrap();
    }
}

async fn publish_and_request(client: &Client, subject: &str) -> Result<(), async_nats::Error> {
    jetstream::new(client.clone()).publish("orders", "x".into()).await?.await?;
    client.request(subject.to_owned(), "".into()).await?;
    Ok(())
}

async fn publish_steadily(
    client: Client,
    subject: String,
    is_done: Arc<AtomicBool>,
) -> Result<u64, async_nats::Error> {
    let mut ticks = interval(PUBLISH_INTERVAL);
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        ticks.tick().await;
        publish_and_request(&client, &subject).await?;
        count += 1;
    }
    Ok(count)
}

#[test]
#[ignore = "slow: make test-slow"]
fn external_clients_are_counted_and_outlast_a_switch_of_the_ca() {
    let forest = ForestWithUser::plant("small", &["--unrestricted"]);
    reports_count_local_and_external_clients_and_not_the_agents_connections(&forest);
    ca_is_switched_only_after_a_bundle_with_both_cas_was_published_and_the_switch_was_confirmed(&forest);
}

fn reports_count_local_and_external_clients_and_not_the_agents_connections(forest: &ForestWithUser) {
    let cli = &forest.cli;
    let agent = cli.addresses("grove", 8223)[0];
    let wait_for_text = |path: &str, text: &str| {
        wait_for_value(text, || http::get(agent, path).unwrap().body, |body| body.contains(text));
    };
    let wait_for_total = |total: u64| {
        let grow = || cli.run(&["grow", "grove", "--auto", "--max-nodes", "1"]).1;
        wait_for_value("grow counts the clients", grow, |report| {
            report["total_connections"] == total && report["nodes"][0]["connections"] == total
        });
    };
    wait_for_total(0);

    let external: Vec<_> = (0..21).map(|_| forest.connect(forest.servers[0]).unwrap()).collect();
    let _local = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));

    wait_for_total(22);
    wait_for_text("/metrics", "forest_agent_client_connections 22");
    wait_for_text("/metrics", "forest_agent_external_client_connections 21");
    wait_for_text("/", r#"id="client-count">22<"#);
    OpenedStatusPage::start(&mut cli.command(&["open", "grove"])).wait_for(&[
        "22 connections",
        r#""User">app<"#,
        ">no login<",
    ]);
    let status = || {
        String::from_utf8(command::run_with_timeout(&mut cli.raw_command(&["status", "grove"])).stdout)
            .unwrap()
    };
    wait_for_value("status counts the clients", status, |text| {
        text.contains("connections: 22 (21 external)")
    });
    drop(external);
    wait_for_total(1);
}

fn ca_is_switched_only_after_a_bundle_with_both_cas_was_published_and_the_switch_was_confirmed(
    forest: &ForestWithUser,
) {
    let cli = &forest.cli;
    let server = forest.servers[0];
    forest.create_stream();
    let old_ca = fs::read_to_string(&forest.ca_file).unwrap();
    let switch = ["auth", "rotate", "grove", "--switch-ca"];
    assert_eq!(cli.run(&switch).0, Some(2), "no CA is prepared yet");

    let prepared = cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    assert_matches_schema("change", &prepared);
    assert_eq!(prepared["details"]["switch_pending"], true);
    let read_published = || fs::read_to_string(prepared["details"]["ca_file"].as_str().unwrap()).unwrap();
    let discarded_bundle = read_published();
    cli.run_ok(&["auth", "rotate", "grove", "--ca", "--discard-prepared"]);
    let bundle = read_published();
    assert_ne!(bundle, discarded_bundle);

    // Neither a repetition nor an unconfirmed switch changes the CA or the bundle.
    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    let unconfirmed = command::run_with_timeout(&mut cli.raw_command(&switch));
    assert_eq!(unconfirmed.status.code(), Some(2), "{unconfirmed:?}");
    assert!(String::from_utf8_lossy(&unconfirmed.stderr).contains("--yes"), "{unconfirmed:?}");
    assert_eq!(read_published(), bundle);
    forest.connect(server).expect("the old CA should still work");

    fs::write(&forest.ca_file, &bundle).unwrap();
    assert_eq!(forest.run_under_load(&switch)["details"]["switch_pending"], false);
    forest.connect(server).expect("the bundle should work after the switch");
    assert_eq!(format!("{old_ca}{}", read_published()), bundle);
    fs::write(&forest.ca_file, old_ca).unwrap();
    assert!(forest.connect(server).is_err(), "the server should have a certificate from the new CA");
}

#[test]
#[ignore = "slow: make test-slow"]
fn ingress_servers_that_must_restart_are_drained_one_at_a_time() {
    let forest = ForestWithUser::plant("medium", &["--unrestricted"]);
    let _clients = forest.connect_to_each_node();

    // A reload cannot add a listener.
    let spec = forest.cli.state.path().join("grove.yaml");
    let text = "{name: grove, provider: local, nodes: 3, clients: {websocket: true}, users: {app: {unrestricted: true}}}";
    fs::write(&spec, text).unwrap();
    forest.cli.run_ok(&["apply", "-f", spec.to_str().unwrap()]);

    let restart_events = || {
        let mut events = forest.events();
        events.retain(|(_, event)| matches!(event, Event::LameDuckMode | Event::Disconnected));
        events
    };
    let expected: Vec<_> = forest
        .servers
        .iter()
        .flat_map(|server| [(*server, Event::LameDuckMode), (*server, Event::Disconnected)])
        .collect();
    let events =
        wait_for_value("all servers have restarted", restart_events, |events| events.len() >= expected.len());
    assert_eq!(events, expected);
}

/// Sends a request to all servers, and returns the names of the first `count` that respond.
async fn responding_servers(client: &Client, subject: String, count: usize) -> BTreeSet<String> {
    let inbox = client.new_inbox();
    let responses = client.subscribe(inbox.clone()).await.unwrap();
    client.publish_with_reply(subject.clone(), inbox, "{}".into()).await.unwrap();
    let names = responses.take(count).map(|message| {
        let response: Value = serde_json::from_slice(&message.payload).unwrap();
        assert_eq!(response["error"], Value::Null, "{subject}");
        response["server"]["name"].as_str().unwrap().to_owned()
    });
    timeout(WAIT_TIMEOUT, names.collect()).await.expect(&subject)
}

#[test]
#[ignore = "slow: make test-slow"]
fn system_user_gets_reports_from_all_servers_and_may_not_administer_them() {
    let forest = ForestWithUser::plant("small", &["--system"]);
    let cli = &forest.cli;
    let server = forest.servers[0];
    assert!(forest.connect_with(ConnectOptions::new(), server).is_err(), "an anonymous client was admitted");
    let client = forest.connect(server).unwrap();
    let servers = BTreeSet::from(["grove-node-1", "i-grove-node-1", "w-grove-node-1-1"].map(str::to_owned));
    for name in &servers {
        let filter = json!({"server_name": name, "exact_match": true}).to_string();
        wait_until("the server has a route to the ingress server", || {
            forest.runtime.block_on(client.request("$SYS.REQ.SERVER.PING", filter.clone().into())).ok()
        });
    }
    // The login survives the reload for another user.
    cli.run_ok(&["user", "add", "grove", "shop", "--unrestricted"]);

    // These are the requests of `nats server list` and of the subcommands of `nats server report`.
    let endpoints =
        ["", ".CONNZ", ".JSZ", ".VARZ", ".HEALTHZ", ".ROUTEZ", ".GATEWAYZ", ".LEAFZ", ".ACCOUNTZ"];
    for subject in endpoints.map(|endpoint| format!("$SYS.REQ.SERVER.PING{endpoint}")) {
        assert_eq!(forest.runtime.block_on(responding_servers(&client, subject, servers.len())), servers);
    }
    let reload = format!("$SYS.REQ.SERVER.{}.RELOAD", client.server_info().server_id);
    for subject in [reload.as_str(), "$JS.API.SERVER.REMOVE", "$JS.API.ACCOUNT.PURGE.$G", "orders"] {
        forest.runtime.block_on(client.publish(subject.to_owned(), "".into())).unwrap();
        let violation = format!("permissions violation for publish to \"{subject}\"").to_lowercase();
        wait_for_value(
            "the server refuses the message",
            || forest.events(),
            |events| events.iter().any(|(_, event)| event.to_string().to_lowercase().contains(&violation)),
        );
    }

    assert_eq!(cli.run(&["user", "add", "grove", "app", "--unrestricted"]).0, Some(2));
    assert_eq!(cli.run(&["user", "add", "grove", "shop", "--system"]).0, Some(2));
    assert_eq!(cli.run_ok(&["user", "add", "grove", "app"])["details"]["permissions"]["system"], true);
    cli.run_ok(&["user", "remove", "grove", "app"]);
    wait_until("the removed user is disconnected", || {
        forest.events().contains(&(server, Event::Disconnected)).then_some(())
    });
    assert!(forest.connect(server).is_err());
}
