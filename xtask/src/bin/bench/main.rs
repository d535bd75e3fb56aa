//! The benchmarks of `make bench`. Each is measured alternately with its baseline in the same run.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "benchmarks print their results")]

mod backup;
mod bare;
mod build;
mod declarations;
mod events;
mod failover;
mod lifecycle;
mod maintenance;
mod many_streams;
mod phone;
mod queue;
mod recovery;
mod register;
mod scale;
mod ssh_latency;
mod switchover;
mod throughput;
mod tunnel;
mod verify;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;

/// The number of paired runs, ours and the baseline's, in each benchmark comparison.
const PAIRS: usize = 9;

fn main() -> ExitCode {
    forest_tests::wait::disable_backoff();
    match run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            eprintln!("the benchmark failed: {err:#}");
            ExitCode::FAILURE
        }
    }
}

type BenchmarkFn = fn() -> anyhow::Result<()>;

/// Runs the named benchmarks, or all of them if `names` is empty.
fn run(names: &[String]) -> anyhow::Result<()> {
    let benchmarks: [(&str, BenchmarkFn); _] = [
        ("scale", scale::run),
        ("replicated-streams", many_streams::run_replicated),
        ("declared-streams", many_streams::run_declared),
        ("declarations", declarations::run),
        ("dry-run", declarations::run_dry),
        ("lifecycle/restart", maintenance::run_restart),
        ("lifecycle/freeze", maintenance::run_freeze),
        ("lifecycle/upgrade", maintenance::run_upgrade),
        ("lifecycle/gaps", lifecycle::run),
        ("throughput/tls", throughput::run),
        ("throughput/private", throughput::run_private_port),
        ("backup", backup::run_large),
        ("backup-incremental", backup::run_incremental),
        ("backup-buckets", backup::run_buckets),
        ("backup-many", backup::run_many),
        ("verify", verify::run),
        ("ssh-latency", ssh_latency::run),
        ("phone/commands", phone::run_commands),
        ("phone/plant", phone::run_plant),
        ("recovery", recovery::run),
        ("failover", failover::run),
        ("switchover", switchover::run),
        ("burst", switchover::run_burst),
        ("queue", queue::run),
        ("events/chats", events::run_chats),
        ("events/one-node", events::run_one_node),
        ("events/three-nodes", events::run_three_nodes),
        ("events/large", events::run_large),
        ("tunnel", tunnel::run),
        ("register", register::run),
    ];
    if let Some(name) = names.iter().find(|name| benchmarks.iter().all(|(known, _)| !selects(name, known))) {
        let known: Vec<_> = benchmarks.iter().map(|(known, _)| *known).collect();
        bail!("unknown benchmark `{name}`; available benchmarks: {}", known.join(", "));
    }
    let mut selected = benchmarks
        .iter()
        .filter(|(known, _)| names.is_empty() || names.iter().any(|name| selects(name, known)));
    selected.try_for_each(|(_, bench)| bench())
}

/// Returns whether `name` is that of `benchmark`, or of its group, which is the part before a slash.
fn selects(name: &str, benchmark: &str) -> bool {
    name == benchmark || benchmark.split_once('/').is_some_and(|(group, _)| name == group)
}

pub(crate) fn median<T: Ord>(values: impl Iterator<Item = T>) -> T {
    let mut values: Vec<T> = values.collect();
    values.sort();
    values.swap_remove(values.len() / 2)
}

pub(crate) fn print_latency_row(label: &str, times: &mut [Duration]) {
    times.sort();
    let percentile = |fraction: f64| {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the result is a valid index"
        )]
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let index = ((times.len() - 1) as f64 * fraction) as usize;
        format!("{:9.3} ms", times[index].as_secs_f64() * 1e3)
    };
    println!("  {label:<56} median {}  p99 {}  max {}", percentile(0.5), percentile(0.99), percentile(1.0));
}
