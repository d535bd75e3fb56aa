//! Step `private_port`: serves `clients.private` on each private address of the node, while the forest has a user.
//!
//! An address that cannot be served is reported, and does not affect the others.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::PrivatePortReport;
use forest_core::spec::is_private_network;
use forest_host::network::netlink;
use forest_host::network::private_addresses::private_addresses;
use forest_jetstream::monitor::dial_address;
use parking_lot::Mutex;

use crate::agent_client::AgentEndpoint;
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::node::{ObservedNodeState, ObservedShare, ObservedStateUpdate};
use crate::private_port::{PrivatePort, PrivatePortConfig};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::ingress::{AnonymousLogin, client_certificate_path};

/// The reconcile step that opens, updates and closes the private port.
#[derive(Clone)]
pub struct PrivatePortReconcileStep {
    settings: Arc<AgentSettings>,
    port: Arc<Mutex<Option<PrivatePort>>>,
}

struct DesiredPrivatePort {
    config: PrivatePortConfig,
    /// What `/health` shows once it is served, or the reason why an address cannot be.
    result: Result<PrivatePortReport, Fault>,
}

impl PrivatePortReconcileStep {
    pub fn new(settings: Arc<AgentSettings>) -> Self {
        Self { settings, port: Arc::default() }
    }

    /// Returns `None` if the port should be closed.
    async fn desired_state(
        &self,
        own_address: Option<NodeAddress>,
        share: &ObservedShare,
    ) -> Result<Option<DesiredPrivatePort>, Fault> {
        let trusted = share.trusted.as_ref().filter(|_| share.removed_at.is_none());
        let Some((trusted, own_address)) = trusted.zip(own_address) else { return Ok(None) };
        let clients = &trusted.clients;
        let Some((spec, settings_digest)) = clients.private.clone().zip(clients.private_port_digest()) else {
            return Ok(None);
        };

        let query =
            || netlink::query_network([]).map_err(|err| fault(format!("cannot list the addresses: {err}")));
        let mut candidates = private_addresses(&run_blocking(query).await?, own_address);
        candidates.retain(|it| {
            let ip = it.address.ip();
            if it.is_host_internal { spec.admits(ip) } else { is_private_network(ip.into()) }
        });

        let mut addresses = Vec::new();
        let mut advertised = Vec::new();
        let mut problem = None;
        for candidate in &candidates {
            let address = SocketAddr::new(candidate.address.ip(), spec.port());
            if let Err(fault) = self.check_can_listen(address) {
                problem = Some(fault);
                continue;
            }
            addresses.push(address);
            if !candidate.is_host_internal {
                advertised.push(address);
            }
        }
        if candidates.is_empty() {
            let remedy = "attach the machine to a private network or a VPN, or remove `clients.private`";
            problem = Some(fault("the node has no private address").with_remedy(remedy));
        }

        let document = trusted.document.content();
        let config = PrivatePortConfig {
            spec,
            addresses,
            ingress: dial_address(self.settings.ingress_listen().client),
            certificate: client_certificate_path(&self.settings, clients),
            anonymous_login: AnonymousLogin::of(clients, &trusted.key),
            peers: share
                .peers()
                .peers
                .iter()
                .filter_map(|peer| AgentEndpoint::of_peer(peer, document))
                .collect(),
        };
        let result = problem.map_or(Ok(PrivatePortReport { settings_digest, addresses: advertised }), Err);
        Ok(Some(DesiredPrivatePort { config, result }))
    }

    /// Checks that `address` is served or can be. If the apply failed instead, its backoff would delay a lockout.
    fn check_can_listen(&self, address: SocketAddr) -> Result<(), Fault> {
        if self.port.lock().as_ref().is_some_and(|port| port.serves(address)) {
            return Ok(());
        }
        crate::listener::bind(address)
            .map(drop)
            .map_err(|err| fault(format!("cannot listen on {address}: {err}")))
    }
}

impl ReconcileStep for PrivatePortReconcileStep {
    type Inputs = (Option<NodeAddress>, ObservedShare);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        (observed.network.address(), observed.share.clone())
    }

    async fn check(self, (own_address, share): Self::Inputs) -> ReconcileStepCheckOutcome {
        let failed =
            |fault| ReconcileStepCheckOutcome::new(Err(fault), vec![ObservedStateUpdate::PrivatePort(None)]);
        let desired = match self.desired_state(own_address, &share).await {
            Ok(desired) => desired,
            Err(fault) => return failed(fault),
        };

        let is_in_effect = match (&*self.port.lock(), &desired) {
            (Some(port), Some(desired)) => port.has_config(&desired.config),
            (port, desired) => port.is_none() && desired.is_none(),
        };
        if !is_in_effect {
            return Ok(ReconcileStepSyncStatus::Drifted(fault("its settings are not in effect yet"))).into();
        }

        match desired.map(|desired| desired.result).transpose() {
            Ok(report) => {
                let status = ReconcileStepSyncStatus::InSync(describe(report.is_some()));
                ReconcileStepCheckOutcome::new(Ok(status), vec![ObservedStateUpdate::PrivatePort(report)])
            }
            Err(fault) => failed(fault),
        }
    }

    async fn apply(self, (own_address, share): Self::Inputs) -> Result<String, Fault> {
        let desired = self.desired_state(own_address, &share).await?;
        let mut port = self.port.lock();
        match desired {
            None => *port = None,
            Some(DesiredPrivatePort { config, .. }) => {
                let port = port.get_or_insert_with(|| PrivatePort::new(config.clone()));
                port.configure(&config).map_err(fault)?;
            }
        }
        Ok(describe(port.is_some()))
    }
}

fn describe(is_open: bool) -> String {
    format!("the private port is {}", if is_open { "open" } else { "closed" })
}

fn fault(cause: impl Display) -> Fault {
    let summary = "the private port is not served";
    Fault::new(Reason::PrivatePortUnavailable, format!("{summary}: {cause}")).with_public_message(summary)
}
