//! Step `address`: determines the address that this node advertises to its peers, and its other possible source
//! addresses.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use forest_core::address::Address;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::fault::Fault;
use crate::network::choice::Choice;
use crate::network::home::Home;
use crate::network::senders::senders;
use crate::network::{Network, kernel};
use crate::node::{Fact, Place, Seen};
use crate::settings::{AddressChoice, Settings};
use crate::steps::{Look, Looked, Step};

/// Time after boot during which addresses may still appear, one address family after another.
const STARTING: Duration = Duration::from_secs(120);

/// Takes the address from the settings or from this machine's interfaces.
#[derive(Debug, Clone)]
pub struct AddressStep {
    settings: Arc<Settings>,
    home: Arc<Mutex<Home>>,
}

impl AddressStep {
    /// Creates the step. It prefers the address in this node's entry in `cached_registry`, if there is one.
    pub fn new(settings: &Arc<Settings>, known: Option<&Registry>) -> Self {
        let home = Home::at(known.and_then(|known| known_by(settings, known)));
        Self { settings: Arc::clone(settings), home: Arc::new(Mutex::new(home)) }
    }

    /// Creates the step for a command that checks only once.
    pub fn seen_once(settings: &Arc<Settings>, known: Option<&Registry>) -> Self {
        let home = Home::seen_once(known.and_then(|known| known_by(settings, known)));
        Self { settings: Arc::clone(settings), home: Arc::new(Mutex::new(home)) }
    }

    /// Returns the node's current addresses, given the peers in `registry`, and a human-readable reason for the choice.
    ///
    /// # Errors
    /// Fails with `address_none` if the kernel cannot be queried or no address is usable. The message lists the
    /// rejected addresses.
    pub fn find(&self, registry: Option<&Registry>) -> Result<(Place, String), Fault> {
        let peers = registry.map(|registry| peers(&self.settings, registry)).unwrap_or_default();
        match self.settings.address {
            AddressChoice::Given(address) => Ok(given(address, peers)),
            AddressChoice::Auto => {
                let network = kernel::network(peers).map_err(|err| unasked(&err))?;
                let mut home = self.home.lock().unwrap_or_else(PoisonError::into_inner);
                let choice = home.settle(&network, Instant::now(), is_starting()).map_err(|unfit| {
                    let message = format!(
                        "`address: auto` found no address reachable by other hosts; rejected addresses: \
                         {unfit}"
                    );
                    Fault::new(Reason::AddressNone, message)
                })?;
                Ok(placed(&network, choice))
            }
        }
    }
}

fn placed(network: &Network, Choice { address, why }: Choice) -> (Place, String) {
    (Place { address, sends_from: senders(network, address).into() }, why)
}

/// Uses the configured address, even if the kernel cannot be queried or no interface has that address.
fn given(address: Address, peers: Vec<IpAddr>) -> (Place, String) {
    let why = format!("{address}: set in agent.yaml");
    match kernel::network(peers) {
        Ok(network) => {
            // All of 127.0.0.0/8 is local, whichever addresses the interfaces have.
            let is_here = address.ip().is_loopback() || network.has(address);
            let elsewhere = if is_here { "" } else { ", but not assigned to any local interface" };
            placed(&network, Choice { address, why: why + elsewhere })
        }
        Err(err) => {
            tracing::debug!("{}", unasked(&err));
            (Place { address, sends_from: Arc::default() }, why)
        }
    }
}

fn unasked(err: &std::io::Error) -> Fault {
    let message = format!("failed to list this machine's addresses over netlink: {err}");
    Fault::new(Reason::AddressNone, message)
        .advise("allow the agent to open AF_NETLINK sockets, as the default systemd unit does, or set \
             `address` in agent.yaml")
}

/// Returns the IP addresses of the other nodes.
fn peers(settings: &Settings, registry: &Registry) -> Vec<IpAddr> {
    let others = registry.followed(&settings.forest, &settings.node).others;
    others.iter().map(|node| node.address.ip()).collect()
}

/// Returns the address in this node's registry entry, unless another instance wrote that entry.
fn known_by(settings: &Settings, registry: &Registry) -> Option<Address> {
    let entries = registry.entries(&settings.forest);
    let own = entries.iter().find(|entry| entry.id == settings.node.as_str())?;
    let instance = super::instance(&settings.state_dir);
    own.instance().is_none_or(|found| found == instance).then(|| own.address())?
}

fn is_starting() -> bool {
    let uptime = u64::try_from(rustix::system::sysinfo().uptime).unwrap_or(u64::MAX);
    Duration::from_secs(uptime) < STARTING
}

impl Step for AddressStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        let registry = seen.registry.as_ref().map(|read| &read.registry);
        let looked = match self.find(registry) {
            Ok((place, why)) => Looked::with(Ok(Look::Stands(why)), vec![Fact::Address(place)]),
            Err(fault) => Err(fault).into(),
        };
        std::future::ready(looked).boxed()
    }

    fn act(&self, _seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        std::future::ready(Ok(String::new())).boxed()
    }
}
