//! The isolation of accounts, in the example forest that confines an untrusted consumer.

use async_nats::RequestErrorKind;
use async_nats::jetstream::consumer::PullConsumer;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::nats;
use forest_tests::ports::reserve_port;
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};

const EXAMPLE_SPEC: &str = include_str!("../../../../examples/untrusted-consumer.yaml");

#[test]
#[ignore = "needs nats-server: make test"]
fn untrusted_consumer_and_unused_default_account_are_confined() {
    let cli = LocalForestCliFixture::new();

    let planted = cli.apply_expecting("applied", EXAMPLE_SPEC, &[]);

    consumer_gets_its_messages_and_sees_no_stream(&cli);
    default_account_keeps_its_limit_until_the_spec_raises_it(&cli, EXAMPLE_SPEC);
    assert!(planned_subjects(&planted, "add").contains(&"limits.max_file"), "{planted:#}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn untrusted_consumer_acknowledges_on_the_longer_subject_of_newer_servers() {
    let cli = LocalForestCliFixture::new();
    let spec = format!("{EXAMPLE_SPEC}server: {{ feature_flags: {{ js_ack_fc_v2: true }} }}");
    cli.apply_expecting("applied", &spec, &[]);

    let ack_tokens = partner_acknowledges_orders(&cli.connect_as("storefront"), &cli.connect_as("courier"));

    assert_eq!(ack_tokens, 11);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn client_with_only_a_url_finishes_a_job_through_the_generated_leaf_node() {
    let cli = LocalForestCliFixture::new();
    let queue = "JOBS: { retention: workqueue, consumers: { worker: {} } }";
    let account = format!("streams: {{ {queue} }}, users: {{ app: {{ unrestricted: true }} }}");
    let spec = format!("name: grove\nclients: {{ leafnodes: true }}\naccounts: {{ shop: {{ {account} }} }}");
    cli.apply_expecting("applied", &spec, &[]);
    let login: ExternalLogin = serde_json::from_value(cli.run_ok(&["user", "show", "grove", "app"])).unwrap();
    let port = reserve_port();
    // A leaf node before 2.15 asks more of the greeting.
    let (_sidecar, address) = login.start_leaf_node(&nats::oldest_supported(), port.number).unwrap();

    let application = BlockingJetStreamTestClient::connect(&[address]);
    application.publish_numbered("JOBS", 1);
    let job = application.fetch_one("JOBS", "worker");
    application.run(async |_| job.double_ack().await.unwrap());

    let owner = cli.connect_as("app");
    let state = || owner.request("STREAM.INFO.JOBS", &Value::Null)["state"].take();
    wait_for_value("the job is finished", state, |state| state["last_seq"] == 1 && state["messages"] == 0);
}

fn consumer_gets_its_messages_and_sees_no_stream(cli: &LocalForestCliFixture) {
    let [owner, partner] = ["storefront", "courier"].map(|user| cli.connect_as(user));
    owner.request("STREAM.CREATE.PRIVATE", &json!({"name": "PRIVATE"}));
    for stream in ["ORDERS", "PRIVATE"] {
        let request =
            json!({"stream_name": stream, "config": {"durable_name": "own", "ack_policy": "explicit"}});
        owner.request(&format!("CONSUMER.CREATE.{stream}.own"), &request);
    }

    partner_acknowledges_orders(&owner, &partner);

    assert_eq!(partner.request("STREAM.NAMES", &json!({}))["total"], 0);
    for subject in [
        "STREAM.NAMES",
        "STREAM.INFO.ORDERS",
        "STREAM.INFO.PRIVATE",
        "CONSUMER.INFO.ORDERS.own",
        "CONSUMER.INFO.PRIVATE.own",
    ] {
        let response =
            partner.run(async |js| js.client().request(format!("shop.API.{subject}"), "".into()).await);
        assert_eq!(response.unwrap_err().kind(), RequestErrorKind::NoResponders, "{subject}");
    }
}

/// Returns the number of tokens in the subject of the last acknowledgement.
fn partner_acknowledges_orders(
    owner: &BlockingJetStreamTestClient,
    partner: &BlockingJetStreamTestClient,
) -> usize {
    owner.publish_numbered("orders.new", 3);

    let ack_subject = partner.run(async |own| {
        let imported = async_nats::jetstream::with_prefix(own.client(), "shop.API");
        let consumer: PullConsumer =
            retry("find the consumer", || imported.get_consumer_from_stream("shipping", "ORDERS")).await;
        let mut batch = consumer.batch().max_messages(3).expires(WAIT_TIMEOUT).messages().await.unwrap();
        let mut ack_subject = None;
        for _ in 0..3 {
            let order = batch.next().await.unwrap().unwrap();
            order.double_ack().await.unwrap();
            ack_subject.clone_from(&order.reply);
        }
        ack_subject.unwrap()
    });

    let position =
        || owner.request("CONSUMER.INFO.ORDERS.shipping", &json!({}))["ack_floor"]["stream_seq"].take();
    wait_for_value("all orders are acknowledged", position, |position| *position == 3);
    ack_subject.split('.').count()
}

fn default_account_keeps_its_limit_until_the_spec_raises_it(cli: &LocalForestCliFixture, spec: &str) {
    let anonymous = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let limit = || anonymous.request("INFO", &Value::Null)["limits"]["max_storage"].take();
    let large = json!({"name": "LARGE", "max_bytes": 100 << 20});
    let refused: Value = anonymous
        .run(async |js| retry("create a stream", || js.request("STREAM.CREATE.LARGE", &large)).await);
    assert!(refused["error"].to_string().contains("insufficient storage"), "{refused:#}");
    cli.apply_expecting("unchanged", spec, &[]);

    cli.apply_expecting("applied", &format!("{spec}limits: {{ max_file: 200MiB }}"), &[]);
    cli.apply_expecting("unchanged", spec, &[]);
    assert_eq!(limit(), 200 << 20);

    // A forest that has used the account may have data in it.
    cli.apply_expecting("applied", &format!("{spec}exports: [{{ stream: news }}]"), &[]);
    assert_eq!(limit(), -1);
    assert_eq!(
        planned_subjects(&cli.apply_expecting("planned", spec, &["--dry-run"]), "change"),
        ["exports"]
    );
}
