//! Keeps the leaders of NimsForest's output streams, `HUMUS` and `KV_SOIL`, on the active node.
//!
//! A change of either leader drops the write in flight, which repeats a batch of events or leaves a task out of `KV_SOIL`. The stop
//! or death of a standby would cause one if it led. A switchover hands the leaders to the successor, but an election may
//! put them anywhere. If the active node has no replica, which takes more than five nodes, a standby that stops hands
//! them to another.

use forest_core::streams::{LeaderRefusal, StreamInventory};

use crate::placement::stream_status::StreamStatus;
use crate::placement::wish::Wish;

/// Returns the wish for another leader of `stream`, if it is misplaced. `replicas` must have been read after that status.
///
/// # Errors
/// Fails if the `replicas` show that no successor may lead.
pub fn wish(
    stream: &StreamStatus,
    active_node: &str,
    stopping_node: Option<&str>,
    replicas: Option<&StreamInventory>,
) -> Result<Option<Wish>, LeaderRefusal> {
    let successors = list_successors(stream, active_node, stopping_node);
    let Some(leader) = stream.leader.as_deref().filter(|_| !successors.is_empty()) else { return Ok(None) };
    let successor = stream.choose_leader(successors, replicas)?;
    Ok(Some(Wish::for_leader(&stream.name, leader, successor)))
}

/// Returns the nodes that should take over as the leader of `stream`, in the order of preference. There are none if the
/// leader should stay for now, so that NimsForest's input is not paused in vain.
fn list_successors<'a>(
    stream: &'a StreamStatus,
    active_node: &'a str,
    stopping_node: Option<&str>,
) -> Vec<&'a str> {
    let Some(leader) = stream.leader.as_deref() else { return Vec::new() };
    if leader == active_node || stream.is_reconfiguring {
        return Vec::new();
    }

    let mut successors = vec![active_node];
    if stopping_node == Some(leader) {
        let followers = stream.followers.iter().map(|(node, _)| node.as_str());
        successors.extend(followers.filter(|node| *node != active_node));
    }
    successors.retain(|node| stream.choose_leader([*node], None).is_ok());
    successors
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a stream that `n1` leads. The replica on `n2` is behind, and that on `n3` is current.
    fn humus() -> StreamStatus {
        StreamStatus {
            name: "HUMUS".to_owned(),
            leader: Some("n1".to_owned()),
            followers: vec![("n2".to_owned(), false), ("n3".to_owned(), true)],
            last_seq: 9,
            ..StreamStatus::default()
        }
    }

    #[test]
    fn active_node_takes_over_once_its_replica_is_current() {
        assert_eq!(list_successors(&humus(), "n3", None), ["n3"]);
        assert!(list_successors(&humus(), "n2", None).is_empty());
        assert!(list_successors(&humus(), "n1", None).is_empty());
    }

    #[test]
    fn stream_is_left_alone_during_an_election_and_a_change_of_replicas() {
        assert!(list_successors(&StreamStatus { leader: None, ..humus() }, "n3", None).is_empty());
        assert!(list_successors(&StreamStatus { is_reconfiguring: true, ..humus() }, "n3", None).is_empty());
    }

    #[test]
    fn input_is_not_paused_for_a_replica_that_has_failed_verification() {
        let stream = StreamStatus { failed_replicas: vec!["n3".to_owned()], ..humus() };

        assert!(list_successors(&stream, "n3", Some("n1")).is_empty());
    }

    #[test]
    fn standby_takes_over_only_from_a_standby_that_stops() {
        assert_eq!(list_successors(&humus(), "n4", Some("n1")), ["n3"]);
        assert!(list_successors(&humus(), "n4", Some("n2")).is_empty());
        assert!(list_successors(&humus(), "n4", None).is_empty());
        assert!(list_successors(&humus(), "n1", Some("n1")).is_empty());
    }
}
