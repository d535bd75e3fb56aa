//! Measures what the senders of webhooks notice of `morpheus node promote` and of a rolling restart, on three NimsForest
//! nodes in the simulated cloud. It needs root and Apache.
//!
//! Each run plants a forest of its own, so the builds alternate without competing for the machine.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::certificate::{CERTIFICATE_FILE, ExternalCa};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CLI_HOST, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::nimsforest::{WebhookLoadSender, WebhookLoadStats, WebhookTransport, shop};
use forest_tests::wait::{round_count, wait_until};
use forest_tests::{nats, nimsforest};
use serde_json::Value;

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::median;

const RUNS: u64 = 5;
const WEBHOOKS_PER_SECOND: u32 = 15;
const BURST_PER_SECOND: u32 = 300;
/// The greatest ratio of our slowest request to the other build's longest window of refusals.
const TARGET_RATIO: f64 = 0.65;

/// The effect of one switchover on the senders, or the medians of several.
struct SwitchoverImpact {
    slowest_request: Duration,
    longest_refusal_window: Duration,
    refused_count: usize,
}

impl SwitchoverImpact {
    fn of(stats: &WebhookLoadStats) -> Self {
        Self {
            slowest_request: stats.slowest_request(),
            longest_refusal_window: stats.longest_refusal_window(),
            refused_count: stats.refused_count(),
        }
    }

    fn medians(runs: &[Self]) -> Self {
        Self {
            slowest_request: median(runs.iter().map(|run| run.slowest_request)),
            longest_refusal_window: median(runs.iter().map(|run| run.longest_refusal_window)),
            refused_count: median(runs.iter().map(|run| run.refused_count)),
        }
    }

    fn print(&self, label: &str) {
        println!(
            "  {label:<16} slowest request {:5.2} s  longest window of refusals {:5.2} s  refused {:3}",
            self.slowest_request.as_secs_f64(),
            self.longest_refusal_window.as_secs_f64(),
            self.refused_count
        );
    }
}

pub(crate) fn run() -> anyhow::Result<()> {
    let run_count = round_count(RUNS, RUNS).max(1);
    println!(
        "== a switchover under {WEBHOOKS_PER_SECOND} HTTPS webhooks a second ({run_count} alternating runs)"
    );
    if !rustix::process::geteuid().is_root() {
        println!("  skipped: it needs root");
        return Ok(());
    }

    let builds = builds_to_compare();
    let mut impacts: Vec<Vec<SwitchoverImpact>> = builds.iter().map(|_| Vec::new()).collect();
    for run in 1..=run_count {
        for (build, runs) in builds.iter().zip(&mut impacts) {
            let [switchover, restart] = measure(build)?;
            let impact = SwitchoverImpact::of(&switchover);
            impact.print(&format!("{}, run {run}", build.name));
            print_restart(&restart);
            runs.push(impact);
        }
    }

    let medians: Vec<_> = impacts.iter().map(|runs| SwitchoverImpact::medians(runs)).collect();
    for (build, impact) in builds.iter().zip(&medians) {
        impact.print(&format!("{}, median", build.name));
    }
    print_ratio(&medians);
    Ok(())
}

fn print_restart(stats: &WebhookLoadStats) {
    println!(
        "    then a rolling restart: slowest request {:5.2} s  refused {} of {}",
        stats.slowest_request().as_secs_f64(),
        stats.refused_count(),
        stats.refused_count() + stats.accepted().len()
    );
}

fn print_ratio(medians: &[SwitchoverImpact]) {
    match medians {
        [_, before] if before.longest_refusal_window.is_zero() => {
            println!("  the other build refused no webhook, so there is no ratio");
        }
        // A refusal is quick, so the slowest request would say nothing.
        [now, _] if now.refused_count > 0 => println!("  this build refused webhooks, so it misses the goal"),
        [now, before] => {
            let ratio = now.slowest_request.div_duration_f64(before.longest_refusal_window);
            println!(
                "  slowest request now / window of refusals before: {ratio:.2} (goal: at most {TARGET_RATIO})"
            );
        }
        _ => println!("  set FOREST_BEFORE to compare it with another build"),
    }
}

/// Plants a forest with `build`. Returns the webhooks of all nodes during a promotion, and then during a rolling restart.
fn measure(build: &BenchmarkedBinaries) -> anyhow::Result<[WebhookLoadStats; 2]> {
    let forest = CloudForest::plant(build)?;
    let transport = forest.deploy_shop()?;

    let (standby, addresses) = forest.standby_and_addresses()?;

    // The deployment has restarted NimsForest. These webhooks do not count, and give the forest time to settle.
    let start_sender = || {
        let network = forest.cloud.network();
        WebhookLoadSender::start(network, CLI_HOST, transport.clone(), addresses.clone(), WEBHOOKS_PER_SECOND)
    };
    let warm_up = start_sender();
    warm_up.wait_for_more();
    let _ = warm_up.stop();

    let run_under_load = |line: &str| -> anyhow::Result<WebhookLoadStats> {
        let sender = start_sender();
        sender.wait_for_more();
        forest.run(&format!("{line} --timeout 5m"))?;
        sender.wait_for_more();
        Ok(sender.stop())
    };
    Ok([run_under_load(&format!("node promote grove {standby}"))?, run_under_load("node restart grove")?])
}

/// Counts the webhooks of a burst that are refused during a switchover, and by the survivors of the active node's death.
pub(crate) fn run_burst() -> anyhow::Result<()> {
    println!("== a switchover and a death under {BURST_PER_SECOND} HTTPS webhooks a second");
    let forest = CloudForest::plant(&builds_to_compare()[0])?;
    let transport = forest.deploy_shop()?;
    let (standby, addresses) = forest.standby_and_addresses()?;
    let start_sender = |nodes: &[IpAddr]| {
        let network = forest.cloud.network();
        let sender =
            WebhookLoadSender::start(network, CLI_HOST, transport.clone(), nodes.to_vec(), BURST_PER_SECOND);
        sender.wait_for_more();
        sender
    };
    let print = |label: &str, stats: &WebhookLoadStats| {
        SwitchoverImpact::of(stats).print(label);
        println!("    accepted {}, of which stored {}", stats.accepted().len(), stats.stored().len());
    };

    let sender = start_sender(&addresses);
    forest.run(&format!("node promote grove {standby} --timeout 5m"))?;
    print("switchover", &sender.stop());

    let sender = start_sender(&addresses[1..]);
    forest.cloud.crash_machine(&standby);
    let died_at = Instant::now();
    wait_until("a survivor takes webhooks", || {
        let post = || transport.post_for_status(addresses[1], shop::Webhook::payment(0));
        forest.cloud.network().in_namespace(CLI_HOST, post).ok().filter(|status| *status == 200)
    });
    sender.wait_for_more();
    print("death", &sender.stop().sent_after(died_at));
    Ok(())
}

/// A forest `grove` of three NimsForest nodes. Dropping it removes its cloud.
struct CloudForest {
    cloud: SimulatedCloud,
    cli: OperatorMachineFixture,
    morpheus: PathBuf,
}

impl CloudForest {
    fn plant(build: &BenchmarkedBinaries) -> anyhow::Result<Self> {
        let resolve =
            |path: PathBuf| path.canonicalize().with_context(|| format!("failed to find {}", path.display()));
        let cloud = SimulatedCloud::new(CloudServerSimulationMode::Machine);
        let forest = Self { cli: cloud.cli_host(), cloud, morpheus: resolve(build.morpheus_binary())? };

        forest.run(&format!(
            "plant cloud --nodes 3 --name grove --timeout 5m --agent-binary {} --forest-binary {} \
             --standby-binary {} --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY",
            resolve(build.agent_binary())?.display(),
            nimsforest::binary().display(),
            nats::oldest_supported().display()
        ))?;
        Ok(forest)
    }

    /// Deploys the application that takes the webhooks, and returns the way to reach it.
    fn deploy_shop(&self) -> anyhow::Result<WebhookTransport> {
        shop::write_files(&self.cli.path("shop"));
        ExternalCa::create(self.cli.home.path()).issue(shop::HOSTNAME, 89);
        let spec = self.cli.path("spec.yaml");
        fs::write(&spec, format!("name: grove\n{}\n", shop::spec_keys()))
            .with_context(|| format!("failed to write {}", spec.display()))?;

        self.run("apply -f spec.yaml --timeout 5m")?;
        Ok(WebhookTransport::https(&self.cli.path(CERTIFICATE_FILE)))
    }

    /// Waits until the forest is healthy. Returns the id of a standby, and all addresses, beginning with its own.
    fn standby_and_addresses(&self) -> anyhow::Result<(String, Vec<IpAddr>)> {
        let mut status = wait_until("the forest is healthy", || self.run("status grove").ok());
        let nodes = status["nodes"].as_array_mut().context("`morpheus status` lists no nodes")?;
        nodes.sort_by_key(|node| node["health"]["role"] != "standby");
        let addresses: Option<_> = nodes.iter().map(|node| node["ip"].as_str()?.parse().ok()).collect();
        let standby = nodes[0]["node_id"].as_str().context("a node has no id")?;
        Ok((standby.to_owned(), addresses.context("a node has no valid address")?))
    }

    /// Runs `morpheus LINE`, and returns its output unless it fails.
    fn run(&self, line: &str) -> anyhow::Result<Value> {
        self.cloud.grant_ssh_access(&self.cli);
        let args: Vec<_> = line.split_whitespace().chain(["--json", "--yes"]).collect();
        let mut command = self.cli.command_with_binary(&self.morpheus, &args);
        command.envs(shop::VARIABLES).env("ANTHROPIC_API_KEY", "unused");
        command.env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded());

        let output = run_command(&mut command);
        ensure!(output.code == Some(0), "`morpheus {line}` failed: {output:?}");
        Ok(output.json())
    }
}
