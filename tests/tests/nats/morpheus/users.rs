//! External clients: authentication, permissions and revocation.

use std::fs;
use std::future;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectOptions, Message, Subscriber};
use forest_basics::wait::Poller;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::process::signal;
use forest_tests::wait::wait_until;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};
use crate::common::schema;

const WAIT_TIMEOUT: Duration = forest_tests::wait::WAIT_TIMEOUT;

/// A context file of the `nats` CLI.
struct NatsCliContextFile(Value);

impl NatsCliContextFile {
    fn load(cli: &LocalForestCliFixture, name: &str) -> Self {
        let path = cli.state.path().join("config/nats/context").join(format!("{name}.json"));
        Self(serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
    }

    fn text(&self, key: &str) -> &str {
        self.0[key].as_str().unwrap()
    }

    /// Connects to NATS with this `nats` CLI context. The user's NKey is sent only if `use_key` is true.
    async fn connect(&self, use_key: bool) -> Result<Client, async_nats::ConnectError> {
        let options = match use_key {
            true => {
                ConnectOptions::with_nkey(fs::read_to_string(self.text("nkey")).unwrap().trim().to_owned())
            }
            false => ConnectOptions::new(),
        };
        let options = options.custom_inbox_prefix(self.text("inbox_prefix"));
        let options = options.add_root_certificates(self.text("ca").into()).require_tls(true);
        let servers: Vec<async_nats::ServerAddr> =
            self.text("url").split(',').map(|url| url.parse().unwrap()).collect();
        options
            .max_reconnects(None)
            .reconnect_delay_callback(|_| Duration::from_millis(100))
            .connect(servers)
            .await
    }
}

fn ingress_pids(cli: &LocalForestCliFixture) -> Vec<u32> {
    let all = cli.processes().into_iter().filter(|(_, command)| command.contains("ingress.conf"));
    all.map(|(pid, _)| pid).collect()
}

/// Publishes until the stream acknowledges the message.
async fn publish(client: &Client, subject: &'static str) {
    let js = jetstream::new(client.clone());
    let publish = async {
        while match js.publish(subject, "x".into()).await {
            Ok(acknowledged) => acknowledged.await.is_err(),
            Err(_) => true,
        } {}
    };
    timeout(WAIT_TIMEOUT, publish).await.expect("the publish should be acknowledged in time");
}

/// Plants the one-node forest `grove`.
fn one_node_forest() -> LocalForestCliFixture {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    cli
}

/// Runs `morpheus user add` with `flags` and returns its JSON output.
fn add_user(cli: &LocalForestCliFixture, name: &str, flags: &[&str]) -> Value {
    let added = cli.run_ok(&[&["user", "add", "grove", name], flags].concat())["details"].take();
    schema::assert_matches_schema("user-add", &added);
    added
}

async fn connect_as(cli: &LocalForestCliFixture, name: &str) -> Client {
    NatsCliContextFile::load(cli, &format!("grove.{name}")).connect(true).await.unwrap()
}

async fn next_message(subscriber: &mut Subscriber) -> Message {
    timeout(WAIT_TIMEOUT, subscriber.next()).await.expect("a message should arrive in time").unwrap()
}

/// Sends a request on `work` with the subject `reply`, lets `worker` respond, and returns whether the response arrived.
///
/// `requester` must be unrestricted. `worker` must be allowed to subscribe to `work` and to publish to `done`. Both must be
/// connected to the same server.
async fn reply_is_delivered(requester: &Client, worker: &Client, reply: &'static str) -> bool {
    let mut observed = requester.subscribe(">").await.unwrap();
    // `flush` does not wait for the server. A message that comes back proves that the subscription is active.
    requester.publish("ready", "".into()).await.unwrap();
    while next_message(&mut observed).await.subject.as_str() != "ready" {}
    let mut requests = worker.subscribe("work").await.unwrap();
    worker.publish("done", "".into()).await.unwrap();
    while next_message(&mut observed).await.subject.as_str() != "done" {}

    requester.publish_with_reply("work", reply, "".into()).await.unwrap();
    let request = next_message(&mut requests).await;
    worker.publish(request.reply.unwrap(), "response".into()).await.unwrap();
    // The server preserves the order of one client's messages, so a response that was allowed arrives before `done`.
    worker.publish("done", "".into()).await.unwrap();
    loop {
        match next_message(&mut observed).await.subject.as_str() {
            "done" => return false,
            subject if subject == reply => return true,
            _ => {}
        }
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn restricted_nats_user_can_reply_only_to_inboxes_allowed_by_the_respond_flag() {
    let cli = one_node_forest();
    add_user(&cli, "app", &["--unrestricted"]);
    add_user(&cli, "worker", &["--subscribe", "work", "--publish", "done"]);
    Runtime::new().unwrap().block_on(async {
        let app = connect_as(&cli, "app").await;
        let worker = connect_as(&cli, "worker").await;
        assert!(!reply_is_delivered(&app, &worker, "canary").await);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX.1").await);

        add_user(&cli, "worker", &["--respond"]);
        assert!(reply_is_delivered(&app, &worker, "_INBOX.1").await);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);
        assert!(!reply_is_delivered(&app, &worker, "canary").await);

        add_user(&cli, "worker", &["--respond=_INBOX_shop"]);
        assert!(reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);

        add_user(&cli, "worker", &["--no-respond"]);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);
    });
}

/// Publishes to `news` and `hello` as `limited`, and returns the first of these subjects that `client` receives.
#[expect(clippy::disallowed_methods, reason = "the delay limits the message rate")]
async fn first_delivered_subject(client: &Client, limited: &Client) -> String {
    // The wildcard also matches server advisories and replies to other clients.
    let is_test_subject =
        |message: &Message| future::ready(["news", "hello"].contains(&message.subject.as_str()));
    let mut messages = client.subscribe(">").await.unwrap().filter(is_test_subject);
    client.flush().await.unwrap();
    // Publish repeatedly, because interest takes a moment to reach the other servers.
    let publisher = async {
        loop {
            for subject in ["news", "hello"] {
                limited.publish(subject, "x".into()).await.unwrap();
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let message = tokio::select! {
        () = publisher => unreachable!("the publish loop never returns"),
        message = timeout(WAIT_TIMEOUT, messages.next()) => message.unwrap().unwrap(),
    };
    message.subject.to_string()
}

#[test]
#[ignore = "slow: make test-slow"]
fn external_clients_need_their_key_and_are_limited_to_their_permissions() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    let engines = cli.engine_pids();
    assert_eq!(ingress_pids(&cli), [0; 0]);
    let local = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    local.run(|js| async move {
        let name = "orders".to_owned();
        let subjects = vec!["orders.>".to_owned()];
        let config = stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() };
        create_stream_with_retry(&js, config).await;
    });

    schema::assert_matches_schema(
        "user-add",
        &cli.run_ok(&["user", "add", "grove", "app", "--unrestricted"])["details"],
    );
    cli.run_ok(&["user", "add", "grove", "shop", "--publish", "orders.>", "--publish", "hello"]);
    let listed = cli.run_ok(&["user", "list", "grove"]);
    schema::assert_matches_schema("user-list", &listed);
    assert_eq!(listed["users"][1]["permissions"]["publish"][0], "orders.>", "{listed:#}");
    assert_eq!(ingress_pids(&cli).len(), 3);
    cli.assert_engines_not_restarted(&engines);

    let app = NatsCliContextFile::load(&cli, "grove.app");
    let shop = NatsCliContextFile::load(&cli, "grove.shop");
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        assert!(app.connect(false).await.is_err(), "connecting without a key should fail");
        let client = app.connect(true).await.unwrap();
        let limited = shop.connect(true).await.unwrap();
        publish(&client, "orders.new").await;
        publish(&limited, "orders.new").await;
        assert_eq!(
            first_delivered_subject(&client, &limited).await,
            "hello",
            "a publish to a forbidden subject should not be delivered"
        );
        // The limited user cannot receive other users' replies either.
        let mut foreign_inboxes = limited.subscribe("_INBOX.>").await.unwrap();
        limited.flush().await.unwrap();
        client.publish("_INBOX.of.app", "x".into()).await.unwrap();
        client.flush().await.unwrap();
        assert!(timeout(Duration::from_millis(300), foreign_inboxes.next()).await.is_err());

        // When its ingress server is killed, the client reconnects to another one until it is back.
        for pid in ingress_pids(&cli) {
            signal(pid, Signal::KILL);
            publish(&client, "orders.new").await;
        }
        wait_until("all three ingress servers are running again", || {
            (ingress_pids(&cli).len() == 3).then_some(())
        });

        // An agent restart does not restart the ingress server.
        let before = ingress_pids(&cli);
        let kill_agents = || {
            let agents = cli.processes().into_iter().filter(|(_, command)| command.contains("agent.yaml"));
            agents.for_each(|(pid, _)| signal(pid, Signal::KILL));
        };
        kill_agents();
        // Without a reachable agent the ingress addresses are unknown, so the existing context file is kept.
        let context_before = shop.0.clone();
        let add_args = ["user", "add", "grove", "shop", "--publish", "orders.>", "--publish", "hello"];
        let (code, failed) = cli.run(&add_args);
        assert_eq!((code, &failed["error"]["reason"]), (Some(1), &"agent_unreachable".into()), "{failed:#}");
        assert_eq!(NatsCliContextFile::load(&cli, "grove.shop").0, context_before);
        cli.run_ok(&["node", "repair", "grove"]);
        cli.wait_until_healthy("grove", 3);
        assert_eq!(ingress_pids(&cli), before);
        // `user remove` fails if no agent can disconnect the user.
        kill_agents();
        let (code, remove_result) = cli.run(&["user", "remove", "grove", "shop"]);
        assert!(code.is_some_and(|code| code > 0), "{remove_result:#}");
        cli.run_ok(&["node", "repair", "grove"]);
        cli.run_ok(&["user", "add", "grove", "shop", "--publish", "orders.>"]);
        let limited = shop.connect(true).await.unwrap();

        schema::assert_matches_schema("change", &cli.run_ok(&["user", "remove", "grove", "app"]));
        assert!(!Path::new(app.text("nkey")).exists());
        let is_closed = || async { client.connection_state() != async_nats::connection::State::Connected };
        let poller = Poller::new(WAIT_TIMEOUT, Duration::from_millis(50));
        assert!(poller.until_true(is_closed).await, "the revoked user should be disconnected");
        publish(&limited, "orders.new").await;
    });
    cli.run_ok(&["user", "remove", "grove", "shop"]);
    wait_until("all ingress servers have stopped", || ingress_pids(&cli).is_empty().then_some(()));
    cli.assert_engines_not_restarted(&engines);
    cli.run_ok(&["teardown", "grove"]);
}
