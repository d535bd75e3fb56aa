//! Plans the switch of an existing NimsForest forest to the tunnel, and refuses a growth that the tunnel could not follow.

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_core::spec::{ForestSpec, MachineProviderKind};

use crate::error::CliError;
use crate::plan::summary::ChangeAction;
use crate::plan::{Operation, Planner};
use crate::sanitize;

/// Returns whether a forest with `spec` and an `engine` of this kind should send its routes through the tunnel.
pub(crate) fn wants_tunnel(spec: &ForestSpec, engine: Option<EngineKind>) -> bool {
    engine == Some(EngineKind::Nimsforest)
        && spec.provider != Some(MachineProviderKind::Local)
        && !spec.engine.declines_tunnel()
}

/// Returns the refusal of a plan that needs the tunnel on a machine that cannot run it.
pub(crate) fn tunnel_obstacle_error(machine: &str, obstacle: &str) -> CliError {
    let message = format!("{machine}: {}; nothing was changed", sanitize::line(obstacle));
    let next = "fix that, or if the network between the machines is encrypted already, set `encrypt_routes: false` under \
                `engine` in a spec and run `morpheus apply -f FILE`";
    CliError::new(Reason::TunnelUnavailable, message).with_next(next)
}

impl Planner<'_> {
    pub(super) fn encrypt_routes(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let document = &target.document;
        if document.requires_tunnel {
            return self.require_tunnel_for_growth();
        }
        if observed.document.requires_tunnel {
            self.warn(
                "the tunnel is removed, so only the network protects the routes; they pause for a few seconds",
            );
        }

        let is_encrypted =
            observed.reports().next().is_some() && observed.reports().all(|report| report.routes_encrypted);
        if is_encrypted || target.is_planting() || !wants_tunnel(&document.spec, observed.engine_kind()) {
            return Ok(());
        }

        let upgrades_agents = target.upgrade.as_ref().is_some_and(|upgrade| upgrade.roles.agent)
            && !self
                .plan
                .operations
                .iter()
                .any(|operation| matches!(operation, Operation::Roll(roll) if roll.is_rollback));
        // A repair must not fail for the sake of a tunnel that cannot work yet.
        let is_ready = |node| {
            observed
                .report(node)
                .and_then(|report| report.tunnel.as_ref())
                .is_some_and(|tunnel| tunnel.error.is_none())
        };
        let members = observed.members();
        let completes_upgrade = observed.is_for_repair() && members.iter().all(is_ready);

        if upgrades_agents || completes_upgrade || observed.document.spec.engine.declines_tunnel() {
            let detail =
                "they move into a WireGuard tunnel once all nodes have shaken hands, and stay connected";
            self.describe(ChangeAction::Change, "routes", detail);
            self.plan.operations.push(Operation::EncryptRoutes);
        }
        Ok(())
    }

    /// A node without peers works without the tunnel, so its first peer may be the first to need it.
    fn require_tunnel_for_growth(&self) -> Result<(), CliError> {
        if self.target.joining.is_empty() || self.observed.is_for_repair() {
            return Ok(());
        }
        for report in self.observed.reports().filter(|report| report.peers().is_empty()) {
            if let Some(error) = report.tunnel.as_ref().and_then(|tunnel| tunnel.error.as_ref()) {
                return Err(tunnel_obstacle_error(report.node_id.as_str(), &error.message));
            }
        }
        Ok(())
    }
}
