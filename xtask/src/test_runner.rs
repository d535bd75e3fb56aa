//! `xtask test`: installs what a test tier needs, builds its tests and runs them.
//!
//! The runner adds to `cargo test` that it installs prerequisites, rejects a filter that selects nothing, runs a tier in
//! shards, resumes a run, reports flaky tests, and stops hung tests and the processes that tests leave behind.

mod discovery;
mod journal;
mod load;
mod orphans;
mod pool;
mod report;
mod shard;
pub(crate) mod sweep;
mod tier;

use std::collections::BTreeSet;
use std::fs;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use self::discovery::TestCase;
use self::journal::TestJournal;
use self::pool::PoolOptions;
use self::report::TestReport;
use self::shard::Shard;
use self::tier::{TestSuite, TestTier};
use crate::nats_server::{self, PinnedNatsServerVersion};
use crate::{interrupt, system_packages, vm_runner, workspace};

/// The file among a run's results that holds the seed of its samples.
const SEED_FILE: &str = "seed.txt";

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
    /// Run at most this many tests at once. The default is 10, because most tests wait for servers. It is 6 with the
    /// system tier and 8 for the slow one. The tests of both also wait until the CPU has room for them
    #[arg(long, value_name = "N", default_value = "10", hide_default_value = true)]
    #[arg(default_value_ifs = [("tier", "system", "6"), ("tier", "slow", "8"), ("tier", "full", "6")])]
    jobs: NonZeroUsize,
    /// Stop a test after this many seconds, instead of after the time limit of its tier
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    time_limit: Option<u64>,
    /// The seed of the cases that exhaustive tests sample. Without it, each run draws one
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run only part K of N. The virtual machines belong to the first part
    #[arg(long, value_name = "K/N", default_value = "1/1")]
    shard: Shard,
    /// Skip the tests that passed in the previous run of this tier and shard, if it had the same binaries
    #[arg(long, conflicts_with = "repeat")]
    resume: bool,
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
    forest_basics::umask::restrict();
    let mut report = TestReport::default();
    let mut vm_scenarios =
        args.tier.vm_scenarios().filter(|_| args.filters.is_empty() && args.shard.is_first());
    if vm_scenarios.take_if(|_| !vm_runner::IS_SUPPORTED).is_some() {
        report.skipped.push("virtual machines, because User-Mode Linux exists only for x86-64".to_owned());
    }
    prepare(args.tier, vm_scenarios.is_some())?;
    if args.prepare_only {
        return Ok(());
    }
    let tests = select_tests(args)?;

    interrupt::defer()?;
    orphans::adopt()?;
    for _ in 0..args.busy_threads {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }

    let sample_seed = choose_sample_seed(args);
    run_tests(args, &tests, sample_seed, &mut report)?;
    let vm_time_limit = args.time_limit.map_or(args.tier.vm_time_limit(), Duration::from_secs);
    let vms = vm_scenarios.map_or(Ok(()), |scenarios| vm_runner::run(&scenarios, Some(vm_time_limit)));

    print!("\n{report}");
    if let Some(test) = report.failed.first() {
        let seed_option = sample_seed.map(|seed| format!(" SEED={seed}")).unwrap_or_default();
        bail!(
            "tests failed; their output is in {}; to run one again: make {} FILTER={}{seed_option}",
            results_dir(args).display(),
            args.tier.make_target(),
            test.name
        );
    }
    vms
}

/// Returns the seed of the run's samples, or `None` if the tier runs every case.
fn choose_sample_seed(args: &XtaskTestCommandArgs) -> Option<u64> {
    if !args.tier.takes_samples() {
        return None;
    }

    // With a new seed, a resumed run could pass by skipping the case that had failed.
    let mut seed = args.seed;
    if args.resume && seed.is_none() {
        seed = fs::read_to_string(results_dir(args).join(SEED_FILE)).ok().and_then(|text| text.parse().ok());
    }
    Some(seed.unwrap_or_else(|| rand::random::<u32>().into()))
}

fn prepare(tier: TestTier, with_vms: bool) -> anyhow::Result<()> {
    ensure!(
        !tier.needs_root() || rustix::process::geteuid().is_root(),
        "these tests create namespaces and mounts, so they need root; `make test` runs without it"
    );
    if let Some(dir) = std::env::var_os("FOREST_TEST_PROGRAMS").map(PathBuf::from) {
        ensure!(
            dir.is_absolute() && ["forest-agent", "morpheus"].iter().all(|name| dir.join(name).is_file()),
            "FOREST_TEST_PROGRAMS must be the absolute path of a directory with forest-agent and morpheus"
        );
    }
    if tier == TestTier::Check {
        return Ok(());
    }

    for server in PinnedNatsServerVersion::SUPPORTED {
        nats_server::install(server)?;
    }
    if !tier.needs_root() {
        return Ok(());
    }
    let vm_packages = if with_vms { vm_runner::PACKAGES } else { &[] };
    system_packages::install(&[&tier.packages(), vm_packages].concat())?;
    workspace::run("tools/install.sh", &["s3"])?;
    if tier.suites().contains(&TestSuite::Slow) {
        build_optimized_programs()?;
        workspace::run("tools/install.sh", &["webdav"])?;
        workspace::run("tools/install.sh", &["clients"])?;
    }
    if with_vms {
        vm_runner::build_image()?;
    }
    Ok(())
}

fn build_optimized_programs() -> anyhow::Result<()> {
    if std::env::var_os("FOREST_TEST_PROGRAMS").is_none() {
        workspace::run("make", &["--no-print-directory", "build"])?;
    }
    Ok(())
}

/// Builds the tier, and returns the tests that the filters and the shard select, in the order in which they start.
fn select_tests(args: &XtaskTestCommandArgs) -> anyhow::Result<Vec<TestCase>> {
    let mut tests = Vec::new();
    for suite in args.tier.suites() {
        tests.extend(discovery::discover(*suite)?);
    }
    tests.retain(|test| test.name != sweep::SWEEP_TEST);
    // Cargo would report a run without tests as passed, which hides a typo.
    for filter in &args.filters {
        ensure!(
            tests.iter().any(|test| test.name.contains(filter)),
            "no test of `make {}` has \"{filter}\" in its name; `make help` lists the other tiers",
            args.tier.make_target()
        );
    }
    if !args.filters.is_empty() {
        tests.retain(|test| args.filters.iter().any(|filter| test.name.contains(filter)));
    }
    let mut tests: Vec<_> = args.shard.select(tests.into_iter()).collect();
    ensure!(!tests.is_empty(), "shard {} has no test; use fewer shards", args.shard);
    // A long test that started last would keep the run waiting while the other cores are idle. Slow tests
    // come last all the same, because the others would start beside them without regard for the CPU's load.
    tests.sort_by_key(|test| {
        (
            test.suite == TestSuite::Slow,
            !test.name.starts_with("journeys::"),
            test.suite == TestSuite::Offline,
        )
    });
    Ok(tests)
}

fn run_tests<'a>(
    args: &XtaskTestCommandArgs,
    tests: &'a [TestCase],
    sample_seed: Option<u64>,
    report: &mut TestReport<'a>,
) -> anyhow::Result<()> {
    let directory = results_dir(args);
    // These variables select steps and numbers of rounds, so a pass with other values proves something else.
    let variables =
        std::env::vars_os().map(|(name, value)| format!("{}={}", name.display(), value.display()));
    let mut settings: BTreeSet<_> = variables.filter(|variable| variable.starts_with("FOREST_")).collect();
    settings.extend(sample_seed.map(|seed| format!("SEED={seed}")));

    let mut journal = TestJournal::open(&directory, &binaries_of(tests), &settings, args.resume)?;
    if let Some(seed) = sample_seed {
        let path = directory.join(SEED_FILE);
        fs::write(&path, seed.to_string()).with_context(|| format!("failed to write {}", path.display()))?;
        println!("Exhaustive tests take a sample with SEED={seed}.");
    }

    let pending: Vec<_> = tests.iter().filter(|test| !journal.has_passed_earlier(&test.id)).collect();
    if args.resume {
        println!("{} of {} tests have passed already.", tests.len() - pending.len(), tests.len());
        let with_failure = tests.iter().filter(|test| pool::failure_log_path(&directory, test).exists());
        (report.flaky, report.failed) = with_failure.partition(|test| journal.has_passed_earlier(&test.id));
    }

    let time_limit = args.time_limit.map(Duration::from_secs);
    let mut run = |tests: &[&'a TestCase], jobs, report: &mut TestReport<'a>| {
        pool::run(tests, PoolOptions { jobs, time_limit, sample_seed }, &directory, |result| {
            report::print_result(&result);
            if report.add(&result) { journal.record_pass(&result.test.id, result.duration) } else { Ok(()) }
        })
    };
    for _ in 0..args.repeat.map_or(1, NonZeroU32::get) {
        println!("Running {} tests, {} at a time.", pending.len(), args.jobs);
        run(&pending, args.jobs, report)?;
        if !report.failed.is_empty() {
            break;
        }
    }
    let retries: Vec<_> = report.failed.iter().copied().filter(|test| test.suite.allows_retry()).collect();
    if args.repeat.is_none() && !retries.is_empty() {
        println!("Running the failed tests again, one at a time.");
        run(&retries, NonZeroUsize::MIN, report)?;
    }

    Ok(())
}

/// Returns the executables of `tests`, and the programs that they test. The helper programs and the versions of
/// nats-server come from the test kit, which is part of those executables.
fn binaries_of(tests: &[TestCase]) -> BTreeSet<PathBuf> {
    let mut binaries = BTreeSet::new();
    binaries.extend(std::env::var_os("FOREST_TEST_NIMSFOREST").map(PathBuf::from));
    for test in tests {
        binaries.insert(test.executable.clone());
        binaries.extend(["forest-agent", "morpheus"].map(|name| test.suite.programs_dir().join(name)));
    }
    binaries
}

/// Returns the directory for the journal and the logs. A filtered run has its own, so that trying a fix keeps the
/// progress of the whole tier.
fn results_dir(args: &XtaskTestCommandArgs) -> PathBuf {
    let suffix = if args.filters.is_empty() { "" } else { "-filtered" };
    workspace::root().join(format!("target/test-results/{}-{}{suffix}", args.tier.make_target(), args.shard))
}
