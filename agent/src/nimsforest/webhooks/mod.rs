//! Passes webhooks from every node, including the active one, to NimsForest. Only NimsForest can check a webhook's
//! signature, and only the active node runs it.
//!
//! ```text
//!   sender ──► any node's agent ──► NATS request ──► the active node's agent ──► NimsForest's loopback port
//!              `forward`            `message`        `deliver`
//! ```
//!
//! The request travels over the cluster's routes, so it needs no further port and no knowledge of which node is active. It
//! waits in memory while no NimsForest is operational. Nothing is stored, the sender gets a success status only from
//! NimsForest itself, and a request that may have reached NimsForest is never sent again.
//!
//! The service has its own thread, so that no sender can delay the renewal of the leader lease.

mod budget;
mod deliver;
mod forward;
mod message;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::spec::NIMSFOREST_WEBHOOK_VARIABLE;
use forest_host::own_thread::run_on_own_thread;
use tokio::sync::watch;

use super::watchdog::wait_for;
use crate::application_ports::{ApplicationPort, ApplicationPortKind, ApplicationPorts};
use crate::config::AgentSettings;
use crate::health::{self, ConnTimeouts};
use crate::node::nimsforest::startup::parse_go_listen_address;
use crate::node::nimsforest::webhooks::WebhookHandle;
use crate::node::{NodeStatus, ObservedNodeState};
use crate::servers::engine::nimsforest::watched_subjects::DEFAULT_CONFIG_PATHS;
use crate::servers::engine::{EngineProperties, launch_options};

const DEFAULT_ADDRESS: &str = "127.0.0.1:8081";
const TIMEOUTS: ConnTimeouts =
    ConnTimeouts { request: forward::REQUEST_TIMEOUT, idle: Duration::from_secs(30) };

/// The service that accepts this node's webhooks, and delivers those of all nodes while NimsForest runs here.
#[derive(Clone)]
pub struct WebhookService {
    pub settings: Arc<AgentSettings>,
    pub ports: ApplicationPorts,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub status_updates: watch::Receiver<Arc<NodeStatus>>,
}

/// The addresses of an operational NimsForest on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeliveryTarget {
    server: SocketAddr,
    webhooks: SocketAddr,
}

impl WebhookService {
    /// Runs the service until the future is dropped. It returns at once if the engine is not NimsForest.
    pub async fn run(self) {
        if !EngineProperties::of(&self.settings).has_standby_server {
            return;
        }

        let serve = move || {
            let service = self.clone();
            async move {
                let handle = service.observed.borrow().nimsforest.webhooks.clone();
                tokio::select! {
                    never = service.accept_webhooks(&handle) => match never {},
                    () = service.deliver_webhooks(&handle) => {}
                }
            }
        };
        run_on_own_thread("webhooks", serve).await;
    }

    /// Delivers webhooks whenever NimsForest is operational here. Returns when the reconciler exits.
    async fn deliver_webhooks(&self, handle: &WebhookHandle) {
        let mut status_updates = self.status_updates.clone();
        loop {
            let target = self.delivery_target();
            let deliver = async {
                match target {
                    Some(target) => deliver::deliver(target.server, target.webhooks, handle).await,
                    None => std::future::pending().await,
                }
            };
            let target_changed = async {
                while self.delivery_target() == target {
                    status_updates.changed().await?;
                }
                Ok::<_, watch::error::RecvError>(())
            };

            tokio::select! {
                never = deliver => match never {},
                result = target_changed => if result.is_err() { return },
            }
        }
    }

    fn delivery_target(&self) -> Option<DeliveryTarget> {
        let client = self.status_updates.borrow().proxy_target?;
        let observed = self.observed.borrow();
        let runs = &observed.nimsforest.runs;
        if runs.serving_pid() != Some(client.pid) {
            return None;
        }
        let webhooks = runs.startup()?.webhook_target(self.settings.nimsforest_webhook_listen())?;
        Some(DeliveryTarget { server: client.address, webhooks })
    }

    /// Listens on the webhook address, and follows changes of the variable that sets it.
    async fn accept_webhooks(&self, handle: &WebhookHandle) -> Infallible {
        let poller = Poller::without_timeout(self.settings.poll_interval.max(Duration::from_secs(1)));
        let app = forward::router(self.settings.listen.client, handle.clone(), self.ports.clone());

        // The firewall may be all that limits the senders.
        let mut observed = self.observed.clone();
        wait_for(&mut observed, |observed| observed.network.firewall_start_blocker.is_none()).await;

        loop {
            let address = self.configured_address().await;
            let port = address.as_deref().map(|address| self.listen(address)).transpose();
            handle.set_listen_fault(port.as_ref().err().cloned());
            let Ok(Some(port)) = port else {
                poller.pause().await;
                continue;
            };

            let serve = |connection| health::serve_plain_connection(connection, app.clone(), TIMEOUTS);
            let address_changed =
                async { while poller.pause().await && self.configured_address().await == address {} };
            tokio::select! {
                Err(err) = port.serve(serve) => {
                    tracing::warn!(%err, "failed to serve the webhook port; retrying");
                    poller.pause().await;
                }
                () = address_changed => {}
            }
        }
    }

    fn listen(&self, address: &str) -> Result<ApplicationPort, Fault> {
        let fault = |cause: &str| {
            let summary = "the agent cannot listen for webhooks";
            Fault::new(Reason::NimsforestPortTaken, format!("{summary} on {address}: {cause}"))
                .with_public_message(summary)
        };
        let remedy = format!("set {NIMSFOREST_WEBHOOK_VARIABLE} to an address such as :8081");

        let Some(parsed) = parse_go_listen_address(address) else {
            return Err(fault("it is not an IP address with a port").with_remedy(remedy));
        };
        if parsed.port() == self.settings.nimsforest_webhook_listen().port() {
            return Err(fault("NimsForest itself listens on that port").with_remedy(remedy));
        }
        self.ports.open(ApplicationPortKind::Http, parsed).map_err(|err| fault(&err.to_string()))
    }

    /// Returns whether NimsForest is operational here, and has opened no webhook port. A closed port shows that to `doctor`.
    fn runs_without_webhooks(&self) -> bool {
        let observed = self.observed.borrow();
        let runs = &observed.nimsforest.runs;
        let assigned = self.settings.nimsforest_webhook_listen();
        runs.serving_pid().is_some()
            && runs.startup().is_some_and(|startup| startup.webhook_target(assigned).is_none())
    }

    /// Returns the address on which this node accepts webhooks, or `None` if NimsForest has no webhook source or the
    /// node has been removed. The engine step reports variables that cannot be resolved.
    async fn configured_address(&self) -> Option<String> {
        let settings = Arc::clone(&self.settings);
        let share = self.observed.borrow().share.clone();
        if share.removed_at.is_some() || self.runs_without_webhooks() {
            return None;
        }

        let resolve = move || {
            let secrets = share.trusted.as_ref().map(|last_read| &last_read.env);
            let env = launch_options::resolve_env(&settings, secrets).ok()?;
            let variable = |name: &str| {
                let (_, value) = env.iter().find(|(variable, _)| variable == name)?;
                Some(value.expose()).filter(|value| !value.is_empty())
            };

            let exists = |path: &str| settings.engine.data_dir.join(path).exists();
            let has_config = !share.engine_files().is_empty()
                || variable("FOREST_CONFIG").is_some()
                || DEFAULT_CONFIG_PATHS.into_iter().any(exists);
            if !has_config {
                return None;
            }
            Some(variable(NIMSFOREST_WEBHOOK_VARIABLE).unwrap_or(DEFAULT_ADDRESS).to_owned())
        };
        tokio::task::spawn_blocking(resolve).await.ok()?
    }
}
