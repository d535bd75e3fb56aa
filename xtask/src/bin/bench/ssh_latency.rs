//! Compares `morpheus status` and an `apply` without changes with `ssh HOST true`, when the operator is far from a
//! forest with the built-in share. It needs root, sshd, sudo, vde-switch and vde-wirefilter.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::nats;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_until;

use crate::build::builds_to_compare;
use crate::{PAIRS, print_latency_row};

const ROUND_TRIP: Duration = Duration::from_millis(100);
const BYTES_PER_SECOND: u32 = 1_000_000_000 / 8;
const OPERATOR_HOST: usize = 1;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== three ssh machines at a round trip of {ROUND_TRIP:?} ({PAIRS} alternating pairs)");
    let has_tools = ["vde_switch", "wirefilter"].iter().all(|name| Path::new("/usr/bin").join(name).exists());
    if !rustix::process::geteuid().is_root() || !has_tools {
        println!("  skipped: it needs root, and the packages vde-switch and vde-wirefilter");
        return Ok(());
    }
    let build = builds_to_compare().remove(0);
    let morpheus = build.morpheus_binary().canonicalize()?.display().to_string();
    let machines = SimulatedSshMachines::without_config(3);
    let spec =
        format!("name: grove\nmachines: [m1, m2, m3]\nengine: {{ binary: {} }}\n", nats::server().display());
    fs::write(machines.path("grove.yaml"), spec)?;
    let agent = build.agent_binary().canonicalize()?;
    time(&machines, &morpheus, &format!("apply -f grove.yaml --yes --agent-binary {}", agent.display()))?;
    wait_until("the forest is healthy", || time(&machines, &morpheus, "status grove").ok());

    let network = &machines.network;
    let _delay = network.delay_link(OPERATOR_HOST, ROUND_TRIP / 2, BYTES_PER_SECOND, machines.home.path())?;
    // A closed port refuses a connection after one round trip.
    let measure_round_trip = || {
        let started_at = Instant::now();
        let outcome = network.try_connect(OPERATOR_HOST, (network.address(2), 1));
        (outcome == TcpConnectOutcome::Refused).then(|| started_at.elapsed())
    };
    let mut round_trips: Vec<_> =
        (0..PAIRS).map(|_| wait_until("the link is up", measure_round_trip)).collect();
    print_latency_row("measured round trip", &mut round_trips);

    for line in ["status grove", "apply -f grove.yaml"] {
        let mut times = Vec::new();
        let mut baseline_times = Vec::new();
        for _ in 0..PAIRS {
            let (elapsed, output) = time(&machines, &morpheus, &format!("{line} --json"))?;
            ensure!(line.starts_with("status") || output.json()["result"] == "unchanged", "{output:?}");
            times.push(elapsed);
            baseline_times.push(time(&machines, "ssh", "m1 true")?.0);
        }
        print_latency_row(&format!("morpheus {line}"), &mut times);
        print_latency_row("ssh HOST true", &mut baseline_times);
        let ratio = times[PAIRS / 2].div_duration_f64(baseline_times[PAIRS / 2]);
        println!("  ratio of the medians: {ratio:.2} (goal: at most 2)");
    }
    Ok(())
}

/// Runs `binary` on the operator's host with the arguments in `line`, and fails unless it succeeds.
pub(crate) fn time(
    machines: &SimulatedSshMachines,
    binary: &str,
    line: &str,
) -> anyhow::Result<(Duration, CapturedCommandOutput)> {
    let started_at = Instant::now();
    let output =
        CapturedCommandOutput::from_output(&machines.command(binary).args(line.split(' ')).output()?);
    ensure!(output.code == Some(0), "`{binary} {line}` failed: {output:?}");
    Ok((started_at.elapsed(), output))
}
