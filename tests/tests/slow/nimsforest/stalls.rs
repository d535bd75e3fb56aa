//! Events that NimsForest does not finish, and a queue that takes no more. Each is reported, and delays no other tree.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_agent::testing::nimsforest::expire_at;
use forest_jetstream::client::NatsClient;
use forest_tests::client::publish_with_retry;
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{
    self, NimsforestFixture, NimsforestLoadPublisher, PAYMENT_SUBJECT, WebhookTransport, payment_message,
    publish_burst,
};
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value, wait_until};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::failover::{kill_and_wait_for_restart, run_ok};
use super::health::wait_for_warning;

const ORDERS_YAML: &str =
    "trees: { orders: { watches: river.orders, publishes: payment.completed, script: orders.lua } }";
const EXITING_SCRIPT: &str =
    "function process(input)\n  if input.exit then os.exit(1) end\n  return input\nend\n";

/// Starts the only node of `forest`, whose NimsForest reads the fixture's file `config`.
fn start_node(forest: &mut NimsforestFixture, config: &str) {
    let config = forest.path(config);
    let environment = format!("env: {{ FOREST_CONFIG: {}, ANTHROPIC_API_KEY: unused }}", config.display());
    forest.nodes.push(forest.next_node().engine_config(&environment).start());
}

fn pay(forest: &NimsforestFixture) {
    let payment = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 1, true);
    forest.wait_for_tasks(1, &payment.acknowledged);
}

fn river_state(forest: &NimsforestFixture) -> Value {
    forest.client(1).request("STREAM.INFO.RIVER", &json!({"subjects_filter": ">"}))["state"].take()
}

#[test]
#[ignore = "slow: make test-slow"]
fn hung_chat_delays_no_payment_is_reported_and_restarts_nimsforest_without_being_parked() {
    if nimsforest::skip_unless_fake() {
        return;
    }
    let mut forest = NimsforestFixture::new(1);
    shop::write_files(&forest.path("shop"));
    start_node(&mut forest, "shop/forest.yaml");
    forest.wait_until_healthy(2);
    let node = &forest.nodes[0];
    let wait_for_age = |minutes: u64| {
        let age = || node.health()["oldest_held_message_seconds"].as_u64();
        wait_for_value("the chat is ageing", age, |age| *age >= Some(minutes * 60));
    };

    forest.network.in_namespace(1, || {
        let post = || WebhookTransport::Http.post(Ipv4Addr::LOCALHOST.into(), Webhook::chat(1, "HANG"));
        wait_for_value("the chat is accepted", post, Result::is_ok).unwrap();
    });
    wait_for_age(1);
    pay(&forest);

    wait_for_warning(node, "nimsforest_stalled", "river.telegram");
    (3..=4).for_each(wait_for_age);
    assert_eq!(forest.operational_count(), 1);

    wait_until("NimsForest is restarted", || (forest.operational_count() == 2).then_some(()));
    pay(&forest);
    let subjects = || river_state(&forest)["subjects"].take();
    wait_for_value("only the chat is stored", subjects, |it| *it == json!({"queued.river.telegram": 1}));
}

#[test]
#[ignore = "slow: make test-slow"]
fn queue_parks_refuses_and_expires_only_what_it_must() {
    let mut forest = NimsforestFixture::new(1);
    fs::write(forest.path("forest.yaml"), ORDERS_YAML).unwrap();
    fs::write(forest.path("orders.lua"), EXITING_SCRIPT).unwrap();
    start_node(&mut forest, "forest.yaml");
    forest.wait_until_healthy(2);

    only_the_event_at_which_nimsforest_exits_is_parked(&forest);
    full_queue_refuses_and_its_warning_hides_no_other(&forest);
    only_events_that_no_tree_watches_expire(&forest);
    parked_event_finishes_once_the_script_is_corrected(&forest);
}

fn only_the_event_at_which_nimsforest_exits_is_parked(forest: &NimsforestFixture) {
    let orders = [1, 2, 3, 4, 5];
    forest.client(1).run(async |jetstream| {
        let publish = |number: u64| {
            let order = json!({"customer_id": format!("cus_{number}"), "amount": 25, "exit": number == 3});
            let envelope = json!({"subject": "river.orders", "data": BASE64.encode(order.to_string())});
            jetstream.publish("river.orders", envelope.to_string().into())
        };
        for ack in futures::future::try_join_all(orders.map(publish)).await.unwrap() {
            ack.await.unwrap();
        }
    });

    wait_for_warning(&forest.nodes[0], "nimsforest_events_parked", "1 parked event");
    forest.wait_for_tasks(1, &[1, 2, 4, 5]);

    let parked = run_ok(forest, 1, &["queue", "show", "--json"]);
    let event = &parked["events"][0];
    assert!(event["cause"] == "exits" && event["body"].as_str().unwrap().contains("cus_3"), "{parked:#}");
    let exits = forest.nodes[0].health()["nimsforest_events"]["exits"].take();
    assert!(exits[2]["cause"] == "exit code 1" && exits[2]["repeated"] == 1, "{exits:#}");
}

fn full_queue_refuses_and_its_warning_hides_no_other(forest: &NimsforestFixture) {
    let client = forest.client(1);
    let config = client.request("STREAM.INFO.RIVER", &Value::Null)["config"].take();
    let mut small = config.clone();
    small["max_msgs"] = json!(2);
    wait_for_value("only the parked event is stored", || river_state(forest), |it| it["messages"] == 1);
    client.request("STREAM.UPDATE.RIVER", &small);

    client.run(async |jetstream| {
        publish_with_retry(&jetstream, "river.unwatched", "{}").await;
        let ack = jetstream.publish(PAYMENT_SUBJECT, payment_message(6).into()).await.unwrap().await;
        assert!(ack.unwrap_err().to_string().contains("maximum messages exceeded"));
    });

    wait_for_warning(&forest.nodes[0], "nimsforest_queue_full", "2 events");
    wait_for_warning(&forest.nodes[0], "nimsforest_events_unwatched", "river.unwatched");
    wait_for_warning(&forest.nodes[0], "nimsforest_events_parked", "1 parked event");
    client.request("STREAM.UPDATE.RIVER", &config);
}

fn only_events_that_no_tree_watches_expire(forest: &NimsforestFixture) {
    // This tree is named, but does not run.
    let config = "trees: { late: { watches: river.late, publishes: late, script: late.lua } }";
    let client = forest.client(1);
    client.run(async |jetstream| publish_with_retry(&jetstream, "river.late", "{}").await);
    let subjects_after = |hours: u64| {
        forest.network.in_namespace(1, || {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                let nats =
                    NatsClient::connect((Ipv4Addr::LOCALHOST, 4222).into(), WAIT_TIMEOUT).await.unwrap();
                expire_at(&nats, config, Timestamp::now() + Duration::from_hours(hours)).await.unwrap();
            });
        });
        Vec::from_iter(river_state(forest)["subjects"].as_object().unwrap().keys().cloned())
    };

    assert_eq!(subjects_after(23).len(), 3);
    assert_eq!(subjects_after(25), ["_FOREST_AGENT.parked.exits.river.orders", "queued.river.late"]);
}

fn parked_event_finishes_once_the_script_is_corrected(forest: &NimsforestFixture) {
    fs::write(forest.path("orders.lua"), "function process(input) return input end").unwrap();
    run_ok(forest, 1, &["restart"]);

    assert_eq!(run_ok(forest, 1, &["queue", "replay", "--json"])["count"], 1);

    forest.wait_for_tasks(1, &[3]);
    assert_eq!(
        run_ok(forest, 1, &["queue", "discard", "--state", "waiting", "--source", "river.late", "--json"])["count"],
        1
    );
    forest.wait_until_healthy(2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn full_disk_loses_no_event() {
    let mut forest = NimsforestFixture::new(1);
    let mut node = forest.next_node().prepare();
    let disk = SizeLimitedTmpfs::for_node_dirs(&node, &["state", "data"]);
    disk.resize(2048);
    node.start();
    forest.nodes.push(node);
    forest.wait_until_healthy(2);
    let payments = publish_burst(&forest.client(1), 3000);

    disk.resize_leaving(8);
    disk.fill();
    let has_noticed = |health: &Value| health["status"] != "pass";
    wait_for_value("the node reports the full disk", || forest.nodes[0].health(), has_noticed);
    disk.resize(2048);

    println!("{} payments were repeated", forest.wait_for_tasks(1, &payments));
    drop(forest);
}

#[test]
#[ignore = "slow: make test-slow"]
fn build_that_cannot_be_observed_is_fed_with_a_warning() {
    if nimsforest::skip_unless_fake() {
        return;
    }
    let mut forest = NimsforestFixture::new(1);
    forest.set_faults(&["opaque"]);
    forest.start_node();

    wait_for_warning(&forest.nodes[0], "nimsforest_may_lose_events", "no goroutine");
    pay(&forest);

    kill_and_wait_for_restart(&forest, 1);
    forest.wait_until_healthy(2);
}
