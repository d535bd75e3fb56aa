//! The demo's story: morpheus plants a three-node forest, repairs it after a crash and tears it down. The output should
//! stay within 80 lines, so that it can be read at a glance.

use anyhow::{Context as _, ensure};
use async_nats::jetstream;
use serde_json::Value;

use super::print_heading;
use super::sandbox::{DemoSandbox, MORPHEUS};
use crate::retry::retry;
use crate::sample_stream::{count_messages, create_stream, publish};

/// How many messages the demo publishes before it crashes a node, and again after it.
const BATCH_SIZE: u64 = 100;

pub(super) async fn show(sandbox: &DemoSandbox) -> anyhow::Result<()> {
    print_heading(
        "Plant a forest: a real three-node NATS cluster on this machine, without Docker or an account.",
    );
    sandbox.show(MORPHEUS, &["plant", "local", "medium", "--name", "grove", "--yes"]).await?;

    let forest = wait_until_healthy(sandbox).await?;
    // This is the URL of grove-node-1, which stays up throughout the demo.
    let url = forest["client_urls"][0].as_str().context("`morpheus status --json` lists no client URL")?;
    print_heading(&format!(
        "An application connects to {url}, creates a stream with three replicas and publishes {BATCH_SIZE} messages."
    ));
    let client = retry("a connection", async || Ok(async_nats::connect(url).await?)).await?;
    let jetstream = jetstream::new(client);
    create_stream(&jetstream).await?;
    publish(&jetstream, 0..BATCH_SIZE).await?;
    println!("    Messages acknowledged by a quorum: {}", count_messages(&jetstream).await?);

    print_heading(&format!(
        "Kill the agent and the NATS server of grove-node-2. The application publishes {BATCH_SIZE} more messages."
    ));
    let node_directory = sandbox.path().join("morpheus/local/forests/grove/grove-node-2");
    ensure!(sandbox.kill_processes(&node_directory) > 0, "no process runs in {}", node_directory.display());
    publish(&jetstream, BATCH_SIZE..2 * BATCH_SIZE).await?;
    println!("    Messages in the stream: {}", count_messages(&jetstream).await?);

    print_heading("morpheus reports what failed and what to do.");
    wait_until_streams_are_available(sandbox).await?;
    let status = sandbox.show_unchecked(MORPHEUS, &["status", "grove"]).await?;
    ensure!(!status.success(), "`morpheus status` did not report the failed node");

    print_heading("Run the suggested command to restart the failed node.");
    sandbox.show(MORPHEUS, &["node", "repair", "grove"]).await?;
    let forest = wait_until_healthy(sandbox).await?;

    super::agent::show(sandbox, &forest["nodes"][2]).await?;

    print_heading("Count the messages, and tear the forest down.");
    let stored = count_messages(&jetstream).await?;
    ensure!(stored == 2 * BATCH_SIZE, "the stream has {stored} of {} messages", 2 * BATCH_SIZE);
    println!("    Messages in the stream: {stored}. None was lost.");
    drop(jetstream);
    sandbox.show(MORPHEUS, &["teardown", "grove", "--yes", "--quiet"]).await?;
    sandbox.ensure_no_processes()?;
    println!("    No process is left running.");
    Ok(())
}

/// Waits until the agents have seen the stream's new leader, which the application finds a moment earlier.
async fn wait_until_streams_are_available(sandbox: &DemoSandbox) -> anyhow::Result<()> {
    retry("all streams to be available", async || {
        let output = sandbox.output(MORPHEUS, &["status", "grove"]).await?;
        let status = String::from_utf8_lossy(&output.stdout);
        ensure!(status.contains("2 of 3 nodes up; all streams available"), "{status}");
        Ok(())
    })
    .await
}

/// Waits until all nodes are healthy, and returns the output of `morpheus status --json`.
async fn wait_until_healthy(sandbox: &DemoSandbox) -> anyhow::Result<Value> {
    retry("all nodes to be healthy", async || {
        let output = sandbox.output(MORPHEUS, &["status", "grove", "--json"]).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        serde_json::from_slice(&output.stdout).context("`morpheus status --json` printed invalid JSON")
    })
    .await
}
