//! Finds the nodes whose network drops large packets, from what each agent has measured towards its peers.

use forest_basics::reason::Reason;

use super::problem::add_names;
use super::{ForestState, Problem, ProblemSubject};

const EFFECT: &str = "connections open and then stall, so messages do not pass between the nodes";
/// Linux turns IPv6 off on an interface with a lower MTU.
const MIN_INTERFACE_MTU: u16 = 1280;

/// Returns one problem for all paths that drop large packets.
pub(super) fn find(state: &ForestState<'_>) -> Option<Problem> {
    let mut paths = Vec::new();
    let mut mtu = u16::MAX;
    for report in state.reports() {
        for peer in report.peers() {
            let Some(bytes) = peer.max_packet_bytes else { continue };
            paths.push([report.node_id.to_string(), peer.node_id.clone()]);
            mtu = mtu.min(bytes);
        }
    }

    // A node that is on all of these paths has the faulty link. Without one, any of their ends may.
    let mut nodes = paths.first()?.to_vec();
    nodes.retain(|node| paths.iter().all(|ends| ends.contains(node)));
    if nodes.is_empty() {
        for ends in &paths {
            add_names(&mut nodes, ends);
        }
    }
    nodes.sort();

    let (network, place) = match nodes.len() {
        1 => ("the node's network", "on that node"),
        _ => ("the network between these nodes", "on each of these nodes"),
    };
    let message = format!("{network} drops packets of more than {mtu} bytes, although the MTU is set higher");
    let next = if mtu < MIN_INTERFACE_MTU {
        format!("repair the network, so that it carries packets of at least {MIN_INTERFACE_MTU} bytes")
    } else {
        format!(
            "{place}, run `sudo ip link set dev INTERFACE mtu {mtu}`, where INTERFACE has the node's address, and put that \
             MTU into the machine's network configuration; or repair the network"
        )
    };
    let problem =
        Problem::new(ProblemSubject::NodeCheck, Reason::PathMtu, &message, EFFECT, state.instruct(&next));
    Some(Problem { nodes, ..problem.failing() })
}
