//! The metrics, the message rate, the notification settings and the published addresses of a local forest.

use std::net::{Ipv4Addr, TcpListener};

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::http;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::webhook::{SECRET_PATH, WebhookReceiver};
use serde_json::json;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

const SPEC: &str = "name: grove
streams: { ORDERS: { subjects: ['orders.>'], consumers: { billing: {} } } }
users: { shop: { publish: ['orders.>'] } }
";

/// Returns the value of the first sample of `metric` that has `label`.
fn sample(metrics: &str, metric: &str, label: &str) -> Option<f64> {
    let line = metrics.lines().find(|line| line.starts_with(metric) && line.contains(label))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn metrics_show_consumer_lag_and_external_clients_and_the_rate_counts_only_clients() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", SPEC, &[]);
    let agent = cli.addresses("grove", 8223)[0];
    let scrape = || http::get(agent, "/metrics").unwrap().body;
    let external = cli.connect_as("shop");
    external.publish_numbered("orders.new", 3);

    wait_for_value("the metrics show the messages and the client", scrape, |text| {
        sample(text, "jetstream_stream_total_messages{", r#"stream_name="ORDERS""#) == Some(3.0)
            && sample(text, "jetstream_consumer_num_pending{", r#"consumer_name="billing""#) == Some(3.0)
            && sample(text, "gnatsd_varz_connections{", r#"server_id="i-grove-node-1""#) == Some(1.0)
            && sample(text, "forest_agent_nats_scrape_complete", "") == Some(1.0)
    });
    let targets = http::get(agent, "/targets").unwrap().json();
    assert_eq!(targets, json!([{"targets": [agent], "labels": {"instance": "grove-node-1"}}]));

    let rate = || http::get(agent, "/health").unwrap().json()["load"]["client_messages_per_second"].as_f64();
    let local = cli.addresses("grove", 4222);
    let briefly_connected = || BlockingJetStreamTestClient::connect(&local).publish_numbered("orders.new", 5);
    for publish in [&briefly_connected as &dyn Fn(), &|| external.publish_numbered("orders.new", 5)] {
        wait_for_value("an idle forest has no client traffic", rate, |rate| *rate == Some(0.0));
        wait_until("the rate shows the client", || {
            publish();
            rate().filter(|rate| *rate > 0.0)
        });
    }

    cli.apply_expecting("applied", &format!("{SPEC}metrics: {{ max_series: 8 }}"), &[]);
    let limited = scrape();
    assert_eq!(limited.matches("stream_name=").count(), 8, "{limited}");
    assert_eq!(sample(&limited, "forest_agent_nats_series_omitted", ""), Some(8.0));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn notification_urls_stay_secret_and_the_test_command_reports_a_refusal() {
    let cli = LocalForestCliFixture::new();
    let webhook = WebhookReceiver::start(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let spec =
        &format!("name: grove\nnotify: {{ url: '${{CHAT}}', heartbeat_url: '{}' }}", webhook.heartbeat_url);
    assert!(cli.apply_error(spec, &[]).to_string().contains("export CHAT="));

    let applied = run_command(cli.apply_command(spec, &[]).env("CHAT", &webhook.url)).assert_exit_code(0);
    cli.apply_expecting("unchanged", spec, &[]);
    assert!(cli.apply_error("name: grove", &[]).to_string().contains("notify.url requires --prune"));
    wait_until("a healthy forest sends a heartbeat", || (webhook.state().heartbeats > 0).then_some(()));

    webhook.state().refusals = 1;
    let (code, refused) = cli.run(&["notify", "grove"]);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &json!("notification_failed")));
    assert_matches_schema("notify", &cli.run_ok(&["notify", "grove"]));
    assert_eq!(webhook.summary(), ["test test"]);
    let outputs = format!("{applied:?} {refused}");
    assert!(!outputs.contains(SECRET_PATH) && !outputs.contains("/heartbeat"), "{outputs}");
    assert_eq!(files_containing(&cli.share_dir(), &[SECRET_PATH, &webhook.heartbeat_url]), [""; 0]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn removing_the_last_address_that_a_user_was_given_needs_consent_although_other_nodes_remain() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", SPEC, &[]);
    let first = cli.addresses("grove", 4224)[0].ip();
    let grown = cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(grown["clients"]["removed_addresses"], json!([]));
    cli.run_ok(&["user", "add", "grove", "later"]);

    let (_, refused) = cli.run(&["shrink", "grove", "grove-node-1", "--force", "--accept-data-loss"]);

    assert_eq!(refused["error"]["reason"], "last_client_address", "{refused:#}");
    assert_eq!(refused["clients"]["removed_addresses"], json!([first]));
    assert_eq!(refused["clients"]["stranded_users"], json!(["shop"]));
    cli.run_ok(&["shrink", "grove", "grove-node-1", "--accept-address-change"]);
    cli.connect_as("shop").publish_numbered("orders.new", 1);
}
