//! The scenarios of `make vm`, which test behaviour that needs full virtual machines. They run only inside
//! `tools/vm.sh`.
//!
//! Each scenario prints its observations. A failed scenario saves the consoles and journals and is retried once. If the
//! retry passes, it is reported as flaky.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "scenarios print their results")]

mod baseline;
mod cloud;
mod fixture;
mod idle;
mod machines;
mod nimsforest;
mod outages;
mod packages;
mod power;
mod power_on;
mod registry;
mod ssh;
mod startup_errors;
mod unit;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use crate::machines::GuestVm;
use anyhow::{Context, ensure};
use fixture::VmNetworkAndBinariesFixture;

/// A VM test scenario, as (name, the parallel lane in which `make vm` runs it by default, function).
type Scenario =
    (&'static str, Option<u8>, fn(&mut VmNetworkAndBinariesFixture, &mut Vec<GuestVm>) -> anyhow::Result<()>);

/// All VM test scenarios. The default ones form two parallel lanes of similar duration, for two cores.
const SCENARIOS: &[Scenario] = &[
    ("power-on", Some(1), power_on::run),
    ("unit", Some(1), unit::run),
    ("outages", Some(1), outages::run),
    ("idle", Some(1), idle::run),
    ("startup-errors", Some(2), startup_errors::run),
    ("registry", Some(2), registry::run),
    ("power", Some(2), power::run),
    ("nimsforest", None, nimsforest::run),
    ("baseline", None, baseline::run),
    ("packages", None, packages::run),
    ("ssh", None, ssh::run),
    ("ssh-built-in-share", None, ssh::run_with_built_in_share),
    ("cloud", None, cloud::run),
    ("release", None, cloud::release::run),
    ("tunnel", None, cloud::tunnel::run),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run_scenarios(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(err) => {
            eprintln!("vm: {err:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_scenarios(args: &[String]) -> anyhow::Result<bool> {
    let [dir, image, log_dir, names @ ..] = args else {
        anyhow::bail!("missing arguments; start this program with `make vm`")
    };
    let selected = select_scenarios(names)?;
    let mut fixture = VmNetworkAndBinariesFixture::new(Path::new(dir), Path::new(image), Path::new(log_dir))?;
    let mut passed = 0;
    let mut failures = Vec::new();
    for scenario in selected {
        let Err(first_error) = run_attempt(&mut fixture, scenario)? else {
            passed += 1;
            continue;
        };
        match run_attempt(&mut fixture, scenario)? {
            Ok(()) => {
                passed += 1;
                println!("flaky: {}: {first_error}", scenario.0);
            }
            Err(second_error) => {
                failures.push(format!(
                    "FAILED twice: {}: {first_error}\n    second attempt: {second_error}",
                    scenario.0
                ));
            }
        }
    }
    // Repeat the failures at the end, which is the part of a long output that is read first.
    println!("\n{}{passed} passed, {} failed", join_lines(&failures), failures.len());
    Ok(failures.is_empty())
}

fn join_lines(failures: &[String]) -> String {
    failures.iter().map(|failure| format!("{failure}\n")).collect()
}

/// Runs a VM test scenario once. The inner error is the scenario's failure. The outer error means that its logs could
/// not be saved.
fn run_attempt(
    fixture: &mut VmNetworkAndBinariesFixture,
    (name, _, scenario): &Scenario,
) -> anyhow::Result<anyhow::Result<()>> {
    println!("\n==> {name}");
    let started_at = Instant::now();
    let mut guests = Vec::new();
    let result = fixture.reset().and_then(|()| scenario(fixture, &mut guests));
    let seconds = started_at.elapsed().as_secs();
    let Err(err) = result else {
        println!("==> {name}: passed ({seconds} s)");
        return Ok(Ok(()));
    };
    println!("==> {name}: FAILED ({seconds} s): {err:#}");
    let log_dir = fixture.lab.save_logs(name, &guests.iter().collect::<Vec<_>>())?;
    println!("    consoles and journals: {}", log_dir.display());
    // Also print the last lines, because the saved files are not always accessible.
    for guest in &guests {
        println!("    last output of {}: {}", guest.name(), guest.diagnostics());
    }
    // Truncate the error, because it may contain a complete health report.
    Ok(Err(anyhow::Error::msg(format!("{err:#}").chars().take(700).collect::<String>())))
}

fn select_scenarios(args: &[String]) -> anyhow::Result<Vec<&'static Scenario>> {
    if let [option, lane] = args
        && option == "--lane"
    {
        let lane = lane.parse().context("--lane requires a number")?;
        return Ok(SCENARIOS.iter().filter(|(_, default_lane, _)| *default_lane == Some(lane)).collect());
    }
    let known = || SCENARIOS.iter().map(|(name, ..)| *name).collect::<Vec<_>>().join(", ");
    let matches: Vec<_> =
        args.iter().map(|name| SCENARIOS.iter().find(|(known, ..)| known == name)).collect();
    ensure!(
        !matches.is_empty() && matches.iter().all(Option::is_some),
        "unknown scenario in {args:?}; available scenarios: {}",
        known()
    );
    matches.into_iter().collect::<Option<_>>().context("unknown scenario")
}
