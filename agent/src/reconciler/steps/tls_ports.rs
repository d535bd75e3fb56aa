//! Step `tls_ports`: runs a [`TlsProxy`] for each `tls_port` of the spec. It presents the automatic certificate if it is
//! to have one and the node has obtained it, and otherwise the one that external clients get.
//!
//! A port that cannot be served is reported, and does not affect the others. No port opens before the firewall limits its
//! sources, and none leads to a service that trusts local callers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::spec::{NimsforestHttpPorts, PortSpec};
use forest_core::streams::format_count;
use parking_lot::{Mutex, MutexGuard};

use crate::application_ports::{ApplicationPortKind, ApplicationPorts};
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::node::{
    ObservedNetwork, ObservedNodeState, ObservedShare, ObservedStateUpdate, TrustedForestState,
};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::engine::{EngineProperties, launch_options};
use crate::tls_proxy::{TlsProxy, TlsProxyConfig};

/// The reconcile step that opens, updates and closes the TLS ports.
#[derive(Clone)]
pub struct TlsPortsReconcileStep {
    settings: Arc<AgentSettings>,
    ports: ApplicationPorts,
    /// The proxies, by the port on which they listen.
    proxies: Arc<Mutex<BTreeMap<u16, TlsProxy>>>,
}

/// The part of the observed state that the step reads.
#[derive(Default)]
pub struct TlsPortsStepInputs {
    network: ObservedNetwork,
    share: ObservedShare,
    /// The address of the management API that the running NimsForest has logged.
    nimsforest_api: Option<SocketAddr>,
}

#[derive(Default)]
struct DesiredTlsPorts {
    /// The configuration of each port that can be served.
    configs: BTreeMap<u16, TlsProxyConfig>,
    /// The reasons why the others cannot.
    faults: Vec<Fault>,
    /// The digest to report once all ports are served.
    digest: Option<String>,
}

impl TlsPortsReconcileStep {
    pub fn new(settings: Arc<AgentSettings>, ports: ApplicationPorts) -> Self {
        Self { settings, ports, proxies: Arc::default() }
    }

    /// Returns the proxies, after forgetting any whose thread has ended.
    fn running_proxies(&self) -> MutexGuard<'_, BTreeMap<u16, TlsProxy>> {
        let mut proxies = self.proxies.lock();
        proxies.retain(|_, proxy| proxy.is_running());
        proxies
    }

    fn listen_address(&self, tls_port: u16) -> SocketAddr {
        SocketAddr::new(self.settings.ingress_listen().client.ip(), tls_port)
    }

    async fn desired_state(&self, observed: &TlsPortsStepInputs) -> Result<DesiredTlsPorts, Fault> {
        let mut desired = DesiredTlsPorts::default();
        let Some(trusted) = &observed.share.trusted else { return Ok(desired) };
        if observed.share.removed_at.is_some() || !trusted.has_tls_ports() {
            return Ok(desired);
        }

        let chain_and_key = client_certificate(trusted, &observed.network)?;
        let reserved = ReservedPorts::read(&self.settings, observed).await?;
        for (name, entry) in &trusted.ports {
            let Some(tls_port) = entry.tls_port else { continue };
            let checked =
                reserved.check(name, entry).and_then(|()| self.check_can_listen(name, tls_port, observed));
            if let Err(fault) = checked {
                desired.faults.push(fault);
                continue;
            }

            let is_automatic = trusted.document.content().spec.has_automatic_certificate(entry);
            let automatic = observed.network.acme_chain_and_key.borrow().clone().filter(|_| is_automatic);
            let chain_and_key = automatic.unwrap_or_else(|| Arc::clone(&chain_and_key));
            desired.configs.insert(tls_port, TlsProxyConfig { target_port: entry.port, chain_and_key });
        }

        desired.digest = trusted.document.content().tls_ports_digest();
        Ok(desired)
    }

    /// Checks that the port of the entry `name` is open or can be opened. If the apply failed instead, its backoff would
    /// delay a new certificate for the other ports.
    fn check_can_listen(
        &self,
        name: &str,
        tls_port: u16,
        observed: &TlsPortsStepInputs,
    ) -> Result<(), Fault> {
        let address = self.listen_address(tls_port);
        if self.running_proxies().contains_key(&tls_port) || self.ports.has_inherited(address) {
            return Ok(());
        }
        if observed.network.firewall_document != observed.share.document_version() {
            let message = format!("TLS port {tls_port} opens once the firewall is up to date");
            return Err(Fault::new(Reason::FirewallDrifted, message));
        }

        let Err(err) = crate::listener::bind(address) else { return Ok(()) };
        let fault = tls_port_fault(format!("cannot listen on {address} for ports.{name}: {err}"));
        Err(match err.kind() {
            io::ErrorKind::AddrInUse => {
                fault.with_remedy(format!("stop the program that uses it, or change `ports.{name}.tls_port`"))
            }
            io::ErrorKind::PermissionDenied => fault.with_remedy(format!(
                "give the agent the capability CAP_NET_BIND_SERVICE, or set `ports.{name}.tls_port` to a port above 1023"
            )),
            _ => fault,
        })
    }

    /// Opens `tls_port`, or gives it `config` if it is open.
    fn serve(&self, tls_port: u16, config: TlsProxyConfig) -> anyhow::Result<()> {
        let mut proxies = self.running_proxies();
        if let Some(proxy) = proxies.get(&tls_port) {
            return proxy.reconfigure(config);
        }

        let port = self.ports.open(ApplicationPortKind::Tls, self.listen_address(tls_port))?;
        proxies.insert(tls_port, TlsProxy::start(port, config)?);
        Ok(())
    }
}

impl ReconcileStep for TlsPortsReconcileStep {
    type Inputs = TlsPortsStepInputs;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        TlsPortsStepInputs {
            network: observed.network.clone(),
            share: observed.share.clone(),
            nimsforest_api: observed.nimsforest.runs.startup().and_then(|startup| startup.api_address),
        }
    }

    async fn check(self, observed: Self::Inputs) -> ReconcileStepCheckOutcome {
        let failed =
            |fault| ReconcileStepCheckOutcome::new(Err(fault), vec![ObservedStateUpdate::TlsPorts(None)]);
        let desired = match self.desired_state(&observed).await {
            Ok(desired) => desired,
            Err(fault) => return failed(fault),
        };

        let served: BTreeMap<_, _> =
            self.running_proxies().iter().map(|(port, proxy)| (*port, proxy.config())).collect();
        if served != desired.configs {
            let fault = tls_port_fault("the TLS ports do not have their current settings yet".to_owned());
            return Ok(ReconcileStepSyncStatus::Drifted(fault)).into();
        }
        if let Some(fault) = desired.faults.into_iter().next() {
            return failed(fault);
        }

        let status = ReconcileStepSyncStatus::InSync(describe_served(served.len()));
        ReconcileStepCheckOutcome::new(Ok(status), vec![ObservedStateUpdate::TlsPorts(desired.digest)])
    }

    async fn apply(self, observed: Self::Inputs) -> Result<String, Fault> {
        let desired = self.desired_state(&observed).await?;
        self.running_proxies().retain(|port, _| desired.configs.contains_key(port));

        let mut result = Ok(describe_served(desired.configs.len()));
        for (tls_port, config) in desired.configs {
            if let Err(err) = self.serve(tls_port, config) {
                result = Err(tls_port_fault(format!("cannot serve TLS port {tls_port}: {err:#}")));
            }
        }
        result
    }
}

/// The ports of this node that a TLS port may neither take nor lead to. The spec's validation covers only the defaults,
/// which agent.yaml can change.
struct ReservedPorts {
    servers: BTreeSet<u16>,
    nimsforest: Option<NimsforestHttpPorts>,
}

impl ReservedPorts {
    async fn read(settings: &Arc<AgentSettings>, observed: &TlsPortsStepInputs) -> Result<Self, Fault> {
        let listen = settings.listen;
        let mut addresses = vec![listen.client, listen.cluster, listen.monitor, listen.health];
        for server in [settings.witness_listen(), settings.ingress_listen()] {
            addresses.extend([server.client, server.cluster]);
        }
        let mut servers: BTreeSet<u16> = addresses.iter().map(SocketAddr::port).collect();
        servers.extend(observed.network.client_port);
        if !EngineProperties::of(settings).has_standby_server {
            return Ok(Self { servers, nimsforest: None });
        }

        let settings = Arc::clone(settings);
        let trusted = observed.share.trusted.clone();
        let resolve_env = move || {
            let signed = trusted.as_ref().map(|trusted| &trusted.env);
            // NimsForest does not start with variables that cannot be resolved, and the engine step reports them.
            Ok(launch_options::resolve_env(&settings, signed).unwrap_or_default())
        };
        let env = BTreeMap::from_iter(run_blocking(resolve_env).await?);

        let mut nimsforest = NimsforestHttpPorts::from_env(&env);
        nimsforest.api.extend(observed.nimsforest_api.map(|address| address.port()));
        Ok(Self { servers, nimsforest: Some(nimsforest) })
    }

    fn check(&self, name: &str, entry: &PortSpec) -> Result<(), Fault> {
        let refusal = |cause: String| {
            tls_port_fault(format!("ports.{name} is not served, because {cause}"))
                .with_remedy("choose another port in the spec, then run `morpheus apply -f FILE`")
        };

        for port in [entry.port, entry.public_port()] {
            if self.servers.contains(&port) {
                return Err(refusal(format!("the forest uses port {port} on this node")));
            }
        }
        if let Some(nimsforest) = &self.nimsforest
            && let Some(conflict) = nimsforest.conflict_with(entry)
        {
            return Err(refusal(conflict.to_string()));
        }
        Ok(())
    }
}

/// Returns the chain and the key of the supplied certificate, or else of the node's own.
fn client_certificate(trusted: &TrustedForestState, network: &ObservedNetwork) -> Result<Arc<Secret>, Fault> {
    if let Some(supplied) = &trusted.clients.certificate {
        return Ok(Arc::new(supplied.chain_and_key()));
    }
    let own = network.chain_and_key.clone();
    own.ok_or_else(|| tls_port_fault("the TLS ports open once the node has a certificate".to_owned()))
}

fn describe_served(count: usize) -> String {
    format!("serving {}", format_count(count as u64, "TLS port"))
}

fn tls_port_fault(message: String) -> Fault {
    Fault::new(Reason::TlsPortUnavailable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tls_port_never_leads_to_a_server_or_a_management_api_that_the_node_has_moved() {
        let text = "forest_id: grove
node_id: n1
listen: { client: '127.0.0.1:5222' }
engine: { kind: nimsforest, env: { NIMSFOREST_API: ':9090' } }";
        let settings = Arc::new(AgentSettings::parse(text, "agent.yaml".as_ref()).unwrap());
        let observed = TlsPortsStepInputs {
            network: ObservedNetwork { client_port: Some(20000), ..ObservedNetwork::default() },
            nimsforest_api: "127.0.0.1:9091".parse().ok(),
            ..TlsPortsStepInputs::default()
        };

        let reserved = ReservedPorts::read(&settings, &observed).await.unwrap();

        let check = |port, tls_port| {
            reserved
                .check("a", &PortSpec { port, tls_port: Some(tls_port), certificate: None, from: Vec::new() })
        };
        assert_eq!(check(8081, 443), Ok(()));
        for port in [5222, 20000, 8080, 9090, 9091] {
            assert!(check(port, 443).is_err(), "port {port} should not be a target");
            assert!(check(8081, port).is_err(), "port {port} should not be taken");
        }
    }
}
