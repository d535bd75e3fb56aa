//! Computes the engine's desired state from the settings and the observed state. Writes nothing.

use std::net::SocketAddr;
use std::path::Path;

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};
use forest_core::keys::NodeKey;
use forest_core::spec::server_config::ConfiguredServer;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::membership::inputs::MembershipPlanWithInputs;
use crate::membership::join_marker::MetaGroupJoinPhase;
use crate::membership::plan::{ClusterJoinWaitReason, NextClusterJoinAction, expected_voter_count};
use crate::membership::route_mesh::RouteMesh;
use crate::node::{ObservedClusterMember, ObservedShare};
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_config::{
    NatsClusterConfig, NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
};
use crate::servers::engine::route_pooling::RoutePooling;
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::tls_files::ServerTlsFiles;
use crate::servers::engine::{configured_engine, launch_options, nats_server};

/// The engine's desired state.
pub(super) enum DesiredEngine {
    Run(Box<EngineRunSpec>),
    /// Acquire a join slot (permission to join the meta group now), revoking those of the listed nodes. The number is
    /// the expected voter count, or `None` for an exclusive slot.
    AcquireJoinSlot(Vec<String>, Option<usize>),
    /// Become the bootstrap peer: the second node, with which the founder first forms the meta group.
    BecomeBootstrapPeer,
    /// Do not start the engine, for this reason. A running engine is left alone.
    DoNotStart(Fault),
    /// Stop the engine and report this fault.
    StopWithFault(Fault),
    /// Stop the engine, for this reason.
    Stop(String),
    /// Put the engine into lame duck mode and then stop it, for this reason.
    LameDuckStop(String),
}

/// The nats-server to run, either as the engine or to repair NimsForest's store.
#[derive(Clone, Copy)]
pub(super) struct NatsServerBinary<'a> {
    pub(super) binary: &'a Path,
    /// Whether this nats-server needs the client gate, a config include that can lock clients out. See
    /// [`needs_client_gate`](forest_core::nats::quirks::needs_client_gate).
    pub(super) has_client_gate: bool,
    /// The operator's options.
    pub(super) options: &'a NodeServerOptions,
    /// The route pooling that this agent has given the server before.
    pub(super) pooling: Option<RoutePooling>,
}

/// Everything needed to start the engine or keep it running.
pub(super) struct EngineRunSpec {
    pub(super) spec: ServerLaunchSpec,
    /// The bootstrap id and meta group join phase to persist in the join marker file before the engine starts.
    pub(super) join_marker: Option<(String, MetaGroupJoinPhase)>,
    /// Whether the node has joined the meta group and must release its join slot, so that the next node can join.
    pub(super) releases_join_slot: bool,
    /// The nodes whose granted join slots this node must withdraw.
    pub(super) expired_grants: Vec<String>,
    /// Route address of a server that must be listening before this one starts.
    pub(super) start_after: Option<SocketAddr>,
}

impl EngineRunSpec {
    /// Returns whether the program is a nats-server, as opposed to a held NimsForest.
    pub(super) fn is_nats_server(&self) -> bool {
        self.spec.command.hold_line.is_none()
    }
}

/// Computes the engine's desired state from the settings and the observed state. Writes nothing.
///
/// # Errors
/// Fails with `engine_waits_for_registry` if the registry has never been read and is not cached. Also fails if a launch
/// spec cannot be built.
pub(super) fn desired_engine(
    settings: &AgentSettings,
    server: Result<Option<NatsServerBinary<'_>>, Fault>,
    observed: &ObservedClusterMember,
) -> Result<DesiredEngine, Fault> {
    if let Some(since) = &observed.share.removed_at {
        return Ok(DesiredEngine::Stop(format!("the node was removed from the forest at {since}")));
    }
    if let Some(since) = leaving_since(settings, &observed.share) {
        return Ok(DesiredEngine::LameDuckStop(format!("the node is leaving the forest (since {since})")));
    }
    if let Some(fault) = &observed.full_disk {
        // The reconciler has stopped the engine already.
        return Ok(DesiredEngine::DoNotStart(fault.clone()));
    }
    if let Some(fault) = unholdable_fault(settings, observed) {
        return Ok(DesiredEngine::StopWithFault(fault));
    }

    if observed.share.registry.is_none() {
        let message = "the registry has not been read yet and is not cached; starting the engine now could create \
             an isolated node";
        return Err(Fault::new(Reason::EngineWaitsForRegistry, message));
    }
    if observed.share.admitted().is_none() {
        let reason = match &observed.share.document {
            // A hand-made node admits itself, and the registry step reports it if that fails.
            Some(document) if document.is_open() => Reason::EngineWaitsForRegistry,
            Some(_) => Reason::NotAdmitted,
            None => Reason::SecretsMissing,
        };
        return Err(Fault::new(reason, "no signed document admits this node yet"));
    }
    let Some(address) = observed.address() else {
        return Err(Fault::new(Reason::AddressNone, "the node's address is not known yet"));
    };
    if let (Some(fault), None) = (&observed.start_blocker, observed.engine.pid()) {
        return Ok(DesiredEngine::DoNotStart(fault.clone()));
    }

    let membership = MembershipPlanWithInputs::collect(settings, observed)?;
    let server = match server {
        Ok(server) => server,
        Err(fault) => return Ok(DesiredEngine::DoNotStart(fault)),
    };

    match (&membership.plan.engine, membership.record.as_ref().zip(observed.share.node_key())) {
        (NextClusterJoinAction::Wait(wait), _) => Ok(DesiredEngine::DoNotStart(wait.to_fault())),
        (NextClusterJoinAction::AcquireJoinSlot(stale_slots), _) => Ok(DesiredEngine::AcquireJoinSlot(
            stale_slots.clone(),
            expected_voter_count(membership.nodes.len(), membership.has_empty_store()),
        )),
        (NextClusterJoinAction::BecomeBootstrapPeer, _) => Ok(DesiredEngine::BecomeBootstrapPeer),
        (NextClusterJoinAction::YieldJoinSlot(node), _) => Ok(DesiredEngine::Stop(format!(
            "{node} holds the slot to join the meta group, and this node has not joined yet"
        ))),
        (NextClusterJoinAction::Run, None) => {
            Ok(DesiredEngine::DoNotStart(ClusterJoinWaitReason::CredentialsMissing.to_fault()))
        }
        (NextClusterJoinAction::Run, Some((record, key))) => {
            let join_marker = membership.plan.phase.map(|phase| (record.bootstrap_id.clone(), phase));
            let mut spec = match server {
                Some(server) => {
                    let mesh = &RouteMesh::new(settings, address, &observed.share);
                    member_spec(settings, server, &membership, record, address, key, mesh)
                }
                None => application_spec(settings, &membership, address)?,
            };
            // The launch options are for the engine, and not for a server that repairs its store.
            if spec.command.binary == settings.engine.binary {
                let secrets = observed.share.trusted.as_ref().map(|last_read| &last_read.env);
                let files = observed.share.engine_files();
                spec.command = launch_options::apply_launch_options(spec.command, settings, secrets, &files)?;
            }

            let releases_join_slot = membership.plan.releases_join_slot;
            let run = EngineRunSpec {
                spec,
                join_marker,
                releases_join_slot,
                expired_grants: membership.plan.expired_grants.clone(),
                start_after: membership.founder_route,
            };
            Ok(DesiredEngine::Run(Box::new(run)))
        }
    }
}

/// Returns a fault if the application of the installed NimsForest has started although it was held.
fn unholdable_fault(settings: &AgentSettings, observed: &ObservedClusterMember) -> Option<Fault> {
    let binary = observed.nimsforest.failover_status.0.borrow().unholdable_binary?;
    if observed.engine.binary_identity != Some(binary) {
        return None;
    }
    let path = settings.engine.binary.display();
    let message = format!("the application of {path} has started although its standard output was blocked");
    Some(Fault::new(Reason::NimsforestCannotBeHeld, message))
}

/// Returns the launch spec of an engine that configures its server itself.
fn application_spec(
    settings: &AgentSettings,
    membership: &MembershipPlanWithInputs,
    address: NodeAddress,
) -> Result<ServerLaunchSpec, Fault> {
    let expected_voters = membership.plan.expected_voters.unwrap_or_default();
    let spec = configured_engine(settings).application_launch_spec(
        settings,
        address,
        &membership.route_peers,
        expected_voters,
    )?;
    spec.ok_or_else(|| Fault::new(Reason::EngineMissing, "there is no nats-server to run"))
}

/// Returns when this node began leaving, if it has been evacuated and its engine should stop.
fn leaving_since(settings: &AgentSettings, share: &ObservedShare) -> Option<String> {
    let leaving = share.departure_of(settings.node.as_str())?;
    if leaving.stage >= NodeLeaveStage::Stopping { Some(leaving.since.clone()) } else { None }
}

/// Returns the launch spec of a cluster member.
fn member_spec(
    settings: &AgentSettings,
    NatsServerBinary { binary, has_client_gate, options, pooling }: NatsServerBinary<'_>,
    membership: &MembershipPlanWithInputs,
    record: &SharedClusterRecord,
    address: NodeAddress,
    key: &NodeKey,
    mesh: &RouteMesh,
) -> ServerLaunchSpec {
    let listen = settings.listen;
    let tls = ServerTlsFiles::of(settings, ConfiguredServer::Engine);
    // A server that starts on an empty store expects a voter for each URL, and ingress servers do not vote.
    let dials_ingress = !membership.has_empty_store() && !membership.plan.is_bootstrapping;
    let auxiliary_routes = if dials_ingress { mesh.ingress_addresses() } else { Vec::new() };
    let accepts_streams =
        record.leaving.as_ref().is_none_or(|leaving| leaving.node != settings.node.as_str());
    let cluster = NatsClusterConfig {
        name: settings.forest.as_str(),
        listen: listen.cluster,
        advertise: SocketAddr::new(address.ip(), listen.cluster.port()),
        routes: &membership.routes,
        expected_voters: membership.plan.expected_voters.unwrap_or_default(),
        pooling: mesh.pooling_of(pooling, &StateFileKind::EngineConfig.path(settings)),
        auxiliary_routes: &auxiliary_routes,
        key,
        tls: tls.as_ref(),
    };

    let engine = &settings.engine;
    let config = NatsServerConfigInputs {
        name: settings.node.as_str(),
        role: NatsServerRole::Engine { monitor: listen.monitor, accepts_streams, has_client_gate },
        client_listen: listen.client,
        store_dir: &engine.data_dir,
        store_options: StoreOptionsSource::IncludeFile,
        cluster: Some(cluster),
    };

    let config_path = StateFileKind::EngineConfig.path(settings);
    let command = nats_server::command(binary, &config_path, &engine.data_dir)
        .run_as(engine.user.as_deref(), Some(&engine.data_dir));
    let config = config.render_with(options);
    ServerLaunchSpec { command, config_path, config, extra_files: Vec::new() }
}
