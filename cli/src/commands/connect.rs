//! `morpheus connect`: gives clients access to a forest.
//!
//! A local forest is reachable directly. A remote engine accepts clients only on loopback, so its port is forwarded
//! through an ssh tunnel.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use forest_basics::reason::{HealthStatus, Reason};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::Instant;

use crate::commands::user::required_login_command;
use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::sanitize;
use crate::transport::TunnelUse;
use crate::transport::probe::{NodeProbeAddress, NodeProbeResult, reports};
use crate::ui::{CliCommandResult, CommandResult, Text, Ui};

const CLIENT_PORT: u16 = 4222;
/// Maximum wait for the SSH tunnel to accept connections.
const TUNNEL_OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for a node to admit a new login.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks of whether the SSH tunnel is up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for the rest of ssh's stderr after ssh has exited.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of trailing bytes of ssh's stderr that are kept for the error message.
const MAX_STDERR_TAIL_BYTES: usize = 4096;

/// Arguments of `morpheus connect`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus connect grove
  morpheus connect grove grove-node-2 --port 14222")]
pub struct ConnectToForestCommandArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Node or host to connect to (default: the first healthy node)
    pub node: Option<String>,
    /// Local port of the SSH tunnel to a remote forest (default: 4222)
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
}

/// How a client reaches a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ConnectOutput<'a> {
    forest_id: &'a str,
    node_id: &'a str,
    /// The URL to which a client connects while `command` is running.
    #[schemars(pattern("^nats://"))]
    client_url: &'a str,
    /// The ssh command that opens the tunnel, or `null` if no tunnel is needed.
    command: Option<&'a [String]>,
}

impl ConnectToForestCommandArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let provider = &opened.provider;
        let forest = opened.locate().await;
        if let Some(copy) = provider.registry_client().own_copies.read_sealed_copy(&forest.record.id)
            && let Some(command) = required_login_command(&copy.content().spec)
        {
            cx.ui.print_warning(&format!(
                "a client without a login reaches only the default account, in which the spec declares nothing; \
                 to reach a named account, run `{command}`"
            ));
        }

        let target = match &self.node {
            Some(name) => forest.target(&forest.record.node_name(name)?)?,
            None => self
                .select_node(&provider.http().probe_for_display(&forest.nodes.targets).await)?
                .target
                .clone(),
        };

        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port.unwrap_or(CLIENT_PORT)));
        forest.host(&target.node)?;
        let tunnel_use = if cx.ui.is_machine_readable() { TunnelUse::Print } else { TunnelUse::Run };
        let forward = format!("{address}:127.0.0.1:4222");
        let transport = forest.access(&target.node).await?;
        let Some(tunnel) = transport.tunnel_command(&forward, tunnel_use) else {
            if self.port.is_some() {
                let message = format!(
                    "--port does not apply to forest {}: it runs on this machine, so clients connect \
                     without a tunnel",
                    self.forest
                );
                return Err(CliError::usage(message));
            }

            let probes = provider.http().probe_all(std::slice::from_ref(&target)).await;
            let address = probes.first().and_then(NodeProbeResult::client_address).ok_or_else(|| {
                let message = format!("the NATS server of {} is unreachable", target.node);
                let next = format!("run `morpheus status {}`", self.forest);
                CliError::new(Reason::AgentUnreachable, message).or_next(next)
            })?;
            return Ok(self.build_output(&target, address, None));
        };

        if let Some(login) = transport.admit_login().await? {
            await_admission(&forest, &target, &login, cx.ui).await;
        }
        if cx.ui.is_machine_readable() {
            return Ok(self.build_output(&target, address, Some(&command_argv(&tunnel))));
        }

        if TcpListener::bind(address).is_err() {
            let message = format!("local port {} is already in use", address.port());
            return Err(CliError::new(Reason::PortTaken, message).with_next("choose another with --port"));
        }
        run_tunnel(tunnel, &target, address, cx.ui)
            .await
            .map_err(|error| transport.advise_on_login(error))?;
        Ok(CliCommandResult::streamed())
    }

    /// Returns the first node whose health is not `fail`, or else the first whose agent responds.
    fn select_node<'a>(&self, probes: &'a [NodeProbeResult]) -> Result<&'a NodeProbeResult, CliError> {
        let is_healthy = |probe: &&NodeProbeResult| {
            probe.report().is_some_and(|report| report.status != HealthStatus::Fail)
        };
        let selected =
            probes.iter().find(is_healthy).or_else(|| probes.iter().find(|probe| probe.health.is_ok()));
        selected.ok_or_else(|| {
            let message = format!("all nodes of forest {} are unreachable", self.forest);
            let next = format!("run `morpheus status {}`", self.forest);
            CliError::new(Reason::AgentUnreachable, message).or_next(next)
        })
    }

    fn build_output(
        &self,
        target: &NodeProbeAddress,
        address: SocketAddr,
        command: Option<&[String]>,
    ) -> CliCommandResult {
        let url = format!("nats://{address}");
        let output = ConnectOutput {
            forest_id: &self.forest,
            node_id: target.node.as_str(),
            client_url: &url,
            command,
        };
        let mut text = Text::from(format!("{} accepts clients at {url}", target.node));
        text.push(Text::command("try:      ", format!("nats --server {url} pub hello world")));
        CliCommandResult::new(&output, text)
    }
}

/// Waits until the node's firewall lets the Unix user `login` through, and warns if it does not.
async fn await_admission(forest: &LocatedForest<'_>, target: &NodeProbeAddress, login: &str, ui: &Ui) {
    let require_admitted = |probes: &[NodeProbeResult]| {
        let mut limits = reports(probes).filter_map(|report| report.local_users.as_ref());
        if limits.all(|limit| limit.admitted().any(|user| user == login)) { Ok(()) } else { Err(()) }
    };
    let wait = forest.await_probes(std::slice::from_ref(target), ADMISSION_TIMEOUT, require_admitted);
    if wait.await.is_err() {
        ui.print_warning(&format!(
            "{} does not admit your login {} yet; if clients are refused, list it under clients.local_users in the spec",
            target.node,
            sanitize::line(login)
        ));
    }
}

/// Returns the file name of the command's program, followed by its arguments.
fn command_argv(command: &Command) -> Vec<String> {
    let command = command.as_std();
    let binary = Path::new(command.get_program()).file_name().unwrap_or_default();
    std::iter::once(binary).chain(command.get_args()).map(|arg| arg.to_string_lossy().into_owned()).collect()
}

/// Opens the SSH tunnel to a node and keeps it open until ssh exits or the operator interrupts the command.
#[expect(clippy::disallowed_methods, reason = "the timer competes with the exit of ssh and Ctrl-C")]
async fn run_tunnel(
    mut command: Command,
    target: &NodeProbeAddress,
    address: SocketAddr,
    ui: &Ui,
) -> Result<(), CliError> {
    let tunnel_error = |cause: &str| {
        let message = format!("SSH tunnel to {} failed: {cause}", target.node);
        CliError::with_remedy(Reason::SshFailed, message)
    };

    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|err| tunnel_error(&err.to_string()))?;
    // Drain stderr continuously, because ssh would block on a full pipe.
    let stderr_tail = child.stderr.take().map(|stderr| tokio::spawn(read_tail(stderr)));

    let mut interrupted = pin!(ui.interrupt_signal()?);
    let started_at = Instant::now();
    let mut announced = false;
    loop {
        if !announced && TcpStream::connect_timeout(&address, POLL_INTERVAL).is_ok() {
            announced = true;
            let text = format!(
                "{} accepts clients at nats://{address} until you stop this command\ntry:      nats \
                 --server nats://{address} pub hello world",
                target.node
            );
            ui.print_stream_item(&(), &text)?;
        }
        if !announced && started_at.elapsed() > TUNNEL_OPEN_TIMEOUT {
            return Err(tunnel_error("timed out waiting for the tunnel to accept connections"));
        }

        tokio::select! {
            exit = child.wait() => {
                // A child of ssh can keep the pipe open indefinitely.
                let stderr_tail = if let Some(reader) = stderr_tail
                    && let Ok(Ok(tail)) = tokio::time::timeout(STDERR_DRAIN_TIMEOUT, reader).await
                {
                    tail
                } else {
                    String::new()
                };
                let exit_status = exit.map_or_else(|err| err.to_string(), |status| status.to_string());
                let cause = format!("ssh exited ({exit_status}) {}", sanitize::line(stderr_tail.trim()));
                return Err(tunnel_error(&cause));
            }
            () = &mut interrupted => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL), if !announced => {}
        }
    }
}

/// Reads a stream to its end and returns the last bytes. A read error counts as the end of the stream.
async fn read_tail(mut reader: impl AsyncRead + Unpin) -> String {
    let mut tail = Vec::new();
    let mut buffer = vec![0; MAX_STDERR_TAIL_BYTES];
    while let Ok(read @ 1..) = reader.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..read]);
        tail.drain(..tail.len().saturating_sub(MAX_STDERR_TAIL_BYTES));
    }
    String::from_utf8_lossy(&tail).into_owned()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn ssh_stderr_reader_drains_long_output_and_keeps_only_its_end() {
        let (mut writer, reader) = tokio::io::duplex(64);
        let stderr_tail = tokio::spawn(read_tail(reader));
        for _ in 0..10_000 {
            writer.write_all(b"channel 3: open failed\n").await.unwrap();
        }
        writer.write_all(b"Connection closed").await.unwrap();
        drop(writer);
        let stderr_tail = stderr_tail.await.unwrap();
        assert!(
            stderr_tail.len() == MAX_STDERR_TAIL_BYTES && stderr_tail.ends_with("failed\nConnection closed"),
            "{stderr_tail}"
        );
    }
}
