//! Step `firewall`: keeps the node's firewall rules in sync with the settings and the registry.
//!
//! While the agent manages the firewall and the forest's ports are not filtered, this step blocks the start of every
//! server. Running servers are left alone.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::network::netlink;
use forest_host::service_user::read_passwd;

use super::step::{StepRequest, lock_out_after_apply, lock_out_after_change};
use crate::config::AgentSettings;
use crate::firewall::conflicts::{OtherRules, PeerPath};
use crate::firewall::local_users::{LocalUserPolicy, read_operator_logins};
use crate::firewall::policy::FirewallPolicy;
use crate::firewall::sync::NftablesAndUfwRuleManager;
use crate::firewall::tools::FirewallSystemOperations;
use crate::host::blocking::run_blocking;
use crate::host::instance::instance_digest;
use crate::nimsforest::failover::stale_routes::close_routes;
use crate::node::{ObservedNetwork, ObservedNodeState, ObservedShare, ObservedStateUpdate, TunnelMode};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::random_port::ClosedPortRange;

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
    Rules(Box<FirewallPolicy>),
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
            .with_route_address(&self.settings, network.addresses.as_ref())
            .with_tunnel(&self.settings, TunnelMode::of(&self.settings, network, share));

        let monitoring_from = share.trusted.as_ref().map_or(&[][..], |last_read| &last_read.monitoring_from);
        let policy = policy.with_signed_monitoring_networks(&self.settings, monitoring_from);

        let clients = share.trusted.as_ref().map(|last_read| &last_read.clients);
        let policy = match clients.filter(|clients| !clients.users.is_empty()) {
            Some(clients) => policy.with_ingress(self.settings.ingress_listen(), clients),
            None => policy,
        };

        let ports = share.trusted.iter().flat_map(|last_read| &last_read.firewall_ports);
        DesiredFirewall::Rules(Box::new(ports.fold(policy, FirewallPolicy::with_application_port)))
    }

    /// Adds the parts of `policy` that depend on this machine: its users, and the range from which the engine picks its
    /// client port unless that is fixed.
    async fn add_host_state(
        &self,
        mut policy: FirewallPolicy,
        network: &ObservedNetwork,
        share: &ObservedShare,
    ) -> Result<FirewallPolicy, Fault> {
        let settings = Arc::clone(&self.settings);
        let listed = listed_local_users(share).cloned();
        let engine_port = network.client_port;
        policy.keeps_local_user_rules = share.admitted().is_none();

        run_blocking(move || {
            if listed.is_some() || settings.ingress.user.is_some() {
                let agent_uid = rustix::process::geteuid().as_raw();
                let logins = read_operator_logins();
                policy.local_users =
                    LocalUserPolicy::new(&settings, listed.as_deref(), &logins, &read_passwd()?, agent_uid);
            }

            if EngineProperties::of(&settings).has_fixed_client_port {
                return Ok(policy);
            }
            let store = &settings.engine.data_dir;
            policy.local_users = policy.local_users.map(|users| {
                users.with_random_port(ClosedPortRange::for_nimsforest(store, |_| true), engine_port)
            });
            Ok(policy.with_closed_range(ClosedPortRange::for_nimsforest(store, |ip| !ip.is_loopback())))
        })
        .await
    }

    async fn check_rules(
        &self,
        policy: &FirewallPolicy,
        own_address: Option<NodeAddress>,
        share: &ObservedShare,
    ) -> ReconcileStepCheckOutcome {
        let comparison = match self.sync.compare(policy).await {
            Ok(comparison) => comparison,
            Err(fault) => return failed_check(fault),
        };

        let rule_count = ObservedStateUpdate::FirewallRules(u64::try_from(comparison.rule_count()).ok());
        let applied = if comparison.table_in_sync { share.document_version() } else { None };
        let mut updates = vec![rule_count, ObservedStateUpdate::FirewallApplied(applied)];
        let local_users = policy.local_users.as_ref().and_then(|users| users.report.clone());
        // A limit that the spec no longer has is reported until its rules are gone.
        if comparison.is_protected {
            updates.push(ObservedStateUpdate::LocalUsers(local_users));
        } else if local_users.is_some() {
            updates.push(ObservedStateUpdate::LocalUsers(None));
        }

        if !comparison.is_in_sync() {
            let fault = Fault::new(Reason::FirewallDrifted, comparison.describe_changes(self.sync.tag()));
            // Hide the message from untrusted callers, because it contains the addresses of other nodes.
            let fault = fault.with_public_message(Reason::FirewallDrifted.meaning().trim());
            let blocker = if comparison.is_protected { None } else { Some(&fault) };
            updates.push(start_blocker(blocker));
            return ReconcileStepCheckOutcome::new(Ok(ReconcileStepSyncStatus::Drifted(fault)), updates);
        }

        let status = format!("{} firewall rules installed as {}", comparison.rule_count(), self.sync.tag());
        let others = match comparison.ufw_fault {
            Some(fault) => Err(fault),
            None => self.sync.judge_other_rules(policy, &find_peer_path(policy, own_address).await).await,
        };
        let (result, unknown) = match others {
            Ok(OtherRules::Admit) => (Ok(status), None),
            Ok(OtherRules::Unknown(rules)) => {
                (Ok(format!("{status}; the effect of {rules} is unknown")), Some(rules))
            }
            Ok(OtherRules::Block(fault)) | Err(fault) => (Err(fault), None),
        };
        updates.extend([start_blocker(None), ObservedStateUpdate::UnknownFirewall(unknown)]);
        ReconcileStepCheckOutcome::new(result.map(ReconcileStepSyncStatus::InSync), updates)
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

    async fn apply_rules(&self, policy: &FirewallPolicy) -> Result<String, Fault> {
        if !policy.restricts_outgoing_routes {
            return self.sync.apply(policy).await;
        }
        let former_peers = self.sync.compare(policy).await?.former_peers();
        let result = self.sync.apply(policy).await;
        // The rules reset an idle route only at its next ping, which can be 30 s away.
        for ip in former_peers {
            if let Err(err) =
                close_routes(SocketAddr::new(ip, self.settings.listen.cluster.port()), &self.settings).await
            {
                tracing::debug!(%ip, "failed to close the routes to a former peer: {err:#}");
            }
        }
        result
    }
}

/// Finds the way of the peers' packets to `own_address`. While the tunnel is not in use, it is that address's interface.
async fn find_peer_path(policy: &FirewallPolicy, own_address: Option<NodeAddress>) -> PeerPath {
    let find_interface = move || {
        let network = netlink::query_network([]).ok();
        Ok(network.zip(own_address).and_then(|(network, address)| network.interface_of(address)))
    };
    let interface = match policy.confines_routes {
        true => None,
        false => run_blocking(find_interface).await.unwrap_or_default(),
    };
    PeerPath { own_ip: own_address.map(NodeAddress::ip), interface }
}

/// Returns `clients.local_users`, if a pinned key has signed it.
fn listed_local_users(share: &ObservedShare) -> Option<&Vec<String>> {
    share.admitted().filter(|document| !document.is_open())?.content().spec.clients.local_user_limit()
}

fn failed_check(fault: Fault) -> ReconcileStepCheckOutcome {
    let updates = updates_without_rules(Some(&fault));
    ReconcileStepCheckOutcome::new(Err(fault), updates)
}

/// Returns the updates for a node that has no rules, or cannot check them because of `fault`.
fn updates_without_rules(fault: Option<&Fault>) -> Vec<ObservedStateUpdate> {
    vec![
        ObservedStateUpdate::FirewallRules(None),
        ObservedStateUpdate::UnknownFirewall(None),
        ObservedStateUpdate::LocalUsers(None),
        start_blocker(fault),
    ]
}

/// Returns the update that blocks the start of servers because of `cause`, or allows it if there is none.
fn start_blocker(cause: Option<&Fault>) -> ObservedStateUpdate {
    ObservedStateUpdate::FirewallStartBlocker(cause.map(unprotected_start_fault))
}

/// Returns the fault that blocks the start of servers until a check has finished. One that times out reports nothing.
pub fn initial_firewall_start_blocker(settings: &AgentSettings) -> Option<Fault> {
    if !settings.firewall.manage {
        return None;
    }
    let cause = Fault::new(Reason::FirewallDrifted, "the rules have not been checked yet");
    Some(unprotected_start_fault(&cause))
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
    NftablesAndUfwRuleManager::new(&crate::firewall::rule_tag(&instance_digest(&settings.state_dir)), tools)
}

fn is_firewall_inaccessible(fault: &Fault) -> bool {
    matches!(fault.reason, Reason::NftMissing | Reason::NftUnsupported | Reason::FirewallNotPermitted)
}

impl ReconcileStep for FirewallReconcileStep {
    type Inputs = (ObservedNetwork, ObservedShare);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        let mut network = observed.network.clone();
        // Until `RIVER` is a queue, a starting NimsForest would lose the events of a client that reaches it directly.
        if observed.nimsforest.runs.serving_pid().is_none() {
            network.client_port = None;
        }
        (network, observed.share.clone())
    }

    async fn check(self, (network, share): Self::Inputs) -> ReconcileStepCheckOutcome {
        match self.desired_state(&network, &share) {
            DesiredFirewall::Rules(policy) => {
                self.rules_absent.store(false, Ordering::Relaxed);
                match self.add_host_state(*policy, &network, &share).await {
                    Ok(policy) => self.check_rules(&policy, network.address(), &share).await,
                    Err(fault) => failed_check(fault),
                }
            }
            DesiredFirewall::NoRules(cause) => {
                let mut result = self.check_no_rules(cause).await;
                let needs_rules = share.removed_at.is_none() && listed_local_users(&share).is_some();
                if needs_rules && matches!(result, Ok(ReconcileStepSyncStatus::InSync(_))) {
                    let message = "clients.local_users has no effect, because firewall.manage is false";
                    result = Err(Fault::new(Reason::LocalUsersUnenforced, message));
                }
                let mut updates = updates_without_rules(None);
                updates.push(ObservedStateUpdate::FirewallApplied(share.document_version()));
                ReconcileStepCheckOutcome::new(result, updates)
            }
        }
    }

    async fn apply(self, (network, share): Self::Inputs) -> Result<String, Fault> {
        match self.desired_state(&network, &share) {
            DesiredFirewall::Rules(policy) => {
                self.apply_rules(&self.add_host_state(*policy, &network, &share).await?).await
            }
            DesiredFirewall::NoRules(_) => {
                self.sync.remove_rules().await?;
                Ok(format!("removed the firewall rules installed as {}", self.sync.tag()))
            }
        }
    }

    fn after_change(before: &ObservedNodeState, after: &ObservedNodeState) -> Vec<StepRequest> {
        let mut requests = lock_out_after_change(before, after);
        // Earlier failures, such as those of ufw, are no reason to leave the ports open.
        if before.network.firewall_start_blocker.is_none() && after.network.firewall_start_blocker.is_some() {
            requests.push(StepRequest::ResetBackoff);
        }
        requests
    }

    fn after_apply(observed: &ObservedNodeState, _: bool) -> Vec<StepRequest> {
        lock_out_after_apply(observed)
    }
}

#[cfg(test)]
mod tests;
