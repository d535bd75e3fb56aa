//! Every acknowledged payment becomes a task, although NimsForest loses the messages that it finds when it starts and
//! the work that it has queued when it stops.

use std::fs;

use forest_tests::client::publish_with_retry;
use forest_tests::nimsforest::{
    NimsforestFixture, NimsforestLoadPublisher, PaymentPublisherOptions, is_input_paused, payment_message,
};
use forest_tests::wait::{round_count, wait_for_value, wait_until};
use futures::TryStreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::failover::{
    HOSTS, kill_and_wait_for_restart, run_ok, three_node_forest, wait_for_active_host, wait_until_leading,
    wait_until_replicated,
};
use super::health::reload;

const BACKLOG_SIZE: usize = 200;
/// Number of payments that NimsForest needs more than a moment to turn into tasks.
const BURST_SIZE: usize = 1000;

/// Sends a JetStream API request through host `n` until it succeeds.
#[track_caller]
fn request(forest: &NimsforestFixture, n: usize, subject: &str, body: &Value) -> Value {
    let client = forest.client(n);
    wait_for_value(
        &format!("{subject} succeeds"),
        || {
            client.run(async |jetstream| {
                jetstream.request(subject.to_owned(), body).await.unwrap_or(Value::Null)
            })
        },
        |response| response.is_object() && response["error"].is_null(),
    )
}

/// Pauses or resumes NimsForest's consumers. While they are paused, new messages wait in RIVER.
#[track_caller]
fn set_paused(forest: &NimsforestFixture, n: usize, is_paused: bool) {
    let body = if is_paused { json!({"pause_until": "2100-01-01T00:00:00Z"}) } else { json!({}) };
    let names = request(forest, n, "CONSUMER.NAMES.RIVER", &json!({}));
    for name in names["consumers"].as_array().unwrap() {
        request(forest, n, &format!("CONSUMER.PAUSE.RIVER.{}", name.as_str().unwrap()), &body);
    }
}

#[track_caller]
fn restart(forest: &NimsforestFixture, n: usize) {
    let run_count = forest.operational_count();
    run_ok(forest, n, &["restart"]);
    assert!(
        forest.operational_count() > run_count,
        "the command should wait until NimsForest is operational"
    );
}

/// Restarts NimsForest repeatedly with a backlog in RIVER and a steady publisher on each of `hosts`. Planned restarts
/// alternate with kills.
fn assert_restarts_lose_no_payment(forest: &NimsforestFixture, hosts: &[usize], rounds: u64) {
    let start_publisher = |n: &usize| {
        let options = PaymentPublisherOptions {
            message_ids: n % 2 == 1,
            interval: std::time::Duration::from_millis(100) * u32::try_from(hosts.len()).unwrap(),
            ..PaymentPublisherOptions::default()
        };
        NimsforestLoadPublisher::start_with(&forest.network, *n, options)
    };
    let publishers: Vec<_> = hosts.iter().map(start_publisher).collect();
    let mut acknowledged = Vec::new();
    for round in 0..rounds {
        let active = wait_for_active_host(forest, hosts);
        if hosts.len() > 1 {
            wait_until_replicated(forest, active);
            wait_until_leading(forest, active);
        }
        let has_ids = matches!(round % 4, 0 | 3);
        // The agent undoes a pause that comes while it still checks the end of its own.
        let backlog = wait_until("a backlog waits behind paused consumers", || {
            set_paused(forest, active, true);
            let backlog =
                NimsforestLoadPublisher::publish_backlog(&forest.network, active, BACKLOG_SIZE, has_ids);
            is_input_paused(&forest.client(active)).then_some(backlog)
        });
        if round % 2 == 0 {
            restart(forest, active);
        } else {
            // No supervisor can save the work that NimsForest has queued in memory from a kill.
            forest.wait_until_no_payment_is_in_flight(active);
            kill_and_wait_for_restart(forest, active);
        }
        let active = wait_for_active_host(forest, hosts);
        forest.wait_for_tasks(active, &backlog.acknowledged);
        // On a busy machine, the steady publishers keep HELD from ever being empty.
        let held = || request(forest, active, "STREAM.INFO.HELD", &json!({}))["state"].take();
        let last_held = held()["last_seq"].as_u64();
        wait_for_value("the messages held so far are released", held, |state| {
            state["messages"] == 0 || state["first_seq"].as_u64() > last_held
        });
        acknowledged.extend(backlog.acknowledged);
    }
    acknowledged.extend(publishers.into_iter().flat_map(|publisher| publisher.stop().acknowledged));
    let duplicates = forest.wait_for_tasks(wait_for_active_host(forest, hosts), &acknowledged);
    assert_eq!(forest.event_log().overlaps(), [""; 0]);
    eprintln!("payments with a task: {}, duplicates: {duplicates}", acknowledged.len());
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_payment_becomes_a_task_through_restarts_in_a_forest_of_three() {
    assert_restarts_lose_no_payment(&three_node_forest().0, &HOSTS, round_count(2, 10));
}

/// Hands NimsForest a burst of payments at once, and returns their numbers when its consumer has begun to deliver them.
fn deliver_burst(forest: &NimsforestFixture) -> Vec<u64> {
    set_paused(forest, 1, true);
    let burst = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, BURST_SIZE, true);
    set_paused(forest, 1, false);
    // In nats-server 2.12.3, a resumed consumer may deliver nothing until another message arrives.
    let trigger = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 1, true);
    wait_until("NimsForest has taken half of the burst", || {
        let waiting = request(forest, 1, "STREAM.INFO.RIVER", &json!({}))["state"]["messages"].as_u64()?;
        (usize::try_from(waiting).ok()? < BURST_SIZE / 2).then_some(())
    });
    [burst.acknowledged, trigger.acknowledged].concat()
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_command_and_agent_stop_wait_until_nimsforest_has_finished_a_burst() {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest.wait_until_healthy(2);

    let burst = deliver_burst(&forest);
    restart(&forest, 1);
    forest.wait_for_tasks(1, &burst);

    let burst = deliver_burst(&forest);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    forest.wait_until_healthy(2);
    forest.wait_for_tasks(1, &burst);
}

#[test]
#[ignore = "slow: make test-slow"]
fn active_agent_maintains_the_holding_stream_of_two_nodes() {
    let mut forest = NimsforestFixture::new(2);
    forest.start_node();
    forest.wait_until_healthy(2);
    forest.start_node();
    forest.wait_until_healthy(3);
    health_reports_the_age_of_a_held_message_until_the_active_agent_releases_it(&mut forest);
    deleted_holding_stream_is_recreated_on_the_active_node(&forest);
}

fn health_reports_the_age_of_a_held_message_until_the_active_agent_releases_it(
    forest: &mut NimsforestFixture,
) {
    // NimsForest keeps running without its agent, but nothing releases the messages of the other node's clients.
    forest.nodes[0].signal(Signal::KILL);
    forest.nodes[0].wait_for_exit();
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, 2, 3, false);
    let age = |forest: &NimsforestFixture| forest.nodes[1].health()["oldest_held_message_seconds"].as_u64();
    wait_for_value("the held messages are ageing", || age(forest), |age| *age >= Some(3));
    forest.nodes[0].start();
    assert_eq!(forest.wait_for_tasks(2, &payments.acknowledged), 0, "duplicates");
    wait_for_value("no message is held", || age(forest), Option::is_none);
}

fn deleted_holding_stream_is_recreated_on_the_active_node(forest: &NimsforestFixture) {
    for _ in 0..3 {
        forest.client(1).run(async |jetstream| jetstream.delete_stream("HELD").await.unwrap());
        let info = wait_for_value(
            "HELD exists without a placement",
            || request(forest, 1, "STREAM.INFO.HELD", &json!({})),
            |info| info["config"]["placement"].is_null(),
        );
        assert_eq!(info["cluster"]["leader"], "grove-node-1");
    }
}

/// Starts a single node whose forest.yaml has a tree that watches `subject`.
fn forest_with_tree(subject: &str) -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(1);
    let config = forest.path("forest.yaml");
    fs::write(forest.path("chat.lua"), "function process(input) return input end\n").unwrap();
    let trees =
        format!("trees: {{ chat: {{ watches: '{subject}', publishes: chat.parsed, script: chat.lua }} }}");
    fs::write(&config, trees).unwrap();
    let environment = format!("env: {{ FOREST_CONFIG: {}, ANTHROPIC_API_KEY: unused }}", config.display());
    forest.nodes.push(forest.next_node().engine_config(&environment).start());
    forest
}

#[test]
#[ignore = "slow: make test-slow"]
fn waiting_messages_are_processed_after_restarts_of_one_node() {
    let mut forest = forest_with_tree("river.chat.>");
    forest.wait_until_healthy(2);
    // This case expects RIVER to be new.
    messages_for_a_tree_in_forest_yaml_are_set_aside_and_unwatched_ones_are_not(&forest);
    nimsforest_whose_observers_were_deleted_is_restarted_and_processes_the_waiting_payments(&forest);
    payment_is_released_ahead_of_the_backlog_of_another_subject(&mut forest);
    old_payment_is_released_although_it_appears_after_a_new_one(&forest);
    assert_restarts_lose_no_payment(&forest, &[1], round_count(4, 20));
}

fn messages_for_a_tree_in_forest_yaml_are_set_aside_and_unwatched_ones_are_not(forest: &NimsforestFixture) {
    set_paused(forest, 1, true);
    forest.client(1).run(async |jetstream| {
        for subject in ["river.chat.a", "river.chat.b", "river.unwatched"] {
            jetstream.publish(subject, payment_message(1).into()).await.unwrap().await.unwrap();
        }
    });
    kill_and_wait_for_restart(forest, 1);
    let events = forest.get_json(1, 8223, "/events").to_string();
    assert!(events.contains("observer-"), "the events should name the deleted consumers: {events}");
    wait_for_value(
        "the tree has consumed the released messages, and the unwatched one remains",
        || request(forest, 1, "STREAM.INFO.RIVER", &json!({}))["state"].clone(),
        |state| state["messages"] == 1 && state["first_seq"] == 3 && state["last_seq"] == 5,
    );
}

/// Stores a message in HELD through host 1 under each of `subjects`.
fn hold_messages(forest: &NimsforestFixture, subjects: &[&'static str], payment: u64) {
    forest.client(1).run(async |jetstream| {
        for subject in subjects {
            publish_with_retry(&jetstream, subject, &payment_message(payment)).await;
        }
    });
}

fn payment_is_released_ahead_of_the_backlog_of_another_subject(forest: &mut NimsforestFixture) {
    let state = |forest: &NimsforestFixture, stream: &str| {
        request(forest, 1, &format!("STREAM.INFO.{stream}"), &json!({}))["state"].take()
    };
    wait_for_value("nothing is held", || state(forest, "HELD"), |held| held["messages"] == 0);
    let next_seq = state(forest, "RIVER")["last_seq"].as_u64().unwrap() + 1;
    forest.nodes[0].signal(Signal::KILL);
    forest.nodes[0].wait_for_exit();
    hold_messages(forest, &["held.old.river.unwatched"; BACKLOG_SIZE], 1);
    hold_messages(forest, &["held.new.river.stripe.webhook"], 2);

    forest.nodes[0].start();

    forest.wait_for_tasks(1, &[2]);
    let first_unwatched = json!({"seq": next_seq, "next_by_subj": "river.unwatched"});
    assert_eq!(request(forest, 1, "STREAM.MSG.GET.RIVER", &first_unwatched)["message"]["seq"], next_seq + 1);
}

/// This happens when a complete replica takes over from a leader of HELD that lacks the payment.
fn old_payment_is_released_although_it_appears_after_a_new_one(forest: &NimsforestFixture) {
    let held_count = || request(forest, 1, "STREAM.INFO.HELD", &json!({}))["state"]["messages"].take();
    wait_for_value("nothing is held", held_count, |count| *count == 0);
    hold_messages(forest, &["held.new.river.stripe.webhook"], 3);
    forest.wait_for_tasks(1, &[3]);

    hold_messages(forest, &["held.old.river.stripe.webhook"], 4);

    forest.wait_for_tasks(1, &[4]);
}

fn nimsforest_whose_observers_were_deleted_is_restarted_and_processes_the_waiting_payments(
    forest: &NimsforestFixture,
) {
    let run_count = forest.operational_count();

    forest.client(1).run(async |jetstream| {
        let river = jetstream.get_stream("RIVER").await.unwrap();
        for name in river.consumer_names().try_collect::<Vec<_>>().await.unwrap() {
            river.delete_consumer(&name).await.unwrap();
        }
    });
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 20, true);

    forest.assert_no_messages_lost(1, &payments);
    assert_eq!(forest.operational_count(), run_count + 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn kept_partial_start_survives_a_reload_and_receives_only_the_built_in_subjects() {
    // The tree cannot start, because a built-in tree already consumes its subject.
    let forest = forest_with_tree("river.general.chat");
    // The client port opens only for a partial start that is kept.
    wait_until("the retries have ended", || {
        forest.nodes[0].log().contains("proxying clients to NimsForest").then_some(())
    });
    let run_count = forest.event_log().runs().len();
    assert!(run_count > 3 && !forest.nodes[0].log().contains("stream_on_witness"));
    hold_messages(&forest, &["held.new.river.chat", "held.new.river.stripe.webhook"], 1);
    forest.wait_for_tasks(1, &[1]);

    reload(&forest.nodes[0]);

    hold_messages(&forest, &["held.new.river.stripe.webhook"], 2);
    forest.wait_for_tasks(1, &[2]);
    assert_eq!(forest.event_log().runs().len(), run_count);
    assert_eq!(request(&forest, 1, "STREAM.INFO.HELD", &json!({}))["state"]["first_seq"], 1);
}
