//! The applications of `examples/accounts.yaml`, which run beside the probe in a forest that has those accounts.

use async_nats::Subscriber;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::wait_for_value;
use futures::{FutureExt as _, StreamExt as _};
use serde_json::{Value, json};

use super::agreement::Journey;
use super::forest::JourneyForest;

/// The value of the example's variable `STAGING_PASSWORD`.
pub(super) const STAGING_PASSWORD: &str = "a-password-for-staging";

/// Returns the example's `accounts` section.
pub(super) fn example_accounts() -> &'static str {
    let example = include_str!("../../../../examples/accounts.yaml");
    &example[example.find("\naccounts:").unwrap()..]
}

pub(super) fn connect_as(forest: &JourneyForest, user: &str) -> BlockingJetStreamTestClient {
    let login: ExternalLogin =
        serde_json::from_value(forest.run_ok(&format!("user show grove {user}"))).unwrap();
    BlockingJetStreamTestClient::connect_as(&login.with_password(STAGING_PASSWORD))
}

/// The number of orders in production and in staging.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OrderCounts([u64; 2]);

impl OrderCounts {
    /// Asserts that each account has kept its own orders, takes new ones, and sees only the other's export.
    pub(super) fn assert_applications_work(&mut self, forest: &JourneyForest) {
        let [storefront, billing, tester] =
            ["storefront", "billing", "tester"].map(|user| connect_as(forest, user));
        let mut overheard = tester.run(async |jetstream| jetstream.client().subscribe(">").await.unwrap());
        let mut next_subject = || take_subject(&mut overheard);
        let hears_prices = || {
            storefront
                .run(async |jetstream| jetstream.client().publish("prices.tea", "".into()).await.unwrap());
            next_subject()
        };
        wait_for_value("staging receives the export", hears_prices, |subject| {
            subject.as_deref() == Some("prices.tea")
        });

        storefront.publish_numbered("orders.production", 2);
        tester.publish_numbered("orders.staging", 1);
        self.0 = [self.0[0] + 2, self.0[1] + 1];
        let count = |client: &BlockingJetStreamTestClient| {
            client.request("STREAM.INFO.ORDERS", &json!({}))["state"]["messages"].take()
        };
        assert_eq!([&billing, &tester].map(count), self.0.map(Value::from));
        assert_eq!(tester.request("STREAM.NAMES", &json!({}))["streams"], json!(["ORDERS"]));
        assert!(!std::iter::from_fn(next_subject).any(|subject| subject == "orders.production"));

        // Earlier checks have acknowledged all other orders.
        for sequence in self.0[0] - 1..=self.0[0] {
            let order = billing.fetch_one("ORDERS", "billing");
            assert_eq!(order.info().unwrap().stream_sequence, sequence);
            billing.run(async |_| order.double_ack().await.unwrap());
        }
    }
}

/// Returns the subject of the next message that has already arrived.
fn take_subject(subscriber: &mut Subscriber) -> Option<String> {
    subscriber.next().now_or_never().flatten().map(|message| message.subject.to_string())
}

/// One account's stream is restored alone, and then both are.
pub(super) fn restore_the_streams_of_two_accounts(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.create_backup("");
    forest.run_ok("backup verify grove --from latest");
    let [storefront, tester] = ["storefront", "tester"].map(|user| connect_as(forest, user));
    storefront.publish_numbered("orders.production", 3);
    tester.request("STREAM.DELETE.ORDERS", &Value::Null);

    forest.run_ok("backup restore grove --from latest --stream staging/ORDERS");
    forest.run_ok("backup restore grove --from latest --stream production/ORDERS --overwrite");

    let verified = forest.run_ok("stream verify grove --stream production/ORDERS --stream staging/ORDERS");
    assert!(
        verified["streams"].as_array().unwrap().iter().all(|stream| stream["outcome"] == "identical"),
        "{verified:#}"
    );
    assert_eq!(forest.apply("").assert_exit_code(0).json()["result"], "unchanged");
}
