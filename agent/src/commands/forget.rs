//! `forest-agent forget NODE`: records that a node is permanently dead. The agents of the remaining nodes then
//! peer-remove it from the meta group and delete it from the registry. With `--rescue`, the command first restores the
//! quorum that was lost with the node. With `--compromised`, nothing that the node says or has written counts.
//!
//! Only one node leaves at a time, and none can without a quorum. A rescue therefore takes over another node's departure.
//! It removes that node too if its engine has been told to stop. Otherwise the node begins again after the rescue.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};
use forest_core::nats::meta_voters::MetaVoters;
use forest_core::output::{ForgetOutcome, ForgetOutput};
use forest_core::registry::{Registry, RegistryNodeEntry};
use forest_core::rpc::Forget;
use forest_core::streams::{
    CopyProgress, DataAvailability, InventoryStream, ServerOperation, StreamInventory, format_name_list,
};
use forest_host::atomic_file::create_trusted_dir;
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{
    ReplicaCountGoal, ReplicaGoal, ReplicaGoals, ReplicaMover, ReplicaMoverOptions, format_causes,
    needs_resizing, unfinished_moves,
};
use jiff::Timestamp;

use super::data_guard::NodeDataGuard;
use super::output::{print_diagnostic, print_output};
use super::{
    AgentCliCommandError, CommandResult, ProcessEnv, block_on, daemon_report, register, try_block_on,
};
use crate::agent_client::{self, AgentClusterObserver};
use crate::cli::{CommonArgs, ForgetArgs};
use crate::config::AgentSettings;
use crate::host::opened_share::OpenedShare;
use crate::membership::{rescue, stray_voters};
use crate::nimsforest::process::client_port::is_greeting;
use crate::servers::engine::EngineProperties;
use crate::share::{ClusterRecordStore, ShareClient};
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Interval between polls of the dead node's removal progress.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for removing a dead node, longer than that normally takes. Afterwards the agents continue the removal
/// without the `forget` command.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum wait for streams to be scaled down after a dead node is removed. A stream whose only replica was on that
/// node never gets a leader.
const STREAM_SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
    args: &ForgetArgs,
) -> CommandResult {
    let request = Forget {
        nodes: vec![args.node.clone()],
        accept_data_loss: args.safety.accept_data_loss,
        rescue: args.rescue,
        compromised: args.compromised,
    };
    let removal = match perform(settings, environment, &request, args.safety.dry_run)? {
        ControlFlow::Continue(removal) => removal,
        ControlFlow::Break(guard) => return Ok(guard.print_dry_run(common.json)),
    };

    let output = ForgetOutput {
        forest_id: settings.forest.clone(),
        node_id: args.node.clone(),
        status: ForgetOutcome::Forgotten,
        rescued: removal.rescued,
        scaled_down: removal.scaled_down,
        leaderless: removal.leaderless_streams,
        error: (),
    };
    print_output(common, &output, || render(&output, removal.already_removed));
    Ok(ExitCode::SUCCESS)
}

/// Removes the nodes of `request`. A dry run breaks off with the plan.
pub(super) fn perform(
    settings: &Arc<AgentSettings>,
    environment: &ProcessEnv,
    request: &Forget,
    dry_run: bool,
) -> CommandResult<ControlFlow<NodeDataGuard, ForgetDeadNodeOutput>> {
    create_trusted_dir(&settings.runtime_dir)?;
    // The request of a killed morpheus keeps running. Two removals would each claim some streams and wait for the rest.
    let _lock = try_block_on(super::upgrade::acquire_upgrade_lock(settings, REMOVAL_TIMEOUT))?;
    let share_client = ShareClient::new(Arc::clone(settings), environment.registry_timeouts.clone());
    let cluster_records = ClusterRecordStore::new(share_client.clone());
    let names = request.nodes.iter().map(ToString::to_string).collect();
    let command = ForgetDeadNodeCommand { settings, share_client, cluster_records, names, request, dry_run };
    block_on(command.run())?
}

struct ForgetDeadNodeCommand<'a> {
    settings: &'a Arc<AgentSettings>,
    share_client: ShareClient,
    cluster_records: ClusterRecordStore,
    /// The names of the dead nodes.
    names: Vec<String>,
    request: &'a Forget,
    dry_run: bool,
}

/// Result of `forest-agent forget`, which removes a dead node.
#[derive(Default)]
pub(super) struct ForgetDeadNodeOutput {
    already_removed: bool,
    rescued: bool,
    scaled_down: BTreeSet<String>,
    leaderless_streams: Vec<String>,
}

fn render(output: &ForgetOutput, already_removed: bool) -> String {
    let ForgetOutput { forest_id: forest, node_id: node, .. } = output;
    if already_removed {
        return format!("{node} has already been removed from forest {forest}");
    }

    let rescued = if output.rescued { "restored the quorum; " } else { "" };
    let mut lines = vec![format!("{rescued}removed {node} from the meta group and from forest {forest}")];
    if !output.scaled_down.is_empty() {
        let streams = output.scaled_down.iter().cloned().collect::<Vec<_>>().join(", ");
        lines.push(format!("streams scaled down to fit the remaining nodes: {streams}"));
    }
    if !output.leaderless.is_empty() {
        lines.push(format!(
            "streams without a leader: {}. Their only replica was on that node, or too few replicas remain to elect a \
             leader. The files of the remaining replicas are unchanged",
            output.leaderless.join(", ")
        ));
    }
    lines.join("\n")
}

impl ForgetDeadNodeCommand<'_> {
    /// Removes the nodes. A dry run breaks off with the plan once all preconditions have been checked.
    async fn run(mut self) -> CommandResult<ControlFlow<NodeDataGuard, ForgetDeadNodeOutput>> {
        let Forget { mut nodes, accept_data_loss, rescue, compromised } = self.request.clone();
        let dir = self.share_client.directory().open().await.map_err(register::to_command_error)?;
        let (registry, record) = self.read_cluster_state(&dir).await?;

        // A revoked node counts as removed although it may still be in the meta group.
        nodes.retain(|node| compromised || rescue || !self.is_removed(node, &registry, &record));
        if nodes.is_empty() && !rescue {
            let output = ForgetDeadNodeOutput { already_removed: true, ..ForgetDeadNodeOutput::default() };
            return Ok(ControlFlow::Continue(output));
        }
        for node in &nodes {
            self.check_removable(node, &registry, &record).await?;
        }

        if let Some(leaving) =
            record.leaving.as_ref().filter(|leaving| leaving.stage > NodeLeaveStage::Moving)
            && !self.names.contains(&leaving.node)
        {
            nodes.extend(leaving.node.parse::<NodeId>());
            self.names.push(leaving.node.clone());
        }
        // A removal that has begun blocks all others, and so does a witness on a dead node.
        nodes.sort_by_key(|node| {
            (
                record.leaving.as_ref().is_none_or(|leaving| leaving.node != node.as_str()),
                record.witness.as_ref().is_none_or(|witness| witness.node != node.as_str()),
            )
        });
        let listed = self.names.join(", ");

        // The daemon must be running, because it takes part in the removal.
        daemon_report(self.settings).await?;

        let voters = self.count_voters(&registry, &record).await?;
        let quorum_needed = voters.rescue_quorum();
        let mut leader = rescue::wait_for_lasting_meta_leader(self.settings, &self.names).await?;
        // A compromised node can have taken the witness's vote as well as its own, which leaves exactly half of them.
        if leader.is_none()
            && compromised
            && !self.dry_run
            && rescue::is_lossless(self.settings, voters.up).await
        {
            if let Err(fault) = rescue::restore_quorum(self.settings, quorum_needed).await {
                tracing::debug!(%fault, "failed to lower the quorum to the remaining nodes");
            }
            leader = rescue::wait_for_meta_leader(self.settings, &self.names).await?;
        }
        if leader.is_none() && !rescue && !self.dry_run {
            let message = format!("cannot peer-remove {listed}: the meta group has no leader");
            let engine = EngineProperties::of(self.settings);
            let remedy = if engine.has_system_user {
                format!(
                    "if the node is permanently lost, run `forest-agent forget {listed} --rescue --accept-data-loss`"
                )
            } else {
                format!("restart the dead node; --rescue is not supported with {}", engine.display_name)
            };
            return Err(Fault::new(Reason::QuorumLost, message).with_remedy(remedy).into());
        }

        // Without a leader, the voters can be listed only after the rescue.
        let mut strays = Vec::new();
        if leader.is_some() {
            strays = self.find_stray_voters(&registry, &record).await?;
        }
        let operation = ServerOperation::Remove { nodes: [self.names.clone(), strays.clone()].concat() };
        let guard = NodeDataGuard::check(self.settings, &operation).await;
        if self.dry_run {
            return Ok(ControlFlow::Break(guard));
        }
        guard.approve(accept_data_loss)?;

        // The rescue comes first. If it fails, the node must remain a member so that the operator can bring it back.
        let rescued = leader.is_none();
        if rescued {
            rescue::restore_quorum(self.settings, quorum_needed).await?;
            strays = self.find_stray_voters(&registry, &record).await?;
        }
        stray_voters::remove(self.settings, &strays).await?;
        if self.takes_over_departure() {
            self.remove_stranded_witnesses(&dir).await?;
        }

        let mut mover = None;
        if let Err(err) = self.prepare_streams(&mut mover).await
            && !accept_data_loss
        {
            let message = format!("{listed} was not removed, because consumers could be reset: {err}");
            return Err(Fault::new(Reason::DataAtRisk, message).into());
        }

        // A stream that has lost its majority elects no leader, and so cannot be changed, until all of them are removed.
        for node in &nodes {
            self.remove(node, &dir).await?;
        }

        let remaining_nodes = self.read_cluster_state(&dir).await?.0.entries(&self.settings.forest).len();
        let scaled_down = self.fit_streams(&mut mover, remaining_nodes).await?;
        drop(mover);
        guard.verify().await?;
        Ok(ControlFlow::Continue(ForgetDeadNodeOutput {
            already_removed: false,
            rescued,
            scaled_down,
            leaderless_streams: self.list_leaderless_streams().await,
        }))
    }

    /// Returns whether another node's departure is taken over. A revocation permits a rescue whenever data may be lost,
    /// which is no reason to interrupt another node.
    fn takes_over_departure(&self) -> bool {
        self.request.rescue
            && !self.request.compromised
            && EngineProperties::of(self.settings).has_system_user
    }

    /// Removes the witnesses that an unfinished departure leaves behind: the leaving node's own, and a replacement on a
    /// dead node, for which the departure would wait indefinitely. A survivor then starts a new one.
    async fn remove_stranded_witnesses(&self, dir: &OpenedShare) -> CommandResult<()> {
        let (_, record) = self.read_cluster_state(dir).await?;
        let Some(leaving) = record.leaving else { return Ok(()) };
        let dead = record.witness.filter(|witness| self.names.contains(&witness.node));
        for name in dead.into_iter().chain(leaving.witness).map(|witness| witness.name) {
            stray_voters::remove(self.settings, std::slice::from_ref(&name)).await?;
            self.cluster_records
                .update(dir, move |file| {
                    file.unassign_witness(&name).or_else(|| file.clear_leaving_witness(&name))
                })
                .await?;
        }
        Ok(())
    }

    /// Returns the voters that are removed together with a compromised node, because no command can name them.
    async fn find_stray_voters(
        &self,
        registry: &Registry,
        record: &SharedClusterRecord,
    ) -> Result<Vec<String>, Fault> {
        if !self.request.compromised {
            return Ok(Vec::new());
        }
        let entries = registry.entries(&self.settings.forest).into_iter();
        let nodes: Vec<_> = entries.map(|entry| entry.id).chain(self.names.clone()).collect();
        stray_voters::find(self.settings, record, &nodes).await
    }

    /// Counts the voters, of which the survivors are up. Other nodes may be dead along with a dead one, so they count only
    /// if they have a route. Next to a compromised node they run.
    async fn count_voters(
        &self,
        registry: &Registry,
        record: &SharedClusterRecord,
    ) -> Result<MetaVoters, Fault> {
        let read = async {
            let monitor = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT).ok()?;
            let address = self.settings.listen.monitor;
            let meta = monitor.jsz(address).await.ok().and_then(|jsz| jsz.meta_cluster);
            Some((monitor.routez(address).await.ok()?, meta.map_or(0, |meta| meta.cluster_size)))
        };
        let read = read.await;
        // Counting only this node would lower the quorum to one, and each survivor could then elect itself.
        if read.is_none() && self.request.rescue && !self.request.compromised && !self.dry_run {
            let message = "cannot count the surviving nodes, because the local server does not respond";
            return Err(Fault::new(Reason::NatsUnreachable, message));
        }
        let (routez, voters) = read.unwrap_or_default();

        let runs = |node: &str| {
            self.request.compromised
                || node == self.settings.node.as_str()
                || routez.server_id(node).is_some()
        };
        let entries = registry.entries(&self.settings.forest);
        let survivors =
            entries.iter().filter(|entry| !self.names.contains(&entry.id) && runs(&entry.id)).count();

        // The witness that a departure has started may not have become a voter yet.
        let nodes: BTreeSet<_> = entries.iter().map(|entry| &entry.id).chain(&self.names).collect();
        let has_witness = self.takes_over_departure()
            && voters > nodes.len() as u64
            && record
                .witness
                .as_ref()
                .is_some_and(|witness| !self.names.contains(&witness.node) && runs(&witness.name));

        let votes = survivors + usize::from(has_witness);
        Ok(MetaVoters::of_reported_size(votes, voters))
    }

    async fn ensure_mover<'a>(
        &self,
        slot: &'a mut Option<ReplicaMover>,
    ) -> anyhow::Result<&'a mut ReplicaMover> {
        if let Some(mover) = slot {
            return Ok(mover);
        }
        let nats = super::connect(self.settings, Reason::NatsUnreachable).await?;
        let observer =
            Arc::new(AgentClusterObserver(agent_client::local_address(self.settings.listen.health)));
        // A source may have been lost with the node, and would then never catch up.
        let options = ReplicaMoverOptions { force: true, ..ReplicaMoverOptions::default() };
        Ok(slot.insert(ReplicaMover::new(nats, observer, options)))
    }

    async fn inventory(&self) -> anyhow::Result<StreamInventory> {
        Ok(agent_client::fetch_streams(agent_client::local_address(self.settings.listen.health)).await?)
    }

    /// Prepares the streams with a replica on the node for its removal, which reassigns them and their consumers.
    async fn prepare_streams(&self, mover: &mut Option<ReplicaMover>) -> anyhow::Result<()> {
        let is_electing = |stream: &InventoryStream| {
            let group = &stream.replication;
            group.leader.is_none() && group.running_replicas() * 2 > group.replicas.len()
        };

        let inventory = self.inventory().await?;
        let goal = ReplicaGoal { awaits_server_removal: true, ..ReplicaGoal::default() }
            .avoiding(self.names.iter().map(String::as_str));

        let affected = inventory.streams.iter().filter(|stream| {
            let group = &stream.replication;
            // A leader that has restarted since the node died does not know its name.
            let may_be_on_node =
                self.is_on_dead_node(stream) || group.running_replicas() < group.replicas.len();
            let has_narrow_consumer = stream
                .consumers
                .iter()
                .any(|consumer| consumer.replication.replicas.len() < group.replicas.len());
            may_be_on_node
                && (self.can_change(stream) || is_electing(stream))
                && (has_narrow_consumer || stream.has_sources())
        });

        let goals: ReplicaGoals = affected.map(|stream| (stream.name.clone(), goal.clone())).collect();
        if !goals.is_empty() {
            self.ensure_mover(mover).await?.reach(&goals, |_, _| {}).await?;
        }
        Ok(())
    }

    /// Returns whether `stream` has a leader. The server could recreate a leaderless one empty.
    fn can_change(&self, stream: &InventoryStream) -> bool {
        stream.replication.leader.as_ref().is_some_and(|leader| !self.names.contains(leader))
    }

    fn is_on_dead_node(&self, stream: &InventoryStream) -> bool {
        self.names.iter().any(|node| stream.replication.replica_on(node).is_some())
    }

    async fn read_cluster_state(&self, dir: &OpenedShare) -> CommandResult<(Registry, SharedClusterRecord)> {
        let registry = self.share_client.read_verified(dir).await?;
        let file = self.cluster_records.read_current(dir).await?;
        let record = file.record().cloned().ok_or_else(|| {
            Fault::new(
                Reason::SecretsMissing,
                format!("forest {} has not been bootstrapped", self.settings.forest),
            )
        })?;
        Ok((registry, record))
    }

    fn is_removed(&self, node: &NodeId, registry: &Registry, record: &SharedClusterRecord) -> bool {
        let is_leaving = record.leaving.as_ref().is_some_and(|leaving| leaving.node == node.as_str());
        let has_tombstone = registry.tombstone(&self.settings.forest, node).is_some();
        has_tombstone && !is_leaving && registry.entry(&self.settings.forest, node).is_none()
    }

    /// Fails if the supposedly dead node must not be removed from the forest now.
    async fn check_removable(
        &self,
        node: &NodeId,
        registry: &Registry,
        record: &SharedClusterRecord,
    ) -> CommandResult<()> {
        let settings = self.settings;
        if *node == settings.node {
            let message = format!("cannot forget {node}: it is the node that this command is running on");
            return Err(Fault::new(Reason::NodeAlive, message).into());
        }
        if let Some(leaving) = record.leaving.as_ref().filter(|leaving| !self.names.contains(&leaving.node))
            && !self.takes_over_departure()
        {
            let stage =
                if leaving.stage == NodeLeaveStage::Stopped { "is being removed" } else { "is leaving" };
            let error = format!("{} {stage}, and only one node can be removed at a time", leaving.node);
            return Err(
                AgentCliCommandError::new(Reason::Busy, error).with_next("retry when it has finished")
            );
        }

        if self.request.compromised || self.is_removed(node, registry, record) {
            return Ok(());
        }
        let Some(entry) = registry.entry(&self.settings.forest, node) else {
            if record.leaving.as_ref().is_some_and(|leaving| self.names.contains(&leaving.node)) {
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

        let Some(process) = self.find_live_process(&entry).await else { return Ok(()) };
        let message = format!("{node} is not dead: its {process} responds at {}", entry.ip);
        Err(Fault::new(Reason::NodeAlive, message).into())
    }

    /// Returns which of the supposedly dead node's processes still responds, if any: its agent or its server.
    async fn find_live_process(&self, entry: &RegistryNodeEntry) -> Option<&'static str> {
        let ip = entry.address()?.ip();
        let agent = agent_client::fetch_identity((ip, entry.health_port()).into()).await;
        if agent.is_ok_and(|identity| {
            identity.node_id.as_str() == entry.id && identity.forest_id == self.settings.forest
        }) {
            return Some("agent");
        }

        // The greeting of a route port shows less than the monitoring port, which is in plain text too.
        if is_greeting((ip, entry.cluster_port()).into(), &entry.id, OPERATION_REQUEST_TIMEOUT).await {
            return Some("NATS server");
        }
        None
    }

    /// Records that `node` is dead, and waits until the agents have removed it.
    async fn remove(&self, node: &NodeId, dir: &OpenedShare) -> CommandResult<()> {
        let dead = node.clone();
        let takes_over = self.takes_over_departure();
        self.cluster_records
            .update(dir, move |file| {
                let now = Timestamp::now();
                file.mark_dead(&dead, now).or_else(|| {
                    if !takes_over {
                        return None;
                    }
                    let leaving = file.record()?.leaving.as_ref()?;
                    file.cancel_leave(&leaving.node.parse().ok()?)?.mark_dead(&dead, now)
                })
            })
            .await?;

        let poller = Poller::new(REMOVAL_TIMEOUT, POLL_INTERVAL);
        loop {
            let (registry, record) = self.read_cluster_state(dir).await?;
            if self.is_removed(node, &registry, &record) {
                return Ok(());
            }

            // A rescue needs the lock that this command holds.
            if EngineProperties::of(self.settings).has_system_user
                && matches!(rescue::wait_for_meta_leader(self.settings, &self.names).await, Ok(None))
            {
                let message = format!("the meta group lost its quorum while {node} was being removed");
                return Err(Fault::new(Reason::QuorumLost, message).into());
            }
            let message = format!(
                "timed out waiting for {node} to be removed; the removal continues in the background"
            );
            poller.pause_or(Fault::new(Reason::Leaving, message)).await?;
        }
    }

    async fn list_leaderless_streams(&self) -> Vec<String> {
        let inventory = self.inventory().await.inspect_err(|err| {
            print_diagnostic(&format!(
                "it is unknown which streams have no leader: {err}; run `forest-agent streams`"
            ));
        });
        let streams = inventory.unwrap_or_default().streams.into_iter();
        streams
            .filter(|stream| stream.replication.availability < DataAvailability::Unknown)
            .map(|stream| stream.name)
            .collect()
    }

    /// Fits the streams to the `nodes` that remain, and gives their consumers their own counts back. Returns the
    /// streams that were scaled down.
    async fn fit_streams(
        &self,
        mover: &mut Option<ReplicaMover>,
        nodes: usize,
    ) -> Result<BTreeSet<String>, Fault> {
        let to_fault = |cause: String| {
            let message = format!(
                "the removal of {} has finished, but not every stream fits the remaining nodes yet: {cause}",
                self.names.join(", ")
            );
            Fault::new(Reason::LeaveStreams, message)
                .with_remedy("the agents keep trying; run `forest-agent streams` to check")
        };

        let self_managed_streams = EngineProperties::of(self.settings).self_managed_streams;
        let mut poller = Poller::new(REMOVAL_TIMEOUT, POLL_INTERVAL);
        let mut copies = CopyProgress::default();
        let mut goals = ReplicaGoals::new();
        let mut scaled_down = BTreeSet::new();
        loop {
            // The local server restarts if NimsForest has to drop replicas.
            let (inventory, mover) = match tokio::try_join!(self.inventory(), self.ensure_mover(mover)) {
                Ok(connected) => connected,
                Err(err) => {
                    poller.pause_or(to_fault(err.to_string())).await?;
                    continue;
                }
            };

            let mut is_settled = inventory.listing_error.is_none();
            for stream in &inventory.streams {
                let is_too_wide = stream.replication.configured.count > nodes;
                let is_on_node = self.is_on_dead_node(stream);
                if !self.can_change(stream) || self_managed_streams.contains(&stream.name.as_str()) {
                    is_settled &= stream.replication.leader.is_some() && !is_too_wide;
                } else if is_too_wide || is_on_node || needs_resizing(stream, ReplicaCountGoal::Unchanged) {
                    if is_too_wide {
                        scaled_down.insert(stream.name.clone());
                    }
                    let goal = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(nodes));
                    goals.insert(stream.name.clone(), goal.avoiding(self.names.iter().map(String::as_str)));
                }
            }

            let awaits_streams = !is_settled && poller.elapsed() < STREAM_SCALE_DOWN_TIMEOUT;
            let unfinished = unfinished_moves(mover.advance(&inventory, &goals).await);

            let shown_percent = copies.percent_done();
            if copies.observe(inventory.streams.iter().filter(|stream| goals.contains_key(&stream.name))) {
                poller.record_progress();
            }
            if unfinished.is_pending && copies.percent_done() != shown_percent {
                let names: Vec<_> = unfinished.causes.keys().map(String::as_str).collect();
                print_diagnostic(&format!(
                    "rebuilding replicas: {}",
                    copies.describe(&format_name_list(&names))
                ));
            }

            let is_pending = unfinished.is_pending || awaits_streams;
            if !is_pending || !poller.pause().await {
                return if unfinished.causes.is_empty() {
                    Ok(scaled_down)
                } else {
                    Err(to_fault(format_causes(&unfinished.causes)))
                };
            }
        }
    }
}
