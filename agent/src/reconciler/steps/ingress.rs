//! Step `ingress`: runs the ingress server while any external client has a key, and stops it otherwise.

mod listeners;
mod restart;

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::cluster_record::NodeLeaveStage;
use forest_core::health::IngressServerReport;
use forest_core::keys::ca::SuppliedCertificate;
use forest_core::nats::quirks::must_advertise_to_old_leaf_nodes;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::{ConfiguredServer, NO_LEAF_ADVERTISE, ServerConfigState};
use forest_core::streams::format_count;
use parking_lot::Mutex;
use tokio::io::{self, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::restart::PendingIngressRestart;
use super::StepRequest;
use super::binaries::auxiliary::AuxiliaryServerBinary;
use super::step::server_launch::{AuxiliaryServerControl, validate_and_stage};
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::host::state_file::StateFileKind;
use crate::membership::inputs::route_addresses;
use crate::membership::route_mesh::RouteMesh;
use crate::nimsforest::process::client_port;
use crate::node::{
    ChildProcessName, DesiredRunSender, NodeAddresses, ObservedChildProcess, ObservedEngine,
    ObservedNodeState, ObservedShare, ObservedStateUpdate,
};
use crate::reconciler::steps::{
    ReconcileDecision, ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus,
};
use crate::servers::engine::diagnose::quote_log_line;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::route_pooling::RoutePooling;
use crate::servers::engine::server_options::{LoadedServerOptionsFile, NodeServerOptions};
use crate::servers::engine::version::{BinaryVersionCache, runs_different_binary};
use crate::servers::engine::{EngineProperties, config_files};
use crate::servers::ingress::drain::drain_clients;
use crate::servers::ingress::{
    IngressServerLaunchInputs, client_certificate_path, ingress_server_name, start_tls,
};
use crate::servers::reload::ServerReloader;
use crate::share::client::ShareClient;

/// The reconcile step that runs the ingress server, the nats-server for external clients. It sends the desired run
/// state to the reconciler, which forwards it to the supervisor.
#[derive(Clone)]
pub struct IngressServerReconcileStep {
    settings: Arc<AgentSettings>,
    binary: AuxiliaryServerBinary,
    share_client: ShareClient,
    control: AuxiliaryServerControl,
    versions: BinaryVersionCache,
    state: Arc<Mutex<IngressServerReconcileState>>,
}

/// Timeout for the ingress server's `INFO` greeting. It takes milliseconds on a healthy machine.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of bytes at the end of the ingress server's log that are searched for the last error.
const LOG_TAIL_BYTES: u64 = 8192;

/// In-memory record of the reconciler's previous actions on the ingress server, and its observations.
#[derive(Default)]
struct IngressServerReconcileState {
    /// The route pooling that this agent has given the server.
    pooling: Option<RoutePooling>,
    /// The client settings that the running server has loaded, or that it will load at its start.
    loaded_clients: Option<ExternalClientSettings>,
    /// Pid of an unresponsive ingress server, and the time of its first failed probe.
    unresponsive_since: Option<(u32, Instant)>,
    pending_restart: Option<PendingIngressRestart>,
}

/// The way to apply a new configuration to the running ingress server.
#[derive(PartialEq, Eq)]
enum ServerConfigUpdateMethod {
    /// No update is needed, because the ingress server already has the configuration or none is running.
    None,
    /// Reload the server.
    Reload,
    /// Wait for this node's turn, drain the server and restart it.
    Restart,
    /// Restart the server without waiting or draining, because it is hung.
    RestartNow,
}

/// The ingress server's desired state.
enum DesiredIngressServer {
    /// The ingress server's desired state is not known yet. A running server is left alone.
    Unknown,
    /// No ingress server should run, for this reason.
    Stopped(&'static str),
    Run(Box<ServerLaunchSpec>, Box<ExternalClientSettings>),
}

impl IngressServerReconcileStep {
    /// Creates the reconcile step for the ingress server. `binary` is also the witness's.
    pub fn new(
        share_client: &ShareClient,
        binary: AuxiliaryServerBinary,
        supervisor_tx: &DesiredRunSender,
        versions: &BinaryVersionCache,
    ) -> Self {
        let settings = Arc::clone(&share_client.settings);
        let control = AuxiliaryServerControl::new(ChildProcessName::Ingress, supervisor_tx.clone());
        let versions = versions.clone();
        Self {
            settings,
            binary,
            share_client: share_client.clone(),
            control,
            versions,
            state: Arc::default(),
        }
    }

    /// Computes the ingress server's desired state from the observed state. Blocks, but writes nothing.
    fn desired_state(&self, observed: &IngressStepInputs) -> Result<DesiredIngressServer, Fault> {
        // This comes first, because a node whose key is retired can no longer read the secrets.
        if observed.share.removed_at.is_some() {
            return Ok(DesiredIngressServer::Stopped("the node was removed from the forest"));
        }
        // The server needs its routes to end the MQTT sessions, and loses them once the node is removed.
        if let Some(leaving) = observed.share.departure_of(self.settings.node.as_str())
            && leaving.stage >= NodeLeaveStage::Stopping
        {
            return Ok(DesiredIngressServer::Stopped("the node is leaving the forest"));
        }

        let Some(last_read) = &observed.share.trusted else {
            return Ok(DesiredIngressServer::Unknown);
        };
        let mut clients = last_read.clients.clone();
        if clients.users.is_empty() {
            return Ok(DesiredIngressServer::Stopped(
                "the forest has no external users, or is being recreated",
            ));
        }

        // Without RIVER, a message that asks for no acknowledgement would vanish.
        if EngineProperties::of(&self.settings).has_standby_server
            && observed.ingress.pid.is_none()
            && !observed.has_seen_river
        {
            return Err(ingress_fault("the external listener starts once the stream RIVER is available")
                .with_remedy("wait for the active node to create it, and check `morpheus status FOREST`"));
        }
        if let (Some(fault), None) = (&observed.start_blocker, observed.ingress.pid) {
            return Err(fault.clone());
        }
        if !self.settings.auxiliary_binary().is_available() {
            let message = "the external listener needs a nats-server, but this node has none";
            return Err(Fault::new(Reason::NimsforestNoServer, message));
        }
        let (Some(_), Some(addresses)) = (last_read.record.record(), observed.addresses.clone()) else {
            return Err(ingress_fault(
                "cannot start the external listener: the forest is not bootstrapped yet, or the node's \
                 address is unknown",
            ));
        };

        let chain_and_key = observed.chain_and_key(&clients)?;
        listeners::omit_blocked(&self.settings, &mut clients);
        let assigned_pooling = self.state.lock().pooling;
        let mesh = RouteMesh::new(&self.settings, addresses.address, &observed.share);
        let config_path = config_files::config_path(&self.settings, ConfiguredServer::Ingress);
        let inputs = IngressServerLaunchInputs {
            settings: &self.settings,
            binary: &self.binary.path,
            key: &last_read.key,
            address: addresses.address,
            routes: &route_addresses(&self.settings, Some(addresses.address), &observed.share.peers().peers),
            auxiliary_routes: &mesh.auxiliary_addresses(),
            pooling: mesh.pooling_of(assigned_pooling, &config_path),
            clients: &clients,
            chain_and_key: chain_and_key.as_ref(),
        };
        let spec = inputs.launch_spec(&self.server_options(&observed.share, &clients)?);
        Ok(DesiredIngressServer::Run(Box::new(spec), Box::new(clients)))
    }

    /// Returns the operator's options, and the one that this version of the server needs for old leaf nodes. As one of those
    /// options, it makes the server restart, because a reload refuses it.
    fn server_options(
        &self,
        share: &ObservedShare,
        clients: &ExternalClientSettings,
    ) -> Result<NodeServerOptions, Fault> {
        let mut node = share.server_options(&self.settings)?;
        if clients.accepts(ClientProtocol::LeafNodes) && node.options.get(NO_LEAF_ADVERTISE).is_none() {
            let version = self.versions.version_of(&self.binary.path, &NatsServerEngine)?;
            if version.is_some_and(must_advertise_to_old_leaf_nodes) {
                node.options.set(NO_LEAF_ADVERTISE, false);
            }
        }
        Ok(node)
    }

    /// Compares the ingress server's actual state with its desired state. Blocks, but writes nothing.
    fn compare(
        &self,
        observed: &IngressStepInputs,
    ) -> Result<(DesiredIngressServer, ReconcileDecision<()>), Fault> {
        let desired = self.desired_state(observed)?;
        let decision = match &desired {
            DesiredIngressServer::Unknown => {
                ReconcileDecision::InSync("the cluster record has not been read yet".to_owned())
            }
            DesiredIngressServer::Stopped(cause) => {
                let is_stop_requested = self.control.is_stop_requested();
                decide_stop(observed.ingress, is_stop_requested, cause)
            }
            DesiredIngressServer::Run(spec, clients) => {
                let binary_problem = self.binary.pending_download(&observed.share)?;
                let method = self.update_method(spec, clients, observed)?;
                let is_requested = self.control.is_run_requested(&spec.command);
                let is_configured = binary_problem.is_none()
                    && is_requested
                    && method == ServerConfigUpdateMethod::None
                    && spec.is_written();

                if self.waits_for_turn(&method) {
                    ReconcileDecision::Waiting(ingress_fault(
                        "the external listener restart is delayed so that the preceding nodes restart theirs \
                         first",
                    ))
                } else {
                    decide_run(observed.ingress, is_configured, clients.users.len())
                }
            }
        };
        Ok((desired, decision))
    }

    /// Returns how to apply the desired configuration to the running ingress server.
    fn update_method(
        &self,
        spec: &ServerLaunchSpec,
        clients: &ExternalClientSettings,
        observed: &IngressStepInputs,
    ) -> Result<ServerConfigUpdateMethod, Fault> {
        let binary = &spec.command.binary;
        self.versions.require_supported(binary, &NatsServerEngine)?;
        let Some(pid) = observed.ingress.pid else { return Ok(ServerConfigUpdateMethod::None) };

        let unresponsive = self.state.lock().unresponsive_since;
        let hang_timeout = self.settings.hung_after;
        let is_hung = |(unresponsive_pid, since): (u32, Instant)| {
            unresponsive_pid == pid && !hang_timeout.is_zero() && since.elapsed() >= hang_timeout
        };
        if unresponsive.is_some_and(is_hung) {
            return Ok(ServerConfigUpdateMethod::RestartNow);
        }

        if runs_different_binary(pid, binary) || self.has_unreloadable_options(spec) {
            return Ok(ServerConfigUpdateMethod::Restart);
        }
        if spec.is_loaded() {
            return Ok(ServerConfigUpdateMethod::None);
        }

        let can_reload = match &self.state.lock().loaded_clients {
            Some(loaded) => !loaded.requires_restart_for(clients),
            // The users that a previous agent gave the server are unknown, and a leaf node would keep its access.
            None => !clients.accepts(ClientProtocol::LeafNodes) && restart::keeps_start_only_options(spec),
        };
        Ok(if can_reload { ServerConfigUpdateMethod::Reload } else { ServerConfigUpdateMethod::Restart })
    }

    /// Records whether a restart is pending, and returns whether it must wait for other nodes.
    fn waits_for_turn(&self, method: &ServerConfigUpdateMethod) -> bool {
        let mut state = self.state.lock();
        if *method != ServerConfigUpdateMethod::Restart {
            state.pending_restart = None;
            return false;
        }

        let pending = state
            .pending_restart
            .get_or_insert(PendingIngressRestart { since: Instant::now(), has_turn: false });
        !pending.has_turn
    }

    /// Returns whether `spec` changes any of the operator's options that the latest process cannot reload.
    fn has_unreloadable_options(&self, spec: &ServerLaunchSpec) -> bool {
        let loaded = LoadedServerOptionsFile::new(&self.settings, &spec.config_path);
        !loaded.changes_to(spec.config.text()).is_empty()
    }

    /// Checks that the ingress server accepts client connections.
    async fn probe_client_port(
        &self,
        child: ObservedChildProcess,
        clients: &ExternalClientSettings,
    ) -> Result<(), Fault> {
        let address = self.settings.ingress_listen().client;
        let name = ingress_server_name(&self.settings.node);
        let greeted = client_port::connect(address, &name, GREETING_TIMEOUT).await;
        let is_responding = greeted.is_some();
        if let Some(connection) = greeted {
            let certificate = client_certificate_path(&self.settings, clients);
            let _ = timeout(GREETING_TIMEOUT, finish_handshake(connection, &certificate)).await;
        }

        let mut state = self.state.lock();
        if is_responding {
            state.unresponsive_since = None;
            return Ok(());
        }
        if state.unresponsive_since.map(|(pid, _)| pid) != child.pid {
            state.unresponsive_since = child.pid.map(|pid| (pid, Instant::now()));
        }

        let log = StateFileKind::Logs.path(&self.settings).join("ingress.log");
        let last_error = last_logged_error(&log)
            .map(|last_error| format!("; {}", quote_log_line(&last_error)))
            .unwrap_or_default();
        let message = format!("the external listener is not accepting clients at {address}{last_error}");
        Err(ingress_fault(&message).with_remedy(format!("check the log {}", log.display())))
    }

    async fn configure_and_run(
        &self,
        spec: ServerLaunchSpec,
        clients: &ExternalClientSettings,
        observed: &IngressStepInputs,
    ) -> Result<String, Fault> {
        let omitted = listeners::omitted(&observed.share, clients);
        let has_blocked_port =
            omitted.iter().any(|(_, port)| listeners::is_in_config_file(&self.settings, *port));
        // Options that keep the server from starting must be replaced without a pid. Their record shows what it loads.
        if observed.ingress.active
            && observed.ingress.pid.is_none()
            && !has_blocked_port
            && !self.has_unreloadable_options(&spec)
        {
            // Wait for the pid, because it would be unclear which configuration a starting process has loaded.
            return Err(ingress_fault(
                "waiting for the external listener to start before updating its configuration",
            ));
        }

        self.binary.download_if_needed(&observed.share).await?;
        let step = self.clone();
        let blocking_spec = spec.clone();
        let blocking_clients = clients.clone();
        let observed_copy = observed.clone();
        let method =
            run_blocking(move || step.update_method(&blocking_spec, &blocking_clients, &observed_copy))
                .await?;
        validate_and_stage(&spec, &self.settings, &observed.share).await?;

        self.control.request_run(&spec.command);
        match (method, observed.ingress.pid) {
            (ServerConfigUpdateMethod::Reload, Some(pid)) => {
                ServerReloader::new(&self.settings, ConfiguredServer::Ingress, pid)
                    .load_staged_config(spec.clone())
                    .await?;
            }
            (ServerConfigUpdateMethod::Restart, Some(pid)) => {
                self.drain_and_restart(pid, &observed.share).await;
            }
            (ServerConfigUpdateMethod::RestartNow, Some(pid)) => self.restart(pid).await,
            _ => {}
        }

        self.state.lock().pooling = spec.config.pooling();
        self.state.lock().loaded_clients = Some(clients.clone());
        Ok(format!(
            "configured the external listener for {}",
            format_count(clients.users.len() as u64, "user")
        ))
    }
}

/// Completes the TLS handshake with a server that presents the file `certificate`, and closes the connection. The server
/// logs an error for each one that ends earlier.
async fn finish_handshake(connection: TcpStream, certificate: &Path) -> anyhow::Result<()> {
    let mut stream = start_tls(connection, certificate).await?;
    stream.shutdown().await?;
    // Closing with unread data would reset the connection, perhaps before the server has read the end of the handshake.
    io::copy(&mut stream, &mut io::sink()).await?;
    Ok(())
}

fn ingress_fault(message: &str) -> Fault {
    Fault::new(Reason::IngressUnavailable, message)
}

/// Returns the last error or fatal message in a server log.
fn last_logged_error(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let offset = file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES);
    file.seek(SeekFrom::Start(offset)).ok()?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let extract_error = |line: &str| {
        // A server that rejects its options at the start has no logger yet, and prints its name instead of a level.
        ["[FTL] ", "[ERR] ", "nats-server: "]
            .into_iter()
            .find_map(|level| Some(line.split_once(level)?.1.to_owned()))
    };
    text.lines().rev().find_map(extract_error)
}

fn decide_stop(child: ObservedChildProcess, is_stop_requested: bool, cause: &str) -> ReconcileDecision<()> {
    if child.is_unsupervised() || is_stop_requested && child.stopped {
        return ReconcileDecision::InSync(cause.to_owned());
    }
    ReconcileDecision::Pending(ingress_fault(&format!("stopping the external listener: {cause}")), ())
}

fn decide_run(child: ObservedChildProcess, is_configured: bool, count: usize) -> ReconcileDecision<()> {
    if !is_configured || child.stopped {
        let message = "the external listener has not loaded the current users and configuration yet";
        return ReconcileDecision::Pending(ingress_fault(message), ());
    }
    // The caller checks next whether the server responds.
    ReconcileDecision::InSync(format!("the external listener accepts {}", format_count(count as u64, "user")))
}

/// The part of the observed state that the ingress step reads.
#[derive(Clone)]
pub struct IngressStepInputs {
    start_blocker: Option<Fault>,
    addresses: Option<NodeAddresses>,
    share: ObservedShare,
    ingress: ObservedChildProcess,
    has_seen_river: bool,
    /// Needed only to detect a duplicate node id.
    engine: ObservedEngine,
    /// The automatic certificate and its key, or the node's own until that has arrived.
    automatic_chain_and_key: Option<Arc<Secret>>,
}

impl IngressStepInputs {
    /// Returns the certificate that `clients` get and its key, unless they use the forest's CA.
    fn chain_and_key(&self, clients: &ExternalClientSettings) -> Result<Option<Secret>, Fault> {
        if clients.acme.is_none() {
            return Ok(clients.certificate.as_ref().map(SuppliedCertificate::chain_and_key));
        }
        let missing = || ingress_fault("the external listener starts once the node has a certificate");
        self.automatic_chain_and_key.as_deref().cloned().ok_or_else(missing).map(Some)
    }
}

impl ReconcileStep for IngressServerReconcileStep {
    type Inputs = IngressStepInputs;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        let automatic = observed.network.acme_chain_and_key.borrow().clone();
        IngressStepInputs {
            automatic_chain_and_key: automatic.or_else(|| observed.network.chain_and_key.clone()),
            start_blocker: observed.network.start_blocker(),
            addresses: observed.network.addresses.clone(),
            share: observed.share.clone(),
            ingress: observed.ingress,
            has_seen_river: observed.nimsforest.queue.has_seen_stream(),
            engine: observed.engine,
        }
    }

    async fn check(self, observed: IngressStepInputs) -> ReconcileStepCheckOutcome {
        let step = self.clone();
        let observed_copy = observed.clone();
        let comparison = run_blocking(move || step.compare(&observed_copy)).await;
        let blocked_listener = match &comparison {
            Ok((DesiredIngressServer::Run(_, clients), _)) => {
                listeners::omitted(&observed.share, clients).pop()
            }
            _ => None,
        };

        let mut report = None;
        let result: Result<ReconcileStepSyncStatus, Fault> = match comparison {
            Ok((DesiredIngressServer::Run(_, clients), ReconcileDecision::InSync(detail))) => {
                let probe_result = self.probe_client_port(observed.ingress, &clients).await;
                let port = self.settings.ingress_listen().client.port();
                if probe_result.is_ok() {
                    report = Some(IngressServerReport { port, users_digest: clients.digest() });
                }
                probe_result.map(|()| ReconcileStepSyncStatus::InSync(detail))
            }
            Ok((DesiredIngressServer::Run(_, clients), ReconcileDecision::Waiting(fault))) => {
                if self.try_take_turn(&observed.share, &clients).await {
                    Ok(ReconcileStepSyncStatus::Drifted(ingress_fault("the external listener is restarting")))
                } else {
                    Err(fault)
                }
            }
            Ok((_, decision)) => decision.into(),
            Err(fault) => Err(fault),
        };

        let config_progress = match result {
            Ok(ReconcileStepSyncStatus::InSync(_)) => {
                observed.share.server_config_progress(ServerConfigState::Applied)
            }
            _ => None,
        };

        // This comes last, because a blocked port must not hold up a rollout.
        let result = match (result, blocked_listener) {
            (Ok(ReconcileStepSyncStatus::InSync(_)), Some(listener)) => {
                Err(listeners::blocked_port_fault(listener))
            }
            (result, _) => result,
        };
        ReconcileStepCheckOutcome::new(
            result,
            vec![ObservedStateUpdate::Ingress(report), ObservedStateUpdate::IngressConfig(config_progress)],
        )
    }

    async fn apply(self, observed: IngressStepInputs) -> Result<String, Fault> {
        let IngressStepInputs { addresses, share, engine, .. } = &observed;
        if let Some(fault) = self.share_client.id_conflict(addresses.as_ref(), share, engine).await {
            self.control.request_stop(&fault.message);
            return Err(fault);
        }

        let step = self.clone();
        let observed_copy = observed.clone();
        let (desired, decision) = run_blocking(move || step.compare(&observed_copy)).await?;
        match (desired, decision) {
            (_, ReconcileDecision::InSync(detail)) => Ok(detail),
            (_, ReconcileDecision::Waiting(fault)) => Err(fault),
            (DesiredIngressServer::Unknown, ReconcileDecision::Pending(..)) => {
                Ok("the external listener needs no change".to_owned())
            }
            (DesiredIngressServer::Stopped(cause), ReconcileDecision::Pending(..)) => {
                if let Some(pid) = observed.ingress.pid
                    && !self.control.is_stop_requested()
                {
                    drain_clients(&self.settings, share.node_key(), pid, Duration::ZERO).await;
                }
                self.control.request_stop(cause);
                Ok(format!("stopping the external listener: {cause}"))
            }
            (DesiredIngressServer::Run(spec, clients), ReconcileDecision::Pending(..)) => {
                self.configure_and_run(*spec, &clients, &observed).await
            }
        }
    }

    fn after_apply(_: &ObservedNodeState, has_succeeded: bool) -> Vec<StepRequest> {
        // The crashes of a previous configuration are no reason to back off any longer.
        if has_succeeded { vec![StepRequest::RetryServer(ChildProcessName::Ingress)] } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: ObservedChildProcess = ObservedChildProcess::RUNNING;
    const EXITED: ObservedChildProcess = ObservedChildProcess::EXITED;

    fn is_pending(decision: &ReconcileDecision<()>) -> bool {
        matches!(decision, ReconcileDecision::Pending(..))
    }

    #[test]
    fn unneeded_server_for_external_clients_is_stopped_even_if_a_previous_agent_started_it() {
        assert!(!is_pending(&decide_stop(ObservedChildProcess::default(), false, "")));
        assert!(is_pending(&decide_stop(RUNNING, false, "")));
        assert!(is_pending(&decide_stop(RUNNING, true, "")), "the server has not exited yet");
        assert!(!is_pending(&decide_stop(EXITED, true, "")));
    }

    #[test]
    fn server_for_external_clients_needs_no_action_once_running_with_its_config_loaded() {
        assert!(is_pending(&decide_run(RUNNING, false, 1)));
        assert!(is_pending(&decide_run(EXITED, true, 1)), "a stopped server must be started again");
        assert!(matches!(decide_run(RUNNING, true, 1), ReconcileDecision::InSync(_)));
    }
}
