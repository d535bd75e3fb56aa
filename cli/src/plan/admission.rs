//! Plans the changes to the members' keys that create or remove no machine, and the delivery of the signed document.

use forest_basics::reason::HealthStatus;

use crate::observe::state::ObservedNode;
use crate::plan::summary::ChangeAction;
use crate::plan::{Operation, Planner, Target};
use crate::share::registry_client::admit_machine;

impl Target {
    /// Warns if a new key can only be certified by the prepared root, as is the case after a recovery.
    pub(super) fn note_lost_root_key(&mut self) {
        let Self { document, summary, .. } = self;
        let note = format!(
            "clients reject new nodes until they have the bundle of `morpheus auth rotate {} --ca`, because the key \
             of the current root CA was lost",
            document.forest
        );
        if !document.root.has_key() && document.is_ca_used_by_clients() && !summary.notes.contains(&note) {
            summary.notes.push(note);
        }
    }
}

impl Planner<'_> {
    /// Admits the machines again that have lost their keys, and delivers the document to the nodes that are behind.
    pub(super) fn repair_keys(&mut self) {
        let Self { target, observed, .. } = *self;
        let Some(drift) = &observed.drift else { return };

        let mut admitted = Vec::new();
        for (node, key) in observed.unlisted_keys().filter(|(node, _)| !target.forced.contains(node)) {
            if let Err(error) = admit_machine(&mut self.plan.document, node, key) {
                self.note(error.to_string());
                continue;
            }
            let detail = format!(
                "the signed document lacks its key, so it is admitted again with the key {}",
                key.fingerprint()
            );
            self.describe(ChangeAction::Change, node.as_str(), detail);
            admitted.push(node);
        }

        for node in target.nodes_to_repair(observed) {
            let is_unchecked = !drift.keys.contains_key(&node) && !drift.powered_off.contains(&node);
            if is_unchecked && observed.document.key_of(&node).is_some() {
                self.note(format!("{node} is admitted again with a new key, unless it still has its own"));
            }
        }

        let mut nodes = Vec::new();
        for (node, ObservedNode { report, .. }) in
            observed.nodes.iter().filter(|(_, node)| node.machine.is_some())
        {
            let is_behind = report.as_ref().is_some_and(|report| match &report.signed_document {
                Some(read) => {
                    read.instance == observed.document.instance && read.counter < observed.document.counter
                }
                None => drift.keys.contains_key(node),
            });

            // Every node is behind for a moment after a command, which is no fault to show.
            if is_behind && report.as_ref().is_some_and(|report| report.status != HealthStatus::Pass) {
                self.note(format!("{node} lacks the newest signed document, which a repair delivers"));
            }
            if is_behind || admitted.contains(&node) || (!admitted.is_empty() && report.is_some()) {
                nodes.push(node.clone());
            }
        }
        if !nodes.is_empty() {
            self.plan.operations.push(Operation::DeliverDocument { nodes });
        }
    }
}
