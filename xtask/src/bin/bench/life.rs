//! Measures lifecycle operations on a three-node forest (upgrade, restart, shrink), and how long streams reject writes
//! during each.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, existing, make};
use forest_tests::nats;
use forest_tests::stored::numbers;
use forest_tests::wait::until;

use crate::build::{Laptop, builds};
use crate::row;

const ROUNDS: usize = 3;
/// The number of idle clients connected to the server that is restarted.
const IDLE_CLIENTS: usize = 25;
/// The streams, as (name, replicas). The name is also the stream's subject.
const STREAMS: [(&str, usize); 2] = [("one", 1), ("three", 3)];

type Times = Vec<(String, Duration)>;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== lifecycle operations on a three-node forest ({ROUNDS} alternating rounds)");
    let builds = builds();
    let mut all: BTreeMap<(usize, String, &str), Vec<Duration>> = BTreeMap::new();
    for _ in 0..ROUNDS {
        for build in &builds {
            let lived = live(&build.laptop()?).with_context(|| format!("failed with build `{}`", build.name))?;
            for (n, (what, took)) in lived.into_iter().enumerate() {
                all.entry((n, what, build.name)).or_default().push(took);
            }
        }
    }
    for ((_, what, build), times) in &mut all {
        row(&format!("{what}: {build}"), times);
    }
    Ok(())
}

fn live(laptop: &Laptop) -> anyhow::Result<Times> {
    let new = nats::server().display().to_string();
    let old = nats::oldest_supported().display().to_string();
    laptop.done(&["plant", "local", "medium", "--name", "bench", "--engine-binary", &old])?;
    let at: Vec<_> = laptop.addresses("bench")?.into_iter().map(|ip| SocketAddr::new(ip, 4222)).collect();
    let client = Client::connect(&at);
    for (name, copies) in STREAMS {
        let config = stream::Config { name: name.to_owned(), num_replicas: copies, ..Default::default() };
        client.run(|jetstream| async move { make(&jetstream, config).await });
    }
    let mut times = under_load("upgrade", &at, || laptop.done(&["upgrade", "bench", "--engine-binary", &new]))?;

    // Worst case: the node with a stream's only replica is the one that restarts and that leaves first.
    let lone = client.run(|jetstream| async move { existing(&jetstream, "one").await });
    let holder = lone.cached_info().cluster.as_ref().and_then(|group| group.leader.clone());
    let node = |index: usize| format!("bench-node-{}", index % 3 + 1);
    let first = (0..3).find(|index| holder == Some(node(*index))).context("no node hosts the R1 stream")?;
    let idle: Vec<_> = (0..IDLE_CLIENTS).map(|_| Client::connect(&at[first..=first])).collect();
    times.extend(under_load("restart", &at, || laptop.done_at("bench", &node(first), "restart"))?);
    drop(idle);
    let mut left = Duration::ZERO;
    times.extend(under_load("shrink from 3 nodes to 1", &at, || {
        let begun = Instant::now();
        laptop.done_at("bench", &node(first), "leave")?;
        left = begun.elapsed();
        laptop.done(&["shrink", "bench", &node(first), &node(first + 1)])
    })?);
    times.push(("leave, 1 of 3 nodes".to_owned(), left));
    laptop.done(&["teardown", "bench"])?;
    Ok(times)
}

/// Runs `change` while publishing to both streams. Returns its duration and each stream's longest gap between
/// acknowledgements. Fails if an acknowledged message is lost.
fn under_load<T>(
    what: &str,
    at: &[SocketAddr],
    change: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<Times> {
    let client = Client::connect(at);
    for (name, _) in STREAMS {
        // Purge the stream, because each publisher numbers its messages from 1.
        client.run(|jetstream| async move { existing(&jetstream, name).await.purge().await })?;
    }
    let publishers = STREAMS.map(|(name, _)| Publisher::start(at.to_vec(), name));
    let goes_on = |publisher: &Publisher| {
        let count = publisher.count();
        until("the stream acknowledges messages", || (publisher.count() > count).then_some(()));
    };
    publishers.iter().for_each(goes_on);
    let begun = Instant::now();
    change()?;
    let mut times = vec![(what.to_owned(), begun.elapsed())];
    publishers.iter().for_each(goes_on);
    for ((name, copies), published) in STREAMS.into_iter().zip(publishers.map(Publisher::stop)) {
        let kept = client.run(|jetstream| async move { numbers(&jetstream, name).await });
        let lost = published.acknowledged.iter().filter(|number| !kept.contains(number)).count();
        ensure!(lost == 0, "{what}: stream {name} lost {lost} acknowledged messages");
        times.push((format!("{what}, longest R{copies} write gap"), published.longest_gap));
    }
    Ok(times)
}
