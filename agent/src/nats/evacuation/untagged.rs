//! Plans the evacuation of a stream when the servers have no placement tags, as in a NimsForest cluster. Pure.
//!
//! A stream with a single replica is scaled up, leadership moves to a new replica, and the stream is scaled down again.

use crate::nats::evacuation::{NextStreamEvacuationAction, StreamEvacuationContext, StreamStatus};

/// Minimum number of remaining nodes for a peer-remove to work. With fewer there is a witness, and the replica would
/// move to the witness and from there back to the leaving node.
const MIN_NODES_FOR_PEER_REMOVE: usize = 3;

/// Returns whether this stream's evacuation needs [`next_untagged_step`], which works without placement tags. Other
/// streams are evacuated in the usual way.
#[must_use]
pub fn needs_untagged_plan(stream: &StreamStatus, context: StreamEvacuationContext<'_>) -> bool {
    context.pinned || stream.replicas <= 1 || context.remaining_count < MIN_NODES_FOR_PEER_REMOVE
}

/// Returns the next step in evacuating `stream` from the leaving node.
#[must_use]
pub fn next_untagged_step(
    stream: &StreamStatus,
    context: StreamEvacuationContext<'_>,
) -> NextStreamEvacuationAction {
    let Some(leader) = &stream.leader else { return NextStreamEvacuationAction::Wait };
    let is_remaining = |node: &String| context.current_nodes.contains(node);
    if stream.is_reconfiguring {
        return NextStreamEvacuationAction::Wait;
    }
    if is_remaining(leader) {
        return match context.pinned {
            true => NextStreamEvacuationAction::RestoreConfig,
            false
                if stream.replicas > 1
                    && (stream.replicas > context.remaining_count
                        || stream.has_replica_on(context.leaving_node)) =>
            {
                NextStreamEvacuationAction::ScaleDown(1)
            }
            // The replica on the leaving node is already being removed.
            false if stream.has_replica_on(context.leaving_node) => NextStreamEvacuationAction::Wait,
            false => NextStreamEvacuationAction::Done,
        };
    }
    match stream.followers.iter().find(|(node, _)| is_remaining(node)) {
        Some((node, true)) => NextStreamEvacuationAction::TransferLeader(node.clone()),
        Some((_, false)) => NextStreamEvacuationAction::Wait,
        // Scale up again if necessary, because the first extra replica may have been placed on a witness.
        None => NextStreamEvacuationAction::ScaleUp(stream.replicas + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(leader: &str, others: &[(&str, bool)]) -> StreamStatus {
        let followers: Vec<_> = others.iter().map(|(name, current)| ((*name).to_owned(), *current)).collect();
        StreamStatus {
            name: "s".to_owned(),
            replicas: followers.len() + 1,
            leader: Some(leader.to_owned()),
            followers,
            ..StreamStatus::default()
        }
    }

    #[test]
    fn r1_stream_without_placement_tags_moves_by_scale_up_leader_transfer_and_scale_down() {
        let current = ["n2".to_owned()];
        let next = |stream: &StreamStatus, pinned| {
            let context = StreamEvacuationContext {
                leaving_node: "n1",
                remaining_count: 1,
                current_nodes: &current,
                pinned,
                last_refused: false,
                spread_index: 0,
            };
            next_untagged_step(stream, context)
        };
        assert_eq!(next(&stream("n1", &[]), false), NextStreamEvacuationAction::ScaleUp(2));
        assert_eq!(
            next(&stream("n1", &[("w-n2-2", true)]), true),
            NextStreamEvacuationAction::ScaleUp(3),
            "a witness is not a valid target"
        );
        assert_eq!(next(&stream("n1", &[("n2", false)]), true), NextStreamEvacuationAction::Wait);
        assert_eq!(
            next(&stream("n1", &[("n2", true)]), true),
            NextStreamEvacuationAction::TransferLeader("n2".to_owned())
        );
        assert_eq!(next(&stream("n2", &[("n1", true)]), true), NextStreamEvacuationAction::RestoreConfig);
        let scaled_down = StreamStatus { replicas: 1, ..stream("n2", &[("n1", true)]) };
        assert_eq!(next(&scaled_down, false), NextStreamEvacuationAction::Wait);
        assert_eq!(next(&stream("n2", &[]), false), NextStreamEvacuationAction::Done);
        assert_eq!(
            next(&StreamStatus { is_reconfiguring: true, ..stream("n1", &[]) }, true),
            NextStreamEvacuationAction::Wait
        );
        assert_eq!(
            next(&StreamStatus { leader: None, ..stream("n1", &[]) }, true),
            NextStreamEvacuationAction::Wait
        );
    }

    #[test]
    fn stream_on_a_leaving_node_is_scaled_to_r1_if_the_quorum_witness_would_get_a_replica() {
        let current = ["n2".to_owned(), "n3".to_owned()];
        let context = StreamEvacuationContext {
            leaving_node: "n1",
            remaining_count: 2,
            current_nodes: &current,
            pinned: false,
            last_refused: false,
            spread_index: 0,
        };
        let three = [("n2", true), ("n3", true)];
        assert_eq!(
            next_untagged_step(&stream("n1", &three), context),
            NextStreamEvacuationAction::TransferLeader("n2".to_owned())
        );
        assert_eq!(
            next_untagged_step(&stream("n2", &[("n1", true), ("n3", true)]), context),
            NextStreamEvacuationAction::ScaleDown(1)
        );
        assert_eq!(
            next_untagged_step(&stream("n2", &[("n3", true)]), context),
            NextStreamEvacuationAction::Done
        );
        assert!(needs_untagged_plan(&stream("n1", &three), context));
        assert!(!needs_untagged_plan(
            &stream("n1", &three),
            StreamEvacuationContext { remaining_count: 3, ..context }
        ));
    }
}
