//! Plans the evacuation of a stream when the servers have no placement tags, as in a NimsForest cluster. Pure.
//!
//! A stream with a single replica is scaled up, leadership moves to a new replica, and the stream is scaled down again.

use super::streams::{Order, Stay, Stream};

/// Minimum number of remaining nodes for a peer-remove to work. With fewer there is a witness, and the replica would
/// move to the witness and from there back to the leaving node.
const ENOUGH: usize = 3;

/// Returns whether [`order`] must plan this stream. Other streams are evacuated in the usual way.
#[must_use]
pub fn is_due(stream: &Stream, stay: Stay<'_>) -> bool {
    stay.pinned || stream.replicas <= 1 || stay.count < ENOUGH
}

/// Returns the next step in evacuating `stream` from the leaving node.
#[must_use]
pub fn order(stream: &Stream, stay: Stay<'_>) -> Order {
    let Some(leader) = &stream.leader else { return Order::Wait };
    let stays = |node: &String| stay.current.contains(node);
    if stream.settling {
        return Order::Wait;
    }
    if stays(leader) {
        return match stay.pinned {
            true => Order::Unpin,
            false if stream.replicas > 1 && (stream.replicas > stay.count || stream.is_on(stay.goes)) => {
                Order::Lower(1)
            }
            // The replica on the leaving node is already being removed.
            false if stream.is_on(stay.goes) => Order::Wait,
            false => Order::Settled,
        };
    }
    match stream.others.iter().find(|(node, _)| stays(node)) {
        Some((node, true)) => Order::Lead(node.clone()),
        Some((_, false)) => Order::Wait,
        // Scale up again if necessary, because the first extra replica may have been placed on a witness.
        None => Order::Join(stream.replicas + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(leader: &str, others: &[(&str, bool)]) -> Stream {
        let others: Vec<_> = others.iter().map(|(name, current)| ((*name).to_owned(), *current)).collect();
        Stream {
            name: "s".to_owned(),
            replicas: others.len() + 1,
            leader: Some(leader.to_owned()),
            others,
            ..Stream::default()
        }
    }

    #[test]
    fn single_replica_moves_by_scale_up_leader_transfer_and_scale_down() {
        let current = ["n2".to_owned()];
        let next = |stream: &Stream, pinned| {
            let stay = Stay { goes: "n1", count: 1, current: &current, pinned, refused: false, turn: 0 };
            order(stream, stay)
        };
        assert_eq!(next(&stream("n1", &[]), false), Order::Join(2));
        assert_eq!(next(&stream("n1", &[("w-n2-2", true)]), true), Order::Join(3), "a witness is not a valid target");
        assert_eq!(next(&stream("n1", &[("n2", false)]), true), Order::Wait);
        assert_eq!(next(&stream("n1", &[("n2", true)]), true), Order::Lead("n2".to_owned()));
        assert_eq!(next(&stream("n2", &[("n1", true)]), true), Order::Unpin);
        let given_up = Stream { replicas: 1, ..stream("n2", &[("n1", true)]) };
        assert_eq!(next(&given_up, false), Order::Wait);
        assert_eq!(next(&stream("n2", &[]), false), Order::Settled);
        assert_eq!(next(&Stream { settling: true, ..stream("n1", &[]) }, true), Order::Wait);
        assert_eq!(next(&Stream { leader: None, ..stream("n1", &[]) }, true), Order::Wait);
    }

    #[test]
    fn stream_is_scaled_down_to_one_replica_when_the_witness_would_get_a_replica() {
        let current = ["n2".to_owned(), "n3".to_owned()];
        let stay = Stay { goes: "n1", count: 2, current: &current, pinned: false, refused: false, turn: 0 };
        let three = [("n2", true), ("n3", true)];
        assert_eq!(order(&stream("n1", &three), stay), Order::Lead("n2".to_owned()));
        assert_eq!(order(&stream("n2", &[("n1", true), ("n3", true)]), stay), Order::Lower(1));
        assert_eq!(order(&stream("n2", &[("n3", true)]), stay), Order::Settled);
        assert!(is_due(&stream("n1", &three), stay));
        assert!(!is_due(&stream("n1", &three), Stay { count: 3, ..stay }));
    }
}
