//! The scenarios of `make vm`, which test behaviour that needs full virtual machines. They run only inside
//! `tools/vm.sh`.
//!
//! Each scenario prints its observations. A failed scenario saves the consoles and journals and is retried once. If the
//! retry passes, it is reported as flaky.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "scenarios print their results")]

mod classic;
mod cloud;
mod machines;
mod nimsforest;
mod outages;
mod packages;
mod power;
mod power_on;
mod refusals;
mod registry;
mod rest;
mod stage;
mod unit;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use crate::machines::Guest;
use anyhow::{Context, ensure};
use stage::Stage;

/// A scenario, as (name, the lane in which `make vm` runs it by default, function).
type Scenario = (&'static str, Option<u8>, fn(&mut Stage, &mut Vec<Guest>) -> anyhow::Result<()>);

/// All scenarios. The default ones form two lanes of similar duration, for two cores.
const SCENARIOS: &[Scenario] = &[
    ("power-on", Some(1), power_on::play),
    ("unit", Some(1), unit::play),
    ("outages", Some(1), outages::play),
    ("idle", Some(1), rest::play),
    ("startup-errors", Some(2), refusals::play),
    ("registry", Some(2), registry::play),
    ("power", Some(2), power::play),
    ("nimsforest", None, nimsforest::play),
    ("baseline", None, classic::play),
    ("packages", None, packages::play),
    ("cloud", None, cloud::play),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match play(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(err) => {
            eprintln!("vm: {err:#}");
            ExitCode::FAILURE
        }
    }
}

fn play(args: &[String]) -> anyhow::Result<bool> {
    let [dir, image, kept, names @ ..] = args else { anyhow::bail!("missing arguments; start this program with `make vm`") };
    let chosen = chosen(names)?;
    let mut stage = Stage::new(Path::new(dir), Path::new(image), Path::new(kept))?;
    let (mut passed, mut failures) = (0, Vec::new());
    for scenario in chosen {
        let Err(first) = attempt(&mut stage, scenario)? else {
            passed += 1;
            continue;
        };
        match attempt(&mut stage, scenario)? {
            Ok(()) => {
                passed += 1;
                println!("flaky: {}: {first}", scenario.0);
            }
            Err(again) => {
                failures.push(format!("FAILED twice: {}: {first}\n    second attempt: {again}", scenario.0));
            }
        }
    }
    // Repeat the failures at the end, which is the part of a long output that is read first.
    println!("\n{}{passed} passed, {} failed", lines(&failures), failures.len());
    Ok(failures.is_empty())
}

fn lines(failures: &[String]) -> String {
    failures.iter().map(|failure| format!("{failure}\n")).collect()
}

/// Runs a scenario once. The inner error is the scenario's failure. The outer error means that its logs could not be
/// saved.
fn attempt(stage: &mut Stage, (name, _, scenario): &Scenario) -> anyhow::Result<Result<(), String>> {
    println!("\n==> {name}");
    let begun = Instant::now();
    let mut guests = Vec::new();
    let result = stage.fresh().and_then(|()| scenario(stage, &mut guests));
    let seconds = begun.elapsed().as_secs();
    let Err(err) = result else {
        println!("==> {name}: passed ({seconds} s)");
        return Ok(Ok(()));
    };
    println!("==> {name}: FAILED ({seconds} s): {err:#}");
    let kept = stage.lab.keep(name, &guests.iter().collect::<Vec<_>>())?;
    println!("    consoles and journals: {}", kept.display());
    // Also print the last lines, because the saved files are not always accessible.
    for guest in &guests {
        println!("    last output of {}: {}", guest.name(), guest.last_words());
    }
    // Truncate the error, because it may contain a complete health report.
    Ok(Err(format!("{err:#}").chars().take(700).collect()))
}

fn chosen(words: &[String]) -> anyhow::Result<Vec<&'static Scenario>> {
    if let [option, lane] = words
        && option == "--lane"
    {
        let lane = lane.parse().context("--lane requires a number")?;
        return Ok(SCENARIOS.iter().filter(|(_, unasked, _)| *unasked == Some(lane)).collect());
    }
    let known = || SCENARIOS.iter().map(|(name, ..)| *name).collect::<Vec<_>>().join(", ");
    let found: Vec<_> = words.iter().map(|name| SCENARIOS.iter().find(|(known, ..)| known == name)).collect();
    ensure!(
        !found.is_empty() && found.iter().all(Option::is_some),
        "unknown scenario in {words:?}; available scenarios: {}",
        known()
    );
    found.into_iter().collect::<Option<_>>().context("unknown scenario")
}
