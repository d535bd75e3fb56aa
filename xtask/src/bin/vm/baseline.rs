//! Compares the agent's user data with typical hand-written user data: the time from power-on to a serving node, and
//! whether other users can read the password.
//!
//! Both run alternately on the same image with the same binaries. The baseline's packages are in the image, so that
//! downloads do not count.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_basics::secret::Secret;
use forest_tests::http;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, env_number, print_observation};
use crate::machines::GuestVm;
use crate::machines::storage_box::USER;

const BASELINE_USER_DATA: &str = include_str!("../../../vm/baseline.yaml");
/// A share password that needs no escaping in fstab. The VM lab's default password contains spaces, punctuation and
/// quotes.
const PASSWORD: &str = "plain-7f3a-battery";
/// The default number of paired VM boots, with the agent and with the baseline. `FOREST_VM_ROUNDS` overrides it.
const PAIRS: u64 = 1;
/// A cloud-config that records every command line containing the share password, from early boot on. It slows the VM
/// down, so it is not used in timed runs.
const CMDLINE_WATCHER: &str = r"#cloud-config
bootcmd:
- - sh
  - -c
  - |
    printf %s PASSWORD >/run/needle
    setsid sh -c 'while sleep 0.02; do for f in $(grep -laFf /run/needle /proc/[0-9]*/cmdline); do
      tr \\0 \  <$f; echo; done; done' >/run/cmdline-matches 2>/dev/null </dev/null &
";

#[derive(Debug, Clone, Copy)]
struct VmBootToServingDurations {
    /// Time from power-on until NATS and JetStream respond and the node is in the registry.
    until_serving: Duration,
    /// Time until NATS and JetStream respond and the node is in the registry, counted from the VM's first response on
    /// the network.
    since_network: Duration,
    /// Time from power-on until cloud-init has finished.
    until_cloud_init_done: Duration,
}

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    forest_tests::wait::disable_backoff();
    let mut baseline_times = Vec::new();
    let mut agent_times = Vec::new();
    for pair in 0..env_number("FOREST_VM_ROUNDS").unwrap_or(PAIRS) {
        for with_agent in [pair % 2 == 1, pair % 2 == 0] {
            let guest = boot_vm(fixture, with_agent, "")?;
            guests.clear();
            guests.push(guest);
            let times = measure_boot(fixture, &mut guests[0])?;
            let name = if with_agent { "forest-agent" } else { "baseline" };
            print_observation(&format!("{name}, pair {}", pair + 1), times.summary());
            if with_agent { agent_times.push(times) } else { baseline_times.push(times) }
        }
    }
    for (name, samples) in [("baseline", &baseline_times), ("forest-agent", &agent_times)] {
        let median_of = |pick: fn(&VmBootToServingDurations) -> Duration| {
            let mut samples: Vec<_> = samples.iter().map(pick).collect();
            samples.sort();
            samples[samples.len() / 2]
        };
        let median = VmBootToServingDurations {
            until_serving: median_of(|times| times.until_serving),
            since_network: median_of(|times| times.since_network),
            until_cloud_init_done: median_of(|times| times.until_cloud_init_done),
        };
        print_observation(&format!("{name}, median of {}", samples.len()), median.summary());
    }
    for with_agent in [false, true] {
        let guest = boot_vm(fixture, with_agent, &CMDLINE_WATCHER.replace("PASSWORD", PASSWORD))?;
        guests.clear();
        guests.push(guest);
        measure_boot(fixture, &mut guests[0])?;
        check_password_exposure(&guests[0], with_agent)?;
    }
    Ok(())
}

/// Resets the Storage Box and powers on VM 1, with the agent's or the baseline's user data.
fn boot_vm(
    fixture: &mut VmNetworkAndBinariesFixture,
    with_agent: bool,
    vendor_data: &str,
) -> anyhow::Result<GuestVm> {
    fixture.reset()?;
    fixture.lab.storage.set_password(PASSWORD)?;
    let mut guest = if with_agent {
        let mut user_data = fixture.user_data(1);
        user_data.share.password = Secret::from(PASSWORD);
        fixture.create_guest(1, &user_data)?
    } else {
        fixture
            .lab
            .create_guest(1, &BASELINE_USER_DATA.replace("USERNAME", USER).replace("PASSWORD", PASSWORD))?
    };
    guest.set_vendor_data(vendor_data)?;
    guest.power_on()?;
    Ok(guest)
}

fn measure_boot(
    fixture: &VmNetworkAndBinariesFixture,
    guest: &mut GuestVm,
) -> anyhow::Result<VmBootToServingDurations> {
    let started_at = Instant::now();
    let monitor = SocketAddr::new(guest.ip().into(), 8222);
    guest.wait_until("the VM's network is up", |_| {
        let connection = TcpStream::connect_timeout(&monitor, Duration::from_millis(200));
        Ok(connection.err().is_none_or(|err| err.kind() == ErrorKind::ConnectionRefused).then_some(()))
    })?;
    let network = started_at.elapsed();
    guest.wait_until("JetStream is usable and the node is registered", |_| {
        let is_healthy = http::get(monitor, "/healthz").is_ok_and(|response| response.code == 200);
        let jetstream =
            || http::get(monitor, "/jsz").is_ok_and(|response| jetstream_is_usable(&response.body));
        Ok((is_healthy && jetstream() && fixture.entries().is_ok_and(|entries| entries.len() == 1))
            .then_some(()))
    })?;
    let until_serving = started_at.elapsed();
    guest.wait_until_booted()?;
    Ok(VmBootToServingDurations {
        until_serving,
        since_network: until_serving - network,
        until_cloud_init_done: started_at.elapsed(),
    })
}

/// Returns whether JetStream is enabled and is either standalone or has a meta leader.
fn jetstream_is_usable(jsz: &str) -> bool {
    let Ok(jsz) = serde_json::from_str::<serde_json::Value>(jsz) else { return false };
    let meta_group = &jsz["meta_cluster"];
    jsz["config"].is_object()
        && (meta_group.is_null() || meta_group["leader"].as_str().is_some_and(|name| !name.is_empty()))
}

/// Reports where non-root users can read the share password: in files after the boot, and in command lines during it.
fn check_password_exposure(guest: &GuestVm, with_agent: bool) -> anyhow::Result<()> {
    let name = if with_agent { "forest-agent" } else { "baseline" };
    ensure!(
        guest.sh("cat /etc/morpheus/node-info.json")?.contains(FOREST),
        "node-info.json lacks the forest ID"
    );
    let files = guest.sh_with_stdin(
        "cat >/root/needle; find / /run -xdev -type f ! -path /root/needle ! -path /run/needle ! -path /run/cmdline-matches -print0 | \
         xargs -0 grep -lFf /root/needle 2>/dev/null | xargs -r stat -c '%a %n'; true",
        PASSWORD,
    )?;
    let readable_files: Vec<_> =
        files.lines().filter(|line| !line.split(' ').next().unwrap_or_default().ends_with("00")).collect();
    let argv = guest.sh("sort -u /run/cmdline-matches | grep -v '^sh -c printf' || true")?;
    print_observation(
        &format!("{name}: files with the password that non-root users can read"),
        if readable_files.is_empty() { "none".into() } else { readable_files.join("; ") },
    );
    print_observation(
        &format!("{name}: command lines with the password"),
        if argv.is_empty() { "none".into() } else { argv.replace('\n', "; ") },
    );
    ensure!(
        !with_agent || (readable_files.is_empty() && argv.is_empty()),
        "the agent's user data leaks the password"
    );
    ensure!(with_agent || !readable_files.is_empty(), "the scan missed the baseline's known password leak");
    Ok(())
}

impl VmBootToServingDurations {
    fn summary(&self) -> String {
        format!(
            "serving after {:.1} s ({:.1} s after the network came up); cloud-init done after {:.1} s",
            self.until_serving.as_secs_f32(),
            self.since_network.as_secs_f32(),
            self.until_cloud_init_done.as_secs_f32()
        )
    }
}
