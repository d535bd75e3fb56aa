//! Processes are killed at random times while a forest grows. It must converge without losing an acknowledged message.
//!
//! Each round has its own seed. `FOREST_CHAOS=long` runs more rounds, and `FOREST_CHAOS_SEED` sets the first seed.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{sleep_before_fault, wait_until};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt, SeedableRng};

use crate::common::chaos::ChaosKillTarget::{Agent, All, Engine, Host, Witness};
use crate::common::chaos::{ChaosKillTarget, kill_and_restart, run_rounds};
use crate::common::cluster::TestForest;
use crate::common::streams::{replicated_stream_config, scale_up_streams};

#[test]
#[ignore = "slow: make test-slow"]
fn adding_nodes_loses_no_messages_despite_random_process_kills() {
    run_rounds("growth with random kills", (2, 50), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut forest = TestForest::with_healthy_nodes(server, 1);
        let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
        client.run(|js| async move {
            let config = stream::Config {
                name: "orders".into(),
                subjects: vec!["orders.>".into()],
                ..Default::default()
            };
            create_stream_with_retry(&js, config).await;
        });
        let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders.new");
        let mut victims = [Agent, Engine, Witness, Host, All];
        victims.shuffle(&mut random);
        let mut history = Vec::new();
        let mut kill_randomly = |forest: &mut TestForest, victims: &[ChaosKillTarget]| {
            for &victim in victims {
                let wait = Duration::from_millis(random.random_range(0..2500));
                sleep_before_fault(wait);
                history.push(format!(
                    "{victim:?} of {} after {} ms",
                    kill_and_restart(forest, victim, &mut random),
                    wait.as_millis()
                ));
            }
        };
        for victims in victims.chunks(3) {
            forest.start_node();
            kill_randomly(&mut forest, victims);
        }
        forest.wait_until_healthy();
        let mut publishers = vec![("orders", publisher)];
        // Replicated streams must not lose messages either.
        wait_until("a stream with three replicas is created", || {
            client.run(|js| async move {
                js.create_stream(replicated_stream_config("replicated", 3)).await.ok().map(drop)
            })
        });
        scale_up_streams(&client, &["orders"], 3);
        publishers
            .push(("replicated", BackgroundPublisher::start(forest.client_addresses(), "replicated.new")));
        kill_randomly(&mut forest, &victims);
        forest.wait_until_healthy();
        let mut count = 0;
        let mut gap = Duration::ZERO;
        for (name, publisher) in publishers {
            wait_until(&format!("stream {name} accepts messages"), || {
                (publisher.acknowledged_count() > 100).then_some(())
            });
            let published = publisher.stop();
            let stored: HashSet<u64> = client.run(|js| async move { stored_numbers(&js, name).await });
            let lost: Vec<_> =
                published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
            assert_eq!(lost, [&0; 0], "round {seed}, {name}: acknowledged messages were lost");
            count += published.acknowledged.len();
            gap = gap.max(published.longest_gap);
        }
        forest.stop();
        format!("killed {}; {count} acknowledged, none lost, longest gap {gap:.1?}", history.join(", "))
    });
}
