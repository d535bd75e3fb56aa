//! The provider of the simulated servers, and the way to each of them.

use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::registry::Registry;
use forest_core::rpc::{AnyAgentRequest, RpcMessage};
use forest_core::spec::server_config::ServerConfig;
use forest_core::spec::{AuthorizedKey, MachineProviderKind};
use tokio::process::Command;

use super::agent::key_of;
use super::device::Connection;
use super::load_balancer::SimulatedEntrance;
use super::{SimulatedNode, binaries};
use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, NodeWithoutAddress, OrphanedResource};
use crate::machines::services::{DnsRecords as _, LocalProcesses, ShareAccounts};
use crate::machines::shutdown::ForestShutdown;
use crate::machines::ssh_keys::{AuthorizedKeysFile, SshKeyStore as _};
use crate::machines::{
    MachineDrift, MachineOrder, MachineQuote, MachineTeardownOptions, Machines, NodeAwaitingReadiness,
    NodeMachine, NodeOutcome, NodeRevocation, OrderRequest,
};
use crate::plan::tests::model::Power;
use crate::record::ForestRecord;
use crate::record::artifacts::ShareArtifactRef;
use crate::share::registry_client::RegistryClient;
use crate::transport::hosts::ProviderReportedAddress;
use crate::transport::log_source::LogSource;
use crate::transport::logs::LogQuery;
use crate::transport::probe::NodeProbeAddress;
use crate::transport::rpc::RpcFileAccess;
use crate::transport::{NodeSession, StagingArea, Transport, TunnelUse};
use crate::ui::progress::ProgressReporter;

pub(super) struct SimulatedMachines {
    pub(super) connection: Connection,
    pub(super) share: RegistryClient,
    pub(super) entrance: Rc<SimulatedEntrance>,
}

fn probe_address(id: &NodeId) -> NodeProbeAddress {
    NodeProbeAddress::with_default_ports(id.clone(), Ipv4Addr::LOCALHOST.into())
}

#[async_trait(?Send)]
impl Machines for SimulatedMachines {
    fn new_record(&self, _: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError> {
        Ok(ForestRecord::new(forest, Some(MachineProviderKind::Hetzner)))
    }

    async fn list(&self, _: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let nodes = &self.connection.forest().nodes;
        let (present, absent): (Vec<_>, Vec<_>) =
            record.members.iter().partition(|id| nodes.contains_key(id));
        let without_address = |id: &NodeId| NodeWithoutAddress {
            node_id: id.to_string(),
            error: "it has no server".to_owned(),
        };
        let address = ProviderReportedAddress::from_provider(Ipv4Addr::LOCALHOST.into());
        NodeDiscoveryResult {
            targets: present.into_iter().map(probe_address).collect(),
            absent: absent.into_iter().map(without_address).collect(),
            hosts: Ok(nodes.keys().map(|id| (id.clone(), address)).collect()),
            machines: nodes
                .iter()
                .map(|(id, SimulatedNode { server_type, has_ipv4, .. })| {
                    (id.clone(), NodeMachine::Cloud { server_type: server_type.clone(), has_ipv4: *has_ipv4 })
                })
                .collect(),
            ..NodeDiscoveryResult::default()
        }
    }

    async fn inspect(
        &self,
        located: &LocatedForest<'_>,
        _: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError> {
        let forest = self.connection.forest();
        let members = || located.record.present_members().cloned();
        Ok(MachineDrift {
            stopped: members().filter(|id| forest.nodes_with(Power::Stopped).contains(id)).collect(),
            powered_off: forest.nodes_with(Power::Stopped),
            without_store: members().filter(|id| !forest.nodes.contains_key(id)).collect(),
            ..MachineDrift::default()
        })
    }

    async fn reconcile(&self, record: &ForestRecord, _: &[OrphanedResource]) -> Result<(), CliError> {
        self.entrance.publish(record, &[]).await.map(drop)
    }

    async fn order<'a>(&'a self, request: OrderRequest<'_>) -> Result<Box<dyn MachineOrder + 'a>, CliError> {
        let OrderRequest { record, nodes, .. } = request;
        let quote = MachineQuote {
            binaries: record.binaries.clone().unwrap_or_else(|| binaries("old", "old")),
            location: "memory".to_owned(),
            local_engine: None,
            installs: Vec::new(),
            cloud: None,
            notes: Vec::new(),
            routine_notes: Vec::new(),
        };
        let creates_servers = nodes.iter().any(|id| !self.connection.forest().nodes.contains_key(id));
        Ok(Box::new(SimulatedOrder { machines: self, quote, creates_servers, ssh_keys: Vec::new() }))
    }

    async fn access<'a>(
        &'a self,
        _: &ForestRecord,
        id: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError> {
        Ok(Box::new(SimulatedTransport { connection: self.connection.clone(), id: id.clone() }))
    }

    async fn destroy(&self, _: &ForestRecord, id: &NodeId) -> Result<(), CliError> {
        self.connection.apply(|forest| {
            forest.documents.remove(id);
            let node = forest.nodes.remove(id);
            assert!(node.is_none_or(|node| !node.is_registered), "{id} is destroyed while it is a peer");
        });
        Ok(())
    }

    async fn destroy_all(
        &self,
        _: &Registry,
        _: &ForestRecord,
        _: MachineTeardownOptions,
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        unreachable!("a teardown is not simulated")
    }

    async fn forget_forest(&self, _: &ForestRecord) -> Result<(), CliError> {
        unreachable!("a teardown is not simulated")
    }

    async fn find_artifact(&self, _: &ForestRecord, _: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(true)
    }
}

#[async_trait(?Send)]
impl NodeRevocation for SimulatedMachines {
    async fn end_share_access(&self, _: &ForestRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        Ok(None)
    }

    async fn discard_machine(&self, record: &ForestRecord, id: &NodeId) -> Result<(), CliError> {
        self.destroy(record, id).await
    }
}

#[async_trait(?Send)]
impl LocalProcesses for SimulatedMachines {
    fn detect_shutdown(&self, _: &ForestId) -> Option<ForestShutdown> {
        None
    }

    async fn stop_all(&self, record: &ForestRecord) -> Vec<NodeOutcome> {
        for id in &record.members {
            self.connection.apply(|forest| forest.node_mut(id).power = Power::Stopped);
        }
        Vec::new()
    }

    async fn set_env(
        &self,
        _: &ForestRecord,
        _: &[(String, Secret)],
        _: &mut ProgressReporter,
    ) -> Result<String, CliError> {
        self.connection.apply(|forest| forest.completed_work.insert("passing variables".to_owned()));
        Ok(String::new())
    }
}

#[async_trait(?Send)]
impl ShareAccounts for SimulatedMachines {
    async fn rotate(
        &self,
        _: &LocatedForest<'_>,
        id: &NodeId,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        self.connection.apply(|forest| forest.completed_work.insert(format!("new account for {id}")));
        Ok(())
    }
}

struct SimulatedOrder<'a> {
    machines: &'a SimulatedMachines,
    quote: MachineQuote,
    creates_servers: bool,
    ssh_keys: Vec<AuthorizedKey>,
}

#[async_trait(?Send)]
impl MachineOrder for SimulatedOrder<'_> {
    fn quote(&self) -> &MachineQuote {
        &self.quote
    }

    fn needs_ssh_keys(&self) -> bool {
        self.creates_servers
    }

    fn set_ssh_keys(&mut self, keys: Vec<AuthorizedKey>) {
        self.ssh_keys = keys;
    }

    async fn create(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let SimulatedMachines { connection, share, .. } = self.machines;
        connection.upload_keys(&self.ssh_keys).await?;
        let keys: Vec<_> = nodes.iter().map(|id| (id.clone(), key_of(id).public_key().clone())).collect();
        let document = share.documents().admit(&record.id, &keys)?;
        let binaries = record.binaries.as_ref().unwrap();
        let new_node = SimulatedNode {
            server_type: document.spec.hetzner.server_type.unwrap_or_else(|| "old".to_owned()),
            power: Power::Stopped,
            gate: None,
            authorized_keys: AuthorizedKeysFile::default().edited(&self.ssh_keys, &[]),
            has_ipv4: document.spec.hetzner.ipv4 == Some(true),
            is_registered: false,
            agent_digest: binaries.agent.sha256.to_string(),
            engine_digest: binaries.engine.sha256.to_string(),
            config: ServerConfig::default(),
        };
        for id in nodes {
            assert!(!connection.forest().departed.contains(id), "{id} has left, and cannot start");
            if !connection.forest().nodes.contains_key(id) {
                let count = connection.forest().nodes.len();
                if connection.forest().server_limit == Some(count) {
                    return Err(CliError::new(Reason::HetznerLimit, "server limit reached"));
                }
                assert!(connection.forest().created.insert(id.clone()), "{id} is created twice");
                connection.apply(|forest| forest.nodes.insert(id.clone(), new_node.clone()));
            }
            if connection.forest().nodes[id].power == Power::Stopped {
                connection.apply(|forest| {
                    forest.node_mut(id).power = Power::Running;
                    forest.reconcile(id);
                    forest.start_engine(id);
                });
            }
        }
        Ok(nodes.iter().map(|id| NodeAwaitingReadiness { target: probe_address(id), agent: None }).collect())
    }
}

struct SimulatedTransport {
    connection: Connection,
    id: NodeId,
}

#[async_trait(?Send)]
impl Transport for SimulatedTransport {
    async fn send(
        &self,
        _: &str,
        request: AnyAgentRequest,
        _: RpcFileAccess<'_>,
        _: &mut ProgressReporter,
    ) -> Result<Vec<u8>, CliError> {
        let Self { connection, id } = self;
        connection.log_in(id).await?;
        let answer = connection.forest().answer(id, &request);
        let result = answer.map_or_else(|| connection.apply(|forest| forest.perform(id, &request)), Ok)?;
        Ok(serde_json::to_vec(&RpcMessage::Result(result)).unwrap())
    }

    fn staging_area(&self) -> &dyn StagingArea {
        self
    }

    fn session_command(&self, _: NodeSession<'_>) -> Command {
        unreachable!("a simulated machine runs no programs")
    }

    fn tunnel_command(&self, _: &str, _: TunnelUse) -> Option<Command> {
        None
    }

    fn log_source(&self, _: &LogQuery) -> LogSource {
        unreachable!("a simulated machine has no logs")
    }
}

#[async_trait(?Send)]
impl StagingArea for SimulatedTransport {
    fn path_on_node(&self) -> String {
        "/staged".to_owned()
    }

    async fn has(&self, _: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(true)
    }

    async fn put(
        &self,
        _: &ShareArtifactRef,
        _: &Arc<Vec<u8>>,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        unreachable!("every binary is staged")
    }
}
