//! `make demo`: plants, breaks and repairs a three-node forest, with the commands that a user would type.
//!
//! The demo listens on loopback addresses only and keeps its forest in a temporary directory. It stops every process
//! that it started, also after an error, Ctrl-C, SIGTERM or SIGHUP.

mod agent;
mod forest;
mod sandbox;

use anyhow::{Context as _, bail};
use tokio::signal::unix::{SignalKind, signal};

use self::sandbox::DemoSandbox;
use crate::nats_server::{self, PinnedNatsServerVersion};

/// Installs the newest pinned nats-server, links it and the two development builds into `target/bin`, and runs the demo
/// with that directory in `PATH`.
///
/// # Errors
/// Fails if a program is missing, if a step of the demo fails, or at a signal.
pub fn run() -> anyhow::Result<()> {
    let server = nats_server::install(PinnedNatsServerVersion::Newest)?;
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    runtime.block_on(async {
        // The handlers are installed first, so that no signal can skip the sandbox's cleanup.
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let sandbox = DemoSandbox::new(&server)?;
        tokio::select! {
            biased;
            _ = interrupt.recv() => bail!("the demo was interrupted"),
            _ = terminate.recv() => bail!("the demo was terminated"),
            _ = hangup.recv() => bail!("the demo's terminal was closed"),
            result = show(&sandbox) => result.context("the demo failed"),
        }
    })
}

async fn show(sandbox: &DemoSandbox) -> anyhow::Result<()> {
    forest::show(sandbox).await?;
    print_heading(
        "The demo is complete. Continue with README.md, `morpheus --help` or `forest-agent --help`.",
    );
    Ok(())
}

fn print_heading(text: &str) {
    println!("\n==> {text}");
}

fn print_indented(text: &str) {
    for line in text.lines() {
        println!("    {line}");
    }
}
