//! Makes the nodes trust the operator keys that the signed document lists.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_core::rpc;
use forest_core::signed_document::ForestDocument;
use forest_shared_file::SharedFile as _;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::observe::signed_document::confirms;
use crate::observe::state::node_names;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the nodes to accept a new document. It normally takes a second or two.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

impl LocatedForest<'_> {
    /// Pins the keys of `document` on all members, and waits until they follow it. A node that fails does not hold up
    /// the others.
    pub(crate) async fn pin_operators(
        &self,
        document: &ForestDocument,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        // The document may list other keys, and a node that has left still pins keys, so they are located again.
        let registry =
            self.provider.registry_client().read(&self.record.id).unwrap_or_else(|_| Registry::empty());
        let forest =
            LocatedForest::locate(self.provider, &registry, self.record.clone().with_tombstoned_members())
                .await;

        let mut failures = Vec::new();
        for node in &forest.record.members {
            let result = forest.call(node, rpc::Pin(document.pins()), progress).await;
            if result.is_ok() && document.share.is_some() {
                // The node may be cut off from a built-in share. The wait below shows whether it has the document.
                forest.deliver_document(std::slice::from_ref(node)).await;
            }
            progress.finish(node.as_str(), if result.is_ok() { "keys updated" } else { "keys not updated" });
            failures.extend(result.err().map(|err| err.message));
        }
        if failures.is_empty() {
            return forest.wait_until_accepted(document, progress).await;
        }

        let message = format!("some nodes still trust their previous operator keys: {}", failures.join("; "));
        let next = "restore them and run this command again, or run the pin command on them";
        Err(CliError::new(Reason::AgentUnreachable, message).with_next(next))
    }

    /// Waits until every node confirms that it follows `document` or a successor.
    pub(crate) async fn wait_until_accepted(
        &self,
        document: &ForestDocument,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let check = async |node: &NodeId| match self.followed_version(node).await {
            Some(version) if confirms(Some(&version), &document.version()) => Ok(()),
            Some(version) => Err(MemberGap::pending(format!("it follows version {}", version.counter))),
            None => Err(CliError::new(Reason::AgentUnreachable, "it reports no document").into()),
        };
        let wait = MemberWait { members: &self.record.members, timeout: ACCEPT_TIMEOUT };
        let gaps = wait.until_each(Absence::Unexpected, "reading the signed document", progress, check).await;
        if gaps.is_empty() {
            return Ok(());
        }
        let message = format!(
            "these nodes have not confirmed the signed document: {}",
            node_names(gaps.keys()).join(", ")
        );
        let next = format!("run `morpheus doctor {}`", document.forest);
        Err(CliError::new(Reason::NotHealthy, message).or_next(next))
    }
}
