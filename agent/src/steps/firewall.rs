//! Step `firewall`: keeps the node's firewall rules in sync with the settings and the registry.
//!
//! While the agent manages the firewall and the forest's ports are not filtered, this step blocks the start of every
//! server. Running servers are left alone.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_core::address::NodeAddress;
use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::firewall::policy::FirewallPolicy;
use crate::firewall::random_port::ClosedPortRange;
use crate::firewall::sync::NftablesAndUfwRuleManager;
use crate::firewall::tools::FirewallSystemOperations;
use crate::node::{ObservedNetwork, ObservedNodeState, ObservedShare, ObservedStateUpdate};
use crate::steps::blocking::run_blocking;
use crate::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

#[derive(Clone)]
pub struct FirewallReconcileStep {
    settings: Arc<AgentSettings>,
    sync: NftablesAndUfwRuleManager,
    /// Set once the agent's firewall rules are known to be absent. Only the firewall step adds them, so no further
    /// check is needed.
    rules_absent: Arc<AtomicBool>,
}

/// The desired firewall state.
enum DesiredFirewall {
    Rules(FirewallPolicy),
    /// The agent should have no firewall rules, for this reason.
    NoRules(&'static str),
}

impl FirewallReconcileStep {
    pub fn new(settings: Arc<AgentSettings>, tools: Arc<dyn FirewallSystemOperations>) -> Self {
        let sync = firewall_sync(&settings, tools);
        Self { settings, sync, rules_absent: Arc::default() }
    }

    fn desired_state(&self, network: &ObservedNetwork, share: &ObservedShare) -> DesiredFirewall {
        if !self.settings.firewall.manage {
            return DesiredFirewall::NoRules("not managed: firewall.manage is false");
        }
        if share.removed_at.is_some() {
            return DesiredFirewall::NoRules(
                "no firewall rules needed: the node was removed from the forest",
            );
        }
        let registry = share.registry.as_ref().map(|last_read| &last_read.registry);
        let policy = FirewallPolicy::for_node(&self.settings, registry, network.client_port)
            .with_route_address(&self.settings, network.addresses.as_ref());
        let monitoring_from = share.secrets.as_ref().map_or(&[][..], |last_read| &last_read.monitoring_from);
        let policy = policy.with_signed_monitoring_networks(&self.settings, monitoring_from);
        let clients = share.secrets.as_ref().map(|last_read| &last_read.clients);
        DesiredFirewall::Rules(match clients.filter(|clients| !clients.users.is_empty()) {
            Some(clients) => policy.with_ingress(self.settings.ingress_listen(), clients),
            None => policy,
        })
    }

    /// Adds the range from which the engine picks its client port to `policy`, unless that port is fixed.
    async fn cover_random_port(&self, policy: FirewallPolicy) -> Result<FirewallPolicy, Fault> {
        if EngineProperties::of(&self.settings).has_fixed_client_port {
            return Ok(policy);
        }
        let data_dir = self.settings.engine.data_dir.clone();
        run_blocking(move || Ok(policy.with_closed_range(ClosedPortRange::for_nimsforest(&data_dir)))).await
    }

    async fn run_check(self, network: ObservedNetwork, share: ObservedShare) -> ReconcileStepCheckOutcome {
        match self.desired_state(&network, &share) {
            DesiredFirewall::Rules(policy) => {
                self.rules_absent.store(false, Ordering::Relaxed);
                let own_ip = network.address().map(NodeAddress::ip);
                match self.cover_random_port(policy).await {
                    Ok(policy) => self.check_rules(&policy, own_ip).await,
                    Err(fault) => ReconcileStepCheckOutcome::new(Err(fault), Vec::new()),
                }
            }
            DesiredFirewall::NoRules(cause) => ReconcileStepCheckOutcome::new(
                self.check_no_rules(cause).await,
                vec![ObservedStateUpdate::FirewallRules(None), start_blocker(None)],
            ),
        }
    }

    async fn check_rules(
        &self,
        policy: &FirewallPolicy,
        own_ip: Option<IpAddr>,
    ) -> ReconcileStepCheckOutcome {
        let comparison = match self.sync.compare(policy).await {
            Ok(comparison) => comparison,
            Err(fault) => {
                let updates = vec![ObservedStateUpdate::FirewallRules(None), start_blocker(Some(&fault))];
                return ReconcileStepCheckOutcome::new(Err(fault), updates);
            }
        };
        let rule_count = ObservedStateUpdate::FirewallRules(u64::try_from(comparison.rule_count()).ok());
        if !comparison.is_in_sync() {
            let fault = Fault::new(Reason::FirewallDrifted, comparison.describe_changes(self.sync.tag()));
            // Hide the message from untrusted callers, because it contains the addresses of other nodes.
            let fault = fault.with_public_message(Reason::FirewallDrifted.meaning().trim());
            let updates = vec![rule_count, start_blocker((!comparison.is_protected).then_some(&fault))];
            return ReconcileStepCheckOutcome::new(Ok(ReconcileStepSyncStatus::Drifted(fault)), updates);
        }
        let status = format!("{} firewall rules installed as {}", comparison.rule_count(), self.sync.tag());
        let result = match comparison.ufw_fault {
            Some(fault) => Err(fault),
            None => self.sync.check_conflicts(policy, own_ip).await,
        };
        let updates = vec![rule_count, start_blocker(None)];
        ReconcileStepCheckOutcome::new(result.map(|()| ReconcileStepSyncStatus::InSync(status)), updates)
    }

    async fn check_no_rules(&self, cause: &str) -> Result<ReconcileStepSyncStatus, Fault> {
        let in_sync = || Ok(ReconcileStepSyncStatus::InSync(cause.to_owned()));
        if self.rules_absent.load(Ordering::Relaxed) {
            return in_sync();
        }
        match self.sync.has_rules().await {
            Ok(true) => {
                let message = format!(
                    "this node's firewall rules are still installed as {} ({cause})",
                    self.sync.tag()
                );
                Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::FirewallDrifted, message)))
            }
            Ok(false) => {
                self.rules_absent.store(true, Ordering::Relaxed);
                in_sync()
            }
            // An agent that cannot read the firewall cannot have added rules either.
            Err(fault) if is_firewall_inaccessible(&fault) => in_sync(),
            Err(fault) => Err(fault),
        }
    }

    async fn run_apply(self, network: ObservedNetwork, share: ObservedShare) -> Result<String, Fault> {
        match self.desired_state(&network, &share) {
            DesiredFirewall::Rules(policy) => self.sync.apply(&self.cover_random_port(policy).await?).await,
            DesiredFirewall::NoRules(_) => {
                self.sync.remove_rules().await?;
                Ok(format!("removed the firewall rules installed as {}", self.sync.tag()))
            }
        }
    }
}

/// Returns the update that blocks the start of servers because of `cause`, or allows it if there is none.
fn start_blocker(cause: Option<&Fault>) -> ObservedStateUpdate {
    ObservedStateUpdate::FirewallStartBlocker(cause.map(unprotected_start_fault))
}

/// Returns the fault that blocks the start of servers until a check has finished. One that times out reports nothing.
pub fn initial_firewall_start_blocker(settings: &AgentSettings) -> Option<Fault> {
    let cause = Fault::new(Reason::FirewallDrifted, "the rules have not been checked yet");
    settings.firewall.manage.then(|| unprotected_start_fault(&cause))
}

/// Explains that no server is started because of the firewall fault `cause`, whose reason and remedy are kept.
pub fn unprotected_start_fault(cause: &Fault) -> Fault {
    let message = format!("no server is started without its firewall rules: {}", cause.message);
    Fault { message, ..cause.clone() }
}

/// Removes all firewall rules of this node's agent, and no others. Returns whether there were any.
///
/// This is for a node that leaves. A running agent removes its rules itself once it observes that the node was removed,
/// and would restore them until then.
pub async fn remove_rules(
    settings: &AgentSettings,
    tools: Arc<dyn FirewallSystemOperations>,
) -> Result<bool, Fault> {
    match firewall_sync(settings, tools).remove_rules().await {
        Err(fault) if is_firewall_inaccessible(&fault) && !settings.firewall.manage => Ok(false),
        // A node that never started for lack of nft must still be removable.
        Err(fault) if fault.reason == Reason::NftMissing => Ok(false),
        result => result,
    }
}

fn firewall_sync(
    settings: &AgentSettings,
    tools: Arc<dyn FirewallSystemOperations>,
) -> NftablesAndUfwRuleManager {
    NftablesAndUfwRuleManager::new(
        &crate::firewall::rule_tag(&super::instance_digest(&settings.state_dir)),
        tools,
    )
}

fn is_firewall_inaccessible(fault: &Fault) -> bool {
    matches!(fault.reason, Reason::NftMissing | Reason::NftUnsupported | Reason::FirewallNotPermitted)
}

impl ReconcileStep for FirewallReconcileStep {
    type Inputs = (ObservedNetwork, ObservedShare);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        let mut network = observed.network.clone();
        // A client that reaches a starting NimsForest directly would bypass the holding stream.
        network.client_port =
            network.client_port.filter(|_| observed.nimsforest.runs.serving_pid().is_some());
        (network, observed.share.clone())
    }

    fn check(&self, (network, share): Self::Inputs) -> BoxFuture<'static, ReconcileStepCheckOutcome> {
        self.clone().run_check(network, share).boxed()
    }

    fn apply(&self, (network, share): Self::Inputs) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().run_apply(network, share).boxed()
    }
}

#[cfg(test)]
mod tests;
