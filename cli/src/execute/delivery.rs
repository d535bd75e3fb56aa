//! Delivers the signed document to nodes, and waits until their servers follow it.

use forest_core::id::NodeId;
use forest_core::reason::Reason;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::members::{APPLY_TIMEOUT, MemberGap, await_members};
use crate::observe::report::NodeResultStatus;
use crate::ui::progress::ProgressReporter;

impl Executor<'_> {
    /// Sends the document to those of `nodes` that have a machine. A failure is only noted, because the node can still
    /// get the document from the share or a peer, and a later operation may remove the cause.
    pub(super) async fn offer_document(&self, nodes: &[NodeId]) {
        self.forest.provider.http().trust_forest(self.share(), &self.document.forest);
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| self.forest.nodes.machines.contains_key(node));
        for (_, result) in self.forest.deliver_document(&nodes).await {
            if let Err(error) = result {
                self.cx.ui.print_info(&format!("note: failed to deliver the signed document: {error}"));
            }
        }
    }

    /// Waits until the servers of `nodes` follow the document. A node that does not respond is only listed, because
    /// it applies the document when it starts.
    pub(super) async fn await_applied_document(
        &mut self,
        nodes: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let wanted = self.document.version();
        let timeout = self.options.timeout.unwrap_or(APPLY_TIMEOUT);
        let check = async |node: &NodeId| self.forest.check_applied(node, &wanted).await;
        let gaps = await_members(nodes, timeout, "applying the members' keys", progress, check).await;
        for node in nodes {
            match gaps.get(node) {
                None => self.report_node(node, NodeResultStatus::Pass),
                Some(MemberGap::Silent(_)) => self.report_node(node, NodeResultStatus::Unreachable),
                Some(MemberGap::Pending(cause)) => {
                    let message = format!(
                        "the change is signed, but {node} has not confirmed it: {cause}; run `morpheus doctor {}`",
                        self.document.forest
                    );
                    return Err(CliError::new(Reason::NotHealthy, message));
                }
            }
        }
        Ok(())
    }
}
