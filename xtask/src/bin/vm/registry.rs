//! Updates one registry concurrently from two VMs over CIFS and from the CLI over WebDAV. No acknowledged update may be
//! lost, and no reader may see a corrupt or missing registry.
//!
//! Samba is killed during the updates, and later the VM that holds the lease is too.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use forest_basics::secret::Secret;
use forest_core::registry::{Registry, add_tombstone};
use forest_shared_file::{
    Clock as _, FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, SharedFile as _,
    SystemClock, update,
};
use forest_tests::concurrent_register::{CONCURRENT_FOREST_ID, UPDATES_FOREST_ID};
use forest_tests::readers::{RegistryReadStats, read_once};
use forest_tests::wait::sleep_before_fault;
use forest_webdav::{WebDavBackend, WebDavClient, WebDavCredentials, WebDavRegistryUrl};
use serde_json::Value;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};
use crate::machines::GuestVm;
use crate::machines::storage_box::{PASSWORD, STORAGE_BOX_IP, USER};

/// The number of registry updates per writer in the VM test.
const UPDATES: usize = 100;
/// The duration of the Samba outage.
const SAMBA_OUTAGE_DURATION: Duration = Duration::from_secs(5);
/// Maximum number of power cuts to try until the VM dies while it holds the registry's write lease.
const MAX_POWER_CUTS: usize = 5;
/// The number of nodes that each VM registers concurrently.
const NODES_PER_VM: usize = 50;
/// Delay between registry reads on the VM host.
const READ_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    for n in [1, 2] {
        guests.push(fixture.boot_guest(n, &fixture.user_data(n))?);
    }
    fixture.upload_binary("share-client")?;
    for guest in &mut *guests {
        guest.wait_until_healthy()?;
        guest.wait_until_booted()?;
        guest.sh("install -m 755 /mnt/forest/bin/share-client /usr/local/bin/")?;
    }
    let readers = BackgroundRegistryTestReaders::start(fixture, guests)?;
    let acknowledged = write_during_samba_outage(fixture, guests)?;
    check_no_update_lost(fixture, &acknowledged)?;
    readers.stop("with three writers and a Samba outage")?;
    register_concurrently(fixture, guests)?;

    let readers = BackgroundRegistryTestReaders::start(fixture, &guests[..1])?;
    let acknowledged = kill_lease_holder(fixture, guests)?;
    check_no_update_lost(fixture, &acknowledged)?;
    readers.stop("while the lease holder lost power")?;
    guests[0].wait_for_health("the surviving node's registry check passes", |health| {
        health["checks"]["registry:entry"][0]["status"] == "pass"
    })?;
    Ok(())
}

/// Registers 100 nodes concurrently, half from each VM, first with one commit per node and then with group commit.
fn register_concurrently(fixture: &VmNetworkAndBinariesFixture, guests: &[GuestVm]) -> anyhow::Result<()> {
    for mode in ["alone", "together"] {
        let started_at = Instant::now();
        let register = |guest: &GuestVm, half| {
            guest.spawn_ssh(&format!(
                "share-client register /etc/morpheus/agent.yaml {mode}-{half} {NODES_PER_VM} {mode}"
            ))
        };
        for child in [register(&guests[0], "a")?, register(&guests[1], "b")?] {
            let output = child.wait_with_output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        let text = std::fs::read(fixture.lab.storage.forest_dir().join("registry.json"))?;
        let entries = Registry::parse(&text)?.entries(&CONCURRENT_FOREST_ID.parse()?);
        let registered_count = entries.iter().filter(|entry| entry.id.starts_with(mode)).count();
        print_observation(
            &format!("concurrent registrations ({mode})"),
            format!("{registered_count} in {:.1} s", started_at.elapsed().as_secs_f32()),
        );
        ensure!(
            registered_count == 2 * NODES_PER_VM,
            "only {registered_count} of {} nodes registered",
            2 * NODES_PER_VM
        );
    }
    Ok(())
}

fn write_during_samba_outage(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &[GuestVm],
) -> anyhow::Result<Vec<String>> {
    let started_at = Instant::now();
    let writers = [
        BackgroundRegistryTestWriter::start_on_vm(&guests[0], "a")?,
        BackgroundRegistryTestWriter::start_on_vm(&guests[1], "b")?,
        BackgroundRegistryTestWriter::start_over_webdav("cli")?,
    ];
    let total_updates = |writers: &[BackgroundRegistryTestWriter]| {
        writers.iter().map(BackgroundRegistryTestWriter::count).sum::<usize>()
    };
    wait_for("a third of the updates", || total_updates(&writers) > UPDATES)?;
    fixture.lab.storage.kill_samba();
    sleep_before_fault(SAMBA_OUTAGE_DURATION);
    fixture.lab.storage.start_samba(false)?;
    let mut acknowledged = Vec::new();
    for writer in writers {
        let name = writer.name.clone();
        let outcome = writer.join()?;
        if let Some(first) = outcome.errors.lines().next() {
            print_observation(&format!("    {name}'s first failure"), first);
        }
        ensure!(
            outcome.names.len() == UPDATES,
            "{name} completed only {} updates: {}",
            outcome.names.len(),
            outcome.errors
        );
        let failed = outcome.errors.lines().count();
        print_observation(
            &name,
            format!("{} updates acknowledged, {failed} attempts failed", outcome.names.len()),
        );
        acknowledged.extend(outcome.names);
    }
    print_observation(
        "two VMs and the CLI",
        format!(
            "{} updates in {:.0} s, Samba killed for {} s",
            acknowledged.len(),
            started_at.elapsed().as_secs_f32(),
            SAMBA_OUTAGE_DURATION.as_secs()
        ),
    );
    Ok(acknowledged)
}

/// Cuts the power of the VM that holds the registry's write lease. The VM may release the lease between the check and
/// the cut, in which case the attempt is repeated.
fn kill_lease_holder(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut [GuestVm],
) -> anyhow::Result<Vec<String>> {
    let mut acknowledged = Vec::new();
    for round in 1..=MAX_POWER_CUTS {
        if try_kill_lease_holder(fixture, guests, round, &mut acknowledged)? {
            return Ok(acknowledged);
        }
        let guest = &mut guests[1];
        guest.power_on()?;
        guest.wait_until_booted()?;
        guest.wait_until_healthy()?;
        // Reinstall the client, because the power cut lost any data that was not synced.
        guest.sh("install -m 755 /mnt/forest/bin/share-client /usr/local/bin/")?;
    }
    bail!("the VM did not hold the registry lease at any of {MAX_POWER_CUTS} power cuts")
}

/// Makes one attempt to cut the power of the VM that holds the registry's write lease. Returns `false` if the VM did
/// not hold the lease when it died.
fn try_kill_lease_holder(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut [GuestVm],
    round: usize,
    acknowledged: &mut Vec<String>,
) -> anyhow::Result<bool> {
    let victim_name = format!("d{round}");
    let writers = [
        BackgroundRegistryTestWriter::start_on_vm(&guests[0], &format!("c{round}"))?,
        BackgroundRegistryTestWriter::start_on_vm(&guests[1], &victim_name)?,
        BackgroundRegistryTestWriter::start_over_webdav(&format!("cli{}", round + 1))?,
    ];
    wait_for("the first updates from vm2", || writers[1].count() > 5)?;
    let lease = fixture.lab.storage.forest_dir().join(".registry.lease");
    wait_for("vm2 to acquire the registry lease", || lease_holder(&lease).as_deref() == Some(&victim_name))?;
    guests[1].power_cut();
    let cut_at = Instant::now();
    // Wait a second for requests in flight, which may include the lease's release. A dead holder's lease lasts a
    // minute.
    sleep_before_fault(Duration::from_secs(1));
    let current_holder = lease_holder(&lease);
    print_observation("power cut on vm2", format!("the lease is then held by {current_holder:?}"));
    let victim_holds_lease = current_holder.as_deref() == Some(&victim_name);
    if victim_holds_lease {
        let before = writers[0].count() + writers[2].count();
        wait_for("the other writers to resume", || writers[0].count() + writers[2].count() > before + 1)?;
        print_observation(
            "    the other writers resumed after",
            format!("{:.0} s", cut_at.elapsed().as_secs_f32()),
        );
    }
    for (writer, is_victim) in writers.into_iter().zip([false, true, false]) {
        let name = writer.name.clone();
        let outcome = writer.join()?;
        let count = outcome.names.len();
        ensure!(is_victim || count == UPDATES, "{name} completed only {count} updates: {}", outcome.errors);
        print_observation(
            &name,
            format!("{count} updates acknowledged{}", if is_victim { " before the power cut" } else { "" }),
        );
        acknowledged.extend(outcome.names);
    }
    Ok(victim_holds_lease)
}

/// The timeout assumes that the VMs get their share of the CPU. On an overloaded host, the writers can need longer.
fn wait_for(description: &str, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while !condition() {
        ensure!(started_at.elapsed() < Duration::from_secs(300), "timed out waiting for {description}");
        sleep_before_fault(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns the holder of the registry's write lease, as recorded in the lease file.
fn lease_holder(lease: &std::path::Path) -> Option<String> {
    let file = std::fs::read_dir(lease)
        .ok()?
        .flatten()
        .find(|entry| !entry.file_name().to_string_lossy().contains('.'))?;
    let holder: Value = serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
    Some(holder["owner"].as_str()?.to_owned())
}

/// Checks that the registry contains every acknowledged update.
fn check_no_update_lost(fixture: &VmNetworkAndBinariesFixture, names: &[String]) -> anyhow::Result<()> {
    let text = std::fs::read(fixture.lab.storage.forest_dir().join("registry.json"))?;
    let registry = Registry::parse(&text)?;
    let forest = UPDATES_FOREST_ID.parse()?;
    let mut lost = Vec::new();
    for name in names {
        if registry.tombstone(&forest, &name.parse()?).is_none() {
            lost.push(name);
        }
    }
    ensure!(lost.is_empty(), "lost {} of {} acknowledged updates: {lost:?}", lost.len(), names.len());
    let entries = registry.entries(&FOREST.parse()?);
    ensure!(entries.len() == 2, "expected two node entries: {entries:?}");
    print_observation("updates lost", format!("0 of {}", names.len()));
    Ok(())
}

/// A registry writer that runs on its own thread.
struct BackgroundRegistryTestWriter {
    name: String,
    count: Arc<AtomicUsize>,
    thread: JoinHandle<anyhow::Result<RegistryWriterResult>>,
}

#[derive(Default)]
struct RegistryWriterResult {
    names: Vec<String>,
    errors: String,
}

impl BackgroundRegistryTestWriter {
    fn start_on_vm(guest: &GuestVm, name: &str) -> anyhow::Result<Self> {
        let mut child =
            guest.spawn_ssh(&format!("share-client update /etc/morpheus/agent.yaml {name} {UPDATES}"))?;
        let output = BufReader::new(child.stdout.take().context("ssh has no output pipe")?);
        let mut stderr = child.stderr.take().context("ssh has no output pipe")?;
        let count = Arc::new(AtomicUsize::new(0));
        let shared_count = Arc::clone(&count);
        let stderr_reader = std::thread::spawn(move || {
            let mut text = String::new();
            stderr.read_to_string(&mut text).map(|_| text)
        });
        let thread = std::thread::spawn(move || {
            let mut outcome = RegistryWriterResult::default();
            for line in output.lines() {
                let Ok(line) = line else { break };
                outcome.names.extend(line.strip_prefix("ack ").map(str::to_owned));
                shared_count.store(outcome.names.len(), Ordering::Relaxed);
            }
            // If the VM died, this returns when ssh times out.
            child.wait()?;
            outcome.errors = stderr_reader.join().expect("the stderr reader panicked")?;
            Ok(outcome)
        });
        Ok(Self { name: name.to_owned(), count, thread })
    }

    fn start_over_webdav(name: &str) -> anyhow::Result<Self> {
        let backend = webdav_backend()?;
        let count = Arc::new(AtomicUsize::new(0));
        let shared_count = Arc::clone(&count);
        let label = name.to_owned();
        let thread = std::thread::spawn(move || {
            let owner = ProcessIdentity::current(&label);
            let forest = UPDATES_FOREST_ID.parse()?;
            let mut outcome = RegistryWriterResult::default();
            while outcome.names.len() < UPDATES {
                let marker = format!("{label}-{}", outcome.names.len());
                let node = marker.parse()?;
                let result = update(
                    &backend,
                    &SystemClock,
                    &owner,
                    &RegistryTimeouts::default(),
                    &FileUpdateOptions::default(),
                    |registry: &Registry| {
                        Ok::<_, !>(add_tombstone(registry, &forest, &node, SystemClock.now()))
                    },
                );
                match result {
                    Ok(_) => outcome.names.push(marker),
                    Err(err) => {
                        outcome.errors.push_str(&format!("{}\n", forest_basics::error::format_chain(&err)));
                    }
                }
                shared_count.store(outcome.names.len(), Ordering::Relaxed);
                ensure!(outcome.errors.len() < 10_000, "too many WebDAV updates failed: {}", outcome.errors);
            }
            Ok(outcome)
        });
        Ok(Self { name: name.to_owned(), count, thread })
    }

    fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn join(self) -> anyhow::Result<RegistryWriterResult> {
        self.thread.join().expect("a writer thread panicked")
    }
}

fn webdav_backend() -> anyhow::Result<WebDavBackend> {
    let location = WebDavRegistryUrl::parse(&format!("https://[{STORAGE_BOX_IP}]/morpheus/registry.json"))?;
    let login = WebDavCredentials { username: USER.into(), password: Secret::from(PASSWORD) };
    let client = WebDavClient::new(&location, login).map_err(|err| anyhow::anyhow!("{err:?}"))?;
    Ok(WebDavBackend::new(location, Box::new(client)))
}

/// Registry readers in the VMs, over WebDAV, and directly in the Storage Box's directory.
struct BackgroundRegistryTestReaders {
    vm_readers: Vec<(String, Child)>,
    stop: Arc<AtomicBool>,
    host_readers: Vec<(&'static str, JoinHandle<RegistryReadStats>)>,
}

impl BackgroundRegistryTestReaders {
    fn start(fixture: &VmNetworkAndBinariesFixture, guests: &[GuestVm]) -> anyhow::Result<Self> {
        let mut vm_readers = Vec::new();
        for guest in guests {
            vm_readers.push((guest.name(), guest.spawn_ssh("share-client read /etc/morpheus/agent.yaml")?));
        }
        let stop = Arc::new(AtomicBool::new(false));
        let dir: PathBuf = fixture.lab.storage.forest_dir();
        let host_readers = vec![
            ("the Storage Box host", spawn_reader(&stop, move || FsRegistryBackend::open(&dir, None))),
            ("the CLI over WebDAV", spawn_reader(&stop, webdav_backend)),
        ];
        Ok(Self { vm_readers, stop, host_readers })
    }

    /// Stops the registry readers and prints their counts. Fails if any of them saw a corrupt or missing registry.
    fn stop(self, phase: &str) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let mut results = Vec::new();
        for (name, mut child) in self.vm_readers {
            drop(child.stdin.take());
            let output = child.wait_with_output()?;
            let stats: RegistryReadStats = serde_json::from_slice(&output.stdout).with_context(|| {
                format!(
                    "the reader on {name} printed invalid JSON: {}",
                    String::from_utf8_lossy(&output.stderr)
                )
            })?;
            results.push((name, stats));
        }
        for (name, thread) in self.host_readers {
            results.push((name.to_owned(), thread.join().expect("a reader thread panicked")));
        }
        for (name, stats) in results {
            print_observation(&format!("read by {name}, {phase}"), serde_json::to_string(&stats)?);
            ensure!(
                stats.complete > 0 && stats.torn == 0 && stats.missing == 0,
                "{name} read a corrupt or missing registry: {stats:?}"
            );
        }
        Ok(())
    }
}

fn spawn_reader<D, E>(
    stop: &Arc<AtomicBool>,
    open: impl Fn() -> Result<D, E> + Send + 'static,
) -> JoinHandle<RegistryReadStats>
where
    D: forest_shared_file::RegistryBackend + 'static,
    E: std::fmt::Display + 'static,
{
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        let mut stats = RegistryReadStats::default();
        while !stop.load(Ordering::Relaxed) {
            stats.record(read_once(&open));
            sleep_before_fault(READ_INTERVAL);
        }
        stats
    })
}
