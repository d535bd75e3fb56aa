//! Says what the nodes that are down mean for the streams and their applications.

use forest_basics::reason::HealthStatus;
use forest_basics::sanitize;
use forest_basics::time::rfc3339;

use super::{ForestState, NodeObservation, NodeState};
use crate::streams::{InventoryCompleteness, StreamHealthReport, StreamProblem, format_count};

pub(super) const ALL_STREAMS_AVAILABLE: &str = "all streams available";

/// An inventory that missed fewer nodes than are down was gathered before the latest failure.
pub(super) fn reflects_outages(state: &ForestState<'_>, health: &StreamHealthReport) -> bool {
    let down = state.down_members().count() as u64;
    health.completeness != InventoryCompleteness::Unknown && health.unread_nodes >= down
}

/// Returns whether the inventory was taken before some of the working servers had joined. It then cannot show that
/// streams lack replicas on them.
pub(super) fn predates_growth(state: &ForestState<'_>, health: &StreamHealthReport) -> bool {
    let is_working = |node: &&NodeState<'_>| {
        node.observation.report().is_some() && !state.is_down(node) && !state.is_in_transition(node.name)
    };
    let working = state.nodes.iter().filter(is_working).count() as u64;
    health.read_nodes.is_some_and(|read| read < working)
}

/// The streams are called available only if an inventory that reflects the outages shows that.
pub(super) fn summarize_streams(state: &ForestState<'_>) -> String {
    let Some(health) = state.streams.filter(|health| reflects_outages(state, health)) else {
        return "stream availability unknown".to_owned();
    };
    if let Some(failure) = health.problems.iter().find(|problem| problem.status == HealthStatus::Fail) {
        let mut failure = failure.clone();
        failure.withhold_names();
        return failure.describe();
    }
    // These counts have no grace period, so that a stream that has just failed is not called available.
    match (health.streams_offline, health.streams_without_leader) {
        (0, 0) => ALL_STREAMS_AVAILABLE.to_owned(),
        (0, electing) => format!("{} without a known leader", format_count(electing, "stream")),
        (offline, _) => format!("{} offline", format_count(offline, "stream")),
    }
}

/// Returns the streams and consumers that cannot work without the nodes that are down.
pub(super) fn unavailable_data<'a>(state: &ForestState<'a>) -> impl Iterator<Item = &'a StreamProblem> {
    state.streams.into_iter().flat_map(|health| &health.problems).filter(|problem| problem.is_unavailable())
}

/// Says what applications notice of the nodes that are down.
pub(super) fn describe_outage(state: &ForestState<'_>) -> String {
    if state.nodes.iter().all(|node| state.is_down(node)) {
        return "clients cannot connect".to_owned();
    }
    with_failing_requests(state, describe_streams(state))
}

/// Precedes `effect` with the share of requests that goes to a node which cannot answer, unless a load balancer avoids
/// such nodes. It names no host, because the status page is public.
pub(super) fn with_failing_requests(state: &ForestState<'_>, effect: String) -> String {
    let Some(document) = state.document else { return effect };
    let spec = &document.spec;
    let is_published =
        !spec.clients.hostnames.is_empty() && (spec.has_external_clients() || !spec.ports.is_empty());
    if !is_published || !document.balanced_addresses().is_empty() {
        return effect;
    }

    // The agent serves the TLS ports, so a server that runs without it does not help there.
    let fails = |node: &&&NodeState<'_>| {
        state.is_down(node) || spec.has_tls_ports() && matches!(node.observation, NodeObservation::ServerOnly)
    };
    let listed: Vec<_> = state.nodes.iter().filter(|node| !state.is_in_transition(node.name)).collect();
    let failing = listed.iter().filter(fails).count();
    if failing == 0 {
        return effect;
    }

    let nodes = if failing == 1 { "the node" } else { "the nodes that are down" };
    let attempts = if spec.ports.is_empty() { "connection attempts" } else { "requests" };
    let mut text = format!("while DNS lists {nodes}, about {failing} in {} {attempts} fail", listed.len());
    let certificates = state.reports().filter_map(|report| report.acme.as_ref()?.certificate.as_ref());
    if let Some(expiry) = certificates.map(|certificate| certificate.not_after).min() {
        text.push_str(&format!(
            ", and so can the renewal of the other nodes' certificates, which expire from {}",
            rfc3339(expiry)
        ));
    }
    format!("{text}; {effect}")
}

fn describe_streams(state: &ForestState<'_>) -> String {
    let unavailable: Vec<_> = unavailable_data(state).map(StreamProblem::describe).collect();
    if !state.has_quorum() {
        "streams that need the missing nodes accept no messages, and none can be created or changed"
            .to_owned()
    } else if !unavailable.is_empty() {
        sanitize::line(&unavailable.join("; ")).replace('`', "'")
    } else if summarize_streams(state) == ALL_STREAMS_AVAILABLE {
        "all streams work, but another failure could stop them".to_owned()
    } else {
        "streams that have too few replicas on the other nodes are unavailable".to_owned()
    }
}
