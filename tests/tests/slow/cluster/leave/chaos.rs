//! A node leaves while processes are killed at random times. The leave must complete, the remaining nodes must be
//! healthy, and no acknowledged message may be lost.

use std::collections::HashSet;
use std::time::Duration;

use forest_tests::bounded::Started;
use forest_tests::client::{Client, Publisher, make, put};
use forest_tests::stored::numbers;
use forest_tests::wait::{moment, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::chaos::{Victim, kill, rounds};
use crate::common::cluster::Forest;
use crate::common::streams::config;

#[test]
#[ignore = "slow: make test-full"]
fn leave_completes_without_data_loss_despite_random_kills() {
    rounds("leave with random kills", (3, 30), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(2..4);
        let leaver = random.random_range(0..count);
        let mut forest = Forest::grown(server, count);
        let client = Client::connect(&forest.clients());
        client.run(|js| async move {
            make(&js, config("orders", 2)).await;
            // This single replica can be on any node, including the one that leaves.
            make(&js, config("alone", 1)).await;
            put(&js, "alone.x", "1").await;
        });
        let publisher = Publisher::start(forest.clients(), "orders.new");
        let follower = Started::new(&mut forest.nodes[leaver].command(&["leave"]));
        let mut told = vec![format!("node {} of {count} leaves", leaver + 1)];
        for _ in 0..random.random_range(1..4) {
            let wait = Duration::from_millis(random.random_range(0..4000));
            moment(wait);
            let victim = [Victim::Agent, Victim::Engine, Victim::Host][random.random_range(0..3)];
            let whom = kill(&mut forest, victim, &mut random);
            told.push(format!("{victim:?} of {whom} killed after {} ms", wait.as_millis()));
        }
        drop(follower.ended());
        // The first command may have given up while the agent was down, but the node still leaves.
        forest.nodes[leaver].until_succeeds(&["leave"]);
        drop(forest.gone(leaver));
        forest.until_well();
        let published = publisher.stop();
        for name in ["orders", "alone"] {
            until(&format!("{name} has a leader"), || {
                client.run(|js| async move {
                    js.get_stream(name).await.ok()?.cached_info().cluster.clone()?.leader
                })
            });
        }
        let kept: HashSet<u64> = client.run(|js| async move { numbers(&js, "orders").await });
        let lost: Vec<_> = published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
        assert_eq!(lost, [&0; 0], "round {seed}: acknowledged messages were lost");
        assert_eq!(client.run(|js| async move { numbers(&js, "alone").await }).len(), 1);
        forest.stop();
        let (count, gap) = (published.acknowledged.len(), published.longest_gap);
        format!("{}; {count} acknowledged, none lost, longest gap {gap:.1?}", told.join(", "))
    });
}
