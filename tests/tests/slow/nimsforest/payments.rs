//! Every acknowledged payment becomes a task, although NimsForest loses the messages that it finds when it starts and
//! the work that it has queued when it stops.

use std::fs;

use forest_tests::client::publish_with_retry;
use forest_tests::nimsforest::{
    MAX_REPEATED_EVENTS, NimsforestFixture, NimsforestLoadPublisher, PaymentPublisherOptions,
    payment_message, publish_burst,
};
use forest_tests::wait::{round_count, wait_until};
use futures::TryStreamExt as _;
use rustix::process::Signal;
use serde_json::json;

use super::failover::{
    HOSTS, kill_and_wait_for_restart, run_ok, wait_for_active_host, wait_until_leading, wait_until_replicated,
};
use super::health::reload;

/// Number of payments that NimsForest needs more than a moment to turn into tasks.
const BURST_SIZE: u64 = 1000;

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
        let burst = publish_burst(&forest.client(active), BURST_SIZE);

        let allowed_repeats = if round % 2 == 0 {
            restart(forest, active);
            0
        } else {
            kill_and_wait_for_restart(forest, active);
            MAX_REPEATED_EVENTS
        };

        let repeats = forest.wait_for_tasks(wait_for_active_host(forest, hosts), &burst);
        assert!(repeats <= allowed_repeats, "round {round} has repeated {repeats} payments");
        acknowledged.extend(burst);
    }
    acknowledged.extend(publishers.into_iter().flat_map(|publisher| publisher.stop().acknowledged));
    let duplicates = forest.wait_for_tasks(wait_for_active_host(forest, hosts), &acknowledged);
    assert_eq!(forest.event_log().overlaps(), [""; 0]);
    eprintln!("payments with a task: {}, duplicates: {duplicates}", acknowledged.len());
}

pub(super) fn every_payment_becomes_a_task_through_restarts_in_a_forest_of_three(forest: &NimsforestFixture) {
    assert_restarts_lose_no_payment(forest, &HOSTS, round_count(2, 10));
}

fn stops_of_the_agent_lose_no_payment_of_a_burst(forest: &mut NimsforestFixture) {
    forest.wait_until_healthy(2);

    let burst = publish_burst(&forest.client(1), BURST_SIZE);
    reload(&forest.nodes[0]);
    assert_eq!(forest.wait_for_tasks(1, &burst), 0, "a reload has repeated payments");

    let burst = publish_burst(&forest.client(1), BURST_SIZE);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    forest.wait_until_healthy(2);
    assert_eq!(forest.wait_for_tasks(1, &burst), 0, "a stop has repeated payments");

    let burst = publish_burst(&forest.client(1), BURST_SIZE);
    forest.nodes[0].signal(Signal::KILL);
    forest.nodes[0].wait_for_exit();
    forest.nodes[0].start();
    forest.wait_until_healthy(2);
    assert!(forest.wait_for_tasks(1, &burst) <= MAX_REPEATED_EVENTS);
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
    deletion_of_the_observers_loses_no_payment(&forest);
    assert_restarts_lose_no_payment(&forest, &[1], round_count(2, 40));
    stops_of_the_agent_lose_no_payment_of_a_burst(&mut forest);
}

fn publish(forest: &NimsforestFixture, subjects: &[&'static str], payment: u64) {
    forest.client(1).run(async |jetstream| {
        for subject in subjects {
            publish_with_retry(&jetstream, subject, &payment_message(payment)).await;
        }
    });
}

fn deletion_of_the_observers_loses_no_payment(forest: &NimsforestFixture) {
    let run_count = forest.operational_count();

    forest.client(1).run(async |jetstream| {
        let river = jetstream.get_stream("RIVER").await.unwrap();
        for name in river.consumer_names().try_collect::<Vec<_>>().await.unwrap() {
            river.delete_consumer(&name).await.unwrap();
        }
    });
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 20, true);

    forest.assert_no_messages_lost(1, &payments);
    assert!(forest.operational_count() <= run_count + 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn kept_partial_start_survives_a_reload_and_receives_only_the_built_in_subjects() {
    // The tree cannot start, because a built-in tree already consumes its subject.
    let forest = forest_with_tree("river.general.chat");
    wait_until("the start has been retried three times", || {
        (forest.event_log().runs().len() > 3).then_some(())
    });
    publish(&forest, &["river.chat", "river.stripe.webhook"], 1);
    // Only a partial start that is kept gets events.
    forest.wait_for_tasks(1, &[1]);
    let run_count = forest.event_log().runs().len();
    assert!(!forest.nodes[0].log().contains("stream_on_witness"));

    reload(&forest.nodes[0]);

    publish(&forest, &["river.stripe.webhook"], 2);
    forest.wait_for_tasks(1, &[2]);
    assert_eq!(forest.event_log().runs().len(), run_count);
    let river =
        forest.client(1).request("STREAM.INFO.RIVER", &json!({"subjects_filter": "queued.river.chat"}));
    assert_eq!(river["state"]["subjects"]["queued.river.chat"], 1);
}
