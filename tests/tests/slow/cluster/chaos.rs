//! Stress tests of bootstrap and growth: nodes start simultaneously, or processes are killed at random times. The
//! forest must converge without losing an acknowledged message.
//!
//! Each round has its own seed. `FOREST_CHAOS=long` runs more rounds, and `FOREST_CHAOS_SEED` sets the first seed.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::stored::numbers;
use forest_tests::wait::{moment, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::chaos::{Victim, kill, rounds};
use crate::common::cluster::Forest;
use crate::common::streams::{config, raise};

#[test]
#[ignore = "slow: make test-full"]
fn three_nodes_started_simultaneously_form_one_meta_group() {
    rounds("simultaneous start", (3, 20), |_, server| {
        let mut forest = Forest::new(server);
        for _ in 0..3 {
            forest.plant();
        }
        forest.until_well();
        let founder = forest.record()["founder"].as_str().unwrap().to_owned();
        forest.stop();
        format!("one meta group, bootstrapped by {founder}")
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn growth_loses_no_messages_when_agents_are_killed() {
    killed(Victim::Agent);
}

#[test]
#[ignore = "slow: make test-full"]
fn growth_loses_no_messages_when_engines_are_killed() {
    killed(Victim::Engine);
}

#[test]
#[ignore = "slow: make test-full"]
fn growth_loses_no_messages_when_the_witness_is_killed() {
    killed(Victim::Witness);
}

#[test]
#[ignore = "slow: make test-full"]
fn growth_loses_no_messages_when_hosts_are_killed() {
    killed(Victim::Host);
}

#[test]
#[ignore = "slow: make test-full"]
fn growth_loses_no_messages_when_all_processes_are_killed() {
    killed(Victim::All);
}

fn killed(victim: Victim) {
    rounds(&format!("kill -9 of {victim:?}"), (3, 10), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut forest = Forest::grown(server, 1);
        let client = Client::connect(&forest.clients());
        client.run(|js| async move {
            let config = stream::Config {
                name: "orders".into(),
                subjects: vec!["orders.>".into()],
                ..Default::default()
            };
            make(&js, config).await;
        });
        let publisher = Publisher::start(forest.clients(), "orders.new");
        let mut told = Vec::new();
        let mut hurt = |forest: &mut Forest, times: u64| {
            for _ in 0..times {
                let wait = Duration::from_millis(random.random_range(0..2500));
                moment(wait);
                told.push(format!("{} after {} ms", kill(forest, victim, &mut random), wait.as_millis()));
            }
        };
        for times in [1 + seed % 3, 1 + seed / 3 % 3] {
            forest.plant();
            hurt(&mut forest, times);
        }
        forest.until_well();
        let mut publishers = vec![("orders", publisher)];
        // Replicated streams must not lose messages either.
        until("a stream with three replicas is created", || {
            client.run(|js| async move { js.create_stream(config("copies", 3)).await.ok().map(drop) })
        });
        raise(&client, &["orders"], 3);
        publishers.push(("copies", Publisher::start(forest.clients(), "copies.new")));
        hurt(&mut forest, 2);
        forest.until_well();
        let (mut count, mut gap) = (0, Duration::ZERO);
        for (name, publisher) in publishers {
            until(&format!("stream {name} accepts messages"), || (publisher.count() > 100).then_some(()));
            let published = publisher.stop();
            let kept: HashSet<u64> = client.run(|js| async move { numbers(&js, name).await });
            let lost: Vec<_> =
                published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
            assert_eq!(lost, [&0; 0], "{victim:?}, round {seed}, {name}: acknowledged messages were lost");
            count += published.acknowledged.len();
            gap = gap.max(published.longest_gap);
        }
        forest.stop();
        format!("killed {}; {count} acknowledged, none lost, longest gap {gap:.1?}", told.join(", "))
    });
}
