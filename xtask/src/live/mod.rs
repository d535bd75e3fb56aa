//! `make test-live`: runs morpheus against the real Hetzner Cloud, from an API token to teardown.
//!
//! The check buys nothing before the operator has agreed to its maximum cost. Whatever happens afterwards, including
//! Ctrl-C, it deletes what it created through the API and writes a report that contains no secret.

mod certificate;
mod cost;
mod idle_client;
mod load_balancer;
mod project;
mod scenario;
mod session;
mod ssh_keys;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;

use self::certificate::{AcmeArgs, LiveCheckCa};
use self::cost::LivePurchasePlan;
use self::project::{CreatedResourceFilter, HetznerProject};
use self::session::LiveCheckSession;
use crate::nats_server::{self, PinnedNatsServerVersion};
use crate::{interrupt, workspace};

/// The Hetzner location of the Storage Box, and the preferred one for the servers.
const LOCATION: &str = "fsn1";
/// The network zone of that location.
const NETWORK_ZONE: &str = "eu-central";
/// Time after which the check gives up. With the cleanup, it stays within the hours that the cost estimate covers.
const TIME_LIMIT: Duration = Duration::from_mins(100);
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `xtask live`.
#[derive(clap::Args)]
pub(crate) struct LiveCheckArgs {
    /// Accept the maximum cost without a prompt.
    #[arg(long)]
    yes: bool,
    /// The file for the report. The default is target/live-report.md.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// The forest-agent for the servers. The default is the one next to this executable.
    #[arg(long, value_name = "FILE")]
    agent_binary: Option<PathBuf>,
    /// The nats-server for the servers. The default is the newest pinned one, or the one that can stand by for NimsForest.
    #[arg(long, value_name = "FILE")]
    engine_binary: Option<PathBuf>,
    /// Plant this NimsForest, with nats-server as its standby.
    #[arg(long, value_name = "FILE")]
    forest_binary: Option<PathBuf>,
    /// Do not rotate the accounts of the share, for servers that do not mount it with CIFS.
    #[arg(long)]
    skip_share_rotation: bool,
    /// The seconds for which a client behind the load balancer stays idle.
    #[arg(long, value_name = "SECONDS", default_value_t = 330)]
    idle_seconds: u64,
    #[command(flatten)]
    acme: AcmeArgs,
}

/// Runs the live check.
///
/// # Errors
/// Fails if the project is in use, the operator declines, a step fails or is interrupted, or something is left behind.
pub(crate) fn run(args: &LiveCheckArgs) -> anyhow::Result<()> {
    let token = std::env::var("HCLOUD_TOKEN").unwrap_or_default();
    ensure!(
        !token.trim().is_empty(),
        "set HCLOUD_TOKEN to a Read & Write API token of a Hetzner Cloud project"
    );
    let token = Secret::from(token.trim());
    let project = HetznerProject::new(token.clone())?;
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    let plan = runtime.block_on(async {
        project.ensure_unused().await?;
        LivePurchasePlan::fetch(&project).await
    })?;
    let ca = runtime.block_on(LiveCheckCa::load(&args.acme))?;
    let engine = match &args.engine_binary {
        Some(path) => path.clone(),
        None if args.forest_binary.is_some() => {
            nats_server::install(PinnedNatsServerVersion::OldestSupported)?
        }
        None => nats_server::install(PinnedNatsServerVersion::Newest)?,
    };
    let report_path = args.report.clone().unwrap_or_else(|| workspace::root().join("target/live-report.md"));
    let mut session = LiveCheckSession::new(
        token,
        &plan,
        args.agent_binary.as_deref(),
        &engine,
        args.forest_binary.as_deref(),
        report_path,
    )?;

    println!("{plan}");
    if !args.yes {
        confirm()?;
    }
    interrupt::defer()?;
    runtime.block_on(run_and_clean_up(args, &project, &ca, &mut session))
}

fn confirm() -> anyhow::Result<()> {
    print!("Type yes to spend this: ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("failed to read the answer")?;
    ensure!(answer.trim() == "yes", "the check was not confirmed; nothing was created");
    Ok(())
}

async fn run_and_clean_up(
    args: &LiveCheckArgs,
    project: &HetznerProject,
    ca: &LiveCheckCa,
    session: &mut LiveCheckSession,
) -> anyhow::Result<()> {
    let mut created = CreatedResourceFilter {
        forest: session.forest.clone(),
        public_keys: session.ssh_keys.iter().map(|key| key.public_key.base64()).collect(),
        storage_box: None,
    };
    let interrupted = Poller::new(TIME_LIMIT, INTERRUPT_POLL_INTERVAL)
        .until_true(|| std::future::ready(interrupt::received()));
    // Dropping the scenario kills its running command, so that nothing is created behind the cleanup.
    let outcome = tokio::select! {
        outcome = scenario::run(session, project, ca, &mut created, args) => outcome,
        is_interrupted = interrupted => Err(match is_interrupted {
            true => anyhow!("the check was interrupted"),
            false => anyhow!("the check exceeded its time limit"),
        }),
    };
    session.record_unfinished_command();
    if outcome.is_err() && !interrupt::received() {
        scenario::collect_diagnostics(session).await;
    }

    announce("Deleting everything that the check created. Do not kill this process.");
    let cleanup = project.delete_created(&created).await;
    let describe = |result: &anyhow::Result<()>, success: &str| match result {
        Ok(()) => success.to_owned(),
        Err(error) => format!("FAILED: {error:#}"),
    };
    let summary = format!(
        "Result: {}\n\nCleanup: {}",
        describe(&outcome, "passed"),
        describe(&cleanup, "nothing is left")
    );
    let written = session.finish_report(&summary);
    ensure!(outcome.is_ok() && cleanup.is_ok(), "the live check failed");
    written
}

/// Prints a progress message. Unlike `println!`, it does not panic after the terminal was closed, which would skip the
/// cleanup.
fn announce(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}
