//! Keeps the forest's DNS names in step with its members, where the provider hosts their zones.

use std::time::Duration;

use forest_core::id::NodeId;

use super::Executor;
use crate::error::CliError;
use crate::machines::ManagedHostnames;
use crate::plan::{Operation, Plan};
use crate::ui::progress::ProgressReporter;

impl Executor<'_> {
    /// Adds the effect on clients to `plan`.
    pub(super) async fn assess_clients(&self, plan: &mut Plan) -> Result<(), CliError> {
        let hostnames = &plan.document.spec.clients.hostnames;
        // Other plans, such as the removal of a user, must work without the provider's API.
        let may_change_addresses = plan.document.spec.clients != self.document.spec.clients
            || plan.operations.iter().any(|operation| {
                matches!(
                    operation,
                    Operation::StartNodes(_) | Operation::RemoveNodes(_) | Operation::Rescue(_)
                )
            });
        let managed = match may_change_addresses && !hostnames.is_empty() {
            true => self.forest.provider.machines.managed_hostnames(&self.forest.record, hostnames).await?,
            false => ManagedHostnames::default(),
        };
        plan.summary.notes.extend(managed.notes);
        plan.assess_clients(&self.document, &managed.names, |node| self.forest.nodes.client_addresses(node))
    }

    /// Publishes the active members and withdraws the `withdrawn` ones. Returns the time for which clients may still use
    /// the earlier records.
    pub(super) async fn publish_addresses(&self, withdrawn: &[NodeId]) -> Result<Duration, CliError> {
        if self.document.spec.clients.hostnames.is_empty() {
            return Ok(Duration::ZERO);
        }
        self.forest.provider.machines.publish_addresses(&self.forest.record, withdrawn).await
    }

    /// Withdraws `nodes`, and lets those that are running serve clients until no resolver has their addresses. A resumed
    /// command waits again, because it cannot know when the records were removed.
    #[expect(clippy::disallowed_methods, reason = "the caches of resolvers cannot be observed")]
    pub(super) async fn withdraw_addresses(
        &self,
        nodes: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let ttl = self.publish_addresses(nodes).await?;
        for node in nodes.iter().filter(|_| !ttl.is_zero()) {
            if self.forest.member_health(node).await.is_ok() {
                progress.set_status(
                    node.as_str(),
                    &format!("withdrawn from DNS; waiting {} s for caches to expire", ttl.as_secs()),
                );
                tokio::time::sleep(ttl).await;
                break;
            }
        }
        Ok(())
    }
}
