//! The safety check around the commands that stop or remove a server: the plan and its approval before, and the
//! comparison afterwards. It only reads.

use std::io::ErrorKind;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::streams::data_guard::DataGuard;
use forest_core::streams::{DataSafetyReport, InventoryCompleteness, ServerOperation, StreamInventory};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::CommandResult;
use super::output::{print, print_diagnostic, print_json, print_plan};
use crate::agent_client::{self, AgentEndpoint};
use crate::config::AgentSettings;
use crate::share::{RegistryCache, accepted_document};

/// Number of other agents that are asked for the inventory if the local one cannot list all streams.
const MAX_PEERS_ASKED: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The plan of an agent command, with the state of the streams before it.
pub(super) struct NodeDataGuard {
    guard: DataGuard,
    /// The health ports of the local agent and then its peers. A node that has left could not look them up.
    agents: Vec<AgentEndpoint>,
}

impl NodeDataGuard {
    /// Reads the streams and plans `operation`. If they cannot be read, the plan says so.
    pub(super) async fn check(settings: &AgentSettings, operation: &ServerOperation) -> Self {
        let mut agents = vec![agent_client::local_address(settings.listen.health).into()];
        agents.extend(peer_agents(settings, operation.nodes()));
        let guard = DataGuard::check(operation, async || read_streams(&agents).await).await;
        Self { guard, agents }
    }

    /// Plans a restart of the local server. A server that is not running has nothing to lose.
    pub(super) async fn check_restart(settings: &AgentSettings) -> Self {
        let connection = timeout(
            CONNECT_TIMEOUT,
            TcpStream::connect(agent_client::local_address(settings.listen.monitor)),
        );
        let is_down = matches!(connection.await, Ok(Err(err)) if err.kind() == ErrorKind::ConnectionRefused);
        let nodes = if is_down { Vec::new() } else { vec![settings.node.to_string()] };
        Self::check(settings, &ServerOperation::Restart { nodes }).await
    }

    /// Returns whether the operation is known to affect no stream or consumer.
    pub(super) fn affects_no_data(&self) -> bool {
        self.guard.plan().is_empty()
    }

    /// Returns whether the forest is known to have no other node.
    pub(super) fn is_only_node(&self) -> bool {
        self.guard.baseline().is_some_and(|inventory| inventory.node_ids().count() == 1)
    }

    /// Returns the node on which `operation` stops NimsForest, if a stream or consumer is only in its memory.
    pub(super) fn nimsforest_node_to_prepare(&self, operation: &ServerOperation) -> Option<String> {
        let inventory = self.guard.baseline()?;
        let node = inventory.nimsforest_node.clone()?;
        let is_stopped = inventory.nimsforest_restart(operation).is_some();
        let has_memory_state = inventory.streams.iter().any(|stream| stream.has_memory_state_on(&node));
        (is_stopped && has_memory_state).then_some(node)
    }

    /// Prints the plan as the result of a dry run.
    pub(super) fn print_dry_run(&self, json: bool) -> ExitCode {
        match json {
            true => print_json(self.guard.plan()),
            false => print(&self.guard.plan().render_dry_run()),
        }
        ExitCode::SUCCESS
    }

    /// Checks that the remaining nodes can take the streams of the node that leaves.
    pub(super) fn require_movable(&self) -> CommandResult<()> {
        Ok(self.guard.plan().require_movable()?)
    }

    /// Checks that the command may proceed, and shows the plan if it does.
    pub(super) fn approve(&self, accept_data_loss: bool) -> CommandResult<()> {
        let plan = self.guard.plan();
        plan.approve(accept_data_loss)?;
        if !plan.is_empty() {
            print_plan(&plan.render());
        }
        Ok(())
    }

    /// Compares the streams and consumers with their state before the command, and fails if any is worse off.
    pub(super) async fn verify(&self) -> CommandResult<()> {
        require_no_regression(&self.guard.compare(async || read_streams(&self.agents).await).await)
    }

    /// Compares the streams and consumers as the other nodes see them, for a node whose server is stopping permanently.
    pub(super) async fn compare_through_peers(&self) -> DataSafetyReport {
        self.guard.compare(async || read_streams(&self.agents[1..]).await).await
    }
}

/// Prints any gap in a comparison, and fails if it found a regression.
pub(super) fn require_no_regression(report: &DataSafetyReport) -> CommandResult<()> {
    for line in report.render().lines().filter(|line| !line.is_empty()) {
        print_diagnostic(line);
    }
    report
        .describe_regressions()
        .map_or(Ok(()), |message| Err(Fault::new(Reason::DataRegression, message).into()))
}

/// Returns the health ports of the other nodes in the cached registry, except those in `excluded`.
fn peer_agents(settings: &AgentSettings, excluded: &[String]) -> Vec<AgentEndpoint> {
    let Some(registry) = RegistryCache::new(settings).registry() else { return Vec::new() };
    let peers = registry.peer_set(&settings.forest, &settings.node).peers.into_iter();
    let peers = peers.filter(|peer| excluded.iter().all(|node| node != peer.id.as_str()));
    let document = accepted_document(settings);
    peers
        .filter_map(|peer| AgentEndpoint::of_peer(&peer, document.as_ref()?.content()))
        .take(MAX_PEERS_ASKED)
        .collect()
}

/// Returns the first inventory of `agents` that lists every stream, or else the first response.
async fn read_streams(agents: &[AgentEndpoint]) -> anyhow::Result<StreamInventory> {
    let mut best = Err(anyhow!("no other node is left to ask"));
    for agent in agents {
        match agent_client::fetch_streams(agent.clone()).await {
            Ok(inventory) if inventory.completeness != InventoryCompleteness::Unknown => {
                return Ok(inventory);
            }
            result if best.is_err() => best = result.map_err(anyhow::Error::from),
            _ => {}
        }
    }
    best
}
