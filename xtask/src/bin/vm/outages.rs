//! Storage Box outages on a healthy node. During each, `/health` must respond promptly and name the cause, and the
//! engine must keep running. Afterwards the node must recover without a restart.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::machines::GuestVm;
use crate::machines::storage_box::PASSWORD;
use anyhow::{Context, ensure};
use forest_tests::http;
use forest_tests::wait::sleep_before_fault;
use serde_json::Value;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};

/// The minimum duration of a simulated share outage.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(60);
/// Maximum `/health` latency. A response that waited for the share would exceed it, while one from memory takes
/// milliseconds.
const MAX_HEALTH_LATENCY: Duration = Duration::from_secs(5);

struct ShareOutageScenario {
    name: &'static str,
    begin: fn(&mut VmNetworkAndBinariesFixture, &GuestVm) -> anyhow::Result<()>,
    /// The health check that must report the share outage, with one of the codes in `reasons`.
    check: &'static str,
    reasons: &'static [&'static str],
    end: fn(&mut VmNetworkAndBinariesFixture, &GuestVm) -> anyhow::Result<()>,
}

const SHARE_CHECK: &str = "share:mounted";
const ENTRY_CHECK: &str = "registry:entry";

const OUTAGES: &[ShareOutageScenario] = &[
    ShareOutageScenario {
        name: "Samba killed",
        begin: |fixture, _| {
            fixture.lab.storage.kill_samba();
            Ok(())
        },
        check: SHARE_CHECK,
        reasons: &["share_dead", "share_unreachable"],
        end: |fixture, _| fixture.lab.storage.start_samba(false),
    },
    ShareOutageScenario {
        name: "packets dropped",
        begin: |fixture, _| fixture.lab.storage.set_reachable(false),
        check: SHARE_CHECK,
        reasons: &["share_hung", "share_dead", "share_unreachable"],
        end: |fixture, _| fixture.lab.storage.set_reachable(true),
    },
    ShareOutageScenario {
        name: "share password changed, then restored",
        begin: |fixture, _| {
            fixture.lab.storage.kill_samba();
            fixture.lab.storage.set_samba_password("another")?;
            fixture.lab.storage.start_samba(false)
        },
        check: SHARE_CHECK,
        reasons: &["share_wrong_password"],
        end: |fixture, _| fixture.lab.storage.set_samba_password(PASSWORD),
    },
    ShareOutageScenario {
        name: "share password changed, then updated on the node",
        begin: |fixture, _| {
            fixture.lab.storage.kill_samba();
            fixture.lab.storage.set_samba_password("another")?;
            fixture.lab.storage.start_samba(false)
        },
        check: SHARE_CHECK,
        reasons: &["share_wrong_password"],
        end: |_, guest| guest.sh_with_stdin("cat >/etc/morpheus/storagebox.password", "another\n").map(drop),
    },
    ShareOutageScenario {
        name: "share full",
        begin: |fixture, _| {
            fixture.lab.storage.fill()?;
            fixture.lab.storage.free_bytes(32 << 10)?;
            delete_registry_entries(fixture)?;
            fixture.lab.storage.fill()
        },
        check: ENTRY_CHECK,
        reasons: &["registry_full"],
        end: |fixture, _| fixture.lab.storage.remove_filler(),
    },
    ShareOutageScenario {
        name: "share read-only",
        begin: |fixture, _| {
            fixture.lab.storage.kill_samba();
            delete_registry_entries(fixture)?;
            fixture.lab.storage.start_samba(true)
        },
        check: ENTRY_CHECK,
        reasons: &["registry_read_only"],
        end: |fixture, _| {
            fixture.lab.storage.kill_samba();
            fixture.lab.storage.start_samba(false)
        },
    },
];

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
    let guest = &mut guests[0];
    guest.wait_until_healthy()?;
    guest.wait_until_booted()?;
    let pids_before = process_ids(guest)?;
    for outage in OUTAGES {
        run_outage(fixture, guest, outage).with_context(|| outage.name.to_owned())?;
        ensure!(
            process_ids(guest)? == pids_before,
            "processes restarted during `{}`: pids changed from {} to {}",
            outage.name,
            pids_before,
            process_ids(guest)?
        );
    }
    let restarts = guest.sh("systemctl show forest-agent -p NRestarts --value")?;
    ensure!(restarts == "0", "the agent was restarted {restarts} times");
    print_observation("agent, engine and witness", format!("not restarted, pids {pids_before}"));
    Ok(())
}

/// Returns the pids of the agent, the engine and the witness.
fn process_ids(guest: &GuestVm) -> anyhow::Result<String> {
    let line = "echo $(systemctl show forest-agent -p MainPID --value) $(pgrep -x nats-server | sort -n)";
    guest.sh(line)
}

fn run_outage(
    fixture: &mut VmNetworkAndBinariesFixture,
    guest: &mut GuestVm,
    outage: &ShareOutageScenario,
) -> anyhow::Result<()> {
    let poller = BackgroundHealthTestPoller::start(SocketAddr::new(guest.ip().into(), 8223));
    let started_at = Instant::now();
    (outage.begin)(fixture, guest)?;
    let is_reported = |health: &Value| {
        let reason = health["checks"][outage.check][0]["reason"].as_str().unwrap_or_default();
        outage.reasons.contains(&reason)
    };
    let health = guest.wait_for_health(outage.name, is_reported)?;
    print_observation(
        outage.name,
        format!(
            "reported after {:.0} s: {}",
            started_at.elapsed().as_secs_f32(),
            health["checks"][outage.check][0]["output"]
        ),
    );
    sleep_before_fault(MIN_OUTAGE_DURATION.saturating_sub(started_at.elapsed()));
    (outage.end)(fixture, guest)?;
    let ended_at = Instant::now();
    guest.wait_until_healthy()?;
    let entries = fixture.entries()?;
    ensure!(entries.len() == 1, "expected one registry entry: {entries:?}");
    let stats = poller.stop()?;
    print_observation(
        "    recovered",
        format!("{:.0} s after the outage ended", ended_at.elapsed().as_secs_f32()),
    );
    print_observation(
        "    /health",
        format!(
            "{} responses, the slowest took {:.0} ms",
            stats.responses,
            stats.slowest.as_secs_f32() * 1000.0
        ),
    );
    print_observation("    reasons", format!("{:?}", stats.reasons));
    ensure!(
        stats.responses > 0 && stats.slowest < MAX_HEALTH_LATENCY,
        "/health responded too slowly or not at all"
    );
    Ok(())
}

/// Removes all node entries from the registry, so that the agent has to write to the share.
fn delete_registry_entries(fixture: &VmNetworkAndBinariesFixture) -> anyhow::Result<()> {
    let mut registry = fixture.registry()?;
    registry["nodes"][FOREST] = Value::Array(Vec::new());
    fixture.lab.storage.replace("registry.json", format!("{registry:#}\n").as_bytes())
}

/// A background poller of `/health`.
struct BackgroundHealthTestPoller {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<HealthPollStats>>,
}

#[derive(Default)]
struct HealthPollStats {
    responses: u32,
    slowest: Duration,
    /// The number of times that each reason code was reported.
    reasons: BTreeMap<String, u32>,
}

impl BackgroundHealthTestPoller {
    fn start(address: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut stats = HealthPollStats::default();
            while !stopped.load(Ordering::Relaxed) {
                let requested_at = Instant::now();
                let response = http::get(address, "/health").context("/health did not respond")?;
                stats.slowest = stats.slowest.max(requested_at.elapsed());
                stats.responses += 1;
                let health: Value = serde_json::from_str(&response.body)?;
                for (key, check) in health["checks"].as_object().into_iter().flatten() {
                    if let Some(reason) = check[0]["reason"].as_str() {
                        *stats.reasons.entry(format!("{key} {reason}")).or_default() += 1;
                    }
                }
                sleep_before_fault(Duration::from_millis(500));
            }
            Ok(stats)
        });
        Self { stop, thread }
    }

    fn stop(self) -> anyhow::Result<HealthPollStats> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the /health poller panicked")
    }
}
