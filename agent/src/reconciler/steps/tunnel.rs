//! Step `tunnel`: keeps the tunnel for NimsForest's routes in sync with the signed members and their addresses.
//!
//! While the tunnel is required and does not confine the routes, this step blocks the start of every server. Where it is
//! not required, a machine that cannot run it only reports why.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{TunnelReport, TunnelState};
use jiff::Timestamp;
use parking_lot::Mutex;

use super::step::{StepRequest, lock_out_after_apply, lock_out_after_change};
use crate::config::AgentSettings;
use crate::node::{
    ObservedNetwork, ObservedNodeState, ObservedShare, ObservedStateUpdate, ObservedTunnel, TunnelMode,
};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::tunnel::observed::{ObservedDevice, ObservedRouting};
use crate::tunnel::plan::TunnelPlan;
use crate::tunnel::{TunnelSystem, unavailable};

#[derive(Clone)]
pub struct TunnelReconcileStep {
    settings: Arc<AgentSettings>,
    system: TunnelSystem,
    /// The error of the last apply, which explains why the tunnel is still drifted.
    apply_error: Arc<Mutex<Option<Fault>>>,
}

/// The desired and the observed tunnel.
struct TunnelComparison {
    mode: TunnelMode,
    plan: TunnelPlan,
    routing: ObservedRouting,
    device: Option<ObservedDevice>,
    /// The reason why this machine cannot run the tunnel.
    obstacle: Option<Fault>,
}

impl TunnelComparison {
    fn status(&self) -> Result<ReconcileStepSyncStatus, Fault> {
        let Self { mode, plan, routing, device, obstacle } = self;
        let drifted = || {
            let message = format!("would set up the tunnel to {} peers", plan.peers.len());
            Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::TunnelDrifted, message)))
        };

        match obstacle {
            Some(obstacle) if *mode != TunnelMode::Required => {
                Ok(ReconcileStepSyncStatus::InSync(obstacle.message.clone()))
            }
            Some(obstacle) if routing.confines_routes(plan) => Err(obstacle.clone()),
            None if routing.matches(plan) && device.as_ref().is_some_and(|device| device.matches(plan)) => {
                Ok(ReconcileStepSyncStatus::InSync(format!("the tunnel has {} peers", plan.peers.len())))
            }
            _ => drifted(),
        }
    }

    /// Returns whether a server may start. The peers need not be up to date for that.
    fn permits_start(&self) -> bool {
        self.mode != TunnelMode::Required
            || self.routing.confines_routes(&self.plan) && self.routing.leads_into_device(&self.plan)
    }
}

impl TunnelReconcileStep {
    pub fn new(settings: Arc<AgentSettings>, system: TunnelSystem) -> Self {
        Self { settings, system, apply_error: Arc::default() }
    }

    async fn compare(
        &self,
        mode: TunnelMode,
        network: &ObservedNetwork,
        share: &ObservedShare,
    ) -> Result<TunnelComparison, Fault> {
        let (Some(addresses), Some(document)) = (&network.addresses, &share.document) else {
            return Err(Fault::new(
                Reason::TunnelDrifted,
                "the node's address or signed document is not known yet",
            ));
        };
        let (routing, device) = tokio::join!(self.system.read_routing(), self.system.read_device());
        let routing = routing?;

        let mut plan = TunnelPlan::new(&self.settings, addresses, document, &share.peers().peers);
        if mode != TunnelMode::Preparing {
            plan = plan.with_steering(&self.settings, &routing.families);
        }

        let mut obstacle = device.as_ref().err().cloned();
        if !addresses.is_assigned {
            let cause = format!("no interface has the node's address {}, as behind NAT", addresses.address);
            obstacle = Some(unavailable(cause));
        }
        Ok(TunnelComparison { mode, plan, routing, device: device.unwrap_or_default(), obstacle })
    }

    async fn check_wanted(
        &self,
        mode: TunnelMode,
        network: &ObservedNetwork,
        share: &ObservedShare,
    ) -> (Result<ReconcileStepSyncStatus, Fault>, ObservedTunnel) {
        let comparison = match self.compare(mode, network, share).await {
            Ok(comparison) => comparison,
            Err(fault) if mode == TunnelMode::Required => {
                let report = Some(self.report(TunnelState::Preparing, Some(&fault)));
                return (
                    Err(fault.clone()),
                    ObservedTunnel { report, start_blocker: Some(fault), document: None },
                );
            }
            Err(fault) => {
                let observed = self.unused(TunnelState::Preparing, Some(&fault), share);
                return (Ok(ReconcileStepSyncStatus::InSync(fault.message)), observed);
            }
        };

        let TunnelComparison { plan, routing, device, obstacle, .. } = &comparison;
        let status = comparison.status();
        let (error, drift) = match &status {
            Ok(ReconcileStepSyncStatus::Drifted(drift)) => {
                let apply_error = self.apply_error.lock().clone();
                (obstacle.clone().or(apply_error), Some(drift.clone()))
            }
            _ => (obstacle.clone(), None),
        };

        let state = if routing.confines_routes(plan) { TunnelState::Active } else { TunnelState::Preparing };
        let connected = device.iter().flat_map(|device| device.connected(plan, Timestamp::now())).collect();
        let has_former_peers = device.as_ref().is_some_and(|device| device.has_other_peers(plan));
        let observed = ObservedTunnel {
            report: Some(TunnelReport { connected, ..self.report(state, error.as_ref()) }),
            start_blocker: if comparison.permits_start() { None } else { error.or(drift) },
            document: if has_former_peers { None } else { share.document_version() },
        };
        (status, observed)
    }

    async fn check_off(&self) -> ReconcileStepSyncStatus {
        if self.system.read_routing().await.is_ok_and(|routing| !routing.is_empty()) {
            let message = "the tunnel is still installed, although engine.encrypt_routes is false";
            return ReconcileStepSyncStatus::Drifted(Fault::new(Reason::TunnelDrifted, message));
        }
        ReconcileStepSyncStatus::InSync("not used: engine.encrypt_routes is false".to_owned())
    }

    fn unused(&self, state: TunnelState, error: Option<&Fault>, share: &ObservedShare) -> ObservedTunnel {
        let report = Some(self.report(state, error));
        ObservedTunnel { report, start_blocker: None, document: share.document_version() }
    }

    fn report(&self, state: TunnelState, error: Option<&Fault>) -> TunnelReport {
        let port = self.settings.tunnel_port();
        TunnelReport { state, port, connected: Vec::new(), error: error.map(Fault::to_reported) }
    }
}

impl ReconcileStep for TunnelReconcileStep {
    type Inputs = (ObservedNetwork, ObservedShare);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        (observed.network.clone(), observed.share.clone())
    }

    async fn check(self, (network, share): Self::Inputs) -> ReconcileStepCheckOutcome {
        let in_sync = |detail: &str| Ok(ReconcileStepSyncStatus::InSync(detail.to_owned()));
        let (result, observed) = match TunnelMode::of(&self.settings, &network, &share) {
            // The first blocker stays, and the steps that lack these inputs report it.
            None => return in_sync("waiting for the node's address and signed document").into(),
            Some(TunnelMode::Unneeded) => (in_sync("not needed: the routes use TLS or loopback"), None),
            Some(TunnelMode::Off) => {
                (Ok(self.check_off().await), Some(self.unused(TunnelState::Off, None, &share)))
            }
            Some(mode) => {
                let (result, observed) = self.check_wanted(mode, &network, &share).await;
                (result, Some(observed))
            }
        };
        ReconcileStepCheckOutcome::new(result, vec![ObservedStateUpdate::Tunnel(observed)])
    }

    async fn apply(self, (network, share): Self::Inputs) -> Result<String, Fault> {
        match TunnelMode::of(&self.settings, &network, &share) {
            None | Some(TunnelMode::Unneeded) => Ok("no tunnel is needed".to_owned()),
            Some(TunnelMode::Off) => self.system.remove().await.map(|_| "removed the tunnel".to_owned()),
            Some(mode) => {
                let TunnelComparison { plan, obstacle, .. } = self.compare(mode, &network, &share).await?;
                let result = self.system.apply(&plan).await.map_err(|error| obstacle.unwrap_or(error));
                *self.apply_error.lock() = result.clone().err();
                result.map(|()| format!("the tunnel has {} peers", plan.peers.len()))
            }
        }
    }

    fn after_change(before: &ObservedNodeState, after: &ObservedNodeState) -> Vec<StepRequest> {
        if after.network.tunnel.is_some() { lock_out_after_change(before, after) } else { Vec::new() }
    }

    fn after_apply(observed: &ObservedNodeState, _: bool) -> Vec<StepRequest> {
        lock_out_after_apply(observed)
    }
}
