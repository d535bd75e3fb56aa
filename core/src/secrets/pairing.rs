//! Bootstrap without a witness. In a forest planted with three or more nodes, a second node, the bootstrap peer,
//! provides the other vote in the first election.
//!
//! ```text
//!   needs a peer ── set_bootstrap_peer ──► peer holds a join slot ── release_join_slot ──► bootstrapped
//!          └──────── fall_back_to_witness ────────┴──► founder and witness, as in a small forest
//! ```
//!
//! Each transition happens under the lease, so there is only one second voter at a time and therefore only one meta
//! group. The bootstrap peer's join slot is exclusive.

use serde_json::{Map, Value};

use super::{Record, Secrets, turns};
use crate::id::NodeId;

/// Set to `true` until the pair has elected a leader or the founder has started a witness.
pub(super) const KEY: &str = "bootstrap_pair";

/// Returns whether the meta group is still waiting to be bootstrapped by a pair of nodes.
pub(super) fn read(text: &Map<String, Value>) -> bool {
    text.get(KEY) == Some(&Value::Bool(true))
}

impl Record {
    /// Returns the bootstrap peer while it is forming the meta group with the founder.
    #[must_use]
    pub fn partner(&self) -> Option<&str> {
        self.joining.first().filter(|_| self.is_pairing).map(|turn| turn.node.as_str())
    }

    /// Returns whether the founder has neither a bootstrap peer nor a witness yet.
    #[must_use]
    pub fn seeks_partner(&self) -> bool {
        self.is_pairing && self.joining.is_empty()
    }
}

impl Secrets {
    /// Changes the result of [`Self::found`] to wait for a bootstrap peer instead of starting the first witness.
    #[must_use]
    pub fn seeking_partner(&self) -> Option<Self> {
        let mut text = self.text.clone();
        text.insert("witness".to_owned(), Value::Null);
        text.insert("witness_epoch".to_owned(), 0.into());
        text.insert(KEY.to_owned(), true.into());
        Self::of(text).ok()
    }

    /// Makes `node` the bootstrap peer. Returns `None` if no peer is needed any more, or if `node` is the founder.
    #[must_use]
    pub fn pair_with(&self, node: &NodeId) -> Option<Self> {
        self.record().filter(|record| record.seeks_partner() && record.founder != node.as_str())?;
        let mut text = self.take_turn(node, None, &[])?.text;
        text.insert(KEY.to_owned(), true.into());
        Self::of(text).ok()
    }

    /// Makes the `founder` use a witness instead of the bootstrap peer `peer`, or instead of waiting for one.
    /// Returns `None` if the peer has changed or the bootstrap has finished.
    #[must_use]
    pub fn fall_back(&self, founder: &NodeId, partner: Option<&str>) -> Option<Self> {
        self.record().filter(|record| record.is_pairing && record.partner() == partner)?;
        let mut text = self.text.clone();
        turns::write(&mut text, &[]);
        Self::of(text).ok()?.take_witness(founder)
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::registry::Document as _;

    fn node(number: u8) -> NodeId {
        format!("n{number}").parse().unwrap()
    }

    fn seeking() -> Secrets {
        Secrets::empty().found(&node(1), "f", Timestamp::UNIX_EPOCH).unwrap().seeking_partner().unwrap()
    }

    #[test]
    fn only_one_bootstrap_peer_or_witness_gets_the_second_vote() {
        assert_eq!(seeking().pair_with(&node(1)), None);
        let paired = seeking().pair_with(&node(2)).unwrap();
        assert_eq!(paired.record().unwrap().partner(), Some("n2"));
        assert_eq!(paired.pair_with(&node(3)), None);
        assert_eq!(paired.take_turn(&node(3), Some(14), &[]), None);
        assert_eq!(paired.take_witness(&node(1)), None);
        assert_eq!(paired.fall_back(&node(1), None), None, "a bootstrap peer arrived in the meantime");
        assert_eq!(paired.fall_back(&node(1), Some("n2")).unwrap().record().unwrap().joining, []);

        let witnessed = seeking().fall_back(&node(1), None).unwrap();
        assert_eq!(witnessed.record().unwrap().witness.as_ref().unwrap().name, "w-n1-1");
        assert_eq!(witnessed.pair_with(&node(2)), None);
    }

    #[test]
    fn releasing_the_bootstrap_peers_slot_ends_the_bootstrap_permanently() {
        let founded = seeking().pair_with(&node(2)).unwrap().end_turn(&node(2)).unwrap();
        assert_eq!(Secrets::parse(founded.render().as_bytes()).unwrap(), founded);
        assert_eq!(founded.pair_with(&node(2)), None);
        assert_eq!(founded.fall_back(&node(1), None), None);
        let later = founded.take_turn(&node(2), None, &[]).unwrap();
        assert_eq!(later.record().unwrap().partner(), None);
    }
}
