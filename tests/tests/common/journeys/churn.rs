//! Ordinary applications must raise no alarm, even if they create, purge, delete and recreate streams and consumers.

use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use forest_basics::wait::Poller;
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::wait::sleep_poll_intervals;
use forest_tests::webhook::WebhookReceiver;
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::agreement::{Journey, doctor_findings};
use super::traffic;

/// This is longer than the time for which the agents tolerate any state of a stream or a consumer.
const CHURN_DURATION: Duration = Duration::from_mins(10);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// Each stream, with the longest time between two changes to it. Some are recreated several times between two checks
/// by the agents, and others live long enough to be remembered.
const STREAMS: [(&str, Duration); 4] = [
    ("FLEETING", Duration::from_millis(300)),
    ("SHORT", Duration::from_secs(2)),
    ("MEDIUM", Duration::from_secs(8)),
    ("LONG", Duration::from_secs(30)),
];

pub(super) fn applications_raise_no_alarm(journey: &mut Journey) {
    let forest = &journey.forest;
    let webhook = WebhookReceiver::start(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let notify = format!("notify: {{ url: '{}', heartbeat_url: '{}' }}", webhook.url, webhook.heartbeat_url);
    forest.apply(&format!("{}\n{notify}", traffic::DECLARATIONS)).assert_exit_code(0);
    let client = &forest.connect();
    let start = Instant::now();
    let mut alarms = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while start.elapsed() < CHURN_DURATION {
                client.run(traffic::run_session);
            }
        });
        let applications =
            STREAMS.map(|(name, max_delay)| scope.spawn(move || churn(client, name, max_delay)));
        while !applications.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            for finding in doctor_findings(forest) {
                println!("false alarm after {} s: {finding}", start.elapsed().as_secs());
                alarms += 1;
            }
            sleep_poll_intervals(50);
        }
    });
    assert_eq!(alarms, 0, "doctor reported the false alarms above");
    assert_eq!(webhook.summary(), [""; 0], "the agents sent false alarms");
    assert!(webhook.state().heartbeats > 0, "the agents should have reached the webhook");
    // The webhook ends with this step, which the agents would report.
    run_command(forest.apply_command(traffic::DECLARATIONS).arg("--prune")).assert_exit_code(0);
}

/// Takes streams with the same name and changing settings through their whole lives, for [`CHURN_DURATION`].
fn churn(client: &BlockingJetStreamTestClient, name: &str, max_delay: Duration) {
    let start = Instant::now();
    let mut generation = 0;
    while start.elapsed() < CHURN_DURATION {
        // The lengths of these lists have no common divisor, so every combination occurs.
        let replicas = [3, 1][generation % 2];
        let retention = ["limits", "workqueue", "interest"][generation % 3];
        let storage = ["file", "file", "file", "file", "memory"][generation % 5];
        let stream =
            json!({"name": name, "num_replicas": replicas, "retention": retention, "storage": storage});
        let consumer =
            json!({"stream_name": name, "config": {"durable_name": "reader", "ack_policy": "explicit"}});
        client.run(async |js| {
            request(&js, &format!("STREAM.CREATE.{name}"), &stream).await;
            request(&js, &format!("CONSUMER.CREATE.{name}.reader"), &consumer).await;
            send_traffic(&js, name, max_delay).await;
            request(&js, &format!("STREAM.PURGE.{name}"), &json!({})).await;
            send_traffic(&js, name, max_delay).await;
            request(&js, &format!("CONSUMER.DELETE.{name}.reader"), &json!({})).await;
            request(&js, &format!("CONSUMER.CREATE.{name}.reader"), &consumer).await;
            send_traffic(&js, name, max_delay).await;
            request(&js, &format!("STREAM.DELETE.{name}"), &json!({})).await;
        });
        generation += 1;
    }
    println!("{name} was created and deleted {generation} times");
}

/// Publishes and consumes for a random time of at most `max_duration`.
async fn send_traffic(js: &Context, stream: &str, max_duration: Duration) {
    let consumer: PullConsumer =
        retry("find the consumer", || js.get_consumer_from_stream("reader", stream)).await;
    let mut messages = consumer.messages().await.unwrap();
    let reader = tokio::spawn(async move {
        while let Some(Ok(message)) = messages.next().await {
            message.ack().await.unwrap();
        }
    });
    let poller = Poller::new(max_duration.mul_f64(rand::random()), PUBLISH_INTERVAL);
    while poller.pause().await {
        publish_with_retry(js, stream, "traffic").await;
    }
    reader.abort();
}

/// Repeats a JetStream API request until it has taken effect.
async fn request(js: &Context, subject: &str, body: &Value) {
    let attempt = || async {
        let response: Value = js.request(subject.to_owned(), body).await?;
        // An earlier attempt can have deleted the object although its response was late.
        let is_deleted = subject.contains(".DELETE.") && response["error"]["code"] == 404;
        anyhow::ensure!(response["error"].is_null() || is_deleted, "{response}");
        anyhow::Ok(())
    };
    retry(&format!("request {subject}"), attempt).await;
}
