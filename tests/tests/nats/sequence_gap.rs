//! Streams are advanced to their consumers on the oldest supported server, which never corrects a consumer by itself.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use async_nats::jetstream::{self, consumer::PullConsumer};
use forest_core::streams::sequence_gap::filler_subject;
use forest_host::supervisor::ChildCommand;
use forest_jetstream::client::NatsClient;
use forest_jetstream::sequence_gap::{close_gap, find_gap};
use forest_tests::child_guard::ChildGuard;
use forest_tests::client::retry;
use forest_tests::nats;
use forest_tests::wait::WAIT_TIMEOUT;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

/// More than the number of requests in one correction.
const MAX_REQUESTS: usize = 40;

struct PlainServer {
    nats: NatsClient,
    process: ChildGuard,
    dir: TempDir,
}

impl PlainServer {
    async fn start(dir: TempDir) -> Self {
        let [a, b] = rand::random::<[u8; 2]>();
        let ip = Ipv4Addr::new(127, a.max(1), b, 200);
        let args = ["-js", "-a", &ip.to_string(), "-sd", dir.path().to_str().unwrap()];
        let command = ChildCommand::new(nats::oldest_supported()).args(args);
        let process = ChildGuard::start(&command, &dir.path().join("log")).unwrap();
        let nats = retry("connect", || NatsClient::connect(SocketAddr::from((ip, 4222)), WAIT_TIMEOUT)).await;
        Self { nats, process, dir }
    }

    /// Starts a server whose `streams` have lost three messages, which their consumer `ahead` has acknowledged.
    async fn after_loss(streams: &[(String, Value)]) -> Self {
        let mut server = Self::start(tempfile::tempdir().unwrap()).await;
        for (name, options) in streams {
            server.create_stream(name, options.clone()).await;
            server.create_consumer(name, json!({"durable_name": "ahead"})).await;
            for sequence in 1..=3 {
                server.publish(name).await;
                assert_eq!(server.consume(name, "ahead").await, sequence);
            }
        }
        server.process.signal(Signal::TERM);
        server.process.wait_for_exit().await;
        for (name, _) in streams {
            fs::remove_dir_all(server.dir.path().join(format!("jetstream/$G/streams/{name}/msgs"))).unwrap();
        }
        Self::start(server.dir).await
    }

    async fn create_stream(&self, name: &str, mut config: Value) {
        config["name"] = name.into();
        self.nats.jetstream_request(&format!("STREAM.CREATE.{name}"), &config).await.unwrap();
    }

    async fn create_consumer(&self, stream: &str, mut config: Value) {
        config["ack_policy"] = "explicit".into();
        let subject = format!("CONSUMER.CREATE.{stream}.{}", config["durable_name"].as_str().unwrap());
        self.nats
            .jetstream_request(&subject, &json!({"stream_name": stream, "config": config}))
            .await
            .unwrap();
    }

    async fn publish(&self, stream: &str) {
        self.nats.request(stream, "work".into(), WAIT_TIMEOUT).await.unwrap();
    }

    /// Acknowledges the consumer's next message, and returns its sequence number.
    async fn consume(&self, stream: &str, consumer: &str) -> u64 {
        let js = jetstream::new(self.nats.client().clone());
        let consumer: PullConsumer = js.get_consumer_from_stream(consumer, stream).await.unwrap();
        let mut batch = consumer.batch().max_messages(1).expires(WAIT_TIMEOUT).messages().await.unwrap();
        let message = batch.next().await.expect("the consumer delivers nothing").unwrap();
        message.double_ack().await.unwrap();
        message.info().unwrap().stream_sequence
    }

    /// Drops a correction once the server has received `count` of its requests. Returns `false` if it needed fewer.
    async fn interrupt_correction(&self, stream: &str, count: usize) -> bool {
        let api = self.nats.client().subscribe("$JS.API.>").await.unwrap();
        let fillers = self.nats.client().subscribe(filler_subject(stream)).await.unwrap();
        let consumers = ["ahead".to_owned()];
        tokio::select! {
            biased;
            _ = futures::stream::select(api, fillers).take(count).count() => true,
            result = close_gap(&self.nats, stream, &consumers) => result.map(|_| false).unwrap(),
        }
    }
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn correction_that_stops_after_any_request_is_finished_and_delivers_only_new_messages() {
    let streams: Vec<_> = (0..MAX_REQUESTS).map(|count| (format!("S{count}"), json!({}))).collect();
    let server = PlainServer::after_loss(&streams).await;
    let nats = &server.nats;
    for (count, (name, _)) in streams.iter().enumerate() {
        let inbox = nats.client().new_inbox();
        let mut listener = nats.client().subscribe(inbox.clone()).await.unwrap();
        server.create_consumer(name, json!({"durable_name": "listening", "deliver_subject": inbox})).await;
        server
            .create_consumer(name, json!({"durable_name": "paused", "pause_until": "2100-01-01T00:00:00Z"}))
            .await;
        let configs = async || {
            let consumer = async |consumer| nats.consumer_info(name, consumer).await.unwrap().config;
            (nats.stream_info(name).await.unwrap().config, consumer("ahead").await, consumer("paused").await)
        };
        let before = configs().await;

        let was_interrupted = server.interrupt_correction(name, count).await;
        close_gap(nats, name, &["ahead".to_owned()]).await.unwrap();

        assert_eq!(configs().await, before);
        server.publish(name).await;
        assert_eq!(server.consume(name, "ahead").await, 4, "{name}");
        let heard = tokio::time::timeout(WAIT_TIMEOUT, listener.next()).await.unwrap().unwrap();
        assert_eq!(heard.payload, "work", "{name}");
        assert_eq!(nats.stream_info(name).await.unwrap().state.messages, 1, "{name}");
        if !was_interrupted {
            return assert!(count > 20, "only {count} requests were seen");
        }
    }
    panic!("a correction takes more than {MAX_REQUESTS} requests");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn stream_that_would_keep_or_spread_fillers_or_lose_messages_is_not_advanced() {
    // Each stream is named after a word of its obstacle.
    let streams = [
        ("deny_purge", json!({"deny_purge": true})),
        ("republish", json!({"republish": {"src": ">", "dest": "out.>"}})),
        ("skipped", json!({"retention": "workqueue"})),
        ("copies", json!({})),
    ]
    .map(|(name, options)| (name.to_owned(), options));
    let server = PlainServer::after_loss(&streams).await;
    server.create_stream("MIRROR", json!({"mirror": {"name": "copies"}})).await;
    for (name, _) in &streams {
        server.publish(name).await;
        let before = server.nats.stream_info(name).await.unwrap();

        let gap = close_gap(&server.nats, name, &["ahead".to_owned()]).await.unwrap().unwrap();

        assert!(gap.obstacle.unwrap().contains(name), "{name}");
        assert_eq!(server.nats.stream_info(name).await.unwrap(), before);
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn busy_missing_and_future_consumers_are_not_ahead() {
    let server = PlainServer::start(tempfile::tempdir().unwrap()).await;
    server.create_stream("S", json!({})).await;
    let _deliveries = server.nats.client().subscribe("out").await.unwrap();
    server
        .create_consumer(
            "S",
            json!({"durable_name": "busy", "deliver_subject": "out", "max_ack_pending": -1}),
        )
        .await;
    let future =
        json!({"durable_name": "future", "deliver_policy": "by_start_sequence", "opt_start_seq": 1_000_000});
    server.create_consumer("S", future).await;
    let names = ["busy", "missing", "future"].map(str::to_owned);

    for _ in 0..100 {
        let load = async {
            for _ in 0..5 {
                server.publish("S").await;
            }
        };
        assert_eq!(tokio::join!(find_gap(&server.nats, "S", &names), load).0, Ok(None));
    }
}
