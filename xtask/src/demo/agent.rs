//! The part of the demo in which forest-agent restarts a crashed server without any command.

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Command;

use super::sandbox::{DemoSandbox, MORPHEUS};
use super::{print_heading, print_indented};
use crate::retry::retry;

/// Crashes the server of `node`, which is an element of `nodes` in the output of `morpheus status --json`.
pub(super) async fn show(sandbox: &DemoSandbox, node: &Value) -> anyhow::Result<()> {
    let name = node["node_id"].as_str().context("the node has no name")?;
    let address = node["ip"].as_str().context("the node has no address")?;
    let pid = &node["health"]["engine"]["pid"];
    print_heading(&format!(
        "Kill only the NATS server of {name}. The node's forest-agent restarts it by itself."
    ));
    let process = pid.as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    kill_process(process.context("the server's process ID is unknown")?, Signal::KILL)
        .context("cannot kill nats-server")?;

    let url = format!("http://{address}:8223/health");
    let health = retry("the server to restart", async || {
        let health = fetch_health(&url).await?;
        ensure!(health["status"] == "pass" && health["engine"]["pid"] != *pid, "{url} reports {health}");
        Ok(health)
    })
    .await?;

    // The demo applies both filters itself, so that it needs neither grep nor jq.
    print_indented("$ morpheus events grove | grep engine:process");
    let events = sandbox.output(MORPHEUS, &["events", "grove"]).await?;
    ensure!(events.status.success(), "`morpheus events` failed ({})", events.status);
    let events = String::from_utf8_lossy(&events.stdout);
    ensure!(events.contains("engine:process"), "no event records the crash: {events}");
    events.lines().filter(|line| line.contains("engine:process")).for_each(print_indented);
    print_indented(&format!("$ curl -s {url} | jq -c '{{status, restarts: .engine.restarts}}'"));
    print_indented(&format!(
        r#"{{"status":{},"restarts":{}}}"#,
        health["status"], health["engine"]["restarts"]
    ));
    Ok(())
}

async fn fetch_health(url: &str) -> anyhow::Result<Value> {
    let mut curl = Command::new("curl");
    // `--disable` ignores ~/.curlrc and must be the first argument.
    curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--max-time", "10", url]);
    let output = curl.kill_on_drop(true).output().await.context("cannot run curl")?;
    ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr).trim());
    serde_json::from_slice(&output.stdout).with_context(|| format!("{url}: invalid JSON"))
}
