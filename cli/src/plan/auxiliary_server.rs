//! Decides whether NimsForest needs a nats-server beside it, and says what a plan gives its nodes.

use forest_basics::binary::EngineKind;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;

use crate::plan::declarations::remaining_nodes;
use crate::plan::{Plan, Target};
use crate::record::deployment::{self, SignedBinaries};

/// Returns what a nats-server does beside NimsForest in the forest of `document`, if it needs one.
pub(crate) fn purpose(document: &ForestDocument) -> Option<&'static str> {
    purpose_with(document, &document.spec)
}

/// Like [`purpose`], for a `document` that has yet to get its `spec`.
pub(crate) fn purpose_with(document: &ForestDocument, spec: &ForestSpec) -> Option<&'static str> {
    if remaining_nodes(document) < MIN_NODES_FOR_FAILOVER {
        Some("a forest of one or two nodes needs it as the witness of its quorum")
    } else if !spec.users().is_empty() {
        Some("the server in NimsForest has no logins, so `users` need it as their ingress server")
    } else {
        None
    }
}

fn lacks_server(document: &ForestDocument) -> bool {
    let binaries: SignedBinaries = deployment::section(document).unwrap_or_default();
    binaries
        .is_some_and(|binaries| binaries.engine_kind == EngineKind::Nimsforest && binaries.witness.is_none())
}

impl Target {
    /// Returns whether the target's users or removals need a nats-server that the forest lacks.
    pub(crate) fn lacks_auxiliary_server(&self) -> bool {
        let is_concerned = self.applies_settings || !self.leaving.is_empty() || self.is_planting();
        is_concerned && purpose(&self.document).is_some() && lacks_server(&self.document)
    }

    /// Returns whether the upgrade gives the forest its first nats-server. Its users and removals then depend on that.
    pub(super) fn adds_auxiliary_server(&self) -> bool {
        let previous =
            self.upgrade.as_ref().filter(|upgrade| upgrade.roles.standby).map(|upgrade| &upgrade.previous);
        previous.is_some_and(|previous| previous.as_ref().is_some_and(|binaries| binaries.witness.is_none()))
    }
}

impl Plan {
    /// Notes why the nodes get a third program, and what more nodes give. The binaries of a new forest are known only after
    /// the preflight.
    pub(crate) fn note_nimsforest_nodes(&mut self, current: &ForestDocument, is_new: bool) {
        let binaries: SignedBinaries = deployment::section(&self.document).unwrap_or_default();
        if binaries.is_none_or(|binaries| binaries.engine_kind != EngineKind::Nimsforest) {
            return;
        }

        if let Some(purpose) = purpose(&self.document)
            && (is_new || lacks_server(current))
            && !lacks_server(&self.document)
        {
            self.summary.notes.push(format!("the nodes also get a nats-server: {purpose}"));
        }

        let nodes = remaining_nodes(&self.document);
        if nodes > 1 && (is_new || nodes > remaining_nodes(current)) {
            let gain = match nodes {
                ..MIN_NODES_FOR_FAILOVER => "another takes over by itself only with three",
                MIN_NODES_FOR_FAILOVER => "the others hold it ready to take over",
                _ => {
                    "nodes beyond three add no capacity and no replica of its streams, only spares that take a lost node's \
                      replicas, and room for other streams and clients"
                }
            };
            self.summary
                .notes
                .push(format!("NimsForest works on one of the {nodes} nodes at a time; {gain}"));
        }
    }
}
