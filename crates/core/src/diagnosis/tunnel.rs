//! Finds out why the tunnel for NimsForest's routes does not work, or is not in use yet.

use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;

use super::problem::add_names;
use super::{ForestState, Problem, ProblemSubject, RemedyAction};
use crate::health::{AdmissionPolicy, HealthCheckName, HealthReport, TunnelReport, TunnelState};

const BROKEN_EFFECT: &str =
    "the routes of these nodes are down, so messages do not pass between them and their peers";
const UNUSED_EFFECT: &str = "messages cross the network between the nodes in plain text";

/// A node that has peers, and should reach them through the tunnel.
#[derive(Clone, Copy)]
struct TunnelEnd<'a> {
    report: &'a HealthReport,
    tunnel: &'a TunnelReport,
}

impl<'a> TunnelEnd<'a> {
    fn of(report: &'a HealthReport) -> Option<Self> {
        let tunnel = report.tunnel.as_ref().filter(|_| !report.peers().is_empty())?;
        let is_wanted = match tunnel.state {
            TunnelState::Off => false,
            // A hand-made forest turns it on in agent.yaml.
            TunnelState::Preparing => report.admission == Some(AdmissionPolicy::Closed),
            TunnelState::Active => true,
        };
        is_wanted.then_some(Self { report, tunnel })
    }

    fn node(self) -> &'a str {
        self.report.node_id.as_str()
    }

    fn is_active(self) -> bool {
        self.tunnel.state == TunnelState::Active
    }

    /// Returns whether this node knows `other`, and has no sign that the tunnel to it works. A route is the newer sign.
    fn misses(self, other: Self) -> bool {
        let Some(peer) = self.report.peers().iter().find(|peer| peer.node_id == other.node()) else {
            return false;
        };
        let is_routed = self.is_active() && peer.route;
        self.tunnel.error.is_none() && !is_routed && !self.tunnel.is_connected_to(other.node())
    }
}

pub(super) fn find(state: &ForestState<'_>) -> Vec<Problem> {
    let ends: Vec<_> = state.reports().filter_map(TunnelEnd::of).collect();
    let is_preparing = ends.iter().any(|end| !end.is_active());
    // The upgrade that converts a forest reports the result itself.
    if is_preparing && state.is_command_running {
        return Vec::new();
    }

    let effect = if is_preparing { UNUSED_EFFECT } else { BROKEN_EFFECT };
    let mut problems: Vec<_> = ends.iter().filter_map(|end| setup_problem(state, *end, effect)).collect();
    problems.extend(handshake_problem(state, &ends, effect));

    if !is_preparing {
        for problem in &mut problems {
            problem.status = HealthStatus::Fail;
        }
    } else if problems.is_empty() {
        let reason = Reason::RoutesUnencrypted;
        let remedy = if ends.len() == state.reports().count() {
            state.run(RemedyAction::Repair { accept_data_loss: false })
        } else {
            state.usual_remedy(reason)
        };
        let message = "NimsForest's routes do not use the tunnel yet";
        problems.push(Problem::new(ProblemSubject::Forest, reason, message, effect, remedy));
    }
    problems
}

fn setup_problem(state: &ForestState<'_>, end: TunnelEnd<'_>, effect: &str) -> Option<Problem> {
    let error = end.tunnel.error.as_ref()?;
    // A node that starts no server for this reason reports that in a check.
    let engine = &end.report.checks[HealthCheckName::EngineProcess];
    if engine.status == HealthStatus::Fail && engine.reason.as_ref() == Some(&error.reason) {
        return None;
    }

    let next = error.next.as_deref().unwrap_or(Reason::TunnelUnavailable.remedy());
    let remedy = state.instruct(&sanitize::line(next));
    let problem =
        Problem::new(ProblemSubject::NodeCheck, error.reason.clone(), &error.message, effect, remedy);
    Some(Problem { nodes: vec![end.node().to_owned()], ..problem })
}

/// Returns one problem for all pairs of responding nodes without a handshake.
fn handshake_problem(state: &ForestState<'_>, ends: &[TunnelEnd<'_>], effect: &str) -> Option<Problem> {
    let mut pairs = Vec::new();
    for (index, first) in ends.iter().enumerate() {
        let missed =
            ends[index + 1..].iter().filter(|second| first.misses(**second) && second.misses(*first));
        pairs.extend(missed.map(|second| (*first, *second)));
    }

    let (first, second) = pairs.first()?;
    let mut message = format!("{} and {} have no WireGuard handshake", first.node(), second.node());
    if pairs.len() > 1 {
        message = format!("{message} ({} pairs in all)", pairs.len());
    }
    let next = format!("open UDP {} between these nodes, in every firewall on the way", first.tunnel.port);
    let remedy = state.instruct(&next);

    let mut problem =
        Problem::new(ProblemSubject::NodeCheck, Reason::TunnelNoHandshake, &message, effect, remedy);
    for (first, second) in &pairs {
        add_names(&mut problem.nodes, &[first.node().to_owned(), second.node().to_owned()]);
    }
    Some(problem)
}
