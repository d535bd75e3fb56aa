//! `SelfReport`: what this node knows about itself. Its entry and its bootstrap id come from its own configuration and
//! disk, so they are right whatever an attacker has written to the share.

use forest_core::output::SelfReportOutput;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, SharedDocument as _};

use super::ControlOperation;
use super::leave::is_store_empty;
use crate::cluster::join_marker::JoinMarkerFile;
use crate::control::protocol::ControlReply;
use crate::fault::Fault;
use crate::steps::newest_known_version;

impl ControlOperation {
    pub(super) async fn self_report(&self) -> Result<ControlReply, Fault> {
        let observed = self.daemon.observed.borrow().clone();
        let Some(addresses) = &observed.network.addresses else {
            return Err(Fault::new(Reason::AddressNone, "the node's address is not known yet"));
        };
        let (registration, _) = self.daemon.registrar.plan(&Registry::empty(), addresses).await?;
        let (marker, has_no_store, signed_document) = self
            .run_blocking(|settings| {
                Ok((
                    JoinMarkerFile::new(settings).try_read()?,
                    is_store_empty(settings),
                    newest_known_version(settings),
                ))
            })
            .await?;
        let view = &observed.cluster.view;
        let routes = &view.foreign_routes;
        let has_seen_all_routes = routes.is_complete && view.responding_pid == observed.engine.pid();
        let members = view.meta_group.iter().flat_map(|group| &group.members);
        Ok(ControlReply::SelfReport(Box::new(SelfReportOutput {
            entry: registration.entry,
            bootstrap_id: marker.map(|marker| marker.bootstrap_id),
            has_left: observed.share.removed_at.is_some() && has_no_store,
            rotation: observed.applied_rotation(),
            signed_document,
            operator_keys: self.daemon.settings.operator.to_section().keys,
            voters: members.map(|member| member.name.clone()).collect(),
            foreign_routes: (has_seen_all_routes || !routes.servers.is_empty())
                .then(|| routes.servers.clone()),
            are_routes_protected: observed.network.routes_encrypted == Some(true)
                || observed.network.firewall_rules.is_some(),
        })))
    }
}
