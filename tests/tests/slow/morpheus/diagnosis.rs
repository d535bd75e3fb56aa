//! Faults that leave every node's checks passing. `doctor`, the status page and a notification must report each in the
//! same words, and its remedy must cure it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Instant;

use forest_tests::client::{BlockingJetStreamTestClient, get_stream_with_retry};
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::http;
use forest_tests::process::signal;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

/// The comments are the places at which the test edits the spec.
const SPEC: &str = "name: grove
nodes: 3
streams:
  ORDERS: { consumers: { billing: {} } }
  EVENTS: { consumers: { audit: {} } }
  LOGS: { num_replicas: 1, compression: s2 }
  BULK: {}
  #streams
kv: { sessions: { ttl: 5s, limit_marker_ttl: 1m, max_bytes: 4000 } }
exports:
  - { service: '$JS.API.CONSUMER.>', response_type: stream }
  - { stream: 'deliver.>' }
  #flow - { service: '$JS.FC.>' }
accounts:
  small:
    limits: { max_file: 3MiB }
    users: { uploader: { unrestricted: true } }
    streams: { UPLOADS: {} }
  archive:
    users: { archivist: { unrestricted: true } }
    streams: { COPY: { mirror: { name: BULK, external: { api: main.API, deliver: deliver } } } }
    imports:
      - { service: { account: default, subject: '$JS.API.CONSUMER.>' }, to: 'main.API.CONSUMER.>' }
      - { stream: { account: default, subject: 'deliver.>' } }
      #flow - { service: { account: default, subject: '$JS.FC.>' } }
";
const BROKEN_COPIES: &str = "MISTYPED: { mirror: { name: TYPO } }
  REMOTE: { sources: [{ name: FAR, external: { api: gone.API } }] }";

struct WatchedForest {
    cli: LocalForestCliFixture,
    _disk: SizeLimitedTmpfs,
    webhook: WebhookReceiver,
    /// The agent whose page is read.
    agent: SocketAddr,
    spec: String,
}

impl WatchedForest {
    fn plant() -> Self {
        let cli = LocalForestCliFixture::new();
        let disk = SizeLimitedTmpfs::at(cli.state.path());
        disk.resize(2048);
        let webhook = WebhookReceiver::start(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let spec = format!("{SPEC}notify: {{ url: '{}' }}\n", webhook.url);
        cli.apply_expecting("applied", &spec, &[]);
        Self { agent: cli.addresses("grove", 8223)[0], cli, _disk: disk, webhook, spec }
    }

    fn client(&self) -> BlockingJetStreamTestClient {
        BlockingJetStreamTestClient::connect(&self.cli.addresses("grove", 4222))
    }

    /// Waits until `reasons` are the problems in all three places, and returns the findings of `doctor` by reason.
    /// It polls the metric, which unlike a command does not make the agents look sooner.
    fn expect_problems(&self, reasons: &[&str]) -> BTreeMap<String, Value> {
        let start = Instant::now();
        let mut seconds = BTreeMap::new();
        let is_everywhere = || {
            let metrics = http::get(self.agent, "/metrics").unwrap().body;
            let reported: String =
                metrics.lines().filter(|line| line.starts_with("forest_agent_problems")).collect();
            let sent = json!(self.webhook.state().messages).to_string();
            for reason in reasons {
                for (place, has_it) in
                    [("metric", reported.contains(reason)), ("webhook", sent.contains(reason))]
                {
                    if has_it {
                        seconds.entry(format!("{reason} in {place}")).or_insert(start.elapsed().as_secs());
                    }
                }
            }
            (seconds.clone(), reported)
        };
        wait_for_value("all are reported", is_everywhere, |(seconds, _)| seconds.len() == reasons.len() * 2);
        let findings = self.findings("doctor");
        println!("seconds until reported: {seconds:#?}\n{:#}", json!(findings));
        assert_eq!(findings.len(), reasons.len());
        let page = http::get(self.agent, "/").unwrap().body;
        let page: String = page.split('<').filter_map(|tag| Some(tag.split_once('>')?.1)).collect();
        // Zero-width spaces keep a chat service from making links.
        let sent = json!(self.webhook.state().messages).to_string().replace('\u{200b}', "");
        for reason in reasons {
            let message = findings[*reason]["message"].as_str().unwrap();
            assert!(page.replace("&gt;", ">").contains(message), "{message} is not in {page}");
            assert!(sent.replace("&gt;", ">").contains(message), "{message} is not in {sent}");
        }
        findings
    }

    fn findings(&self, command: &str) -> BTreeMap<String, Value> {
        let (_, output) = self.cli.run(&[command, "grove"]);
        let findings = output["findings"].as_array().unwrap().iter();
        findings.map(|finding| (finding["reason"].as_str().unwrap().to_owned(), finding.clone())).collect()
    }

    fn run_remedy(&self, finding: &Value) {
        let arguments = finding["command"]["arguments"].as_array().unwrap();
        self.cli.run_ok(&Vec::from_iter(arguments.iter().filter_map(Value::as_str)));
    }

    fn wait_until_cured(&self) {
        wait_for_value("doctor finds nothing", || self.findings("doctor"), BTreeMap::is_empty);
    }
}

/// Publishes up to `count` messages of `bytes` each, and returns how many were stored.
fn publish(client: &BlockingJetStreamTestClient, subject: &str, count: usize, bytes: usize) -> usize {
    client.run(async |jetstream| {
        for number in 0..count {
            let sent = jetstream.publish(subject.to_owned(), vec![b'x'; bytes].into());
            if sent.await.unwrap().await.is_err() {
                return number;
            }
        }
        count
    })
}

fn messages(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    client.run(async |jetstream| get_stream_with_retry(&jetstream, stream).await.cached_info().state.messages)
}

fn edit(client: &BlockingJetStreamTestClient, stream: &str, field: &str, value: Value) {
    let mut config = client.request(&format!("STREAM.INFO.{stream}"), &json!({}))["config"].take();
    config[field] = value;
    client.request(&format!("STREAM.UPDATE.{stream}"), &config);
}

#[test]
#[ignore = "slow: make test-slow"]
fn faults_of_data_are_reported_alike_everywhere_and_clear_after_their_remedies() {
    let mut forest = WatchedForest::plant();
    forest.wait_until_cured();
    break_and_cure_declarations(&mut forest);
    break_and_cure_backups(&forest);
    freeze_and_thaw_a_node(&mut forest);
}

fn break_and_cure_declarations(forest: &mut WatchedForest) {
    let cli = &forest.cli;
    let client = forest.client();
    let uploader = cli.connect_as("uploader");
    client.publish_numbered("ORDERS", 5);
    cli.run_ok(&["backup", "create", "grove"]);

    cli.apply_expecting("applied", &forest.spec.replace("#streams", BROKEN_COPIES), &[]);
    client.request("STREAM.DELETE.ORDERS", &Value::Null);
    client.request("CONSUMER.DELETE.EVENTS.audit", &Value::Null);
    edit(&client, "EVENTS", "num_replicas", json!(1));
    edit(&client, "LOGS", "compression", json!("none"));
    assert_eq!(publish(&client, "BULK", 50, 100_000), 50);
    assert!((10..40).contains(&publish(&uploader, "UPLOADS", 40, 100_000)));
    // The bucket must be full before its first key expires, so nothing waits for an acknowledgement.
    client.run(async |jetstream| {
        for key in 100..200 {
            jetstream.client().publish(format!("$KV.sessions.{key}"), vec![b'x'; 20].into()).await.unwrap();
        }
        jetstream.client().flush().await.unwrap();
    });
    let filler = cli.state.path().join("filler");
    let disk = statvfs(cli.state.path()).unwrap();
    let bytes = (disk.f_bavail - disk.f_blocks / 20) * disk.f_frsize;
    fallocate(File::create(&filler).unwrap(), FallocateFlags::empty(), 0, bytes).unwrap();
    let engines = cli.engine_pids();

    let expected = [
        ("stream_missing", "backup restore"),
        ("declared_consumer_missing", "apply"),
        ("declaration_drift", "apply"),
        ("stream_under_replicated", "apply"),
        ("account_full", "accounts.small.limits.max_file"),
        ("stream_full", "max_bytes under kv.sessions"),
        ("origin_missing", "rename the mirror"),
        ("origin_failing", "$JS.FC.> from account default and import it in account archive"),
        ("origin_silent", "the origin's server"),
        ("disk_filled_by_other_files", "delete other files"),
    ];
    let findings = forest.expect_problems(&expected.map(|(reason, _)| reason));
    for (reason, advice) in expected {
        assert!(findings[reason]["next"].as_str().unwrap().contains(advice), "{reason}");
    }
    let list =
        String::from_utf8(cli.raw_command(&["stream", "list", "grove"]).output().unwrap().stdout).unwrap();
    assert!(
        list.lines().any(|row| row.starts_with("MISTYPED ") && row.contains(" origin_missing ")),
        "{list}"
    );
    assert_eq!(http::get(forest.agent, "/readyz").unwrap().code, 200);
    cli.assert_engines_not_restarted(&engines);

    fs::remove_file(filler).unwrap();
    let plan = cli.apply_expecting("planned", &forest.spec, &["--dry-run"]);
    assert!(plan.to_string().contains("ORDERS will be created empty"), "{plan:#}");
    forest.run_remedy(&findings["stream_missing"]);
    assert!(!forest.findings("status").contains_key("stream_missing"));
    forest.spec = forest
        .spec
        .replace("#flow ", "")
        .replace("3MiB", "30MiB")
        .replace("max_bytes: 4000", "max_bytes: 1MiB");
    cli.apply_expecting("applied", &forest.spec, &["--prune"]);
    cli.run_ok(&["doctor", "grove"]);

    assert_eq!(messages(&client, "ORDERS"), 5);
    assert_eq!(publish(&uploader, "UPLOADS", 1, 100_000), 1);
    assert_eq!(publish(&client, "$KV.sessions.new", 1, 20), 1);
    client.publish_numbered("EVENTS", 1);
    assert_eq!(client.fetch_one("EVENTS", "audit").subject.as_str(), "EVENTS");
    let archivist = cli.connect_as("archivist");
    wait_until("the copy catches up", || (messages(&archivist, "COPY") == 50).then_some(()));
}

fn break_and_cure_backups(forest: &WatchedForest) {
    let repository = forest.cli.share_dir().join("backups/grove");
    fs::remove_dir_all(&repository).unwrap();
    File::create(&repository).unwrap();
    forest.cli.apply_expecting("applied", &format!("{}backup: {{ every: 6h }}", forest.spec), &[]);

    let findings = forest.expect_problems(&["backup_storage"]);

    fs::remove_file(repository).unwrap();
    forest.run_remedy(&findings["backup_storage"]);
    forest.wait_until_cured();
}

fn freeze_and_thaw_a_node(forest: &mut WatchedForest) {
    let info = forest.client().request("STREAM.INFO.LOGS", &json!({}));
    let node = info["cluster"]["leader"].as_str().unwrap();
    forest.agent = forest.cli.addresses("grove", 8223)[usize::from(node == "grove-node-1")];
    let mut processes = forest.cli.processes();
    processes.retain(|(_, line)| line.contains(node));
    let signal_all = |kind| processes.iter().for_each(|(pid, _)| signal(*pid, kind));

    signal_all(Signal::STOP);
    let start = Instant::now();
    let is_offline =
        |findings: &BTreeMap<_, _>| json!(findings).to_string().contains("1 stream is offline: LOGS");
    wait_for_value("the stream is offline", || forest.findings("status"), is_offline);
    println!("offline after {:?}", start.elapsed());
    let (_, status) = forest.cli.run(&["status", "grove"]);
    assert!(status.to_string().contains("responds neither to this machine nor to its peers"), "{status:#}");
    println!("another status had finished after {:?}", start.elapsed());
    forest.expect_problems(&["agent_unreachable"]);

    signal_all(Signal::CONT);
    forest.wait_until_cured();
    forest.client().publish_numbered("LOGS", 1);
}
