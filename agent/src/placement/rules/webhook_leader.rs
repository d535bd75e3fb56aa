//! Keeps the leader of the stream that stores webhooks off the active node. If it died with that node, the election could
//! outlast the time for which a sender waits.

use forest_core::streams::StreamInventory;

use crate::placement::stream_status::StreamStatus;
use crate::placement::wish::Wish;

/// Returns whether `active_node` leads `stream`, and no change of replicas is about to choose another leader.
pub fn is_misplaced(stream: &StreamStatus, active_node: &str) -> bool {
    stream.leader.as_deref() == Some(active_node) && !stream.is_reconfiguring
}

/// Returns the wish for another leader of `stream`. `replicas` must have been read after that status. By the leader's report
/// alone, a replica that lacks messages could take over, and [another rule](super::suspect_leaders) would undo that.
pub fn wish(stream: &StreamStatus, active_node: &str, replicas: &StreamInventory) -> Option<Wish> {
    if !is_misplaced(stream, active_node) {
        return None;
    }

    let followers = stream.followers.iter().map(|(follower, _)| follower.as_str());
    let successor = stream.choose_leader(followers, Some(replicas)).ok()?;
    Some(Wish::for_leader(&stream.name, active_node, successor))
}
