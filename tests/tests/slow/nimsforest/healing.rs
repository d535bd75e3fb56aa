//! The agent gets NimsForest working again without an operator.

use forest_agent::testing::nimsforest::streams::RIVER;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher, engine_log};
use forest_tests::process;
use forest_tests::wait::wait_until;
use futures::TryStreamExt as _;
use rustix::process::Signal;

use super::failover::{three_node_forest, wait_for_active_host};

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_whose_observers_were_deleted_is_restarted_and_processes_the_waiting_payments() {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    wait_for_active_host(&forest, &[1]);

    forest.client(1).run(async |jetstream| {
        let river = jetstream.get_stream(RIVER).await.unwrap();
        for name in river.consumer_names().try_collect::<Vec<_>>().await.unwrap() {
            river.delete_consumer(&name).await.unwrap();
        }
    });
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 20, true);

    forest.assert_no_messages_lost(1, &payments);
    assert_eq!(forest.operational_count(), 2);
    assert!(forest.get_json(1, 8223, "/events").to_string().contains("observers on RIVER are missing"));
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_start_succeeds_although_its_routes_come_up_after_its_first_request() {
    let (forest, active) = three_node_forest();
    let node = &forest.nodes[active - 1];
    // The next start first blocks its own routes.
    let block = "nft 'add table inet late; add chain inet late out { type filter hook output priority 0; }; \
                 add rule inet late out tcp dport 6222 reject with tcp reset; \
                 add rule inet late out tcp sport 6222 reject with tcp reset'";
    let script = std::fs::read_to_string(forest.path("forest")).unwrap();
    std::fs::write(forest.path("forest"), script.replace("exec ", &format!("{block}\nexec "))).unwrap();
    let connections = || engine_log(node).matches("Initializing core components").count();
    let earlier_connections = connections();
    let earlier_runs = forest.event_log().runs().len();

    process::signal(node.engine_pid(), Signal::KILL);
    wait_until("NimsForest sends its first request", || (connections() > earlier_connections).then_some(()));
    forest.network.run(active, &["nft", "delete table inet late"]).unwrap();

    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 20, true);
    forest.assert_no_messages_lost(active, &payments);
    assert_eq!(forest.event_log().runs().len(), earlier_runs + 1);
}
