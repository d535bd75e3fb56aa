//! The first part of the demo: morpheus plants a three-node forest, repairs it after a crash and tears it down.

use anyhow::{Context as _, ensure};
use async_nats::jetstream;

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
    let server = sandbox.server().to_string_lossy();
    let plant = ["plant", "local", "medium", "--name", "grove", "--yes", "--engine-binary", &server];
    sandbox.show(MORPHEUS, &plant).await?;

    print_heading("Check its health. morpheus queries the agent of each node.");
    wait_until_healthy(sandbox).await?;
    sandbox.show(MORPHEUS, &["status", "grove"]).await?;

    print_heading(
        "Check its load. `grow --nodes N` would add nodes, and `grow --auto` would decide by the load.",
    );
    sandbox.show(MORPHEUS, &["grow", "grove"]).await?;

    let url = first_client_url(sandbox).await?;
    print_heading(&format!(
        "An application connects to {url}, creates a stream with three replicas and publishes {BATCH_SIZE} messages."
    ));
    let client = retry("a connection", async || Ok(async_nats::connect(&url).await?)).await?;
    let jetstream = jetstream::new(client);
    create_stream(&jetstream).await?;
    publish(&jetstream, 0..BATCH_SIZE).await?;
    println!("    Messages acknowledged by a quorum: {}", count_messages(&jetstream).await?);

    print_heading("Simulate a crash: kill the agent and the NATS server of grove-node-2 with SIGKILL.");
    let node_directory = sandbox.path().join("morpheus/local/forests/grove/grove-node-2");
    ensure!(sandbox.kill_processes(&node_directory) > 0, "no process runs in {}", node_directory.display());

    print_heading("morpheus reports which node failed, why, and what to do next.");
    let status = sandbox.show_unchecked(MORPHEUS, &["status", "grove"]).await?;
    ensure!(!status.success(), "`morpheus status` did not report the failed node");

    print_heading(&format!(
        "Meanwhile, the application publishes {BATCH_SIZE} more messages to the other two nodes."
    ));
    publish(&jetstream, BATCH_SIZE..2 * BATCH_SIZE).await?;
    println!("    Messages in the stream: {}", count_messages(&jetstream).await?);

    print_heading("Run the suggested command to restart the failed node.");
    sandbox.show(MORPHEUS, &["repair", "grove"]).await?;

    print_heading("The node catches up, and all three nodes are healthy again.");
    wait_until_healthy(sandbox).await?;
    sandbox.show(MORPHEUS, &["status", "grove"]).await?;
    let stored = count_messages(&jetstream).await?;
    ensure!(stored == 2 * BATCH_SIZE, "the stream has {stored} of {} messages", 2 * BATCH_SIZE);
    println!("    Messages in the stream: {stored}. None was lost.");
    drop(jetstream);

    print_heading("Tear the forest down.");
    sandbox.show(MORPHEUS, &["teardown", "grove", "--yes"]).await?;
    sandbox.ensure_no_processes()?;
    println!("    No process is left running.");
    Ok(())
}

async fn wait_until_healthy(sandbox: &DemoSandbox) -> anyhow::Result<()> {
    retry("all nodes to be healthy", async || {
        let output = sandbox.output(MORPHEUS, &["status", "grove"]).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        Ok(())
    })
    .await
}

/// Returns the URL of grove-node-1, which stays up throughout the demo.
async fn first_client_url(sandbox: &DemoSandbox) -> anyhow::Result<String> {
    let output = sandbox.output(MORPHEUS, &["status", "grove", "--json"]).await?;
    let status: serde_json::Value =
        serde_json::from_slice(&output.stdout).context("`morpheus status --json` printed invalid JSON")?;
    let url = status["client_urls"][0].as_str().context("`morpheus status --json` lists no client URL")?;
    Ok(url.to_owned())
}
