//! Points to agent.yaml where it overrides the limit that a remedy would otherwise advise raising.

use forest_basics::reason::Reason;

use super::{ForestState, Remedy};
use crate::streams::counts::{INGRESS_MAX_CONNECTIONS, MAX_CONNECTIONS};
use crate::streams::{StreamProblem, format_name_list};

/// How to make an agent read its agent.yaml again.
pub(super) const RELOAD_AGENT: &str =
    "reload the agent (under systemd, `sudo systemctl reload forest-agent`)";

/// Returns the remedy for `problem` if some of its nodes set the limit that they have reached themselves.
pub(super) fn remedy(state: &ForestState<'_>, problem: &StreamProblem) -> Option<Remedy> {
    let (key, condition) = match (problem.reason.known()?, problem.facts.limit.as_deref()?) {
        (Reason::StoreFull | Reason::StoreNearlyFull, limit) => {
            (format!("jetstream.{limit}"), "if the machine has room, ")
        }
        (Reason::LimitReached, MAX_CONNECTIONS | INGRESS_MAX_CONNECTIONS) => {
            (format!("server.{MAX_CONNECTIONS}"), "")
        }
        _ => return None,
    };

    let overriding = state.reports().filter(|report| report.overridden_limits.contains(&key));
    let mut nodes: Vec<_> = overriding.map(|report| report.node_id.to_string()).collect();
    nodes.retain(|node| problem.nodes.contains(node));
    if nodes.is_empty() {
        return None;
    }

    let nodes = format_name_list(&nodes);
    Some(state.instruct(&format!(
        "{condition}raise {key} in agent.yaml on {nodes}, which overrides the spec, and {RELOAD_AGENT}"
    )))
}
