//! The second part of the demo: forest-agent alone sets up one node and restarts its server after a crash.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Map, Value, json};
use tokio::process::{Child, Command};

use super::sandbox::{AGENT, DemoSandbox};
use super::{print_heading, print_indented};
use crate::retry::{STEP_TIMEOUT, retry};

const CONFIG_FILE: &str = "agent.yaml";

/// The jq program that [`summarize`] implements. The demo does not require jq.
const SUMMARY_FILTER: &str =
    "{status, step, engine: .engine.pid, checks: (.checks | map_values(.[0].status))}";

pub(super) async fn show(sandbox: &DemoSandbox) -> anyhow::Result<()> {
    let address = random_loopback_address();
    let health_url = format!("http://{address}:8223/health");

    print_heading(
        "Every node runs forest-agent, which needs one file, agent.yaml. This one uses a loopback address.",
    );
    let config = render_config(sandbox, address);
    let config_path = sandbox.path().join(CONFIG_FILE);
    fs::write(&config_path, &config).with_context(|| format!("cannot write {}", config_path.display()))?;
    print_indented(&config);

    print_heading(
        "Preview what the agent would write to the forest's shared registry. This changes nothing.",
    );
    sandbox.show(AGENT, &["register", "--dry-run", "--config", CONFIG_FILE]).await?;

    print_heading("Start the agent. It sets up the node step by step and reports its state at /health.");
    let agent = start_agent(sandbox)?;
    let health = wait_for_health(&health_url, "the node to be healthy", is_healthy).await?;
    println!("    $ curl -s {health_url} | jq '{SUMMARY_FILTER}'");
    print_indented(&format!("{:#}", summarize(&health)));

    print_heading("`status` shows the full report as a table.");
    sandbox.show(AGENT, &["status", "--config", CONFIG_FILE]).await?;

    crash_server(&health_url, &health["engine"]["pid"]).await?;
    sandbox.show(AGENT, &["status", "--config", CONFIG_FILE]).await?;

    print_heading("Stop the agent with SIGTERM, as `systemctl stop` does.");
    stop_agent(agent).await?;
    sandbox.ensure_no_processes()?;
    println!("    The agent exited with code 0. No process is left running.");
    Ok(())
}

/// Picks an address outside 127.0.0.0/16, where the user's own servers may use the standard NATS ports.
fn random_loopback_address() -> Ipv4Addr {
    Ipv4Addr::new(127, rand::random_range(1..=254), rand::random(), rand::random_range(2..=254))
}

fn render_config(sandbox: &DemoSandbox, address: Ipv4Addr) -> String {
    let directory = sandbox.path().display();
    let server = sandbox.server().display();
    format!(
        r#"forest_id: grove
node_id: grove-node-1
address: "{address}"
registry: {directory}/share/registry.json
poll_interval: 500ms
engine:
  kind: nats-server
  binary: {server}
  data_dir: {directory}/jetstream
listen:
  client: "{address}:4222"
  cluster: "{address}:6222"
  monitor: "{address}:8222"
  health: "{address}:8223"
firewall:
  manage: false
state_dir: {directory}/state
runtime_dir: {directory}/run
node_info: {directory}/node-info.json
"#
    )
}

fn start_agent(sandbox: &DemoSandbox) -> anyhow::Result<Child> {
    let log_path = sandbox.path().join("agent.log");
    let log = File::create(&log_path).with_context(|| format!("cannot create {}", log_path.display()))?;
    let mut command = sandbox.command(AGENT, &["run", "--config"]);
    // The sandbox recognizes the process by the absolute path in its arguments.
    command.arg(sandbox.path().join(CONFIG_FILE));
    command.stdout(Stdio::null()).stderr(log).spawn().context("cannot start forest-agent")
}

async fn stop_agent(mut agent: Child) -> anyhow::Result<()> {
    send_signal(agent.id().map(u64::from), Signal::TERM).context("cannot stop forest-agent")?;
    let exit = tokio::time::timeout(STEP_TIMEOUT, agent.wait());
    let status = exit.await.context("timed out waiting for forest-agent to exit")??;
    ensure!(status.success(), "forest-agent failed ({status})");
    Ok(())
}

/// Kills the demo's nats-server and waits until the agent has replaced it.
async fn crash_server(health_url: &str, pid: &Value) -> anyhow::Result<()> {
    print_heading(&format!("Simulate a crash of the NATS server: kill -9 {pid}"));
    send_signal(pid.as_u64(), Signal::KILL).context("cannot kill nats-server")?;

    let has_exited = |health: &Value| health["checks"]["engine:process"][0]["reason"] == "engine_exited";
    let is_replaced = |health: &Value| is_healthy(health) && health["engine"]["pid"] != *pid;
    // On a busy machine, the agent can replace the server between two requests.
    let is_noticed = |health: &Value| has_exited(health) || is_replaced(health);
    let health = wait_for_health(health_url, "the agent to notice the crash", is_noticed).await?;
    if has_exited(&health) {
        let message = health["checks"]["engine:process"][0]["output"].as_str().unwrap_or_default();
        println!("    /health reports it immediately: {message}");
    }
    wait_for_health(health_url, "the server to restart", is_replaced).await?;
    println!("    The agent has restarted the server:");
    Ok(())
}

fn send_signal(pid: Option<u64>, signal: Signal) -> anyhow::Result<()> {
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("its process ID is unknown")?;
    Ok(kill_process(pid, signal)?)
}

/// Polls /health and returns the first report that satisfies `condition`.
async fn wait_for_health(url: &str, goal: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    retry(goal, async || {
        let mut curl = Command::new("curl");
        // `--disable` ignores ~/.curlrc and must be the first argument.
        curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--max-time", "10", url]);
        let output = curl.kill_on_drop(true).output().await.context("cannot run curl")?;
        ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr).trim());
        let health =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{url}: invalid JSON"))?;
        ensure!(condition(&health), "{url} reports {health}");
        Ok(health)
    })
    .await
}

fn is_healthy(health: &Value) -> bool {
    health["status"] == "pass"
}

fn summarize(health: &Value) -> Value {
    let checks = health["checks"].as_object().into_iter().flatten();
    let checks: Map<_, _> = checks.map(|(name, check)| (name.clone(), check[0]["status"].clone())).collect();
    json!({"status": health["status"], "step": health["step"], "engine": health["engine"]["pid"], "checks": checks})
}
