//! A test client that accesses a node's registry in the same way as the node's agent. It also runs inside test VMs.
//!
//! - `share-client update CONFIG LABEL COUNT` makes `COUNT` registry updates, and prints `ack LABEL-N` after each
//!   acknowledged one.
//! - `share-client read CONFIG` reads the registry until its standard input is closed, then prints the number of reads
//!   with each outcome as JSON.
//! - `share-client register CONFIG LABEL COUNT MODE` registers `COUNT` nodes concurrently, and prints the elapsed time
//!   in milliseconds. `MODE` is `together` for group commit, or `alone` for one write per node.

use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use forest_agent::testing::config::AgentSettings;
use forest_agent::testing::queue_lock_path;
use forest_core::registry::{Registry, add_tombstone};
use forest_shared_file::{
    Clock as _, FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, RegistryUpdateQueue,
    SystemClock, update,
};
use forest_tests::concurrent_register::{UPDATES_FOREST_ID, register_concurrently};
use forest_tests::readers::{RegistryReadStats, read_once};

/// Delay between retries of a failed registry update, and between registry reads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args[..] {
        ["update", config, label, count] => run_updates(config, label, count),
        ["read", config] => run_reads(config),
        ["register", config, label, count, mode] => {
            run_registrations(config, label, count, mode == "together")
        }
        _ => Err(anyhow::anyhow!(
            "usage: share-client update CONFIG LABEL COUNT | read CONFIG | register CONFIG LABEL COUNT MODE"
        )),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            eprintln!("share-client: {err:#}");
            ExitCode::FAILURE
        }
    }
}

fn load_config(config: &str) -> anyhow::Result<AgentSettings> {
    AgentSettings::load(Path::new(config)).with_context(|| format!("failed to load {config}"))
}

/// Writes `count` tombstones (entries for removed nodes) to the registry. Each update is retried until it is
/// acknowledged, as the agent would on its next reconcile pass.
fn run_updates(config: &str, label: &str, count: &str) -> anyhow::Result<()> {
    let settings = load_config(config)?;
    let dir = settings.registry.parent().context("the registry path has no parent directory")?;
    let queue = Arc::new(RegistryUpdateQueue::new(queue_lock_path(&settings)));
    let owner = ProcessIdentity::current(label);
    let forest = UPDATES_FOREST_ID.parse()?;
    let mut failures = 0;
    for number in 0..count.parse::<u32>()? {
        let node = format!("{label}-{number}").parse()?;
        loop {
            let change =
                |registry: &Registry| Ok::<_, !>(add_tombstone(registry, &forest, &node, SystemClock.now()));
            // Reopen the directory on every attempt, because the agent may have remounted the share.
            let backend = FsRegistryBackend::open(dir, Some(Arc::clone(&queue)));
            let result = backend.map_err(anyhow::Error::from).and_then(|backend| {
                Ok(update(
                    &backend,
                    &SystemClock,
                    &owner,
                    &RegistryTimeouts::default(),
                    &FileUpdateOptions::default(),
                    change,
                )?)
            });
            match result {
                Ok(_) => break,
                Err(err) if failures > 500 => bail!("{err:#}"),
                Err(err) => {
                    failures += 1;
                    eprintln!("{node}: {err:#}");
                    SystemClock.sleep(POLL_INTERVAL);
                }
            }
        }
        println!("ack {label}-{number}");
    }
    Ok(())
}

fn run_registrations(config: &str, label: &str, count: &str, group_commit: bool) -> anyhow::Result<()> {
    let settings = load_config(config)?;
    let dir = settings.registry.parent().context("the registry path has no parent directory")?;
    let elapsed = register_concurrently(
        || FsRegistryBackend::open(dir, None).expect("failed to open the share"),
        label,
        count.parse()?,
        group_commit,
    );
    println!("{}", elapsed.as_millis());
    Ok(())
}

fn run_reads(config: &str) -> anyhow::Result<()> {
    let settings = load_config(config)?;
    let stop = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&stop);
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        stop_flag.store(true, Ordering::Relaxed);
    });
    let queue = Arc::new(RegistryUpdateQueue::new(queue_lock_path(&settings)));
    let mut stats = RegistryReadStats::default();
    while !stop.load(Ordering::Relaxed) {
        let dir = settings.registry.parent().unwrap_or(Path::new("/"));
        let open = || FsRegistryBackend::open(dir, Some(Arc::clone(&queue)));
        stats.record(read_once(open));
        SystemClock.sleep(POLL_INTERVAL);
    }
    println!("{}", serde_json::to_string(&stats)?);
    Ok(())
}
