//! Compares the agent's user data with typical hand-written user data: the time from power-on to a serving node, and
//! whether other users can read the password.
//!
//! Both run alternately on the same image with the same binaries. The baseline's packages are in the image, so that
//! downloads do not count.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::machines::Guest;
use crate::machines::storage_box::USER;
use anyhow::ensure;
use forest_core::secret::Secret;
use forest_tests::http;

use crate::stage::{FOREST, Stage, number, saw};

const CLASSIC: &str = include_str!("../../../vm/baseline.yaml");
/// A password that needs no escaping in fstab. The lab's default password contains spaces, punctuation and quotes.
const PASSWORD: &str = "plain-7f3a-battery";
/// The default number of measurement pairs. `FOREST_VM_ROUNDS` overrides it.
const PAIRS: u64 = 1;
/// A cloud-config that records every command line containing the password, from early boot on. It slows the VM down, so
/// it is not used in timed runs.
const WATCHER: &str = r"#cloud-config
bootcmd:
- - sh
  - -c
  - |
    printf %s PASSWORD >/run/needle
    setsid sh -c 'while sleep 0.02; do for f in $(grep -laFf /run/needle /proc/[0-9]*/cmdline); do
      tr \\0 \  <$f; echo; done; done' >/run/seen 2>/dev/null </dev/null &
";

#[derive(Debug, Clone, Copy)]
struct Times {
    /// Time from power-on until NATS and JetStream respond and the node is in the registry.
    serves: Duration,
    /// Time until that same point, counted from the VM's first response on the network.
    since_network: Duration,
    /// Time from power-on until cloud-init has finished.
    planted: Duration,
}

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    forest_tests::wait::timed();
    let (mut classic, mut ours) = (Vec::new(), Vec::new());
    for pair in 0..number("FOREST_VM_ROUNDS").unwrap_or(PAIRS) {
        for agent in [pair % 2 == 1, pair % 2 == 0] {
            let guest = planted(stage, agent, "")?;
            guests.clear();
            guests.push(guest);
            let times = times(stage, &mut guests[0])?;
            let name = if agent { "forest-agent" } else { "baseline" };
            saw(&format!("{name}, pair {}", pair + 1), times.shown());
            if agent { ours.push(times) } else { classic.push(times) }
        }
    }
    for (name, all) in [("baseline", &classic), ("forest-agent", &ours)] {
        let middle = |pick: fn(&Times) -> Duration| {
            let mut all: Vec<_> = all.iter().map(pick).collect();
            all.sort();
            all[all.len() / 2]
        };
        let median = Times {
            serves: middle(|times| times.serves),
            since_network: middle(|times| times.since_network),
            planted: middle(|times| times.planted),
        };
        saw(&format!("{name}, median of {}", all.len()), median.shown());
    }
    for agent in [false, true] {
        let guest = planted(stage, agent, &WATCHER.replace("PASSWORD", PASSWORD))?;
        guests.clear();
        guests.push(guest);
        times(stage, &mut guests[0])?;
        readable(&guests[0], agent)?;
    }
    Ok(())
}

/// Resets the Storage Box and powers on VM 1, with the agent's or the baseline's user data.
fn planted(stage: &mut Stage, agent: bool, vendor: &str) -> anyhow::Result<Guest> {
    stage.fresh()?;
    stage.lab.storage.password(PASSWORD)?;
    let mut guest = if agent {
        let mut plan = stage.plan(1);
        plan.share.password = Secret::from(PASSWORD);
        stage.off(1, &plan)?
    } else {
        stage.lab.guest(1, &CLASSIC.replace("USERNAME", USER).replace("PASSWORD", PASSWORD))?
    };
    guest.vendor_data(vendor)?;
    guest.power_on()?;
    Ok(guest)
}

fn times(stage: &Stage, guest: &mut Guest) -> anyhow::Result<Times> {
    let begun = Instant::now();
    let monitor = SocketAddr::new(guest.ip().into(), 8222);
    guest.wait("the VM's network is up", |_| {
        let knock = TcpStream::connect_timeout(&monitor, Duration::from_millis(200));
        Ok(knock.err().is_none_or(|err| err.kind() == ErrorKind::ConnectionRefused).then_some(()))
    })?;
    let network = begun.elapsed();
    guest.wait("JetStream is usable and the node is registered", |_| {
        let answers = http::get(monitor, "/healthz").is_ok_and(|answer| answer.code == 200);
        let jetstream = || http::get(monitor, "/jsz").is_ok_and(|answer| jetstream_is_usable(&answer.body));
        Ok((answers && jetstream() && stage.entries().is_ok_and(|found| found.len() == 1)).then_some(()))
    })?;
    let serves = begun.elapsed();
    guest.booted()?;
    Ok(Times { serves, since_network: serves - network, planted: begun.elapsed() })
}

/// Returns whether JetStream is enabled and is either standalone or has a meta leader.
fn jetstream_is_usable(jsz: &str) -> bool {
    let Ok(jsz) = serde_json::from_str::<serde_json::Value>(jsz) else { return false };
    let group = &jsz["meta_cluster"];
    jsz["config"].is_object()
        && (group.is_null() || group["leader"].as_str().is_some_and(|name| !name.is_empty()))
}

/// Reports where non-root users can read the password: in files after the boot, and in command lines during it.
fn readable(guest: &Guest, agent: bool) -> anyhow::Result<()> {
    let name = if agent { "forest-agent" } else { "baseline" };
    ensure!(guest.sh("cat /etc/morpheus/node-info.json")?.contains(FOREST), "node-info.json lacks the forest ID");
    let files = guest.sh_with(
        "cat >/root/needle; find / /run -xdev -type f ! -path /root/needle ! -path /run/needle ! -path /run/seen -print0 | \
         xargs -0 grep -lFf /root/needle 2>/dev/null | xargs -r stat -c '%a %n'; true",
        PASSWORD,
    )?;
    let open: Vec<_> =
        files.lines().filter(|line| !line.split(' ').next().unwrap_or_default().ends_with("00")).collect();
    let argv = guest.sh("sort -u /run/seen | grep -v '^sh -c printf' || true")?;
    saw(
        &format!("{name}: files with the password that non-root users can read"),
        if open.is_empty() { "none".into() } else { open.join("; ") },
    );
    saw(
        &format!("{name}: command lines with the password"),
        if argv.is_empty() { "none".into() } else { argv.replace('\n', "; ") },
    );
    ensure!(!agent || (open.is_empty() && argv.is_empty()), "the agent's user data leaks the password");
    ensure!(agent || !open.is_empty(), "the scan missed the baseline's known password leak");
    Ok(())
}

impl Times {
    fn shown(&self) -> String {
        format!(
            "serving after {:.1} s ({:.1} s after the network came up); cloud-init done after {:.1} s",
            self.serves.as_secs_f32(),
            self.since_network.as_secs_f32(),
            self.planted.as_secs_f32()
        )
    }
}
