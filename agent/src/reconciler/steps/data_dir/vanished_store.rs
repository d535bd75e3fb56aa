//! Decides whether an engine must stop because its store has vanished or been replaced while it ran.
//!
//! Such a server keeps serving from its open files. It votes and acknowledges messages that it will not have after its
//! next start. Once it is stopped, the advice for a missing store applies.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::nats::meta_voters::MetaVoters;
use forest_core::registry::RegisteredNode;
use futures::future::join_all;

use crate::agent_client::{AgentEndpoint, fetch_health};
use crate::membership::store_identity::RUNNING_WITHOUT_STORE_REMEDY;
use crate::node::{ObservedClusterMember, VanishedStore};

/// The reasons of a check that has read the store's directory and not found this node's store. A read error has another.
const REASONS: [Reason; 2] = [Reason::StoreMissing, Reason::StoreMismatch];
/// Minimum time between the first result and the one that confirms it. A node that has lost its store at the same moment
/// has reported that by then.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);

/// Returns what follows for the running engine of `node` from a check of its store that has failed with `fault`. `previous`
/// is the result for the check before it.
pub(super) async fn assess(
    node: &str,
    fault: &Fault,
    previous: Option<VanishedStore>,
    observed: &ObservedClusterMember,
) -> Option<VanishedStore> {
    if !REASONS.contains(&fault.reason) || observed.engine.pid().is_none() {
        return None;
    }

    let since = previous.map_or_else(Instant::now, |previous| previous.since);
    let must_stop = since.elapsed() >= CONFIRMATION_DELAY && others_keep_quorum(node, observed).await;
    Some(VanishedStore { since, must_stop })
}

/// Adds to `fault` why the engine keeps running without its store, and replaces the advice that needs it to stop.
pub(super) fn explain_running_engine(fault: Fault, store: VanishedStore) -> Fault {
    if store.must_stop || store.since.elapsed() < CONFIRMATION_DELAY {
        return fault;
    }
    let message = format!(
        "{}; its server keeps running, because the others would have no quorum without it",
        fault.message
    );
    Fault { message, ..fault }.with_remedy(RUNNING_WITHOUT_STORE_REMEDY)
}

async fn others_keep_quorum(node: &str, observed: &ObservedClusterMember) -> bool {
    let Some(group) = &observed.cluster.view.meta_group else { return false };

    // The leader lists a server as current for some seconds after it has stopped.
    let mut stopping = find_stopping_peers(observed).await;
    stopping.insert(node.to_owned());
    MetaVoters::count(&group.members, |member| member.current && !stopping.contains(&member.name))
        .has_quorum()
}

/// Returns the peers whose servers are stopped, or may stop for the same reason. An agent that is down stops no server.
async fn find_stopping_peers(observed: &ObservedClusterMember) -> BTreeSet<String> {
    let Some(accepted) = &observed.share.document else { return BTreeSet::new() };
    let fetch = async |peer: &RegisteredNode| {
        fetch_health(AgentEndpoint::of_peer(peer, accepted.content())?).await.ok()
    };
    let reports = join_all(observed.share.peers().peers.iter().map(fetch)).await;

    let is_stopping = |report: &HealthReport| {
        let check = &report.checks[HealthCheckName::EngineProcess];
        report.engine.pid.is_none() || REASONS.into_iter().any(|reason| check.has_reason(reason))
    };
    reports.into_iter().flatten().filter(is_stopping).map(|report| report.node_id.to_string()).collect()
}
