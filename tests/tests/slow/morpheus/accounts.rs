//! The changes to accounts, limits and streams that a server accepts, but that do damage at once or at its next start.
//! The forest is therefore restarted after such a change.

use std::collections::BTreeSet;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use forest_tests::signed;
use forest_tests::wait::{wait_for_value, wait_until};
use futures::{FutureExt as _, StreamExt as _};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, planned_subjects};

const LEAF_NODES: &str = "\nclients: { leafnodes: true }";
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

/// Applies `spec`, and removes whatever an earlier case has declared.
#[track_caller]
fn apply_and_prune(cli: &LocalForestCliFixture, spec: &str) {
    cli.apply_expecting("applied", spec, &["--prune", "--accept-data-loss"]);
}

fn restart(cli: &LocalForestCliFixture) {
    cli.run_ok(&["node", "restart", "grove"]);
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
fn imports_between_accounts_work_at_once_and_after_a_restart() {
    let cli = LocalForestCliFixture::new();
    imports_of_a_new_account_work_through_every_node(&cli);
    account_is_added_only_to_all_servers_and_its_service_import_works_at_once(&cli);
    stream_sources_several_megabytes_from_another_account(&cli);
}

/// Returns a client of `user` for each node.
fn connect_to_each_node(cli: &LocalForestCliFixture, user: &str) -> Vec<BlockingJetStreamTestClient> {
    let shown = cli.run_ok(&["user", "show", "grove", user]);
    let connect = |url: &str| {
        let mut login = shown.clone();
        login["servers"] = url.into();
        BlockingJetStreamTestClient::connect_as(&serde_json::from_value(login).unwrap())
    };
    shown["servers"].as_str().unwrap().split(',').map(connect).collect()
}

/// Makes `client` respond to `subject`.
fn serve(client: &BlockingJetStreamTestClient, subject: &'static str) {
    client.run(async |jetstream| {
        let client = jetstream.client();
        let mut requests = client.subscribe(subject).await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                client.publish(request.reply.unwrap(), "noon".into()).await.unwrap();
            }
        });
    });
}

#[track_caller]
fn wait_for_response(client: &BlockingJetStreamTestClient, subject: &'static str) {
    let ask = || client.run(async |jetstream| jetstream.client().request(subject, "".into()).await.is_ok());
    wait_for_value(&format!("the service {subject} responds"), ask, |responds| *responds);
}

/// Every node has subscribers before the change, so it does not matter which server reloads first.
fn imports_of_a_new_account_work_through_every_node(cli: &LocalForestCliFixture) {
    let log =
        "streams: { EVENTS: { subjects: ['ev.>'] } }, exports: [{ service: old }, { stream: 'news.*' }]";
    cli.apply_expecting("applied", &spec(&[("log", log)]), &[]);
    let readers = connect_to_each_node(cli, "log");
    // Dropping a subscriber needs a runtime.
    let runtime = readers[0].run(async |_| tokio::runtime::Handle::current());
    let _context = runtime.enter();
    let mut subscribers = Vec::new();
    for (node, reader) in readers.iter().enumerate() {
        subscribers.extend(reader.run(async |jetstream| {
            let client = jetstream.client();
            [
                client.subscribe("pre.a.*").await.unwrap(),
                client.queue_subscribe("renamed.*", format!("group{node}")).await.unwrap(),
            ]
        }));
    }
    serve(&readers[0], "old");
    let engines = cli.engine_pids();
    let log = format!(
        "{log}, imports: [{{ stream: {{ account: team, subject: 'ev.t.>' }} }}, \
         {{ stream: {{ account: team, subject: 'a.*' }}, prefix: pre }}, \
         {{ stream: {{ account: team, subject: 'b.*' }}, to: 'renamed.$1' }}, \
         {{ service: {{ account: team, subject: new }} }}]"
    );
    let team = "exports: [{ stream: 'ev.t.>' }, { stream: 'a.*' }, { stream: 'b.*' }, { service: new }], \
        imports: [{ service: { account: log, subject: old } }, { stream: { account: log, subject: 'news.*' } }]";

    cli.apply_expecting("applied", &spec(&[("log", &log), ("team", team)]), &[]);

    let writers = connect_to_each_node(cli, "team");
    subscribers.push(writers[0].run(async |jetstream| jetstream.client().subscribe("news.*").await.unwrap()));
    serve(&writers[0], "new");
    for (node, (reader, writer)) in readers.iter().zip(&writers).enumerate() {
        wait_for_response(reader, "new");
        wait_for_response(writer, "old");
        for (client, prefix) in [(writer, "ev.t"), (writer, "a"), (writer, "b"), (reader, "news")] {
            client.run(async |jetstream| {
                jetstream.client().publish(format!("{prefix}.{node}"), "".into()).await.unwrap();
            });
        }
    }
    for mut subscriber in subscribers {
        let mut subjects = BTreeSet::new();
        let receive = || {
            subjects.extend(subscriber.next().now_or_never().flatten().map(|message| message.subject));
            subjects.clone()
        };
        wait_for_value("a message arrives through each node", receive, |subjects| subjects.len() == 3);
    }
    let count = || stream_info(&readers[0], "EVENTS")["state"]["messages"].take();
    wait_for_value("the stream has a message from each node", count, |count| *count == 3);
    cli.assert_engines_not_restarted(&engines);
}

fn account_is_added_only_to_all_servers_and_its_service_import_works_at_once(cli: &LocalForestCliFixture) {
    let clock = ("clock", "exports: [{ service: time }]");
    let keys = format!("imports: [{{ service: {{ account: clock, subject: time }} }}], {ORDERS}");
    // The ingress servers cannot reload a new account if they accept leaf nodes.
    let [first, both] = [spec(&[clock]), spec(&[clock, ("shop", &keys)])].map(|spec| spec + LEAF_NODES);
    apply_and_prune(cli, &first);
    kill_matching(cli, "/grove-node-3/");
    assert_eq!(cli.apply_error(&both, &[])["reason"], "agent_unreachable");
    cli.run_ok(&["node", "repair", "grove"]);
    let engines = cli.engine_pids();

    cli.apply_expecting("applied", &both, &[]);

    cli.assert_engines_not_restarted(&engines);
    cli.run_ok(&[
        "user",
        "add",
        "grove",
        "responder",
        "--account",
        "clock",
        "--subscribe",
        "time",
        "--respond",
    ]);
    let service = cli.connect_as("responder");
    let shop = cli.connect_as("shop");
    serve(&service, "time");
    wait_for_response(&shop, "time");
    assert_orders_flow(&shop, 0);
    restart(cli);
    assert_orders_flow(&shop, 1);
}

fn stream_sources_several_megabytes_from_another_account(cli: &LocalForestCliFixture) {
    let origin = format!(
        "{ORDERS}, exports: [{{ service: '$JS.API.CONSUMER.>', response_type: stream }}, {{ stream: 'copy.>' }}, {{ service: '$JS.FC.>' }}]"
    );
    let reader = "streams: { COPY: { sources: [{ name: ORDERS, external: { api: store.API, deliver: copy } }] } }, imports: [
        { service: { account: store, subject: '$JS.API.CONSUMER.>' }, to: 'store.API.CONSUMER.>' },
        { stream: { account: store, subject: 'copy.>' } },
        { service: { account: store, subject: '$JS.FC.>' } }]";
    let spec = spec(&[("store", &origin), ("audit", &reader.replace('\n', ""))]) + LEAF_NODES;
    apply_and_prune(cli, &spec);
    let store = cli.connect_as("store");
    let audit = cli.connect_as("audit");
    for total in [10, 20] {
        store.run(async |jetstream| {
            for _ in 0..10 {
                jetstream.publish("orders.new", vec![0; 500_000].into()).await.unwrap().await.unwrap();
            }
        });
        if total == 10 {
            restart(cli);
        }
        let count = || stream_info(&audit, "COPY")["state"]["messages"].take();
        wait_for_value("the copy has all messages", count, |count| *count == total);
    }
    cli.apply_expecting("unchanged", &spec, &[]);

    cli.run_ok(&["backup", "create", "grove"]);
    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]);
    store.publish_numbered("orders.last", 1);
    let read = || audit.request("STREAM.MSG.GET.COPY", &json!({"seq": 21}))["message"]["subject"].take();
    assert_eq!(read(), "orders.last", "the restored copy should not read its origin again");
    cli.apply_expecting("unchanged", &spec, &[]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn removals_and_limits_of_accounts_lose_no_data_by_accident() {
    let cli = LocalForestCliFixture::new();
    account_with_data_is_removed_or_renamed_only_with_consent_and_works_when_it_is_added_again(&cli);
    account_limit_below_what_exists_is_refused(&cli);
}

fn account_with_data_is_removed_or_renamed_only_with_consent_and_works_when_it_is_added_again(
    cli: &LocalForestCliFixture,
) {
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
    assert_eq!(cli.run_ok(&["stream", "list", "grove"])["streams"], json!([]));
    cli.wait_until_healthy("grove", 3);

    cli.apply_expecting("applied", &original, &[]);
    let shop = cli.connect_as("shop");
    assert_orders_flow(&shop, 0);
    restart(cli);
    assert_orders_flow(&shop, 1);
    cli.apply_expecting("applied", &removed, &["--prune", "--accept-data-loss"]);
    restart(cli);
}

fn account_limit_below_what_exists_is_refused(cli: &LocalForestCliFixture) {
    let with_limits = |limits: &str| {
        spec(&[("shop", &format!("limits: {{ {limits} }}")), ("other", "limits: { max_file: 1MiB }")])
    };
    cli.apply_expecting("applied", &with_limits(""), &[]);
    let shop = cli.connect_as("shop");
    shop.request("STREAM.CREATE.SIZED", &json!({"name": "SIZED", "max_bytes": 10 << 20, "num_replicas": 3}));
    shop.request(
        "STREAM.CREATE.ORDERS",
        &json!({"name": "ORDERS", "subjects": ["orders.>"], "num_replicas": 3}),
    );
    let billing =
        json!({"stream_name": "ORDERS", "config": {"durable_name": "billing", "ack_policy": "explicit"}});
    shop.request("CONSUMER.CREATE.ORDERS.billing", &billing);
    shop.publish_numbered("orders.new", 5);
    for (limit, object) in [
        ("max_file: 25MiB", "shop/SIZED"),
        ("max_bytes_required: true", "shop/ORDERS"),
        ("disk_max_stream_bytes: 5MiB", "shop/SIZED"),
        ("max_ack_pending: 500", "shop/ORDERS > billing"),
    ] {
        let error = cli.apply_error(&with_limits(limit), &[]);
        assert!(error["reason"] == "limit_too_low" && error.to_string().contains(object), "{limit}: {error}");
    }

    // The last limit is below what exists too, but the server still loads everything.
    let allowed = with_limits("max_file: 100MiB, max_ack_pending: 1000, max_streams: 1");
    cli.apply_expecting("applied", &allowed, &[]);
    restart(cli);
    assert_orders_flow(&shop, 5);
    cli.apply_expecting("unchanged", &allowed, &[]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn declared_streams_outlast_changes_a_shrink_and_an_outage() {
    let cli = LocalForestCliFixture::new();
    stream_changes_that_the_server_accepts_lose_no_message(&cli);
    apply_changes_nothing_while_the_mover_has_scaled_a_stream_down(&cli);
    unavailable_stream_holds_up_no_other_and_streams_of_a_cancelled_removal_can_still_be_pruned(&cli);
}

fn stream_changes_that_the_server_accepts_lose_no_message(cli: &LocalForestCliFixture) {
    let declare = |orders: &str, events: &str, filter: &str| {
        let copy = format!("sources: [{{ name: EVENTS, filter_subject: '{filter}' }}]");
        format!(
            "name: grove\nnodes: 3\nstreams: {{ ORDERS: {{ {orders} }}, EVENTS: {{ subjects: ['e.*'], {events} }}, COPY: {{ {copy} }} }}"
        )
    };
    let same = "subjects: ['orders.>', returns], metadata: { team: a }";
    let orders = |keys: &str| declare(&format!("{same}, {keys}"), "", "e.new");
    cli.apply_expecting("applied", &orders(""), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.publish_numbered("orders.new", 5);

    let copied = declare(same, "retention: interest, consumers: { billing: {} }", "e.new");
    for refused in [
        orders("first_seq: 100"),
        orders("retention: workqueue"),
        orders("placement: { tags: [ssd] }"),
        copied,
    ] {
        assert_eq!(
            cli.apply_error(&refused, &["--accept-data-loss"])["reason"],
            "declaration_refused",
            "{refused}"
        );
    }
    let reworded = "subjects: [returns, 'orders.>'], metadata: { team: a }, placement: { tags: [] }";
    let plan = cli.apply_expecting("planned", &declare(reworded, "", "e.*"), &["--dry-run"]);
    assert!(plan["streams"].to_string().contains("old messages of EVENTS"), "{plan:#}");
    assert!(!plan["changes"].to_string().contains("placement"), "{plan:#}");
    assert_eq!(
        cli.apply_expecting("refused", &orders("retention: interest"), &[])["error"]["reason"],
        "data_at_risk"
    );

    // The consumer must exist before the retention changes, and an update must keep what it does not name.
    let interest = orders("retention: interest, consumers: { billing: {} }");
    cli.apply_expecting("applied", &interest, &[]);
    restart(cli);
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

fn apply_changes_nothing_while_the_mover_has_scaled_a_stream_down(cli: &LocalForestCliFixture) {
    let declared = |nodes: u8| {
        let streams = "streams: { ORDERS: { subjects: ['orders.>'], num_replicas: 3, consumers: { billing: {} } }, PLAIN: {} }";
        spec(&[("shop", streams)]).replace("nodes: 3", &format!("nodes: {nodes}"))
    };
    apply_and_prune(cli, &declared(3));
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

fn unavailable_stream_holds_up_no_other_and_streams_of_a_cancelled_removal_can_still_be_pruned(
    cli: &LocalForestCliFixture,
) {
    let orders =
        |max_msgs: u32| format!("streams: {{ ORDERS: {{ subjects: ['orders.>'], max_msgs: {max_msgs} }} }}");
    let single = ("audit", "streams: { SINGLE: { num_replicas: 1 } }");
    apply_and_prune(cli, &spec(&[("shop", &orders(10)), single]));
    let host = stream_info(&cli.connect_as("audit"), "SINGLE")["cluster"]["leader"].take();
    let (engine, _) = cli
        .processes()
        .into_iter()
        .find(|(_, line)| line.contains(&format!("/{}/run/nats-server.conf", host.as_str().unwrap())))
        .unwrap();
    signal(engine, Signal::STOP);
    // Until the other servers have dropped the silent one, the lists of streams time out.
    wait_until("the command names the unavailable stream", || {
        let error = cli.apply_error(&spec(&[("shop", &orders(20)), single]), &[]);
        (error["reason"] == "stream_leaderless").then_some(())
    });
    signal(engine, Signal::CONT);
    cli.wait_until_healthy("grove", 3);
    assert_eq!(stream_info(&cli.connect_as("shop"), "ORDERS")["config"]["max_msgs"], 20);

    let remaining = spec(&[("shop", &orders(20))]);
    let mut removal = RunningCommand::new(&mut cli.apply_command(&remaining, &["--prune"]));
    wait_until("the removal is signed", || {
        signed::read_document(&cli.share_dir(), "grove").retired_accounts.pop_first()
    });
    removal.kill();
    cli.run_ok(&["node", "repair", "grove", "--cancel"]);

    assert_eq!(
        planned_subjects(&cli.apply_expecting("refused", &remaining, &[]), "remove"),
        ["stream audit/SINGLE"]
    );
    cli.apply_expecting("applied", &remaining, &["--prune"]);
    cli.apply_expecting("unchanged", &remaining, &[]);
    cli.connect_as("shop").publish_numbered("orders.new", 1);
}
