//! Runs the comparisons that the README quotes, and replaces their table there, so that a regression shows in its diff.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use crate::bare::time_bare_cluster;
use crate::build::builds_to_compare;
use crate::register;

const ROUNDS: usize = 3;
const START_MARKER: &str = "<!-- Start of the results that `make bench BENCH=headline` writes. -->";
const END_MARKER: &str = "<!-- End of the results. -->";

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== the results in the README");
    let build = builds_to_compare().remove(0);
    let mut rows = vec![compare(["Registering 64 nodes, 16 at a time", "`flock`, `jq` and `mv`"], || {
        Ok([register::time_agents(&build.agent_binary())?, register::time_scripts()?])
    })?];
    for nodes in [3, 30] {
        let operation = format!("Planting {nodes} nodes on one machine");
        rows.push(compare([&operation, "Bare servers without TLS"], || {
            let planted = build.new_cli_env()?.time_plant("headline", nodes)?;
            Ok([planted, time_bare_cluster(nodes)?])
        })?);
    }
    let version = String::from_utf8(Command::new(build.morpheus_binary()).arg("--version").output()?.stdout)?;
    let table = format!(
        "| Operation | Time | Baseline | Its time |\n| --- | --- | --- | --- |\n{}\n\n\
         These are the medians of {ROUNDS} alternating runs on {} cores, with `{}`.",
        rows.join("\n"),
        std::thread::available_parallelism()?,
        version.lines().next().unwrap_or_default(),
    );
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../README.md");
    let readme = fs::read_to_string(&path)?;
    let (head, rest) =
        readme.split_once(START_MARKER).context("README.md does not mark the start of the results")?;
    let (_, tail) = rest.split_once(END_MARKER).context("README.md does not mark the end of the results")?;
    Ok(fs::write(path, format!("{head}{START_MARKER}\n\n{table}\n\n{END_MARKER}{tail}"))?)
}

/// Returns the row of a comparison. `round` times the operation and its baseline once.
fn compare(
    [operation, baseline]: [&str; 2],
    round: impl Fn() -> anyhow::Result<[Duration; 2]>,
) -> anyhow::Result<String> {
    let mut rounds = (0..ROUNDS).map(|_| round()).collect::<anyhow::Result<Vec<_>>>()?;
    let [ours, theirs] = [0, 1].map(|side| {
        rounds.sort_by_key(|times| times[side]);
        rounds[ROUNDS / 2][side].as_secs_f64()
    });
    let row = format!("| {operation} | {ours:.1} s | {baseline} | {theirs:.1} s |");
    println!("{row}");
    Ok(row)
}
