//! Step `firewall`: keeps the node's firewall rules in sync with the settings and the registry.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_core::address::Address;
use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::fault::Fault;
use crate::firewall::keeper::Keeper;
use crate::firewall::policy::Policy;
use crate::firewall::tools::Tools;
use crate::node::{Fact, Seen};
use crate::settings::Settings;
use crate::steps::{Look, Looked, Step};

#[derive(Clone)]
pub struct FirewallStep {
    settings: Arc<Settings>,
    keeper: Keeper,
    /// Set once the agent's rules are known to be absent. Only this step adds them, so no further check is needed.
    cleared: Arc<AtomicBool>,
}

/// The desired firewall state.
enum Wanted {
    Rules(Policy),
    /// The agent should have no rules, for this reason.
    Nothing(&'static str),
}

impl FirewallStep {
    pub fn new(settings: Arc<Settings>, tools: Arc<dyn Tools>) -> Self {
        let keeper = keeper(&settings, tools);
        Self { settings, keeper, cleared: Arc::default() }
    }

    fn wanted(&self, seen: &Seen) -> Wanted {
        if !self.settings.firewall.manage {
            return Wanted::Nothing("not managed: firewall.manage is false");
        }
        if seen.removed.is_some() {
            return Wanted::Nothing("no rules needed: the node was removed from the forest");
        }
        let registry = seen.registry.as_ref().map(|read| &read.registry);
        let policy = Policy::of(&self.settings, registry, seen.client_port);
        let clients = seen.secrets.as_ref().map(|read| read.secrets.clients());
        Wanted::Rules(match clients.filter(|clients| !clients.users.is_empty()) {
            Some(clients) => policy.with_front(self.settings.front_listen(), clients.from.as_deref()),
            None => policy,
        })
    }

    async fn compare(self, seen: Seen) -> Looked {
        match self.wanted(&seen) {
            Wanted::Rules(policy) => {
                self.cleared.store(false, Ordering::Relaxed);
                let own = seen.address.map(Address::ip);
                self.compare_rules(&policy, own).await
            }
            Wanted::Nothing(why) => {
                Looked::with(self.compare_nothing(why).await, vec![Fact::FirewallRules(None)])
            }
        }
    }

    async fn compare_rules(&self, policy: &Policy, own: Option<IpAddr>) -> Looked {
        let found = match self.keeper.compare(policy).await {
            Ok(found) => found,
            Err(fault) => return Looked::with(Err(fault), vec![Fact::FirewallRules(None)]),
        };
        let facts = vec![Fact::FirewallRules(u64::try_from(found.rules()).ok())];
        if !found.stands() {
            let fault = Fault::new(Reason::FirewallDiffers, found.changes(self.keeper.tag()));
            // Hide the message from untrusted callers, because it contains the addresses of other nodes.
            let fault = fault.withhold(Reason::FirewallDiffers.meaning().trim());
            return Looked::with(Ok(Look::Differs(fault)), facts);
        }
        let stands = format!("{} firewall rules installed as {}", found.rules(), self.keeper.tag());
        let result = self.keeper.unblocked(policy, own).await;
        Looked::with(result.map(|()| Look::Stands(stands)), facts)
    }

    async fn compare_nothing(&self, why: &str) -> Result<Look, Fault> {
        let stands = || Ok(Look::Stands(why.to_owned()));
        if self.cleared.load(Ordering::Relaxed) {
            return stands();
        }
        match self.keeper.is_there().await {
            Ok(true) => {
                let message = format!("this node's firewall rules are still installed as {} ({why})", self.keeper.tag());
                Ok(Look::Differs(Fault::new(Reason::FirewallDiffers, message)))
            }
            Ok(false) => {
                self.cleared.store(true, Ordering::Relaxed);
                stands()
            }
            // An agent that cannot read the firewall cannot have added rules either.
            Err(fault) if is_out_of_reach(&fault) => stands(),
            Err(fault) => Err(fault),
        }
    }

    async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        match self.wanted(&seen) {
            Wanted::Rules(policy) => self.keeper.enforce(&policy).await,
            Wanted::Nothing(_) => {
                self.keeper.take_out().await?;
                Ok(format!("removed the firewall rules installed as {}", self.keeper.tag()))
            }
        }
    }
}

/// Removes all firewall rules of this node's agent, and no others. Returns whether there were any.
///
/// This is for a node that leaves. A running agent removes its rules itself once it observes that the node was removed,
/// and would restore them until then.
pub async fn take_out(settings: &Settings, tools: Arc<dyn Tools>) -> Result<bool, Fault> {
    match keeper(settings, tools).take_out().await {
        Err(fault) if is_out_of_reach(&fault) && !settings.firewall.manage => Ok(false),
        result => result,
    }
}

fn keeper(settings: &Settings, tools: Arc<dyn Tools>) -> Keeper {
    Keeper::new(&crate::firewall::tag(&super::instance(&settings.state_dir)), tools)
}

fn is_out_of_reach(fault: &Fault) -> bool {
    matches!(fault.reason, Reason::NftMissing | Reason::NftUnsupported | Reason::FirewallNotPermitted)
}

impl Step for FirewallStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        self.clone().compare(seen).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().make_so(seen).boxed()
    }
}

#[cfg(test)]
mod tests;
