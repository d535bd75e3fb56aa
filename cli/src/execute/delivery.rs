//! Delivers the signed document to nodes.

use forest_basics::id::NodeId;

use crate::execute::Executor;

/// Sends the document to the machines of `nodes`. A failure is only noted, because the node can still
/// get the document from the share or a peer, and a later operation may remove the cause.
pub(super) async fn offer_document(executor: &Executor<'_>, nodes: &[NodeId]) {
    executor.forest.provider.http().trust_forest(executor.share(), &executor.document.forest);
    for error in executor.forest.deliver_document(nodes).await {
        executor.cx.ui.print_warning(&format!("failed to deliver the signed document: {error}"));
    }
}
