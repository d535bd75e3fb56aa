//! `SelfReport`: the document that this node's servers have loaded, their routes, and the voters that they see.

use forest_basics::fault::Fault;
use forest_core::output::SelfReportOutput;

use super::ControlOperation;
use super::leave::is_store_empty;
use crate::servers::engine::EngineProperties;

impl ControlOperation {
    pub(super) async fn self_report(&self) -> Result<SelfReportOutput, Fault> {
        let observed = self.daemon.observed.borrow().clone();
        let has_no_store = self.run_blocking(|settings| Ok(is_store_empty(settings))).await?;
        let view = &observed.cluster.view;
        let members = view.meta_group.iter().flat_map(|group| &group.members);
        Ok(SelfReportOutput {
            has_left: observed.share.removed_at.is_some() && has_no_store,
            is_removed: observed.share.removed_at.is_some(),
            applied_document: observed.applied_document(),
            voters: members.map(|member| member.name.clone()).collect(),
            foreign_routes: observed.foreign_routes(),
            are_routes_protected: EngineProperties::of(&self.daemon.settings).secures_routes
                || observed.network.firewall_rules.is_some(),
        })
    }
}
