//! Creates a forest's cloud servers in coordination with the registry. A node that another command has removed in the
//! meantime gets no server, or its new server is deleted again.

use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::reason::Reason;

use super::api::Hetzner;
use super::api::wire::Server;
use super::labels::rules;
use super::offers::Offer;
use super::plan::{PublicKey, Wish};
use super::raise::{Instruct, Raising};
use super::record::{self, Plan};
use crate::failure::Failure;
use crate::forest::provider::Ledger;
use crate::ui::progress::Progress;

/// Template for new servers.
pub struct Kit<'a> {
    /// Candidate server types and locations, best first.
    pub offers: &'a [Offer],
    /// SSH key that may log in.
    pub key: Option<PublicKey>,
    /// Source of each server's user data.
    pub instructions: &'a dyn Instruct,
    /// Whether servers get an IPv4 address in addition to IPv6.
    pub ipv4: bool,
}

/// Access to the Cloud API and the registry.
pub struct Cloud<'a> {
    pub api: &'a Hetzner,
    pub ledger: &'a dyn Ledger,
}

impl Cloud<'_> {
    /// Creates the missing servers of these nodes.
    ///
    /// # Errors
    /// Returns a [`Failure`] if creation fails. The resources created so far remain, and the next command resumes from
    /// there. If another command tore the forest down in the meantime, they are deleted.
    pub async fn raise(
        &self,
        plan: &Plan,
        nodes: Vec<NodeId>,
        kit: &Kit<'_>,
        limit: Duration,
        progress: &mut Progress,
    ) -> Result<Vec<Server>, Failure> {
        let wish = Wish { mark: plan.mark(), nodes, key: kit.key.clone(), rules: rules() };
        let Kit { offers, instructions, ipv4, .. } = *kit;
        let standing = || Ok(record::standing(&self.ledger.read()?, &wish.mark, &wish.nodes));
        let raising = Raising { api: self.api, wish: &wish, offers, instructions, ipv4, standing: &standing };
        let made = raising.run(limit, progress).await;
        if made.as_ref().is_err_and(|failure| failure.reason == Reason::TornDown) {
            self.sweep(plan)?;
        }
        made
    }

    /// Deletes this forest's binaries from the share, except those that a forest still uses.
    fn sweep(&self, plan: &Plan) -> Result<(), Failure> {
        let files = plan.files();
        self.ledger.update(&mut |registry| {
            self.ledger.sweep(registry, &plan.id, &files);
            Ok(None)
        })
    }
}
