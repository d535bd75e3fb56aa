//! `xtask test`: installs what a test tier needs and runs its test targets with `cargo test`.
//!
//! The runner adds four things to Cargo: it installs prerequisites, rejects a filter that selects nothing, reports
//! flaky tests, and stops the processes that interrupted tests leave behind.

mod cargo_test;
mod orphans;
mod report;
mod tier;

use std::num::NonZeroU32;

use anyhow::{bail, ensure};

use self::report::CargoTestResults;
use self::tier::{TestSuite, TestTier};
use crate::nats_server::{self, PinnedNatsServerVersion};
use crate::{interrupt, system_packages, vm_runner, workspace};

/// Arguments of `xtask test`.
#[derive(Debug, clap::Args)]
pub(crate) struct XtaskTestCommandArgs {
    /// The tier to run
    tier: TestTier,
    /// Run only the tests whose names contain one of these words, and no virtual machines
    filters: Vec<String>,
    /// Run the tests this many times without retries, and stop at the first failure
    #[arg(long, value_name = "N")]
    repeat: Option<NonZeroU32>,
    /// Keep this many threads busy during the run, to provoke races
    #[arg(long, value_name = "N", default_value_t = 0)]
    busy_threads: u8,
    /// Install what the tier needs, and run nothing
    #[arg(long)]
    prepare_only: bool,
}

/// Runs a test tier.
///
/// # Errors
/// Fails if a prerequisite cannot be installed, a filter selects no test, a test fails or the run is interrupted.
pub(crate) fn run(args: &XtaskTestCommandArgs) -> anyhow::Result<()> {
    // Tests write configuration files, and morpheus rejects one that a umask of 002 leaves writable by the group.
    forest_core::umask::restrict();
    let mut total = CargoTestResults::default();
    let mut vm_scenarios = args.tier.vm_scenarios().filter(|_| args.filters.is_empty());
    if vm_scenarios.take_if(|_| !vm_runner::IS_SUPPORTED).is_some() {
        total.skipped.push("virtual machines, because User-Mode Linux exists only for x86-64".to_owned());
    }
    prepare(args.tier, vm_scenarios.is_some())?;
    if args.prepare_only {
        return Ok(());
    }
    reject_unmatched_filters(args.tier, &args.filters)?;

    interrupt::defer()?;
    orphans::adopt()?;
    for _ in 0..args.busy_threads {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }

    for _ in 0..args.repeat.map_or(1, NonZeroU32::get) {
        for suite in args.tier.suites() {
            let mut report = cargo_test::execute(suite.command(&args.filters))?;
            if suite.allows_retry() && args.repeat.is_none() && !report.failed.is_empty() {
                println!("Running the failed tests again, one at a time.");
                let retry = cargo_test::execute(suite.retry_command(&report.failed))?;
                report.apply_retry(retry);
            }
            total.add(report);
        }
        if !total.failed.is_empty() {
            break;
        }
    }
    let vms = vm_scenarios.map_or(Ok(()), |scenarios| vm_runner::run(&scenarios));
    print!("\n{total}");
    if let Some(name) = total.failed.first() {
        bail!("tests failed; to run one again: make {} FILTER={name}", args.tier.make_target());
    }
    vms
}

fn prepare(tier: TestTier, with_vms: bool) -> anyhow::Result<()> {
    ensure!(
        !tier.needs_root() || rustix::process::geteuid().is_root(),
        "these tests create namespaces and mounts, so they need root; `make test` runs without it"
    );
    for server in PinnedNatsServerVersion::SUPPORTED {
        nats_server::install(server)?;
    }
    if !tier.needs_root() {
        return Ok(());
    }
    let vm_packages = if with_vms { vm_runner::PACKAGES } else { &[] };
    system_packages::install(&[&tier.packages(), vm_packages].concat())?;
    nats_server::install(PinnedNatsServerVersion::Legacy)?;
    if tier == TestTier::Full {
        workspace::run("tools/install.sh", &["webdav"])?;
        workspace::run("tools/install.sh", &["clients"])?;
    }
    if with_vms {
        vm_runner::build_image()?;
    }
    Ok(())
}

/// Fails if a filter selects no test. Cargo would report such a run as passed, which hides a typo.
fn reject_unmatched_filters(tier: TestTier, filters: &[String]) -> anyhow::Result<()> {
    if filters.is_empty() {
        return Ok(());
    }
    let names = test_names(tier.suites())?;
    let is_unmatched = |filter: &&String| !names.iter().any(|name| name.contains(filter.as_str()));
    let Some(filter) = filters.iter().find(is_unmatched) else { return Ok(()) };
    for other in [TestTier::Default, TestTier::System, TestTier::Full] {
        if test_names(other.suites())?.iter().any(|name| name.contains(filter.as_str())) {
            bail!(
                "\"{filter}\" selects tests of another tier; run: make {} FILTER={filter}",
                other.make_target()
            );
        }
    }
    bail!("no test name contains \"{filter}\"; to list the names: cargo test -- --list")
}

fn test_names(suites: &[TestSuite]) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for suite in suites {
        let mut selected = cargo_test::list(suite.command(&[]))?;
        if *suite == TestSuite::Offline {
            // A listing includes the ignored tests, which belong to the other suites.
            let mut command = suite.command(&[]);
            command.arg("--ignored");
            let ignored = cargo_test::list(command)?;
            selected.retain(|name| !ignored.contains(name));
        }
        names.extend(selected);
    }
    Ok(names)
}
