//! Step `address`: determines the address that this node advertises to its peers, and its other possible source
//! addresses.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_host::network::select::SelectedNodeAddress;
use forest_host::network::source_addresses::source_addresses;
use forest_host::network::sticky::StickyAddressSelector;
use forest_host::network::{HostNetwork, netlink};
use parking_lot::Mutex;

use crate::config::{AgentSettings, NodeAddressSetting};
use crate::host::instance::instance_digest;
use crate::node::{NodeAddresses, ObservedNodeState, ObservedRegistry, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

/// Time after boot during which the machine's IP addresses may still appear, one address family after another.
const BOOT_SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The reconcile step that takes the node's IP address from the settings or from this machine's interfaces.
#[derive(Debug, Clone)]
pub struct NodeAddressSelectionStep {
    settings: Arc<AgentSettings>,
    selector: Arc<Mutex<StickyAddressSelector>>,
}

impl NodeAddressSelectionStep {
    /// Creates the reconcile step that selects the node's address. It prefers the address in this node's registry entry
    /// in `cached_registry`, if there is one.
    pub fn new(settings: &Arc<AgentSettings>, cached_registry: Option<&Registry>) -> Self {
        let selector = StickyAddressSelector::new(registered_address(settings, cached_registry));
        Self { settings: Arc::clone(settings), selector: Arc::new(Mutex::new(selector)) }
    }

    /// Creates the address selection step for a command that checks only once.
    pub fn one_shot(settings: &Arc<AgentSettings>, cached_registry: Option<&Registry>) -> Self {
        let selector = StickyAddressSelector::one_shot(registered_address(settings, cached_registry));
        Self { settings: Arc::clone(settings), selector: Arc::new(Mutex::new(selector)) }
    }

    /// Returns the node's current addresses, given the peers in `registry`.
    ///
    /// # Errors
    /// Fails with `address_none` if the kernel cannot be queried or no address is usable. The message lists the
    /// rejected addresses.
    pub fn resolve(&self, registry: Option<&Registry>) -> Result<AddressChoice, Fault> {
        let peers = registry.map(|registry| peer_ips(&self.settings, registry)).unwrap_or_default();
        match self.settings.address {
            NodeAddressSetting::Explicit(address) => Ok(use_configured_address(address, peers)),
            NodeAddressSetting::Auto => {
                let network = netlink::query_network(peers).map_err(|err| netlink_fault(&err))?;
                let mut selector = self.selector.lock();
                let choice =
                    selector.select(&network, Instant::now(), is_host_booting()).map_err(|rejected| {
                        let message = format!(
                            "`address: auto` found no address reachable by other hosts; rejected addresses: \
                         {rejected}"
                        );
                        Fault::new(Reason::AddressNone, message)
                    })?;
                Ok(to_address_choice(&network, choice))
            }
        }
    }
}

/// The node's addresses, and how they were chosen.
#[derive(Debug)]
pub struct AddressChoice {
    pub addresses: NodeAddresses,
    /// The reason for the choice, for the operator.
    pub explanation: String,
}

fn to_address_choice(
    network: &HostNetwork,
    SelectedNodeAddress { address, explanation }: SelectedNodeAddress,
) -> AddressChoice {
    let source_addresses = source_addresses(network, address).into();
    let addresses = NodeAddresses { address, is_assigned: network.has_address(address), source_addresses };
    AddressChoice { addresses, explanation }
}

/// Uses the configured address, even if the kernel cannot be queried or no interface has that address.
fn use_configured_address(address: NodeAddress, peers: Vec<IpAddr>) -> AddressChoice {
    let explanation = format!("{address}: set in agent.yaml");
    match netlink::query_network(peers) {
        Ok(network) => {
            // All of 127.0.0.0/8 is local, whichever addresses the interfaces have.
            let is_local = address.ip().is_loopback() || network.has_address(address);
            let warning =
                if is_local { "" } else { ", but the address is not assigned to any local interface" };
            to_address_choice(&network, SelectedNodeAddress { address, explanation: explanation + warning })
        }
        Err(err) => {
            tracing::debug!("{}", netlink_fault(&err));
            let addresses = NodeAddresses { address, is_assigned: false, source_addresses: Arc::default() };
            AddressChoice { addresses, explanation }
        }
    }
}

fn netlink_fault(err: &std::io::Error) -> Fault {
    let message = format!("failed to list this machine's addresses over netlink: {err}");
    Fault::new(Reason::AddressNone, message).with_remedy(
        "allow the agent to open AF_NETLINK sockets, as the default systemd unit does, or set \
             `address` in agent.yaml",
    )
}

/// Returns the IP addresses of the other nodes.
fn peer_ips(settings: &AgentSettings, registry: &Registry) -> Vec<IpAddr> {
    let others = registry.peer_set(&settings.forest, &settings.node).peers;
    others.iter().map(|node| node.address.ip()).collect()
}

/// Returns the address in this node's registry entry, unless another instance wrote that entry.
fn registered_address(settings: &AgentSettings, registry: Option<&Registry>) -> Option<NodeAddress> {
    let own_entry = registry?.entry(&settings.forest, &settings.node)?;
    let instance = instance_digest(&settings.state_dir);
    if own_entry.instance().is_some_and(|entry_instance| entry_instance != instance) {
        return None;
    }
    own_entry.address()
}

fn is_host_booting() -> bool {
    let uptime = u64::try_from(rustix::system::sysinfo().uptime).unwrap_or(u64::MAX);
    Duration::from_secs(uptime) < BOOT_SETTLE_TIMEOUT
}

impl ReconcileStep for NodeAddressSelectionStep {
    type Inputs = Option<Arc<ObservedRegistry>>;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.registry.clone()
    }

    async fn check(self, registry: Self::Inputs) -> ReconcileStepCheckOutcome {
        let registry = registry.as_ref().map(|last_read| &last_read.registry);
        match self.resolve(registry) {
            Ok(AddressChoice { addresses, explanation }) => ReconcileStepCheckOutcome::new(
                Ok(ReconcileStepSyncStatus::InSync(explanation)),
                vec![ObservedStateUpdate::Address(addresses)],
            ),
            Err(fault) => Err(fault).into(),
        }
    }

    async fn apply(self, _: Self::Inputs) -> Result<String, Fault> {
        Ok(String::new())
    }
}
