//! The benchmarks of `make bench`. Each is measured alternately with its baseline in the same run.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "benchmarks print their results")]

mod apply;
mod backup;
mod bare;
mod bootstrap;
mod build;
mod declarations;
mod failover;
mod flood;
mod grow;
mod health;
mod killed;
mod lifecycle;
mod metrics;
mod recovery;
mod register;
mod revoke;
mod routes;
mod scale;
mod shrink_streams;
mod silent;
mod ssh_latency;
mod store_sync;
mod verify;
mod webdav;

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use forest_core::registry::{
    DocumentUpdateOptions, FsRegistryBackend, ProcessIdentity, Registry, RegistryTimeouts,
    RegistryUpdateQueue, SharedDocument, SystemClock, update,
};
use forest_tests::node::node_builder;
use forest_tests::wait::wait_until;
use forest_tests::{http, nats};

/// The number of paired runs, ours and the baseline's, in each benchmark comparison.
const PAIRS: usize = 9;
const THREADS: usize = 16;
const UPDATES: usize = 20;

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
        ("start", bench_startup),
        ("health", health::run),
        ("flood", flood::run),
        ("updates", bench_registry_updates),
        ("webdav", webdav::run),
        ("concurrent-register", webdav::bench_concurrent_register),
        ("scale", scale::run),
        ("bootstrap", bootstrap::run),
        ("apply", apply::run),
        ("declarations", declarations::run),
        ("routes", routes::run),
        ("grow", grow::run),
        ("lifecycle", lifecycle::run),
        ("revoke", revoke::run),
        ("shrink-streams", shrink_streams::run),
        ("verify", verify::run),
        ("backup", backup::run_large),
        ("backup-many", backup::run_many),
        ("metrics", metrics::run),
        ("killed", killed::run),
        ("silent", silent::run),
        ("ssh-latency", ssh_latency::run),
        ("failover", failover::run),
        ("recovery", recovery::run),
        ("store-sync", store_sync::run),
        ("register", register::run),
    ];
    if let Some(name) = names.iter().find(|name| benchmarks.iter().all(|(known, _)| known != name)) {
        let known: Vec<_> = benchmarks.iter().map(|(known, _)| *known).collect();
        bail!("unknown benchmark `{name}`; available benchmarks: {}", known.join(", "));
    }
    let mut selected =
        benchmarks.iter().filter(|(known, _)| names.is_empty() || names.iter().any(|name| name == known));
    selected.try_for_each(|(_, bench)| bench())
}

/// Compares the time from exec to a ready node with the time until a bare nats-server passes `/healthz`.
fn bench_startup() -> anyhow::Result<()> {
    println!("== time from start until healthy ({PAIRS} alternating pairs)");
    let server = nats::server();
    let mut times = Vec::new();
    let mut baseline_times = Vec::new();
    for _ in 0..PAIRS {
        let started_at = Instant::now();
        let mut node = node_builder("grove-node-1", &server).config(build::BASELINE_SYNC_CONFIG).start();
        wait_until("the agent is ready", || node.get("/readyz").filter(|response| response.code == 200));
        times.push(started_at.elapsed());
        let ip = node.ip;
        node.stop();

        let store = node.path("bare");
        let started_at = Instant::now();
        let mut child = Command::new(&server)
            .args(["-a", &ip.to_string(), "-p", "4222", "-m", "8222", "-js", "-sd"])
            .arg(&store)
            .stderr(Stdio::null())
            .spawn()?;
        wait_until("nats-server passes /healthz", || {
            http::get((ip, 8222).into(), "/healthz").ok().filter(|response| response.code == 200)
        });
        baseline_times.push(started_at.elapsed());
        child.kill()?;
        child.wait()?;
    }
    print_latency_row("agent: register, validate config, start engine, /readyz", &mut times);
    print_latency_row("bare nats-server: /healthz", &mut baseline_times);
    Ok(())
}

/// Compares the full registry update algorithm with a plain flock, temporary file and rename.
fn bench_registry_updates() -> anyhow::Result<()> {
    println!("== registry updates, {THREADS} threads x {UPDATES}, total time ({PAIRS} alternating pairs)");
    let mut times = Vec::new();
    let mut baseline_times = Vec::new();
    for _ in 0..PAIRS {
        let dir = tempfile::tempdir()?;
        times.push(run_concurrent_updates(dir.path(), update_with_lease)?);
        let dir = tempfile::tempdir()?;
        baseline_times.push(run_concurrent_updates(dir.path(), update_with_flock)?);
    }
    print_latency_row("queue, lease, staged commit, last-good copy, read back", &mut times);
    print_latency_row("bare flock, temp file and rename (fsync too)", &mut baseline_times);
    Ok(())
}

/// Runs all registry updates concurrently and returns the total time. Fails if an update is lost.
fn run_concurrent_updates(dir: &Path, update_fn: fn(&Path, &str)) -> anyhow::Result<Duration> {
    fs::write(dir.join("registry.json"), "{}")?;
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || (0..UPDATES).for_each(|n| update_fn(dir, &format!("{thread}-{n}"))));
        }
    });
    let elapsed = started_at.elapsed();
    let text = fs::read_to_string(dir.join("registry.json"))?;
    let preserved_count = text.matches("\"mark-").count();
    anyhow::ensure!(
        preserved_count == THREADS * UPDATES,
        "{preserved_count} of {} updates were preserved",
        THREADS * UPDATES
    );
    Ok(elapsed)
}

fn add_marker(text: &[u8], marker: &str) -> Vec<u8> {
    let mut json: serde_json::Value = serde_json::from_slice(text).expect("failed to parse the registry");
    json[format!("mark-{marker}")] = true.into();
    format!("{json:#}\n").into_bytes()
}

fn update_with_lease(dir: &Path, marker: &str) {
    let queue = Arc::new(RegistryUpdateQueue::new(dir.join("queue.lock")));
    let backend = FsRegistryBackend::open(dir, Some(queue)).expect("failed to open the registry directory");
    let owner = ProcessIdentity::current("bench");
    let timeouts = RegistryTimeouts { queue_wait: Duration::from_secs(120), ..RegistryTimeouts::default() };
    let options = DocumentUpdateOptions { create_missing: true, ..DocumentUpdateOptions::default() };
    let change = |registry: &Registry| -> Result<Option<Registry>, std::convert::Infallible> {
        let text = add_marker(registry.render().as_bytes(), marker);
        Ok(Some(Registry::parse(&text).expect("failed to parse the registry")))
    };
    update(&backend, &SystemClock, &owner, &timeouts, &options, change)
        .expect("failed to update the registry");
}

#[expect(clippy::disallowed_methods, reason = "a plain flock is the baseline of this benchmark")]
fn update_with_flock(dir: &Path, marker: &str) {
    let path = dir.join("registry.json");
    let lock = fs::File::create(dir.join("lock")).expect("failed to create the lock file");
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).expect("failed to take the lock");
    let text = add_marker(&fs::read(&path).expect("failed to read the registry"), marker);
    let temp = dir.join("new");
    fs::write(&temp, text).expect("failed to write the temporary file");
    fs::File::open(&temp).and_then(|file| file.sync_all()).expect("failed to sync the temporary file");
    fs::rename(&temp, &path).expect("failed to rename the temporary file");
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
