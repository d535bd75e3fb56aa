//! Measures how the cost of a forest grows with its size: the time to plant it, the CPU and memory of its idle agents,
//! and the time until a killed node is reported. It also checks that memory stays flat while an engine restarts.
//!
//! A forest takes 100 s to become idle and be measured, so several small ones share that time. Their plants are
//! timed beforehand, one at a time. A large forest loads the machine, so it runs without the other build's.

mod forest;
mod idle;
mod restarts;
mod results;

use std::num::NonZeroU8;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use self::forest::PlantedForest;
use self::idle::ReferenceDaemons;
use self::restarts::EngineRestartSeries;
use self::results::{Metric, ScaleResults};
use crate::bare::time_bare_cluster;
use crate::build::{BenchmarkedBinaries, builds_to_compare};

const DEFAULT_NODE_COUNTS: &str = "1,3,9,15,30";
const DEFAULT_RESTART_COUNT: &str = "200";
/// The size of the forest that is compared with other daemons, and whose engine is restarted.
const SMALL_FOREST_NODES: u8 = 3;
/// The size of the largest forest that is measured at the same time as others.
const MEDIUM_FOREST_NODES: u8 = 15;
/// The number of measurements of a small forest, whose plant time a single failed election would triple.
const SMALL_FOREST_ROUNDS: usize = 3;
/// Time after a plant until the agents have slowed down to their idle schedule.
const WARM_UP_DELAY: Duration = Duration::from_secs(40);

pub(crate) fn run() -> anyhow::Result<()> {
    let (node_counts, restart_count) = read_sizes()?;
    let (small, larger): (Vec<u8>, Vec<u8>) =
        node_counts.iter().partition(|nodes| **nodes <= SMALL_FOREST_NODES);
    let (medium, large): (Vec<u8>, Vec<u8>) = larger.iter().partition(|nodes| **nodes <= MEDIUM_FOREST_NODES);
    let builds = builds_to_compare();
    let results = &mut ScaleResults::default();
    let started_at = Instant::now();

    println!("== cost of a forest by its size");
    for &nodes in small.iter().chain(&medium) {
        let rounds = if nodes <= SMALL_FOREST_NODES { SMALL_FOREST_ROUNDS } else { 1 };
        for _ in 0..rounds {
            for build in &builds {
                drop(plant_and_record(build, nodes, results));
            }
            record_bare_cluster(nodes, results);
        }
    }
    // A forest gives one detection time, which depends on when its agents last probed.
    measure_small_forests(&plant_all(&builds, &small.repeat(SMALL_FOREST_ROUNDS), results), results)?;

    // The restarts take minutes, so they fill the time in which other forests warm up and nothing is measured.
    let mut restarts = EngineRestartSeries::plant(&builds, restart_count, results);
    measure_larger_forests(&plant_all(&builds, &medium, results), &mut restarts, results)?;
    for nodes in large {
        record_bare_cluster(nodes, results);
        for build in &builds {
            let forest = plant_and_record(build, nodes, results);
            measure_larger_forests(forest.as_slice(), &mut restarts, results)?;
        }
    }
    restarts.run_until(None, results);

    results.print_targets(restart_count);
    println!("The round took {} s.", started_at.elapsed().as_secs());
    results.ensure_current_build_succeeded()
}

/// Returns the forest sizes and the number of engine restarts.
fn read_sizes() -> anyhow::Result<(Vec<u8>, u16)> {
    let nodes = std::env::var("FOREST_BENCH_NODES").unwrap_or_else(|_| DEFAULT_NODE_COUNTS.to_owned());
    let nodes: Result<_, _> = nodes.split(',').map(|count| count.parse().map(NonZeroU8::get)).collect();
    let restarts =
        std::env::var("FOREST_BENCH_RESTARTS").unwrap_or_else(|_| DEFAULT_RESTART_COUNT.to_owned());
    Ok((
        nodes.context("FOREST_BENCH_NODES must be a list of node counts, such as 1,3,9")?,
        restarts.parse().context("FOREST_BENCH_RESTARTS must be a number, such as 200")?,
    ))
}

fn plant_and_record(
    build: &BenchmarkedBinaries,
    nodes: u8,
    results: &mut ScaleResults,
) -> Option<PlantedForest> {
    let forest = results.check(build.name, PlantedForest::plant(build, "timed", nodes))?;
    results.record(Metric::PlantTime, build.name, nodes.into(), forest.plant_time.as_secs_f64());
    Some(forest)
}

fn record_bare_cluster(nodes: u8, results: &mut ScaleResults) {
    if let Some(elapsed) = results.check("bare", time_bare_cluster(nodes)) {
        results.record(Metric::PlantTime, "bare", nodes.into(), elapsed.as_secs_f64());
    }
}

fn plant_all(
    builds: &[BenchmarkedBinaries],
    node_counts: &[u8],
    results: &mut ScaleResults,
) -> Vec<PlantedForest> {
    let mut forests = Vec::new();
    for (index, &nodes) in node_counts.iter().enumerate() {
        let purpose = format!("idle{index}");
        for build in builds {
            forests.extend(results.check(build.name, PlantedForest::plant(build, &purpose, nodes)));
        }
    }
    forests
}

fn measure_small_forests(forests: &[PlantedForest], results: &mut ScaleResults) -> anyhow::Result<()> {
    let Some(forest) = forests.first() else { return Ok(()) };
    let references = ReferenceDaemons::start(forest.addresses[0])?;
    sleep_until(Instant::now() + WARM_UP_DELAY);
    idle::measure(forests, Some(&references), results)?;
    record_failure_detection(forests, results);
    Ok(())
}

fn measure_larger_forests(
    forests: &[PlantedForest],
    restarts: &mut EngineRestartSeries,
    results: &mut ScaleResults,
) -> anyhow::Result<()> {
    if forests.is_empty() {
        return Ok(());
    }
    let idle_at = Instant::now() + WARM_UP_DELAY;
    restarts.run_until(Some(idle_at), results);
    sleep_until(idle_at);
    idle::measure(forests, None, results)?;
    record_failure_detection(forests, results);
    Ok(())
}

fn record_failure_detection(forests: &[PlantedForest], results: &mut ScaleResults) {
    for forest in forests.iter().filter(|forest| forest.nodes > 1) {
        if let Some(elapsed) = results.check(forest.build, forest.time_failure_detection()) {
            results.record(Metric::DetectionTime, forest.build, forest.nodes.into(), elapsed.as_secs_f64());
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the sleep is a warm-up, a measurement period or a sampling interval"
)]
fn sleep_until(deadline: Instant) {
    std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
}
