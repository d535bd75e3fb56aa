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

use crate::machines::Guest;
use crate::machines::lab::BOX;
use crate::machines::storage_box::{PASSWORD, USER};
use anyhow::{Context, bail, ensure};
use forest_core::registry::{
    Clock as _, Document as _, FsDoor, Limits, Owner, Registry, SystemClock, UpdateOptions, bury, update,
};
use forest_core::secret::Secret;
use forest_tests::crowd::CROWD;
use forest_tests::readers::{Readings, read_once};
use forest_tests::wait::moment;
use morpheus::testing::webdav::{Client, Login, Place, WebDav};
use serde_json::Value;

use crate::stage::{FOREST, Stage, saw};

/// The number of updates per writer.
const UPDATES: usize = 100;
/// The duration of the Samba outage.
const AWAY: Duration = Duration::from_secs(5);
/// Maximum number of power cuts to try until the VM dies while it holds the lease.
const CUTS: usize = 5;
/// The number of nodes that each VM registers concurrently.
const CROWDED: usize = 50;
/// Delay between reads on the host.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    for n in [1, 2] {
        guests.push(stage.planted(n, &stage.plan(n))?);
    }
    stage.put_built("share-client")?;
    for guest in &mut *guests {
        guest.healthy()?;
        guest.booted()?;
        guest.sh("install -m 755 /mnt/forest/bin/share-client /usr/local/bin/")?;
    }
    let readers = Readers::start(stage, guests)?;
    let acknowledged = plain_and_samba_killed(stage, guests)?;
    kept(stage, &acknowledged)?;
    readers.stop("with three writers and a Samba outage")?;
    crowd(stage, guests)?;

    let readers = Readers::start(stage, &guests[..1])?;
    let acknowledged = holder_killed(stage, guests)?;
    kept(stage, &acknowledged)?;
    readers.stop("while the lease holder lost power")?;
    guests[0].until_health("the surviving node's registry check passes", |health| {
        health["checks"]["registry:entry"][0]["status"] == "pass"
    })?;
    Ok(())
}

/// Registers 100 nodes concurrently, half from each VM, first with one commit per node and then with group commit.
fn crowd(stage: &Stage, guests: &[Guest]) -> anyhow::Result<()> {
    for way in ["alone", "together"] {
        let begun = Instant::now();
        let enter = |guest: &Guest, half| {
            guest.start(&format!("share-client register /etc/morpheus/agent.yaml {way}-{half} {CROWDED} {way}"))
        };
        for machine in [enter(&guests[0], "a")?, enter(&guests[1], "b")?] {
            let output = machine.wait_with_output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        let text = std::fs::read(stage.lab.storage.forest().join("registry.json"))?;
        let entries = Registry::parse(&text)?.entries(&CROWD.parse()?);
        let entered = entries.iter().filter(|entry| entry.id.starts_with(way)).count();
        saw(
            &format!("concurrent registrations ({way})"),
            format!("{entered} in {:.1} s", begun.elapsed().as_secs_f32()),
        );
        ensure!(entered == 2 * CROWDED, "only {entered} of {} nodes registered", 2 * CROWDED);
    }
    Ok(())
}

fn plain_and_samba_killed(stage: &mut Stage, guests: &[Guest]) -> anyhow::Result<Vec<String>> {
    let begun = Instant::now();
    let writers =
        [Writer::machine(&guests[0], "a")?, Writer::machine(&guests[1], "b")?, Writer::laptop("cli")?];
    let done = |writers: &[Writer]| writers.iter().map(Writer::count).sum::<usize>();
    wait_for("a third of the updates", || done(&writers) > UPDATES)?;
    stage.lab.storage.kill_samba();
    moment(AWAY);
    stage.lab.storage.start_samba(false)?;
    let mut all = Vec::new();
    for writer in writers {
        let (name, written) = (writer.name.clone(), writer.end()?);
        if let Some(first) = written.complaints.lines().next() {
            saw(&format!("    {name}'s first failure"), first);
        }
        ensure!(
            written.names.len() == UPDATES,
            "{name} completed only {} updates: {}",
            written.names.len(),
            written.complaints
        );
        let failed = written.complaints.lines().count();
        saw(&name, format!("{} updates acknowledged, {failed} attempts failed", written.names.len()));
        all.extend(written.names);
    }
    saw(
        "two VMs and the CLI",
        format!(
            "{} updates in {:.0} s, Samba killed for {} s",
            all.len(),
            begun.elapsed().as_secs_f32(),
            AWAY.as_secs()
        ),
    );
    Ok(all)
}

/// Cuts the power of the VM that holds the lease. The VM may release the lease between the check and the cut, in which
/// case the attempt is repeated.
fn holder_killed(stage: &mut Stage, guests: &mut [Guest]) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for round in 1..=CUTS {
        if holder_killed_once(stage, guests, round, &mut all)? {
            return Ok(all);
        }
        let guest = &mut guests[1];
        guest.power_on()?;
        guest.booted()?;
        guest.healthy()?;
        // Reinstall the client, because the power cut lost any data that was not synced.
        guest.sh("install -m 755 /mnt/forest/bin/share-client /usr/local/bin/")?;
    }
    bail!("the VM did not hold the registry lease at any of {CUTS} power cuts")
}

/// Makes one attempt. Returns `false` if the VM did not hold the lease when it died.
fn holder_killed_once(
    stage: &Stage,
    guests: &mut [Guest],
    round: usize,
    all: &mut Vec<String>,
) -> anyhow::Result<bool> {
    let dying = format!("d{round}");
    let writers = [
        Writer::machine(&guests[0], &format!("c{round}"))?,
        Writer::machine(&guests[1], &dying)?,
        Writer::laptop(&format!("cli{}", round + 1))?,
    ];
    wait_for("the first updates from vm2", || writers[1].count() > 5)?;
    let lease = stage.lab.storage.forest().join(".registry.lease");
    wait_for("vm2 to acquire the registry lease", || holder(&lease).as_deref() == Some(&dying))?;
    guests[1].power_cut();
    let cut = Instant::now();
    // Wait a second for requests in flight, which may include the lease's release. A dead holder's lease lasts a
    // minute.
    moment(Duration::from_secs(1));
    let holds = holder(&lease);
    saw("power cut on vm2", format!("the lease is then held by {holds:?}"));
    let held = holds.as_deref() == Some(&dying);
    if held {
        let before = writers[0].count() + writers[2].count();
        wait_for("the other writers to resume", || writers[0].count() + writers[2].count() > before + 1)?;
        saw("    the other writers resumed after", format!("{:.0} s", cut.elapsed().as_secs_f32()));
    }
    for (writer, dies) in writers.into_iter().zip([false, true, false]) {
        let (name, written) = (writer.name.clone(), writer.end()?);
        let count = written.names.len();
        ensure!(dies || count == UPDATES, "{name} completed only {count} updates: {}", written.complaints);
        saw(&name, format!("{count} updates acknowledged{}", if dies { " before the power cut" } else { "" }));
        all.extend(written.names);
    }
    Ok(held)
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !condition() {
        ensure!(begun.elapsed() < Duration::from_secs(300), "timed out waiting for {what}");
        moment(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns the lease holder recorded in the lease's file.
fn holder(lease: &std::path::Path) -> Option<String> {
    let file = std::fs::read_dir(lease)
        .ok()?
        .flatten()
        .find(|entry| !entry.file_name().to_string_lossy().contains('.'))?;
    let owner: Value = serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
    Some(owner["owner"].as_str()?.to_owned())
}

/// Checks that the registry contains every acknowledged update.
fn kept(stage: &Stage, names: &[String]) -> anyhow::Result<()> {
    let text = std::fs::read(stage.lab.storage.forest().join("registry.json"))?;
    let registry = Registry::parse(&text)?;
    let forest = FOREST.parse()?;
    let mut lost = Vec::new();
    for name in names {
        if registry.tombstone(&forest, &name.parse()?).is_none() {
            lost.push(name);
        }
    }
    ensure!(lost.is_empty(), "lost {} of {} acknowledged updates: {lost:?}", lost.len(), names.len());
    ensure!(registry.entries(&forest).len() == 2, "expected two node entries: {:?}", registry.entries(&forest));
    saw("updates lost", format!("0 of {}", names.len()));
    Ok(())
}

/// A registry writer that runs on its own thread.
struct Writer {
    name: String,
    count: Arc<AtomicUsize>,
    thread: JoinHandle<anyhow::Result<Written>>,
}

#[derive(Default)]
struct Written {
    names: Vec<String>,
    complaints: String,
}

impl Writer {
    fn machine(guest: &Guest, name: &str) -> anyhow::Result<Self> {
        let mut child =
            guest.start(&format!("share-client update /etc/morpheus/agent.yaml {name} {UPDATES}"))?;
        let output = BufReader::new(child.stdout.take().context("ssh has no output pipe")?);
        let mut complaints = child.stderr.take().context("ssh has no output pipe")?;
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let complaining = std::thread::spawn(move || {
            let mut text = String::new();
            complaints.read_to_string(&mut text).map(|_| text)
        });
        let thread = std::thread::spawn(move || {
            let mut written = Written::default();
            for line in output.lines() {
                let Ok(line) = line else { break };
                written.names.extend(line.strip_prefix("ack ").map(str::to_owned));
                counted.store(written.names.len(), Ordering::Relaxed);
            }
            // If the VM died, this returns when ssh times out.
            child.wait()?;
            written.complaints = complaining.join().expect("the stderr reader panicked")?;
            Ok(written)
        });
        Ok(Self { name: name.to_owned(), count, thread })
    }

    fn laptop(name: &str) -> anyhow::Result<Self> {
        let door = laptop_door()?;
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let label = name.to_owned();
        let thread = std::thread::spawn(move || {
            let (owner, forest) = (Owner::current(&label), FOREST.parse()?);
            let mut written = Written::default();
            while written.names.len() < UPDATES {
                let mark = format!("{label}-{}", written.names.len());
                let node = mark.parse()?;
                let done = update(
                    &door,
                    &SystemClock,
                    &owner,
                    &Limits::default(),
                    &UpdateOptions::default(),
                    |registry: &Registry| {
                        Ok::<_, std::convert::Infallible>(bury(registry, &forest, &node, SystemClock.now()))
                    },
                );
                match done {
                    Ok(_) => written.names.push(mark),
                    Err(err) => {
                        written.complaints.push_str(&format!("{}\n", forest_core::error::chain(&err)));
                    }
                }
                counted.store(written.names.len(), Ordering::Relaxed);
                ensure!(
                    written.complaints.len() < 10_000,
                    "too many WebDAV updates failed: {}",
                    written.complaints
                );
            }
            Ok(written)
        });
        Ok(Self { name: name.to_owned(), count, thread })
    }

    fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn end(self) -> anyhow::Result<Written> {
        self.thread.join().expect("a writer thread panicked")
    }
}

fn laptop_door() -> anyhow::Result<WebDav> {
    let place = Place::parse(&format!("https://[{BOX}]/morpheus/registry.json"))?;
    forest_agent::testing::jetstream::monitor::install_crypto();
    let login = Login { username: USER.into(), password: Secret::from(PASSWORD) };
    let client = Client::new(&place, login).map_err(|err| anyhow::anyhow!("{err:?}"))?;
    Ok(WebDav::new(place, Box::new(client)))
}

/// Registry readers in the VMs, over WebDAV, and directly in the Storage Box's directory.
struct Readers {
    machines: Vec<(String, Child)>,
    stop: Arc<AtomicBool>,
    here: Vec<(&'static str, JoinHandle<Readings>)>,
}

impl Readers {
    fn start(stage: &Stage, guests: &[Guest]) -> anyhow::Result<Self> {
        let mut machines = Vec::new();
        for guest in guests {
            machines.push((guest.name(), guest.start("share-client read /etc/morpheus/agent.yaml")?));
        }
        let stop = Arc::new(AtomicBool::new(false));
        let dir: PathBuf = stage.lab.storage.forest();
        let here = vec![
            ("the Storage Box host", reader(&stop, move || FsDoor::open(&dir, None))),
            ("the CLI over WebDAV", reader(&stop, laptop_door)),
        ];
        Ok(Self { machines, stop, here })
    }

    /// Stops the readers and prints their counts. Fails if any of them saw a corrupt or missing registry.
    fn stop(self, when: &str) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let mut seen = Vec::new();
        for (name, mut child) in self.machines {
            drop(child.stdin.take());
            let output = child.wait_with_output()?;
            let readings: Readings = serde_json::from_slice(&output.stdout).with_context(|| {
                format!("the reader on {name} printed invalid JSON: {}", String::from_utf8_lossy(&output.stderr))
            })?;
            seen.push((name, readings));
        }
        for (name, thread) in self.here {
            seen.push((name.to_owned(), thread.join().expect("a reader thread panicked")));
        }
        for (name, readings) in seen {
            saw(&format!("read by {name}, {when}"), serde_json::to_string(&readings)?);
            ensure!(
                readings.whole > 0 && readings.torn == 0 && readings.missing == 0,
                "{name} read a corrupt or missing registry: {readings:?}"
            );
        }
        Ok(())
    }
}

fn reader<D, E>(
    stop: &Arc<AtomicBool>,
    open: impl Fn() -> Result<D, E> + Send + 'static,
) -> JoinHandle<Readings>
where
    D: forest_core::registry::Door + 'static,
    E: std::fmt::Display + 'static,
{
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        let mut seen = Readings::default();
        while !stop.load(Ordering::Relaxed) {
            seen.note(read_once(&open));
            moment(PAUSE);
        }
        seen
    })
}
