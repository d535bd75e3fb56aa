//! The JSON output of `status`.

use std::net::IpAddr;

use forest_basics::reason::HealthStatus;
use forest_core::diagnosis::{Diagnosis, ForestState, NodeState, Problem, describe_operation};
use forest_core::health::HealthReport;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::StreamHealthReport;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use crate::clients::https_urls::HttpsUrls;
use crate::machines::discovery::OrphanedResource;
use crate::observe::share::ShareAudit;
use crate::transport::probe::{NodeProbeResult, client_urls};

/// The output of `status`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct StatusReport {
    pub forest_id: String,
    /// The forest's overall health: `pass` without findings, `fail` without a quorum or any report, otherwise `warn`.
    pub status: HealthStatus,
    /// The problems, the most urgent first.
    pub findings: Vec<Problem>,
    /// Whether this is a local forest that was stopped, as by `morpheus node stop` or a reboot. It is false after a
    /// crash.
    pub stopped: bool,
    /// The provider of the forest's machines.
    pub provider: String,
    /// The client URLs of the engines that are reachable from this machine.
    #[schemars(inner(pattern("^nats://")))]
    pub client_urls: Vec<String>,
    pub https_urls: HttpsUrls,
    /// The addresses of the forest's load balancer. Omitted if it has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub load_balancer: Vec<IpAddr>,
    pub nodes: Vec<StatusCommandNodeEntry>,
    /// Leftover servers or directories that belong to no node.
    pub orphans: Vec<OrphanedResource>,
    /// The state of the forest's files on the share. A finding makes the status at least `warn`.
    pub share: ShareAudit,
    /// The commands that have not finished. One that is not running makes the status at least `warn`.
    pub operations: Vec<UnfinishedOperation>,
    /// The problems of the streams, consumers and stores. Omitted if no node reports on them.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "StreamHealthReport")]
    pub stream_health: Option<StreamHealthReport>,
}

#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct StatusCommandNodeEntry {
    pub node_id: String,
    /// The ssh destination of the node's machine, without the user. Omitted unless the provider is `ssh`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub host: Option<String>,
    pub ip: String,
    /// Whether the node's agent responds.
    pub reachable: bool,
    /// The body of the agent's `/health` response, or `null` if the node is unreachable.
    // The body is passed on unparsed, so that it keeps any keys that a newer agent adds.
    #[schemars(with = "Option<HealthReport>")]
    pub health: Option<Value>,
    pub error: Option<String>,
}

/// A command that has begun to change the forest, and has not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct UnfinishedOperation {
    /// The name of the command, such as `upgrade`.
    pub command: String,
    /// Whether a command holds the forest's lock. Otherwise the operation was interrupted, which is a problem.
    pub running: bool,
    /// Who started the command, when, and how far it got, for people.
    pub message: String,
}

impl StatusReport {
    /// Returns the report of a running forest without leftovers. `state` was made from `probes`.
    pub(crate) fn new(state: &ForestState<'_>, diagnosis: &Diagnosis, probes: &[NodeProbeResult]) -> Self {
        let entry = |node: &NodeState<'_>| {
            let probe = probes.iter().find(|probe| probe.target.node.as_str() == node.name);
            StatusCommandNodeEntry {
                node_id: node.name.to_owned(),
                host: state.hosts.get(node.name).map(str::to_owned),
                ip: probe.map(|probe| probe.target.ip.to_string()).unwrap_or_default(),
                reachable: node.observation.report().is_some(),
                health: probe.and_then(|probe| probe.health.as_ref().ok()).map(|health| health.body.clone()),
                error: node.error.clone(),
            }
        };

        let running = state.is_command_running;
        let operations =
            state.document.into_iter().flat_map(ForestDocument::unfinished_operations).map(|record| {
                UnfinishedOperation {
                    command: record.command.clone(),
                    running,
                    message: describe_operation(record, running),
                }
            });

        Self {
            forest_id: state.forest.to_owned(),
            status: diagnosis.status,
            findings: diagnosis.problems.clone(),
            stopped: false,
            provider: state.provider.map_or("unknown", |provider| provider.as_str()).to_owned(),
            client_urls: client_urls(probes),
            https_urls: state
                .document
                .map(|document| HttpsUrls::of(&document.spec, probes))
                .unwrap_or_default(),
            load_balancer: state.document.map(ForestDocument::balanced_addresses).unwrap_or_default(),
            nodes: state.nodes.iter().map(entry).collect(),
            orphans: Vec::new(),
            share: ShareAudit::default(),
            operations: operations.collect(),
            stream_health: state.streams.cloned(),
        }
    }
}
