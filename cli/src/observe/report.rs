//! The JSON reports of the commands, and the pure functions that build them from probe results. The formats are a
//! public contract, and `morpheus config schema` generates their schemas from these types.

use forest_core::health::{
    ForestHeadline, HealthReport, HealthStatus, NodeObservation, forest_headline, forest_status,
    nimsforest_status,
};
use forest_core::streams::StreamHealthReport;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use crate::machines::discovery::{NodeWithoutAddress, OrphanedResource};
use crate::observe::operations::UnfinishedOperation;
use crate::observe::share::ShareAudit;
use crate::record::node_number;
use crate::transport::probe::{NodeProbeResult, client_urls};

/// The output of `status`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct StatusReport {
    pub forest_id: String,
    /// The forest's overall health: `pass` if all nodes pass and no stream or store has a problem, `fail` without a
    /// working majority, otherwise `warn`.
    pub status: HealthStatus,
    /// Whether this is a local forest that was stopped, as by `morpheus node stop` or a reboot. It is false after a
    /// crash.
    pub stopped: bool,
    /// The provider of the forest's machines.
    pub provider: String,
    /// The client URLs of the engines that are reachable from this machine.
    #[schemars(inner(pattern("^nats://")))]
    pub client_urls: Vec<String>,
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
    pub ip: String,
    /// Whether the node's agent responds.
    pub reachable: bool,
    /// The body of the agent's `/health` response, or `null` if the node is unreachable.
    // The body is passed on unparsed, so that it keeps any keys that a newer agent adds.
    #[schemars(with = "Option<HealthReport>")]
    pub health: Option<Value>,
    pub error: Option<String>,
    #[serde(skip)]
    status: Option<HealthStatus>,
}

/// Returns the status of each agent in the form that [`forest_status`] takes. An unreachable agent is `None`.
pub fn agent_statuses(probes: &[NodeProbeResult]) -> Vec<Option<HealthStatus>> {
    probes.iter().map(|probe| probe.health.as_ref().ok().map(|health| health.report.status)).collect()
}

/// Summarizes a forest in one line, from the probes of its nodes and the nodes that could not be probed.
pub fn headline<'a>(
    probes: impl IntoIterator<Item = &'a NodeProbeResult>,
    absent: &'a [NodeWithoutAddress],
) -> ForestHeadline {
    let probed = probes.into_iter().map(|probe| (probe.target.node.as_str(), probe.observation()));
    let absent = absent.iter().map(|node| (node.node_id.as_str(), NodeObservation::Silent));
    forest_headline(&probed.chain(absent).collect::<Vec<_>>())
}

/// Builds the `status` report from probe results.
pub fn status_report(
    forest: &str,
    provider: &str,
    probes: &[NodeProbeResult],
    orphans: Vec<OrphanedResource>,
) -> StatusReport {
    let node = |probe: &NodeProbeResult| StatusCommandNodeEntry {
        node_id: probe.target.node.to_string(),
        ip: probe.target.ip.to_string(),
        reachable: probe.health.is_ok(),
        health: probe.health.as_ref().ok().map(|health| health.body.clone()),
        error: probe.health.as_ref().err().map(ToString::to_string),
        status: probe.health.as_ref().ok().map(|health| health.report.status),
    };
    let reports = probes.iter().map(|probe| probe.observation().report());
    StatusReport {
        forest_id: forest.to_owned(),
        status: forest_status(&agent_statuses(probes)).max(nimsforest_status(reports)),
        stopped: false,
        provider: provider.to_owned(),
        client_urls: client_urls(probes),
        nodes: probes.iter().map(node).collect(),
        orphans,
        share: ShareAudit::default(),
        operations: Vec::new(),
        stream_health: None,
    }
}

impl StatusReport {
    /// Adds the nodes without a known address to the `status` report as unreachable, and recomputes the overall status.
    pub fn with_absent(mut self, absent: Vec<NodeWithoutAddress>) -> Self {
        self.nodes.extend(absent.into_iter().map(|node| StatusCommandNodeEntry {
            node_id: node.node_id,
            ip: String::new(),
            reachable: false,
            health: None,
            status: None,
            error: Some(node.error),
        }));
        self.nodes.sort_by_key(|node| node_number(&node.node_id).unwrap_or(u64::MAX));
        let statuses: Vec<_> = self.nodes.iter().map(|node| node.status).collect();
        self.status = self.status.max(forest_status(&statuses));
        self
    }

    /// Adds the unfinished operations to the finished `status` report, which may worsen the overall status.
    pub fn with_operations(mut self, operations: Vec<UnfinishedOperation>) -> Self {
        if operations.iter().any(|operation| !operation.running) {
            self.status = self.status.max(HealthStatus::Warn);
        }
        self.operations = operations;
        self
    }

    /// Adds the audit of the share to the finished `status` report, which may worsen the overall status.
    pub fn with_share(mut self, share: ShareAudit) -> Self {
        self.status = share.findings.iter().map(|finding| finding.status).fold(self.status, Ord::max);
        self.operations
            .iter_mut()
            .for_each(|operation| share.withhold_destructive_advice(&mut operation.next));
        Self { share, ..self }
    }

    /// Adds the health of the streams to the finished `status` report, which may worsen the overall status.
    pub fn with_stream_health(mut self, health: Option<StreamHealthReport>) -> Self {
        self.status =
            self.status.max(health.as_ref().map_or(HealthStatus::Pass, StreamHealthReport::forest_status));
        self.stream_health = health;
        self
    }
}
