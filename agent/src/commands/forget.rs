//! `forest-agent forget NODE`: records that a node is permanently dead. The agents of the remaining nodes then
//! peer-remove it from the meta group and delete it from the registry. With `--rescue`, the command first restores the
//! quorum that was lost with the node. With `--compromised`, nothing that the node says or has written counts.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};
use forest_core::id::NodeId;
use forest_core::output::{ForgetOutcome, ForgetOutput};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, RegistryNodeEntry};
use forest_core::streams::{ServerOperation, format_name_list};
use forest_core::wait::Poller;
use jiff::Timestamp;
use tokio::time::Instant;

use super::data_guard::NodeDataGuard;
use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on, call_daemon, register};
use crate::atomic_file::create_trusted_dir;
use crate::cli::{CommonArgs, DataSafetyArgs};
use crate::cluster::{rescue, stray_voters};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::health::client;
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::evacuation::single_consumers::{MIN_ENDANGERED_REPLICAS, WidenedSingleConsumers};
use crate::nats::jetstream::StreamListing;
use crate::nats::monitor::MonitoringClient;
use crate::share::ShareDir;
use crate::steps::{self, NodeRegistrar, SecretsStore};

/// Interval between polls of the dead node's removal progress.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for removing a dead node, longer than that normally takes. Afterwards the agents continue the removal
/// without the `forget` command.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum wait for streams to be scaled down after a dead node is removed. A stream whose only replica was on that
/// node never gets a leader.
const STREAM_SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The options of `forest-agent forget`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ForgetOptions {
    pub(super) rescue: bool,
    pub(super) compromised: bool,
    pub(super) safety: DataSafetyArgs,
}

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
    node: &NodeId,
    ForgetOptions { rescue, compromised, safety }: ForgetOptions,
) -> CommandResult {
    create_trusted_dir(&settings.runtime_dir)?;
    let registrar = NodeRegistrar::new(Arc::clone(settings), environment.registry_timeouts.clone());
    let cluster_records = SecretsStore::new(registrar.clone());
    let command =
        ForgetDeadNodeCommand { settings, registrar, cluster_records, node, rescue, compromised, safety };
    let output = match block_on(command.run())?? {
        ControlFlow::Continue(output) => output,
        ControlFlow::Break(guard) => return Ok(guard.print_dry_run(common.json)),
    };
    if common.json {
        print_json(&output.into_output(settings, node));
    } else {
        print(&output.to_text(settings, node));
    }
    Ok(ExitCode::SUCCESS)
}

struct ForgetDeadNodeCommand<'a> {
    settings: &'a Arc<AgentSettings>,
    registrar: NodeRegistrar,
    cluster_records: SecretsStore,
    node: &'a NodeId,
    rescue: bool,
    compromised: bool,
    safety: DataSafetyArgs,
}

/// Result of `forest-agent forget`, which removes a dead node.
#[derive(Default)]
struct ForgetDeadNodeOutput {
    already_removed: bool,
    rescued: bool,
    scaled_down: BTreeSet<String>,
    leaderless_streams: Vec<String>,
}

impl ForgetDeadNodeOutput {
    fn into_output(self, settings: &AgentSettings, node: &NodeId) -> ForgetOutput {
        ForgetOutput {
            forest_id: settings.forest.clone(),
            node_id: node.clone(),
            status: ForgetOutcome::Forgotten,
            rescued: self.rescued,
            scaled_down: self.scaled_down,
            leaderless: self.leaderless_streams,
            error: (),
        }
    }

    fn to_text(&self, settings: &AgentSettings, node: &NodeId) -> String {
        let forest = &settings.forest;
        if self.already_removed {
            return format!("{node} has already been removed from forest {forest}");
        }
        let rescued = if self.rescued { "restored the quorum; " } else { "" };
        let leaderless = match &self.leaderless_streams[..] {
            [] => String::new(),
            streams => format!(
                "\nstreams without a leader: {}. Their only replica was on that node, or too few replicas remain to elect a \
                 leader. The files of the remaining replicas are unchanged",
                streams.join(", ")
            ),
        };
        let scaled_down = match self.scaled_down.len() {
            0 => String::new(),
            _ => {
                let streams = self.scaled_down.iter().cloned().collect::<Vec<_>>().join(", ");
                format!("\nstreams scaled down to fit the remaining nodes: {streams}")
            }
        };
        format!(
            "{rescued}removed {node} from the meta group and from forest {forest}{scaled_down}{leaderless}"
        )
    }
}

impl ForgetDeadNodeCommand<'_> {
    /// Removes the node. A dry run breaks off with the plan once all preconditions have been checked.
    async fn run(self) -> Result<ControlFlow<NodeDataGuard, ForgetDeadNodeOutput>, AgentCliCommandError> {
        let dir = self.registrar.open_dir().await.map_err(register::to_command_error)?;
        let (registry, record) = self.read_cluster_state(&dir).await?;
        // A compromised node may have written its own tombstone and still be in the meta group.
        if !self.compromised && self.is_removed(&registry, &record) {
            let output = ForgetDeadNodeOutput { already_removed: true, ..ForgetDeadNodeOutput::default() };
            return Ok(ControlFlow::Continue(output));
        }
        self.check_removable(&registry, &record).await?;
        // The daemon must be running, because it takes part in the removal.
        call_daemon(self.settings, ControlRequest::REPORT).await?;
        let quorum_needed = self.rescue_quorum(&registry);
        let mut leader =
            rescue::wait_for_lasting_meta_leader(self.settings, &record, self.node.as_str()).await?;
        // A compromised node can have taken the witness's vote as well as its own, which leaves exactly half of them.
        if leader.is_none()
            && self.compromised
            && !self.safety.dry_run
            && rescue::is_lossless_quorum(self.settings, quorum_needed).await
        {
            if let Err(fault) = rescue::restore_quorum(self.settings, &record, quorum_needed).await {
                tracing::debug!(%fault, "failed to lower the quorum to the remaining nodes");
            }
            leader = rescue::wait_for_meta_leader(self.settings, &record, self.node.as_str()).await?;
        }
        if leader.is_none() && !self.rescue && !self.safety.dry_run {
            let message = format!("cannot peer-remove {}: the meta group has no leader", self.node);
            let engine = EngineProperties::of(self.settings);
            let remedy = if engine.has_system_user {
                format!(
                    "if the node is permanently lost, run `forest-agent forget {} --rescue --accept-data-loss`",
                    self.node
                )
            } else {
                format!("restart the dead node; --rescue is not supported with {}", engine.display_name)
            };
            return Err(Fault::new(Reason::QuorumLost, message).with_remedy(remedy).into());
        }
        let mut strays = self.find_stray_voters(&registry, &record).await?;
        let operation =
            ServerOperation::Remove { nodes: [vec![self.node.to_string()], strays.clone()].concat() };
        let guard = NodeDataGuard::check(self.settings, &operation).await;
        if self.safety.dry_run {
            return Ok(ControlFlow::Break(guard));
        }
        guard.approve(self.safety)?;
        // The rescue comes first. If it fails, the node must remain a member so that the operator can bring it back.
        let rescued = leader.is_none();
        if rescued {
            rescue::restore_quorum(self.settings, &record, quorum_needed).await?;
            strays = self.find_stray_voters(&registry, &record).await?;
        }
        stray_voters::remove(self.settings, &record, &strays).await?;
        let widened = self.widen_single_consumers(&registry).await?;
        let node = self.node.clone();
        self.cluster_records
            .update(&dir, move |secrets| Ok(secrets.mark_dead(&node, Timestamp::now())))
            .await?;
        let scaled_down = self.wait_for_removal(&dir).await?;
        let restored = match widened {
            Some((nats, widened)) => restore_single_consumers(&nats, widened).await,
            None => Ok(()),
        };
        guard.verify().await?;
        restored?;
        Ok(ControlFlow::Continue(ForgetDeadNodeOutput {
            already_removed: false,
            rescued,
            scaled_down,
            leaderless_streams: self.list_leaderless_streams().await,
        }))
    }

    /// Returns the voters that are removed together with a compromised node, because no command can name them.
    async fn find_stray_voters(
        &self,
        registry: &Registry,
        record: &SharedClusterRecord,
    ) -> Result<Vec<String>, Fault> {
        if !self.compromised {
            return Ok(Vec::new());
        }
        let entries = registry.entries(&self.settings.forest).into_iter();
        let nodes: Vec<_> = entries.map(|entry| entry.id).chain([self.node.to_string()]).collect();
        stray_voters::find(self.settings, record, &nodes).await
    }

    /// Returns the quorum that a rescue sets. Other nodes may be dead along with a dead one, so the local server must be
    /// able to continue alone. Next to a compromised node they run, and only a majority of them rules out a split.
    fn rescue_quorum(&self, registry: &Registry) -> u64 {
        let entries = registry.entries(&self.settings.forest);
        let remaining = entries.iter().filter(|entry| entry.id != self.node.as_str()).count();
        if self.compromised { u64::try_from(remaining / 2 + 1).unwrap_or(1) } else { 1 }
    }

    /// Copies the one-replica consumers that the peer-remove could reset to other nodes. Returns them with the
    /// connection, or `None` if the server's version or the size of the forest rules a reset out.
    async fn widen_single_consumers(
        &self,
        registry: &Registry,
    ) -> Result<Option<(NatsClient, WidenedSingleConsumers)>, Fault> {
        let entries = registry.entries(&self.settings.forest);
        if entries.iter().filter(|entry| entry.id != self.node.as_str()).count() < MIN_ENDANGERED_REPLICAS {
            return Ok(None);
        }
        let to_fault = |err: NatsServerRequestError| {
            let message =
                format!("{} was not removed, because one-replica consumers could be reset: {err}", self.node);
            Fault::new(Reason::DataAtRisk, message)
        };
        let nats = match NatsClient::connect(self.settings.listen.client, REQUEST_TIMEOUT).await {
            Ok(nats) if nats.may_elect_empty_consumer_replica() => nats,
            Err(err) if !self.safety.accept_data_loss => return Err(to_fault(err)),
            _ => return Ok(None),
        };
        let mut widened = WidenedSingleConsumers::default();
        match widened.widen(&nats, self.node.as_str()).await {
            Err(err) if !self.safety.accept_data_loss => {
                restore_single_consumers(&nats, widened).await?;
                Err(to_fault(err))
            }
            _ => Ok(Some((nats, widened))),
        }
    }

    async fn read_cluster_state(
        &self,
        dir: &ShareDir,
    ) -> Result<(Registry, SharedClusterRecord), AgentCliCommandError> {
        let snapshot = self.registrar.read(dir).await?.0;
        let registry = snapshot.map_err(|err| steps::read_fault(self.settings, &err))?.doc;
        let secrets = self.cluster_records.read_current(dir).await?;
        let record = secrets.record().cloned().ok_or_else(|| {
            Fault::new(
                Reason::SecretsMissing,
                format!("forest {} has not been bootstrapped", self.settings.forest),
            )
        })?;
        Ok((registry, record))
    }

    fn registry_entry(&self, registry: &Registry) -> Option<RegistryNodeEntry> {
        registry.entries(&self.settings.forest).into_iter().find(|entry| entry.id == self.node.as_str())
    }

    fn is_removed(&self, registry: &Registry, record: &SharedClusterRecord) -> bool {
        let is_leaving = record.leaving.as_ref().is_some_and(|leaving| leaving.node == self.node.as_str());
        let has_tombstone = registry.tombstone(&self.settings.forest, self.node).is_some();
        has_tombstone && !is_leaving && self.registry_entry(registry).is_none()
    }

    /// Fails if the supposedly dead node must not be removed from the forest now.
    async fn check_removable(
        &self,
        registry: &Registry,
        record: &SharedClusterRecord,
    ) -> Result<(), AgentCliCommandError> {
        let Self { settings, node, .. } = self;
        if **node == settings.node {
            let message = format!("cannot forget {node}: it is the node that this command is running on");
            return Err(Fault::new(Reason::NodeAlive, message).into());
        }
        if let Some(leaving) = record.leaving.as_ref().filter(|leaving| leaving.node != node.as_str()) {
            let stage =
                if leaving.stage == NodeLeaveStage::Stopped { "is being removed" } else { "is leaving" };
            let error = anyhow!(
                "{} {stage}, and only one node can be removed at a time; retry when it has finished",
                leaving.node
            );
            return Err(AgentCliCommandError::new(Reason::Busy, error));
        }
        if self.compromised {
            return Ok(());
        }
        let Some(entry) = self.registry_entry(registry) else {
            if record.leaving.is_some() {
                return Ok(());
            }
            let known_nodes: Vec<_> =
                registry.entries(&settings.forest).into_iter().map(|entry| entry.id).collect();
            let message = format!(
                "forest {} has no node {node} (known nodes: {})",
                settings.forest,
                known_nodes.join(", ")
            );
            return Err(Fault::new(Reason::NodeUnknown, message).into());
        };
        match self.find_live_process(&entry).await {
            Some(process) => Err(Fault::new(
                Reason::NodeAlive,
                format!("{node} is not dead: its {process} responds at {}", entry.ip),
            )
            .into()),
            None => Ok(()),
        }
    }

    /// Returns which of the supposedly dead node's processes still responds, if any: its agent or its server.
    async fn find_live_process(&self, entry: &RegistryNodeEntry) -> Option<&'static str> {
        let ip = entry.address()?.ip();
        let agent = client::fetch_identity((ip, entry.health_port()).into()).await;
        if agent.is_ok_and(|identity| {
            identity.node_id == entry.id && identity.forest_id == self.settings.forest.as_str()
        }) {
            return Some("agent");
        }
        let varz = MonitoringClient::new(REQUEST_TIMEOUT).ok()?.varz((ip, entry.monitor_port()).into()).await;
        varz.is_ok_and(|varz| varz.server_name == entry.id).then_some("NATS server")
    }

    /// Waits until the agents have removed the node and no stream is configured with more replicas than there are
    /// nodes. Returns the streams that were scaled down.
    async fn wait_for_removal(&self, dir: &ShareDir) -> Result<BTreeSet<String>, AgentCliCommandError> {
        let poller = Poller::new(REMOVAL_TIMEOUT, POLL_INTERVAL);
        let mut scaled_down = BTreeSet::new();
        let mut has_pending_streams = true;
        let mut last_leaving_at = Instant::now();
        while !poller.has_timed_out() {
            let (registry, record) = self.read_cluster_state(dir).await?;
            if !has_pending_streams && self.is_removed(&registry, &record) {
                return Ok(scaled_down);
            }
            let remaining_nodes = registry
                .entries(&self.settings.forest)
                .into_iter()
                .filter(|entry| entry.id != self.node.as_str());
            let is_removed = self.is_removed(&registry, &record);
            has_pending_streams =
                match self.fit_streams(remaining_nodes.count().max(1), is_removed, &mut scaled_down).await {
                    Ok(has_pending_streams) => {
                        has_pending_streams && last_leaving_at.elapsed() < STREAM_SCALE_DOWN_TIMEOUT
                    }
                    Err(_) => true,
                };
            if record.leaving.is_some() {
                last_leaving_at = Instant::now();
            }
            poller.pause().await;
        }
        let message = format!(
            "timed out waiting for {} to be removed; the removal continues in the background",
            self.node
        );
        Err(Fault::new(Reason::Leaving, message).into())
    }

    async fn list_leaderless_streams(&self) -> Vec<String> {
        let Ok(nats) = NatsClient::connect(self.settings.listen.client, REQUEST_TIMEOUT).await else {
            return Vec::new();
        };
        let StreamListing { streams, mut leaderless } = nats.list_streams().await.unwrap_or_default();
        leaderless
            .extend(streams.into_iter().filter(|stream| stream.leader.is_none()).map(|stream| stream.name));
        leaderless
    }

    /// Scales down the streams that have more than `max_replicas` replicas, and replaces the replicas that are still
    /// assigned to the node after it `is_removed`. Returns `true` if any such stream was found or a stream was missing
    /// from the listing. Leaderless streams are not updated, because the server could recreate them empty.
    async fn fit_streams(
        &self,
        max_replicas: usize,
        is_removed: bool,
        scaled_down: &mut BTreeSet<String>,
    ) -> Result<bool, NatsServerRequestError> {
        let nats = NatsClient::connect(self.settings.listen.client, REQUEST_TIMEOUT).await?;
        let listing = nats.list_streams().await?;
        let mut has_pending_streams = !listing.leaderless.is_empty();
        let self_managed_streams = EngineProperties::of(self.settings).self_managed_streams;
        let node = self.node.as_str();
        for stream in &listing.streams {
            let is_too_wide = stream.replicas > max_replicas;
            let is_on_node = stream.has_replica_on(node);
            let is_self_managed = self_managed_streams.contains(&stream.name.as_str());
            has_pending_streams |= is_too_wide || (is_on_node && !is_self_managed);
            if is_self_managed || stream.leader.as_deref().is_none_or(|leader| leader == node) {
                continue;
            }
            // An old server may return an error and still apply a change. The next listing shows the real state.
            let result = match (is_on_node && !is_removed, is_too_wide) {
                // The meta leader is about to rebuild the replica. Until then, a scale-down could keep the dead one.
                (true, _) if stream.config["sources"].is_array() => {
                    nats.pin_source_positions(&stream.name).await.map(drop)
                }
                (false, true) => {
                    let result = nats.scale_down_stream(&stream.config, max_replicas).await;
                    scaled_down.extend(result.is_ok().then(|| stream.name.clone()));
                    result
                }
                // A 2.12 meta leader that has no replica itself keeps the dead one if it finds no replacement.
                (false, false) if is_on_node => nats.peer_remove_replica(&stream.name, node).await,
                _ => Ok(()),
            };
            if let Err(err) = result {
                tracing::debug!(stream = stream.name, %err, "failed to update a stream of the dead node");
            }
        }
        Ok(has_pending_streams)
    }
}

async fn restore_single_consumers(nats: &NatsClient, widened: WidenedSingleConsumers) -> Result<(), Fault> {
    let streams = widened.restore(nats).await;
    if streams.is_empty() {
        return Ok(());
    }
    let message = format!(
        "failed to restore the replica count of the one-replica consumers of these streams: {}",
        format_name_list(&streams)
    );
    Err(Fault::new(Reason::LeaveStreams, message)
        .with_remedy("find them with `forest-agent streams`, and set their `num_replicas` to 1"))
}
