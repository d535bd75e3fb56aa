//! Measures what the agent's syncs cost NimsForest: the default interval against one that never elapses. It needs root,
//! and uses the NimsForest that `FOREST_TEST_NIMSFOREST` names, or else the fake.

use std::time::{Duration, Instant};

use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::wait::{sleep_before_fault, wait_until};
use serde_json::{Value, json};

use crate::{PAIRS, print_latency_row};

const INTERVALS: [&str; 2] = ["1s", "1h"];
const PAYMENTS: usize = 5000;
/// Time after which a forest has stopped syncing. Both share a file system, so one would otherwise sync the other.
const SETTLE_DELAY: Duration = Duration::from_secs(3);

#[derive(Default)]
struct BurstTimes {
    total: Vec<Duration>,
    longest_gap: Vec<Duration>,
}

#[expect(clippy::unnecessary_wraps, reason = "all benchmarks have the same signature")]
pub(crate) fn run() -> anyhow::Result<()> {
    println!("== {PAYMENTS} payments on one NimsForest node, one at a time ({PAIRS} alternating pairs)");
    if !rustix::process::geteuid().is_root() {
        println!("  skipped: the simulated hosts need root");
        return Ok(());
    }
    let forests = INTERVALS.map(start_forest);
    let mut results = INTERVALS.map(|_| BurstTimes::default());
    for _ in 0..PAIRS {
        forests.iter().zip(&mut results).for_each(|(forest, times)| measure(forest, times));
    }
    for (interval, times) in INTERVALS.iter().zip(&mut results) {
        print_latency_row(&format!("sync: {interval}: until all tasks exist"), &mut times.total);
        print_latency_row(
            &format!("sync: {interval}: longest wait for an acknowledgement"),
            &mut times.longest_gap,
        );
    }
    let [synced, unsynced] = results.map(|times| times.total[PAIRS / 2]);
    println!("  median time, with / without syncs: {:.2}", synced.div_duration_f64(unsynced));
    Ok(())
}

fn start_forest(interval: &str) -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(1);
    let config = format!("jetstream: {{ sync: {interval} }}");
    let node = forest.next_node().poll_interval("5s").config(&config).start();
    node.wait_until_healthy();
    forest.nodes.push(node);
    forest
}

fn measure(forest: &NimsforestFixture, times: &mut BurstTimes) {
    sleep_before_fault(SETTLE_DELAY);
    // Without this, the first sync would pay for the other forest's burst.
    rustix::fs::sync();
    let client = forest.client(1);
    let task_count = || {
        let info: Value =
            client.run(async |jetstream| jetstream.request("STREAM.INFO.HUMUS", &json!({})).await.ok())?;
        usize::try_from(info["state"]["last_seq"].as_u64()?).ok()
    };
    let expected = wait_until("HUMUS responds", task_count) + PAYMENTS;
    let started_at = Instant::now();
    let stats = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, PAYMENTS, true);
    wait_until("every payment has a task", || task_count().filter(|count| *count >= expected));
    times.total.push(started_at.elapsed());
    times.longest_gap.push(stats.longest_gap);
}
