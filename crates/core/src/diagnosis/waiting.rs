//! Withdraws the advice to wait if nothing is under way that will end the problem.

use forest_basics::reason::Reason;

use super::{ForestState, Problem};

/// Age in seconds from which an agent is no longer expected to end a problem by itself. It is twice the longest regular
/// wait, which is that of a node that joins again after a peer-remove.
const MAX_WAIT_SECONDS: u64 = 600;

/// The problems that an agent ends within minutes, however much data the forest has.
const SHORT_LIVED: [Reason; 12] = [
    Reason::Starting,
    Reason::ShareDead,
    Reason::RegistryRolledBack,
    Reason::EntryMissing,
    Reason::EntryDrifted,
    Reason::FirewallDrifted,
    Reason::EngineStarting,
    Reason::EngineIgnoresTerm,
    Reason::EngineReloadUnconfirmed,
    Reason::JetstreamApiUnreachable,
    Reason::NotMember,
    Reason::NimsforestNotReady,
];

/// The problems that an agent can end only with the help of a meta leader.
const ENDED_BY_META_LEADER: [Reason; 4] =
    [Reason::NotMember, Reason::Leaving, Reason::StreamOnWitness, Reason::StreamUnderReplicated];

/// Replaces the remedy of `problem` if that is to wait for something that has stalled.
pub(super) fn adjust(state: &ForestState<'_>, problem: &mut Problem) {
    let Some(reason) = problem.reason.known() else { return };
    if problem.remedy.command.is_some() {
        return;
    }

    if ENDED_BY_META_LEADER.contains(&reason) && !state.has_quorum() {
        problem.remedy = state.instruct("restore the quorum first");
        return;
    }
    if problem.age_seconds(state.now).is_none_or(|age| age < MAX_WAIT_SECONDS) {
        return;
    }

    // A node that gives a remedy of its own knows the cause.
    if SHORT_LIVED.contains(&reason)
        && problem.remedy == state.usual_remedy(reason)
        && let Some(node) = problem.nodes.first()
    {
        problem.remedy = state.read_logs(node);
    } else if reason == Reason::StreamUnderReplicated {
        // A large stream can take longer than that to copy.
        problem.remedy = state.instruct(
            "run `morpheus events FOREST` to see whether a replica is being added, or what prevents it",
        );
    }
}
