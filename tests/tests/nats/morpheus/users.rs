//! External clients: authentication, permissions and revocation.

use std::fs;
use std::future;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectOptions, Message, Subscriber};
use forest_tests::client::Client as Local;
use forest_tests::client::make;
use forest_tests::process::signal;
use forest_tests::wait::until;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::common::laptop::{Laptop, names};
use crate::common::schema;

const PATIENCE: Duration = forest_tests::wait::PATIENCE;

/// A context file of the `nats` CLI.
struct Context(Value);

impl Context {
    fn of(laptop: &Laptop, name: &str) -> Self {
        let path = laptop.state.path().join("config/nats/context").join(format!("{name}.json"));
        Self(serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
    }

    fn text(&self, key: &str) -> &str {
        self.0[key].as_str().unwrap()
    }

    /// Connects with this context. The user's NKey is sent only if `use_key` is true.
    async fn connect(&self, key: bool) -> Result<Client, async_nats::ConnectError> {
        let options = match key {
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

fn fronts(laptop: &Laptop) -> Vec<u32> {
    let all = laptop.processes().into_iter().filter(|(_, command)| command.contains("front.conf"));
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
    timeout(PATIENCE, publish).await.expect("the publish should be acknowledged in time");
}

/// Plants the one-node forest `grove`.
fn one_node_forest() -> Laptop {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    laptop
}

/// Runs `user add` with `flags` and returns its JSON output.
fn add_user(laptop: &Laptop, name: &str, flags: &[&str]) -> Value {
    let added = laptop.done(&[&["user", "add", "grove", name], flags].concat());
    schema::check("user-add", &added);
    added
}

async fn connect_as(laptop: &Laptop, name: &str) -> Client {
    Context::of(laptop, &format!("grove.{name}")).connect(true).await.unwrap()
}

async fn next_message(subscriber: &mut Subscriber) -> Message {
    timeout(PATIENCE, subscriber.next()).await.expect("a message should arrive in time").unwrap()
}

/// Sends a request on `work` with the subject `reply`, lets `worker` answer it, and returns whether the answer arrived.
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
    worker.publish(request.reply.unwrap(), "answer".into()).await.unwrap();
    // The server preserves the order of one client's messages, so an answer that was allowed arrives before `done`.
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
fn limited_user_can_reply_only_to_the_inboxes_granted_by_respond() {
    let laptop = one_node_forest();
    add_user(&laptop, "app", &[]);
    add_user(&laptop, "worker", &["--subscribe", "work", "--publish", "done"]);
    Runtime::new().unwrap().block_on(async {
        let app = connect_as(&laptop, "app").await;
        let worker = connect_as(&laptop, "worker").await;
        assert!(!reply_is_delivered(&app, &worker, "canary").await);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX.1").await);

        add_user(&laptop, "worker", &["--respond"]);
        assert!(reply_is_delivered(&app, &worker, "_INBOX.1").await);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);
        assert!(!reply_is_delivered(&app, &worker, "canary").await);

        add_user(&laptop, "worker", &["--respond=_INBOX_shop"]);
        assert!(reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);

        add_user(&laptop, "worker", &["--no-respond"]);
        assert!(!reply_is_delivered(&app, &worker, "_INBOX_shop.1").await);
    });
}

#[test]
#[ignore = "needs nats-server: make test"]
fn user_add_without_flags_keeps_the_key_and_the_permissions() {
    let laptop = one_node_forest();
    add_user(&laptop, "shop", &["--publish", "orders.>", "--respond"]);
    let before = laptop.done(&["user", "show", "grove", "shop"]);
    schema::check("user-show", &before);

    let added = add_user(&laptop, "shop", &[]);

    let expected =
        json!({"unrestricted": false, "publish": ["orders.>"], "subscribe": [], "respond": ["_INBOX"]});
    assert_eq!(added["permissions"], expected);
    assert_eq!(laptop.done(&["user", "show", "grove", "shop"]), before);
    assert_eq!(Context::of(&laptop, "grove.shop").text("inbox_prefix"), "_INBOX_shop");
}

/// Publishes to `news` and `hello` as `limited`, and returns the first of these subjects that `client` receives.
async fn heard_of(client: &Client, limited: &Client) -> String {
    // The wildcard also matches server advisories and replies to other clients.
    let is_said = |message: &Message| future::ready(["news", "hello"].contains(&message.subject.as_str()));
    let mut said = client.subscribe(">").await.unwrap().filter(is_said);
    client.flush().await.unwrap();
    // Publish repeatedly, because interest takes a moment to reach the other servers.
    let say = async {
        loop {
            for subject in ["news", "hello"] {
                limited.publish(subject, "x".into()).await.unwrap();
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let heard = tokio::select! {
        () = say => unreachable!("the publish loop never returns"),
        heard = timeout(PATIENCE, said.next()) => heard.unwrap().unwrap(),
    };
    heard.subject.to_string()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn external_clients_need_their_key_and_are_limited_to_their_permissions() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    let engines = laptop.engines();
    assert_eq!(fronts(&laptop), [0; 0]);
    let local = Local::connect(&laptop.addresses("grove", 4222));
    local.run(|js| async move {
        let (name, subjects) = ("orders".to_owned(), vec!["orders.>".to_owned()]);
        let config = stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() };
        make(&js, config).await;
    });

    schema::check("user-add", &laptop.done(&["user", "add", "grove", "app"]));
    laptop.done(&["user", "add", "grove", "shop", "--publish", "orders.>", "--publish", "hello"]);
    let listed = laptop.done(&["user", "list", "grove"]);
    schema::check("user-list", &listed);
    assert_eq!(listed["users"][1]["permissions"]["publish"][0], "orders.>", "{listed:#}");
    assert_eq!(fronts(&laptop).len(), 3);
    laptop.went_on(&engines);

    let (app, shop) = (Context::of(&laptop, "grove.app"), Context::of(&laptop, "grove.shop"));
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        assert!(app.connect(false).await.is_err(), "connecting without a key should fail");
        let (client, limited) = (app.connect(true).await.unwrap(), shop.connect(true).await.unwrap());
        publish(&client, "orders.new").await;
        publish(&limited, "orders.new").await;
        assert_eq!(heard_of(&client, &limited).await, "hello", "a publish to a forbidden subject should not be delivered");
        // The limited user cannot receive other users' replies either.
        let mut others = limited.subscribe("_INBOX.>").await.unwrap();
        limited.flush().await.unwrap();
        client.publish("_INBOX.of.app", "x".into()).await.unwrap();
        client.flush().await.unwrap();
        assert!(timeout(Duration::from_millis(300), others.next()).await.is_err());

        // When its ingress server is killed, the client reconnects to another one until it is back.
        for pid in fronts(&laptop) {
            signal(pid, Signal::KILL);
            publish(&client, "orders.new").await;
        }
        until("all three ingress servers are running again", || (fronts(&laptop).len() == 3).then_some(()));
        laptop.done(&["rotate-secrets", "grove"]);
        publish(&client, "orders.new").await;

        // An agent restart does not restart the ingress server.
        let before = fronts(&laptop);
        let kill_agents = || {
            let agents = laptop.processes().into_iter().filter(|(_, command)| command.contains("agent.yaml"));
            agents.for_each(|(pid, _)| signal(pid, Signal::KILL));
        };
        kill_agents();
        // Without a reachable agent the ingress addresses are unknown, so the existing context file is kept.
        let told = shop.0.clone();
        let again = ["user", "add", "grove", "shop", "--publish", "orders.>", "--publish", "hello"];
        let (code, failed) = laptop.run(&again);
        assert_eq!((code, &failed["error"]["reason"]), (Some(1), &"agent_unreachable".into()), "{failed:#}");
        assert_eq!(Context::of(&laptop, "grove.shop").0, told);
        laptop.done(&["grow", "grove", "--repair"]);
        laptop.well("grove", 3);
        assert_eq!(fronts(&laptop), before);
        // `user remove` fails if no agent can disconnect the user.
        kill_agents();
        let (code, left) = laptop.run(&["user", "remove", "grove", "shop"]);
        assert!(code.is_some_and(|code| code > 0), "{left:#}");
        laptop.done(&["grow", "grove", "--repair"]);
        laptop.done(&["user", "add", "grove", "shop", "--publish", "orders.>"]);
        let limited = shop.connect(true).await.unwrap();

        schema::check("user-remove", &laptop.done(&["user", "remove", "grove", "app"]));
        assert!(!Path::new(app.text("nkey")).exists());
        let closed = async {
            while client.connection_state() == async_nats::connection::State::Connected {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(PATIENCE, closed).await.expect("the revoked user should be disconnected");
        publish(&limited, "orders.new").await;
    });
    laptop.done(&["user", "remove", "grove", "shop"]);
    until("all ingress servers have stopped", || fronts(&laptop).is_empty().then_some(()));
    laptop.went_on(&engines);
    laptop.done(&["teardown", "grove"]);
}
