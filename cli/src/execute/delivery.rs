//! Delivers the signed document to nodes.

use forest_basics::id::NodeId;

use crate::execute::Executor;

impl Executor<'_> {
    /// Sends the document to the machines of `nodes`. A failure is only noted, because the node can still
    /// get the document from the share or a peer, and a later operation may remove the cause.
    pub(super) async fn offer_document(&self, nodes: &[NodeId]) {
        self.forest.provider.http().trust_forest(self.share(), &self.document.forest);
        for error in self.forest.deliver_document(nodes).await {
            self.cx.ui.print_warning(&format!("failed to deliver the signed document: {error}"));
        }
    }
}
