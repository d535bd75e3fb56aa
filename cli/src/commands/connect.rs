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
use forest_core::health::Status;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::forest::hosts::Host;
use crate::forest::keyring::Keyring;
use crate::forest::probe::{Look, Target};
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::forest::report::client_urls;
use crate::plain;
use crate::provider::{Context, OnForest};
use crate::ui::{Done, Ui};

const CLIENT_PORT: u16 = 4222;
/// Maximum wait for the tunnel to accept connections.
const OPENING: Duration = Duration::from_secs(20);
/// Interval between checks of whether the tunnel is up.
const LOOK: Duration = Duration::from_millis(100);
/// Maximum wait for the rest of ssh's stderr after ssh has exited.
const LAST_WORDS: Duration = Duration::from_secs(5);
/// Number of trailing bytes of ssh's stderr that are kept for the error message.
const TAIL: usize = 4096;

/// Arguments of `morpheus connect`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus connect grove
  morpheus connect grove grove-node-2 --port 14222")]
pub struct Connect {
    /// Name of the forest
    pub forest: String,
    /// Node to connect to (default: the first healthy node)
    pub node: Option<String>,
    /// Local port of the SSH tunnel to a remote forest (default: 4222)
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Instead of connecting, write a `nats` CLI context for each user whose key is on this machine (see
    /// `morpheus user add`)
    #[arg(long, conflicts_with_all = ["node", "port"])]
    pub context: bool,
}

impl OnForest for Connect {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        if self.context {
            return self.contexts(&forest, &Keyring::of(&forest.plan.id, cx.env)?).await;
        }
        let target = match &self.node {
            Some(name) => forest.one(name)?,
            None => self.best(&provider.http().look(&forest.nodes.targets).await)?.target.clone(),
        };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port.unwrap_or(CLIENT_PORT)));
        let host = forest.host(&target.node)?;
        let Some(tunnel) = provider.tunnel(&forest.plan, host, &format!("{address}:127.0.0.1:4222"))? else {
            if self.port.is_some() {
                let message = format!(
                    "--port does not apply to forest {}: it runs on this machine, so clients connect \
                     without a tunnel",
                    self.forest
                );
                return Err(Failure::new(Reason::Usage, message));
            }
            return self.here(provider, &target).await;
        };
        if cx.ui.json() {
            return Ok(self.described(&target, address, Some(&words(&tunnel))));
        }
        if TcpListener::bind(address).is_err() {
            let message =
                format!("local port {} is already in use; choose another with --port", address.port());
            return Err(Failure::new(Reason::PortTaken, message));
        }
        open(tunnel, &target, host, address, cx.ui).await?;
        Ok(Done::new(Value::Null, ""))
    }
}

impl Connect {
    /// Writes a `nats` CLI context for each user whose key is on this machine. Without any key, only a forest whose
    /// client port is directly reachable gets a context.
    async fn contexts<P: Provider>(&self, forest: &Forest<'_, P>, ring: &Keyring) -> Result<Done, Failure> {
        let name = &self.forest;
        let contexts = if ring.users().is_empty() {
            let urls = client_urls(&forest.provider.http().look(&forest.nodes.targets).await);
            if urls.is_empty() {
                let message = format!("this machine has no user key for forest {name}; create one with `morpheus user add \
                     {name} NAME`");
                return Err(Failure::new(Reason::NotSupported, message));
            }
            ring.write_local(&urls.join(","))?.into_iter().collect()
        } else {
            forest.tell_clients(ring).await?.1
        };
        let Some(first) = contexts.first() else {
            let message = format!(
                "no context was written for forest {name}: either you have your own nats contexts with the \
                 same names, or all users with a key on this machine have been revoked; check with \
                 `morpheus user list {name}`"
            );
            return Err(Failure::new(Reason::NameTaken, message));
        };
        let text = format!("contexts: {}\ntry:      nats --context {first} rtt", contexts.join(", "));
        Ok(Done::new(json!({"forest_id": name, "contexts": contexts}), text))
    }

    /// Returns the first node whose health is not `fail`, or else the first whose agent responds.
    fn best<'a>(&self, looks: &'a [Look]) -> Result<&'a Look, Failure> {
        let is_well =
            |look: &&Look| look.health.as_ref().is_ok_and(|health| health.report.status != Status::Fail);
        let found = looks.iter().find(is_well).or_else(|| looks.iter().find(|look| look.health.is_ok()));
        found.ok_or_else(|| {
            let message = format!("all nodes of forest {0} are unreachable; run `morpheus status {0}`", self.forest);
            Failure::new(Reason::AgentUnreachable, message)
        })
    }

    /// Reports the client address of a node that is reachable without a tunnel.
    async fn here<P: Provider>(&self, provider: &P, target: &Target) -> Result<Done, Failure> {
        let looks = provider.http().look(std::slice::from_ref(target)).await;
        let address = looks.first().and_then(Look::client).ok_or_else(|| {
            let message =
                format!("the NATS server of {} is unreachable; run `morpheus status {}`", target.node, self.forest);
            Failure::new(Reason::AgentUnreachable, message)
        })?;
        Ok(self.described(target, address, None))
    }

    fn described(&self, target: &Target, address: SocketAddr, command: Option<&[String]>) -> Done {
        let url = format!("nats://{address}");
        let json = json!({
            "forest_id": self.forest,
            "node_id": target.node.as_str(),
            "client_url": url,
            "command": command,
        });
        let text = format!("{} accepts clients at {url}\ntry:      nats --server {url} pub hello world", target.node);
        Done::new(json, text)
    }
}

/// Returns the file name of the command's program, followed by its arguments.
fn words(command: &Command) -> Vec<String> {
    let command = command.as_std();
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    std::iter::once(program)
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}

/// Opens the tunnel and keeps it open until ssh exits or the operator interrupts the command.
async fn open(
    mut command: Command,
    target: &Target,
    host: Host,
    address: SocketAddr,
    ui: &Ui,
) -> Result<(), Failure> {
    let failed = |why: &str| {
        let message = format!("SSH tunnel to root@{} failed: {why}; {}", host.ip(), Reason::SshFailed.remedy());
        Failure::new(Reason::SshFailed, message)
    };
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|err| failed(&err.to_string()))?;
    // Drain stderr continuously, because ssh would block on a full pipe.
    let said = child.stderr.take().map(|stderr| tokio::spawn(tail(stderr)));
    let mut interrupted = pin!(ui.hears_interruptions()?);
    let begun = Instant::now();
    let mut told = false;
    loop {
        if !told && TcpStream::connect_timeout(&address, LOOK).is_ok() {
            told = true;
            let text = format!(
                "{} accepts clients at nats://{address} until you stop this command\ntry:      nats \
                 --server nats://{address} pub hello world",
                target.node
            );
            ui.stream(&json!(null), &text)?;
        }
        if !told && begun.elapsed() > OPENING {
            return Err(failed("timed out waiting for it to accept connections"));
        }
        tokio::select! {
            ended = child.wait() => {
                let said = match said {
                    // A child of ssh can keep the pipe open indefinitely.
                    Some(said) => tokio::time::timeout(LAST_WORDS, said).await.ok().and_then(Result::ok),
                    None => None,
                }
                .unwrap_or_default();
                let how = ended.map_or_else(|err| err.to_string(), |status| status.to_string());
                return Err(failed(&format!("ssh exited ({how}) {}", plain::line(said.trim()))));
            }
            () = &mut interrupted => return Ok(()),
            () = tokio::time::sleep(LOOK), if !told => {}
        }
    }
}

/// Reads a stream to its end and returns the last bytes. A read error counts as the end of the stream.
async fn tail(mut from: impl AsyncRead + Unpin) -> String {
    let (mut kept, mut buffer) = (Vec::new(), vec![0; TAIL]);
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        kept.extend_from_slice(&buffer[..read]);
        kept.drain(..kept.len().saturating_sub(TAIL));
    }
    String::from_utf8_lossy(&kept).into_owned()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn tail_drains_long_output_and_keeps_its_end() {
        let (mut from, to) = tokio::io::duplex(64);
        let said = tokio::spawn(tail(to));
        for _ in 0..10_000 {
            from.write_all(b"channel 3: open failed\n").await.unwrap();
        }
        from.write_all(b"Connection closed").await.unwrap();
        drop(from);
        let said = said.await.unwrap();
        assert!(said.len() == TAIL && said.ends_with("failed\nConnection closed"), "{said}");
    }
}
