//! The changes to accounts, limits and streams that a server accepts, but that do damage at once or at its next start.
//! Each test restarts the forest after the change.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, planned_subjects};

const ORDERS: &str = "streams: { ORDERS: { subjects: ['orders.>'], consumers: { billing: {} } } }";

/// Returns the spec of three nodes with these `accounts`, each of which gets an unrestricted user of its own name.
fn spec(accounts: &[(&str, &str)]) -> String {
    let account = |(name, keys): &(&str, &str)| {
        format!("{name}: {{ users: {{ {name}: {{ unrestricted: true }} }}, {keys} }}")
    };
    format!(
        "name: grove\nnodes: 3\naccounts: {{ {} }}",
        accounts.iter().map(account).collect::<Vec<_>>().join(", ")
    )
}

fn restart(cli: &LocalForestCliFixture) {
    cli.run_ok(&["restart", "grove"]);
    cli.wait_until_healthy("grove", 3);
}

fn stream_info(client: &BlockingJetStreamTestClient, stream: &str) -> Value {
    client.request(&format!("STREAM.INFO.{stream}"), &json!({}))
}

/// Asserts that ORDERS and its consumer have `count` messages, and that they take another.
#[track_caller]
fn assert_orders_flow(client: &BlockingJetStreamTestClient, count: u64) {
    assert_eq!(stream_info(client, "ORDERS")["state"]["messages"], count);
    client.publish_numbered("orders.new", 1);
    let pending = || client.request("CONSUMER.INFO.ORDERS.billing", &json!({}))["num_pending"].take();
    wait_for_value("the consumer sees the new message", pending, |pending| *pending == count + 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn account_is_added_only_to_all_servers_and_its_service_import_works_at_once() {
    let cli = LocalForestCliFixture::new();
    let clock = ("clock", "exports: [{ service: time }]");
    let keys = format!("imports: [{{ service: {{ account: clock, subject: time }} }}], {ORDERS}");
    let both = spec(&[clock, ("shop", &keys)]);
    cli.apply_expecting("applied", &spec(&[clock]), &[]);
    kill_matching(&cli, "/grove-node-3/");
    assert_eq!(cli.apply_error(&both, &[])["reason"], "agent_unreachable");
    cli.run_ok(&["repair", "grove"]);
    let engines = cli.engine_pids();

    cli.apply_expecting("applied", &both, &[]);

    cli.assert_engines_not_restarted(&engines);
    let (service, shop) = (cli.connect_as("clock"), cli.connect_as("shop"));
    service.run(async |jetstream| {
        let client = jetstream.client();
        let mut requests = client.subscribe("time").await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                client.publish(request.reply.unwrap(), "noon".into()).await.unwrap();
            }
        });
    });
    let ask = || shop.run(async |jetstream| jetstream.client().request("time", "".into()).await.is_ok());
    wait_for_value("the service responds without another reload", ask, |responds| *responds);
    assert_orders_flow(&shop, 0);
    restart(&cli);
    assert_orders_flow(&shop, 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn account_with_data_is_removed_or_renamed_only_with_consent_and_works_when_it_is_added_again() {
    let cli = LocalForestCliFixture::new();
    let original = spec(&[("shop", ORDERS), ("other", "")]);
    cli.apply_expecting("applied", &original, &[]);
    let shop = cli.connect_as("shop");
    shop.publish_numbered("orders.new", 5);
    shop.request("STREAM.CREATE.OWN", &json!({"name": "OWN", "num_replicas": 3}));
    let removed = spec(&[("other", "")]);
    for changed in [&removed, &spec(&[("store", ORDERS), ("other", "")])] {
        assert_eq!(
            cli.apply_expecting("refused", changed, &["--accept-data-loss"])["error"]["reason"],
            "confirmation_needed"
        );
        assert_eq!(cli.apply_expecting("refused", changed, &["--prune"])["error"]["reason"], "data_at_risk");
    }
    assert_orders_flow(&shop, 5);

    let removal = cli.apply_expecting("applied", &removed, &["--prune", "--accept-data-loss"]);
    assert!(planned_subjects(&removal, "remove").contains(&"stream shop/OWN"), "{removal:#}");
    assert_eq!(cli.run_ok(&["streams", "grove"])["streams"], json!([]));
    cli.wait_until_healthy("grove", 3);

    cli.apply_expecting("applied", &original, &[]);
    let shop = cli.connect_as("shop");
    assert_orders_flow(&shop, 0);
    restart(&cli);
    assert_orders_flow(&shop, 1);
    cli.apply_expecting("applied", &removed, &["--prune", "--accept-data-loss"]);
    restart(&cli);
}

#[test]
#[ignore = "slow: make test-slow"]
fn account_limit_below_what_exists_is_refused() {
    let cli = LocalForestCliFixture::new();
    let with_limits = |limits: &str| {
        let sized = "kv: { sized: { max_bytes: 10MiB } }";
        spec(&[
            ("shop", &format!("{ORDERS}, {sized}, limits: {{ {limits} }}")),
            ("other", "limits: { max_file: 1MiB }"),
        ])
    };
    cli.apply_expecting("applied", &with_limits(""), &[]);
    let shop = cli.connect_as("shop");
    shop.publish_numbered("orders.new", 5);
    for (limit, object) in [
        ("max_file: 25MiB", "shop/KV_sized"),
        ("max_bytes_required: true", "shop/ORDERS"),
        ("disk_max_stream_bytes: 5MiB", "shop/KV_sized"),
        ("max_ack_pending: 500", "shop/ORDERS > billing"),
    ] {
        let error = cli.apply_error(&with_limits(limit), &[]);
        assert!(error["reason"] == "limit_too_low" && error.to_string().contains(object), "{limit}: {error}");
    }

    // The last limit is below what exists too, but the server still loads everything.
    let allowed = with_limits("max_file: 100MiB, max_ack_pending: 1000, max_streams: 1");
    cli.apply_expecting("applied", &allowed, &[]);
    restart(&cli);
    assert_orders_flow(&shop, 5);
    cli.apply_expecting("unchanged", &allowed, &[]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn stream_changes_that_the_server_accepts_lose_no_message() {
    for engine in [nats::server(), nats::oldest_supported()] {
        let mut cli = LocalForestCliFixture::new();
        cli.engine = engine;
        let declare = |orders: &str, others: &str| {
            format!("name: grove\nnodes: 3\nstreams: {{ ORDERS: {{ {orders} }}, {others} }}")
        };
        let same = "subjects: ['orders.>', returns], metadata: { team: a }";
        let orders = |keys: &str| declare(&format!("{same}, {keys}"), "");
        let copy =
            |filter: &str| format!("COPY: {{ sources: [{{ name: ORDERS, filter_subject: '{filter}' }}] }}");
        cli.apply_expecting("applied", &declare(same, &copy("orders.new")), &[]);
        let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
        client.publish_numbered("orders.new", 5);

        for refused in [
            "first_seq: 100",
            "retention: workqueue",
            "placement: { tags: [ssd] }",
            "retention: interest, consumers: { billing: {} }",
        ] {
            let spec = declare(&format!("{same}, {refused}"), &copy("orders.new"));
            assert_eq!(
                cli.apply_error(&spec, &["--accept-data-loss"])["reason"],
                "declaration_refused",
                "{refused}"
            );
        }
        let reworded = "subjects: [returns, 'orders.>'], metadata: { team: a }, placement: { tags: [] }";
        let plan = cli.apply_expecting("planned", &declare(reworded, &copy("orders.*")), &["--dry-run"]);
        assert!(plan["streams"].to_string().contains("copies the old messages of ORDERS again"), "{plan:#}");
        assert!(!plan["changes"].to_string().contains("placement"), "{plan:#}");
        cli.apply_expecting("applied", &orders(""), &["--prune", "--accept-data-loss"]);
        assert_eq!(
            cli.apply_expecting("refused", &orders("retention: interest"), &[])["error"]["reason"],
            "data_at_risk"
        );

        // The consumer must exist before the retention changes, and an update must keep what it does not name.
        let interest = orders("retention: interest, consumers: { billing: {} }");
        cli.apply_expecting("applied", &interest, &[]);
        restart(&cli);
        assert_orders_flow(&client, 5);
        let config = stream_info(&client, "ORDERS")["config"].take();
        assert_eq!((&config["num_replicas"], &config["metadata"]["team"]), (&json!(3), &json!("a")));
        assert_eq!(
            client.request("CONSUMER.INFO.ORDERS.billing", &json!({}))["config"]["ack_policy"],
            "explicit"
        );
        cli.apply_expecting("unchanged", &interest, &[]);

        // The server refuses a `max_age` below the duplicate window that it has filled in itself.
        let short = orders("retention: interest, consumers: { billing: {} }, max_age: 1m");
        cli.apply_expecting("applied", &short, &["--accept-data-loss"]);
        cli.apply_expecting("unchanged", &short, &[]);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn stream_sources_several_megabytes_from_another_account() {
    let cli = LocalForestCliFixture::new();
    let origin = format!(
        "{ORDERS}, exports: [{{ service: '$JS.API.CONSUMER.>', response_type: stream }}, {{ stream: 'copy.>' }}, {{ service: '$JS.FC.>' }}]"
    );
    let reader = "streams: { COPY: { sources: [{ name: ORDERS, external: { api: shop.API, deliver: copy } }] } }, imports: [
        { service: { account: shop, subject: '$JS.API.CONSUMER.>' }, to: 'shop.API.CONSUMER.>' },
        { stream: { account: shop, subject: 'copy.>' } },
        { service: { account: shop, subject: '$JS.FC.>' } }]";
    let spec = spec(&[("shop", &origin), ("audit", &reader.replace('\n', ""))]);
    cli.apply_expecting("applied", &spec, &[]);
    let (shop, audit) = (cli.connect_as("shop"), cli.connect_as("audit"));
    for total in [10, 20] {
        shop.run(async |jetstream| {
            for _ in 0..10 {
                jetstream.publish("orders.new", vec![0; 500_000].into()).await.unwrap().await.unwrap();
            }
        });
        restart(&cli);
        let count = || stream_info(&audit, "COPY")["state"]["messages"].take();
        wait_for_value("the copy has all messages", count, |count| *count == total);
    }
    cli.apply_expecting("unchanged", &spec, &[]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn apply_changes_nothing_while_the_mover_has_scaled_a_stream_down() {
    let cli = LocalForestCliFixture::new();
    let declared = |nodes: u8| {
        let streams = "streams: { ORDERS: { subjects: ['orders.>'], num_replicas: 3, consumers: { billing: {} } }, PLAIN: {} }";
        spec(&[("shop", streams)]).replace("nodes: 3", &format!("nodes: {nodes}"))
    };
    cli.apply_expecting("applied", &declared(3), &[]);
    cli.connect_as("shop").publish_numbered("orders.new", 5);
    cli.apply_expecting("applied", &declared(2), &["--prune"]);
    let shop = cli.connect_as("shop");
    let replicas =
        || ["ORDERS", "PLAIN"].map(|stream| stream_info(&shop, stream)["config"]["num_replicas"].take());
    assert_eq!(replicas(), [2, 2]);
    cli.apply_expecting("unchanged", &declared(2), &[]);

    cli.apply_expecting("applied", &declared(3), &[]);
    wait_for_value("the streams are scaled up", replicas, |counts| *counts == [3, 3]);
    cli.apply_expecting("unchanged", &declared(3), &[]);
    assert_orders_flow(&shop, 5);
}
