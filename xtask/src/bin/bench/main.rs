//! The benchmarks of `make bench`. Each is measured alternately with its baseline in the same run.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "benchmarks print their results")]

mod build;
mod flood;
mod grow;
mod health;
mod killed;
mod life;
mod plant;
mod register;
mod rest;
mod routes;
mod webdav;

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use forest_core::registry::{
    Document, FsDoor, Limits, Owner, Queue, Registry, SystemClock, UpdateOptions, update,
};
use forest_tests::node::node;
use forest_tests::wait::until;
use forest_tests::{http, nats};

/// The number of measurement pairs in each comparison.
const PAIRS: usize = 9;
const THREADS: usize = 16;
const UPDATES: usize = 20;

fn main() -> ExitCode {
    forest_tests::wait::timed();
    match run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            eprintln!("the benchmark failed: {err:#}");
            ExitCode::FAILURE
        }
    }
}

type Bench = fn() -> anyhow::Result<()>;

/// Runs the named benchmarks, or all of them if `names` is empty.
fn run(names: &[String]) -> anyhow::Result<()> {
    let all: [(&str, Bench); 14] = [
        ("start", start_to_healthy),
        ("health", health::run),
        ("flood", flood::run),
        ("updates", updates),
        ("webdav", webdav::run),
        ("concurrent-register", webdav::crowd),
        ("plant", plant::run),
        ("bootstrap", plant::founding),
        ("routes", routes::run),
        ("grow", grow::run),
        ("lifecycle", life::run),
        ("killed", killed::run),
        ("idle", rest::run),
        ("register", register::run),
    ];
    if let Some(name) = names.iter().find(|name| all.iter().all(|(known, _)| known != name)) {
        let known: Vec<_> = all.iter().map(|(known, _)| *known).collect();
        bail!("unknown benchmark `{name}`; available benchmarks: {}", known.join(", "));
    }
    let mut chosen =
        all.iter().filter(|(known, _)| names.is_empty() || names.iter().any(|name| name == known));
    chosen.try_for_each(|(_, bench)| bench())
}

/// Compares the time from exec to a ready node with the time until a bare nats-server passes `/healthz`.
fn start_to_healthy() -> anyhow::Result<()> {
    println!("== time from start until healthy ({PAIRS} alternating pairs)");
    let server = nats::server();
    let (mut ours, mut bare) = (Vec::new(), Vec::new());
    for _ in 0..PAIRS {
        let begun = Instant::now();
        let mut grove = node("grove-node-1", &server).start();
        until("the agent is ready", || grove.get("/readyz").filter(|answer| answer.code == 200));
        ours.push(begun.elapsed());
        let ip = grove.ip;
        grove.stop();

        let store = grove.path("bare");
        let begun = Instant::now();
        let mut child = Command::new(&server)
            .args(["-a", &ip.to_string(), "-p", "4222", "-m", "8222", "-js", "-sd"])
            .arg(&store)
            .stderr(Stdio::null())
            .spawn()?;
        until("nats-server passes /healthz", || {
            http::get((ip, 8222).into(), "/healthz").ok().filter(|answer| answer.code == 200)
        });
        bare.push(begun.elapsed());
        child.kill()?;
        child.wait()?;
    }
    row("agent: register, validate config, start engine, /readyz", &mut ours);
    row("bare nats-server: /healthz", &mut bare);
    Ok(())
}

/// Compares the full registry update algorithm with a plain flock, temporary file and rename.
fn updates() -> anyhow::Result<()> {
    println!("== registry updates, {THREADS} threads x {UPDATES}, total time ({PAIRS} alternating pairs)");
    let (mut ours, mut bare) = (Vec::new(), Vec::new());
    for _ in 0..PAIRS {
        let dir = tempfile::tempdir()?;
        ours.push(contend(dir.path(), leased)?);
        let dir = tempfile::tempdir()?;
        bare.push(contend(dir.path(), flocked)?);
    }
    row("queue, lease, staged commit, last-good copy, read back", &mut ours);
    row("bare flock, temp file and rename (fsync too)", &mut bare);
    Ok(())
}

/// Runs all updates concurrently and returns the total time. Fails if an update is lost.
fn contend(dir: &Path, one: fn(&Path, &str)) -> anyhow::Result<Duration> {
    fs::write(dir.join("registry.json"), "{}")?;
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || (0..UPDATES).for_each(|n| one(dir, &format!("{thread}-{n}"))));
        }
    });
    let took = begun.elapsed();
    let text = fs::read_to_string(dir.join("registry.json"))?;
    let kept = text.matches("\"mark-").count();
    anyhow::ensure!(kept == THREADS * UPDATES, "{kept} of {} updates were preserved", THREADS * UPDATES);
    Ok(took)
}

fn marked(text: &[u8], mark: &str) -> Vec<u8> {
    let mut json: serde_json::Value = serde_json::from_slice(text).expect("failed to parse the registry");
    json[format!("mark-{mark}")] = true.into();
    format!("{json:#}\n").into_bytes()
}

fn leased(dir: &Path, mark: &str) {
    let queue = Arc::new(Queue::new(dir.join("queue.lock")));
    let door = FsDoor::open(dir, Some(queue)).expect("failed to open the registry directory");
    let owner = Owner::current("bench");
    let limits = Limits { queue_wait: Duration::from_secs(120), ..Limits::default() };
    let options = UpdateOptions { create_missing: true, ..UpdateOptions::default() };
    let change = |registry: &Registry| -> Result<Option<Registry>, std::convert::Infallible> {
        let text = marked(registry.render().as_bytes(), mark);
        Ok(Some(Registry::parse(&text).expect("failed to parse the registry")))
    };
    update(&door, &SystemClock, &owner, &limits, &options, change).expect("failed to update the registry");
}

#[expect(clippy::disallowed_methods, reason = "a plain flock is the baseline of this benchmark")]
fn flocked(dir: &Path, mark: &str) {
    let path = dir.join("registry.json");
    let lock = fs::File::create(dir.join("lock")).expect("failed to create the lock file");
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).expect("failed to take the lock");
    let text = marked(&fs::read(&path).expect("failed to read the registry"), mark);
    let temp = dir.join("new");
    fs::write(&temp, text).expect("failed to write the temporary file");
    fs::File::open(&temp).and_then(|file| file.sync_all()).expect("failed to sync the temporary file");
    fs::rename(&temp, &path).expect("failed to rename the temporary file");
}

pub(crate) fn row(what: &str, times: &mut [Duration]) {
    times.sort();
    let at = |part: f64| {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the result is a valid index"
        )]
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let index = ((times.len() - 1) as f64 * part) as usize;
        format!("{:9.3} ms", times[index].as_secs_f64() * 1e3)
    };
    println!("  {what:<56} median {}  p99 {}  max {}", at(0.5), at(0.99), at(1.0));
}
