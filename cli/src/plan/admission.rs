//! Plans the changes to the members' keys that create or remove no machine, and the delivery of the signed document.

use forest_core::health::HealthStatus;
use forest_core::id::NodeId;
use forest_core::node_key::NodePublicKey;
use forest_core::reason::Reason;

use crate::error::CliError;
use crate::observe::doctor::root_ca::is_ca_used_by_clients;
use crate::observe::state::{ObservedForest, ObservedNode, is_working_member};
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::plan::{Operation, Planner, Target};
use crate::share::registry_client::{admit_machine, admit_node};

impl Target {
    /// Makes `node` a member with `key`, in place of any key that it has lost.
    ///
    /// # Errors
    /// Fails if the key is refused, and with `node_alive` if the node still works with another one.
    pub(crate) fn admit_key(
        &mut self,
        node: &NodeId,
        key: &NodePublicKey,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        if self.document.share.is_some() && self.state_of(node).is_none() {
            let message = format!(
                "a node that is set up by hand needs an external share; add its machine with `morpheus grow {} --nodes 1 --machine USER@HOST`",
                self.document.forest
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        self.applies_keys = true;
        let fingerprint = key.fingerprint();
        let (action, detail) = match self.document.member_keys().get(node) {
            Some(listed) if listed == key => return Ok(()),
            Some(_) if is_working(observed.node(node)) => {
                let message = format!(
                    "{node} works with another key, and would be cut off; nothing was changed; check the name that \
                     `sudo forest-agent key` prints"
                );
                return Err(CliError::new(Reason::NodeAlive, message));
            }
            Some(_) => {
                (ChangeAction::Replace, format!("its key is retired, and the key {fingerprint} is admitted"))
            }
            None => (
                ChangeAction::Add,
                format!("the key {fingerprint} is admitted, and can read the forest's secrets"),
            ),
        };
        self.summary.changes.push(PlannedChange::new(action, node.as_str(), detail));
        self.note_lost_root_key();
        admit_node(&mut self.document, node, key)
    }

    /// Warns if a new key can only be certified by the prepared root, as is the case after a recovery.
    pub(super) fn note_lost_root_key(&mut self) {
        let Self { document, summary, .. } = self;
        let note = format!(
            "clients reject new nodes until they have the bundle of `morpheus auth rotate {} --ca`, because the key \
             of the current root CA was lost",
            document.forest
        );
        if !document.root.has_key() && is_ca_used_by_clients(document) && !summary.notes.contains(&note) {
            summary.notes.push(note);
        }
    }

    /// Retires the key of a node that was set up by hand. It must have left, or with `force` have no registry entry.
    ///
    /// # Errors
    /// Fails with `not_supported` otherwise, because morpheus cannot tell such a node to hand over its replicas.
    pub(crate) fn retire_key(
        &mut self,
        node: &NodeId,
        force: bool,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        let ObservedNode { is_registered, is_departing, .. } = *observed.node(node);
        // Any client of the share can delete an entry, so only a tombstone shows that the node holds no data.
        if is_registered || !is_departing && !force {
            let alternative = if is_registered { "" } else { "; if it has never joined, add --force" };
            let message = format!(
                "{node} was not planted by morpheus, and has not left; nothing was changed; run `sudo forest-agent \
                 leave` on it, or `sudo forest-agent forget {node}` on another node if it is dead, and then this \
                 command again{alternative}"
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        self.applies_keys = true;
        self.document.retire(node);
        self.summary.changes.push(PlannedChange::new(
            ChangeAction::Remove,
            node.as_str(),
            "its key is retired",
        ));
        Ok(())
    }
}

impl Planner<'_> {
    /// Has the nodes confirm the keys that the command names.
    pub(super) fn apply_keys(&mut self) {
        let Self { target, observed, .. } = *self;
        if !target.applies_keys {
            return;
        }
        // A node that has never registered has no address at which it could be asked.
        let registered =
            target.document.member_keys().iter().filter(|(node, _)| observed.node(node).is_registered);
        let is_failing = |node| observed.node(node).report.is_some() && !is_working(observed.node(node));
        let nodes =
            registered.filter(|(node, key)| !is_failing(node) || !observed.document.admits(node, key));
        let nodes = nodes.map(|(node, _)| node.clone()).collect();
        self.plan.operations.push(Operation::DeliverDocument { nodes, must_apply: true });
    }

    /// Admits the machines again that have lost their keys, and delivers the document to the nodes that are behind.
    pub(super) fn repair_keys(&mut self) {
        let Self { target, observed, .. } = *self;
        let Some(drift) = &observed.drift else { return };
        let mut admitted = Vec::new();
        for (node, key) in observed.unlisted_keys().filter(|(node, _)| !target.forced.contains(node)) {
            if let Err(error) = admit_machine(&mut self.plan.document, node, key) {
                self.note(error.message);
                continue;
            }
            let detail =
                format!("it has lost its key, and is admitted again with the key {}", key.fingerprint());
            self.describe(ChangeAction::Change, node.as_str(), detail);
            admitted.push(node);
        }
        for node in target.nodes_to_repair(observed) {
            let is_unchecked = !drift.keys.contains_key(&node) && !drift.powered_off.contains(&node);
            if is_unchecked && observed.document.member_keys().contains_key(&node) {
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
            if is_behind || admitted.contains(&node) || !admitted.is_empty() && report.is_some() {
                nodes.push(node.clone());
            }
        }
        if !nodes.is_empty() {
            self.plan.operations.push(Operation::DeliverDocument { nodes, must_apply: false });
        }
    }
}

fn is_working(node: &ObservedNode) -> bool {
    node.report.as_ref().is_some_and(is_working_member)
}
