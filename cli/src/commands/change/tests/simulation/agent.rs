//! The agents: how they follow the share, what they report, and what their requests do.

use std::sync::{Arc, LazyLock};

use forest_basics::binary::{EngineKind, Sha256};
use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{
    AcmeReport, GateState, HealthCheckName, HealthReport, IngressServerReport, JetStreamUsageReport,
    LocalUsersReport, NimsforestRole, NimsforestStartResult, PeerConnectivityReport, PrivatePortReport,
    RunningBinaries,
};
use forest_core::keys::NodeKey;
use forest_core::output::SelfReportOutput;
use forest_core::registry::{register, remove_node};
use forest_core::rpc::AnyAgentRequest;
use forest_core::signed_document::{
    DocumentRejection, MemberState, OperatorPins, SignedForestDocument, StatementKey,
};
use forest_core::spec::server_config::{ServerConfigProgress, ServerConfigState};
use forest_core::streams::restore::{RestorePlan, RestoreReport};
use forest_core::streams::verification::VerificationReport;
use forest_core::streams::{BalancePlan, InventoryCompleteness, StreamInventory};
use forest_core::testing::unique_registration;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{FOREST, OPERATOR, SimulatedForest};
use crate::error::CliError;
use crate::observe::readiness::tests::passing_report;
use crate::plan::tests::model::{Power, node};
use crate::record::node_number;
use crate::transport::probe::samples::acme_report;

/// A node whose engine has this content fails its gate.
pub(crate) const HARMFUL_ENGINE: &str = "harmful";
/// A node whose server has this option fails its gate.
const HARMFUL_OPTION: &str = "prof_port";
/// A script that does not load.
pub(crate) const HARMFUL_FILE: &str = "broken.lua";

/// Returns the key of the machine of `id`. It is the same in all runs, so that their results can be compared.
pub(super) fn key_of(id: &NodeId) -> &'static NodeKey {
    static KEYS: LazyLock<[NodeKey; 10]> = LazyLock::new(|| [(); 10].map(|()| NodeKey::generate().unwrap()));
    &KEYS[usize::try_from(node_number(id.as_str()).unwrap()).unwrap()]
}

impl SimulatedForest {
    /// Has `id` verify and store `file`, by the rule of a real agent.
    fn accept(&mut self, id: &NodeId, file: &SignedForestDocument) -> Result<(), DocumentRejection> {
        let pins = OperatorPins { keys: vec![OPERATOR.public_key().clone()], ..OperatorPins::default() };
        let verified = file.verify(&FOREST, &pins, self.documents.get(id).map(Arc::as_ref))?;
        let unsealed =
            self.share.document.iter().chain(self.documents.values()).find(|known| known.file() == file);
        let document = unsealed.cloned().unwrap_or_else(|| Arc::new(verified.unseal(&*OPERATOR)));
        self.documents.insert(id.clone(), document);
        Ok(())
    }

    /// Runs a reconcile pass on `id`, which reads the share's document and registers the node.
    pub(super) fn reconcile(&mut self, id: &NodeId) {
        if let Some(offered) = self.share.document.clone()
            && !self.cut_off.contains(id)
            && self.documents.get(id) != Some(&offered)
        {
            _ = self.accept(id, offered.file());
        }
        let document = self.documents[id].content();
        if self.nodes[id].is_registered || self.departed.contains(id) || document.key_of(id).is_none() {
            return;
        }
        let now = Timestamp::now();
        self.share.update_registry(|registry| {
            let next =
                register(registry, &unique_registration(&FOREST, id.as_str(), now)).unwrap().registry?;
            Some(next.with_signed_entry(registry, document, id, key_of(id), now))
        });
        self.node_mut(id).is_registered = true;
    }

    /// Starts the engine of `id` with the configuration and the files of its document.
    pub(super) fn start_engine(&mut self, id: &NodeId) {
        let document = Arc::clone(&self.documents[id]);
        self.node_mut(id).config = document.content().server_config_of(id);
        if *id == node(1) {
            self.loaded_files = document.content().engine_files.clone();
        }
    }

    /// Returns the members of the meta group.
    fn peers(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|(_, node)| node.is_registered).map(|(id, _)| id)
    }

    /// The first node leads, so that the order of the names is the wrong one for a rolling change.
    fn leader(&self) -> Option<NodeId> {
        let running = self.nodes_with(Power::Running);
        // The witness of a forest of two is on the node that runs.
        let peers = self.peers().count();
        let has_quorum = running.len() * 2 > peers || peers == 2;
        running.into_iter().min_by_key(|id| self.nodes[id].gate.is_some()).filter(|_| has_quorum)
    }

    pub(super) fn report(&self, id: &NodeId) -> HealthReport {
        static PASSING: LazyLock<HealthReport> = LazyLock::new(|| passing_report("ready"));
        let state = &self.nodes[id];
        let document = self.documents[id].content();
        let engine = document.spec.engine.kind.unwrap_or(EngineKind::NatsServer);
        let role = match engine {
            EngineKind::NatsServer => NimsforestRole::None,
            EngineKind::Nimsforest if *id == node(1) => NimsforestRole::Active,
            EngineKind::Nimsforest => NimsforestRole::Standby,
        };
        let is_current = state.config == document.server_config_of(id)
            && (role != NimsforestRole::Active || self.loaded_files == document.engine_files);
        let clients = document.served_clients();
        let mut report = HealthReport {
            node_id: id.clone(),
            leader: self.leader().map(|leader| leader.to_string()),
            witness: self.peers().count() <= 2 && self.leader().as_ref() == Some(id),
            binaries: RunningBinaries {
                standby: None,
                agent: Some(state.agent_digest.clone()),
                engine: Some(state.engine_digest.clone()),
            },
            signed_document: Some(document.version()),
            stored_document: self
                .claimed_documents
                .get(id)
                .cloned()
                .or_else(|| Some(self.documents[id].summary())),
            applied_document: Some(document.version()),
            server_config: Some(ServerConfigProgress {
                counter: document.counter,
                state: if is_current { ServerConfigState::Applied } else { ServerConfigState::RestartNeeded },
            }),
            gate: state.gate,
            role,
            nimsforest_start: Some(NimsforestStartResult {
                error: self.loaded_files.get(HARMFUL_FILE).map(|_| "syntax error".to_owned()),
            }),
            ingress: (!clients.users.is_empty())
                .then(|| IngressServerReport { port: 4443, users_digest: clients.digest() }),
            local_users: document.spec.clients.local_user_limit().map(|listed| LocalUsersReport {
                listed: listed.clone(),
                without_access: Vec::new(),
                logins: Vec::new(),
            }),
            private_port: (clients.private_port_digest())
                .map(|settings_digest| PrivatePortReport { settings_digest, addresses: Vec::new() }),
            tls_ports_digest: document.tls_ports_digest(),
            acme: document.acme_settings_digest().map(|settings_digest| AcmeReport {
                settings_digest,
                ..self.acme.clone().unwrap_or_else(|| acme_report(&[]))
            }),
            jetstream: Some(JetStreamUsageReport::default()),
            ..PASSING.clone()
        };
        engine.as_str().clone_into(&mut report.engine.kind);
        report.engine.version = Some("2.15.1".to_owned());
        let peers: Vec<_> =
            self.peers().filter(|peer| *peer != id).map(|peer| self.connectivity(peer)).collect();
        if peers.iter().any(|peer| !peer.route) {
            report.checks[HealthCheckName::PeersReachable].status = HealthStatus::Warn;
        }
        report.checks[HealthCheckName::PeersReachable].peers = Some(peers);
        if self.departed.contains(id) {
            report.checks[HealthCheckName::EngineProcess].status = HealthStatus::Fail;
            report.checks[HealthCheckName::EngineProcess].reason = Some(Reason::Removed.into());
        }
        report.status = report.checks.overall_status();
        report
    }

    fn connectivity(&self, peer: &NodeId) -> PeerConnectivityReport {
        let is_running = self.nodes[peer].power == Power::Running;
        PeerConnectivityReport {
            node_id: peer.to_string(),
            address: None,
            tcp: is_running,
            route: is_running,
            silent: self.nodes[peer].power == Power::Dead,
            rtt_ms: None,
            unreachable_seconds: None,
            max_packet_bytes: None,
            error: None,
        }
    }

    /// Returns the result of a `request` to `id` that changes nothing, or `None` for any other request.
    pub(super) fn answer(&self, id: &NodeId, request: &AnyAgentRequest) -> Option<Value> {
        Some(match request {
            AnyAgentRequest::ShowKey(_) => json!(key_of(id).public_key()),
            AnyAgentRequest::ExportDocument(_) => {
                json!(self.documents.get(id).map(|document| document.file()))
            }
            AnyAgentRequest::ListStreams(_) => {
                json!(StreamInventory { completeness: InventoryCompleteness::Complete, ..<_>::default() })
            }
            AnyAgentRequest::ListClients(_) => json!({"total": 0, "clients": []}),
            AnyAgentRequest::CheckOptions(_) => {
                json!({"overridden": [], "max_file_bytes": 0, "max_memory_bytes": 0})
            }
            AnyAgentRequest::Upgrade(upgrade) if upgrade.dry_run => Value::Null,
            AnyAgentRequest::PlanRestore(_) => json!(RestorePlan::default()),
            AnyAgentRequest::SelfReport(_) => json!(SelfReportOutput {
                applied_document: Some(self.documents[id].content().version()),
                voters: self.peers().map(ToString::to_string).collect(),
                foreign_routes: Some(Vec::new()),
                ..SelfReportOutput::default()
            }),
            _ => return None,
        })
    }

    /// Performs a `request` to `id` that has an effect.
    pub(super) fn perform(&mut self, id: &NodeId, request: &AnyAgentRequest) -> Result<Value, CliError> {
        match request {
            AnyAgentRequest::DeliverDocument(delivery) => {
                self.accept(id, &delivery.0)
                    .map_err(|cause| CliError::new(cause.reason(), cause.to_string()))?;
                return Ok(json!(self.documents[id].content().version()));
            }
            AnyAgentRequest::OpenGate(_) => _ = self.node_mut(id).gate.get_or_insert(GateState::Open),
            AnyAgentRequest::CheckGate(_) => self.check_gate(id)?,
            AnyAgentRequest::Restart(restart) => {
                self.assert_may_stop(id, restart.0.is_rollback);
                // Any other restart shows in what the node runs.
                if self
                    .report(id)
                    .server_config
                    .is_some_and(|loaded| loaded.state == ServerConfigState::Applied)
                {
                    self.completed_work.insert(format!("restart of {id}"));
                }
                self.start_engine(id);
                return Ok(json!(self.report(id)));
            }
            AnyAgentRequest::Upgrade(upgrade) => {
                if let Some(agent) = &upgrade.agent {
                    self.node_mut(id).agent_digest = agent.sha256.to_string();
                }
                if let Some(engine) = &upgrade.engine {
                    self.assert_may_stop(id, upgrade.restart.is_rollback);
                    self.node_mut(id).engine_digest = engine.sha256.to_string();
                }
            }
            AnyAgentRequest::Leave(_) => {
                let membership = &self.documents[id].content().membership;
                assert_eq!(membership.state_of(id), Some(MemberState::Leaving));
                let successor = membership.successor_of(id);
                assert!(
                    successor.is_none_or(|new| self.nodes[new].is_registered),
                    "{id} leaves before its successor joins"
                );
                self.remove_peer(id, id);
                return Ok(json!({
                    "forest_id": *FOREST, "node_id": id, "status": "left", "evacuated": true,
                    "moved": [], "scaled_down": [], "lost": [],
                }));
            }
            AnyAgentRequest::Forget(forget) => {
                if !forget.rescue && self.leader().is_none() {
                    return Err(CliError::new(Reason::QuorumLost, "the meta group has no leader"));
                }
                for peer in &forget.nodes {
                    assert!(
                        forget.compromised || !self.nodes_with(Power::Running).contains(peer),
                        "{peer} is alive"
                    );
                    self.remove_peer(peer, id);
                }
            }
            AnyAgentRequest::Restore(_) if self.refuses_restores => {
                return Err(CliError::new(Reason::RestoreRefused, "failed to plan the restore"));
            }
            AnyAgentRequest::Pin(_) => {
                self.completed_work.insert(format!("pinning on {id}"));
                return Ok(json!({"node_id": id, "keys": [], "min_counter": 0}));
            }
            _ => {
                self.completed_work.insert(request.name().to_owned());
                return Ok(task_result(id, request));
            }
        }
        Ok(Value::Null)
    }

    fn assert_may_stop(&self, id: &NodeId, is_rollback: bool) {
        let at_gate: Vec<_> =
            self.nodes.iter().filter(|(_, node)| node.gate.is_some()).map(|(id, _)| id).collect();
        assert!(is_rollback || at_gate == [id], "{id} restarts while the gates of {at_gate:?} are open");
    }

    fn check_gate(&mut self, id: &NodeId) -> Result<(), CliError> {
        let node = self.node_mut(id);
        let is_harmed = node.engine_digest == Sha256::digest(HARMFUL_ENGINE).to_string()
            || node.config.options.0.contains_key(HARMFUL_OPTION);
        node.gate = is_harmed.then_some(GateState::Failed);
        if is_harmed { Err(CliError::new(Reason::GateFailed, "a replica is damaged")) } else { Ok(()) }
    }

    /// Takes `id` out of the meta group, and has `signer` write its tombstone.
    fn remove_peer(&mut self, id: &NodeId, signer: &NodeId) {
        let document = self.documents[signer].content();
        let key = StatementKey::Node(key_of(signer));
        self.share.update_registry(|registry| remove_node(registry, document, key, id, Timestamp::now()));
        self.departed.insert(id.clone());
        if let Some(node) = self.nodes.get_mut(id) {
            node.is_registered = false;
        }
    }
}

/// Returns the result of a `request` whose effect is not simulated.
fn task_result(id: &NodeId, request: &AnyAgentRequest) -> Value {
    match request {
        AnyAgentRequest::Promote(_) => json!({"node_id": id, "error": null}),
        AnyAgentRequest::Rebalance(_) => json!(BalancePlan::default()),
        AnyAgentRequest::VerifyStreams(_) => json!(VerificationReport::default()),
        AnyAgentRequest::Restore(_) => json!(RestoreReport::default()),
        AnyAgentRequest::CloseSequenceGap(_) => Value::Null,
        _ => panic!("{} is not simulated", request.name()),
    }
}
