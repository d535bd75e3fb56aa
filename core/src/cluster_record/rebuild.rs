//! Rebuilds a cluster record that an attacker may have written.

use serde_json::Map;

use super::{ClusterRecordDocument, QuorumWitnessAssignment, SIGNED_KEY, witness_to_json};
use crate::id::NodeId;
use crate::registry::CorruptDocumentError;
use crate::registry::revision::start_new_lineage;

/// The highest witness number from which counting continues. A forest uses one each time it shrinks below three nodes.
const MAX_WITNESS_EPOCH: u64 = 1000;

impl ClusterRecordDocument {
    /// Returns a record in which no node joins or leaves. It keeps only the witness assignment of this one, provided
    /// that an agent on one of the `witness_hosts` could have written it.
    ///
    /// # Errors
    /// Fails if `bootstrap_id` is not a valid id.
    pub fn rebuilt(
        &self,
        bootstrap_id: &str,
        founder: &NodeId,
        witness_hosts: &[NodeId],
    ) -> Result<Self, CorruptDocumentError> {
        let is_plausible = |witness: &&QuorumWitnessAssignment| {
            let names = witness_hosts.iter().map(|host| QuorumWitnessAssignment::new(host, witness.epoch));
            names.into_iter().any(|own| own.node == witness.node && own.name == witness.name)
        };
        let witness = self.record().and_then(|record| record.witness.as_ref()).filter(is_plausible);
        let epoch =
            self.witness_epoch().max(witness.map_or(0, |witness| witness.epoch)).min(MAX_WITNESS_EPOCH);
        let mut json = Map::from_iter([
            (SIGNED_KEY.to_owned(), true.into()),
            ("founder".to_owned(), founder.as_str().into()),
            ("bootstrap_id".to_owned(), bootstrap_id.into()),
            ("witness".to_owned(), witness_to_json(witness)),
            ("witness_epoch".to_owned(), epoch.into()),
        ]);
        start_new_lineage(&mut json);
        Self::from_json(json)
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::registry::SharedDocument as _;

    #[test]
    fn rebuilt_cluster_record_keeps_only_a_witness_on_a_known_node() {
        let [one, two]: [NodeId; 2] = ["n1", "n2"].map(|name| name.parse().unwrap());
        let now = Timestamp::UNIX_EPOCH;
        let forged = ClusterRecordDocument::empty().bootstrap(&one, "forged", now).unwrap();
        let forged = forged.begin_leave(&two, now).unwrap();

        let rebuilt = forged.rebuilt("real", &two, &[one, two.clone()]).unwrap();
        let record = rebuilt.record().unwrap();
        assert_eq!((record.bootstrap_id.as_str(), record.founder.as_str()), ("real", "n2"));
        assert_eq!((&record.leaving, &record.witness), (&None, &forged.record().unwrap().witness));

        let rebuilt = forged.rebuilt("real", &two, std::slice::from_ref(&two)).unwrap();
        assert_eq!(rebuilt.record().unwrap().witness, None);
        assert_eq!(
            rebuilt.assign_witness(&two).unwrap().record().unwrap().witness.as_ref().unwrap().epoch,
            2
        );
    }
}
