//! `xtask sweep`: runs the random sweep, a test of the target `slow` that belongs to no tier.

use anyhow::{Context as _, ensure};
use rustix::process::Pid;

use super::tier::{TestSuite, TestTier};
use super::{build_optimized_programs, discovery, orphans, pool, prepare};
use crate::interrupt;

/// The name of the test that is the sweep.
pub(super) const SWEEP_TEST: &str = "journeys::sweep::random_rounds";

/// Arguments of `xtask sweep`.
#[derive(Debug, clap::Args)]
pub(crate) struct SweepArgs {
    /// The seed of the first round
    #[arg(long, value_name = "N")]
    seed: u64,
    /// Start further rounds for this long. With 0, only the first round runs
    #[arg(long, value_name = "M")]
    minutes: u32,
}

/// Runs the sweep with its output on the terminal, and without the retry that a slow test gets.
///
/// # Errors
/// Fails if the programs cannot be built, or if the sweep fails or is interrupted.
pub(crate) fn run(args: &SweepArgs) -> anyhow::Result<()> {
    forest_basics::umask::restrict();
    prepare(TestTier::Default, false)?;
    build_optimized_programs()?;
    let tests = discovery::discover(TestSuite::Slow)?;
    let test = tests.iter().find(|test| test.name == SWEEP_TEST);
    let mut command = pool::test_command(test.with_context(|| format!("there is no test {SWEEP_TEST}"))?);
    command.env("FOREST_SWEEP_SEED", args.seed.to_string());
    command.env("FOREST_SWEEP_MINUTES", args.minutes.to_string());

    interrupt::defer()?;
    orphans::adopt()?;
    let sweep = Pid::from_child(&command.spawn().context("failed to start the sweep")?);
    let has_passed = loop {
        match orphans::reap() {
            _ if interrupt::received() => break false,
            Some((pid, status)) if pid == sweep => break status.exit_status() == Some(0),
            Some(_) => {}
            #[expect(clippy::disallowed_methods, reason = "polls for an exit or an interrupt")]
            None => std::thread::sleep(pool::SLOW_POLL_INTERVAL),
        }
    };
    orphans::kill_all()?;
    ensure!(!interrupt::received(), "the sweep was interrupted");
    ensure!(has_passed, "the sweep failed; its output is above");
    Ok(())
}
