//! Passes webhooks from every node, including the active one, to NimsForest. Only NimsForest can check a webhook's
//! signature, and only the active node runs it.
//!
//! ```text
//!   sender ──► any node's agent ──► NATS request ──► the active node's agent ──► NimsForest's loopback port
//!              `forward`            `relay`          `deliver`
//!                  │                   ▲
//!                  ▼                   │
//!              `intake` ─► `store` ─► `backlog` on the active node, or `replay`
//! ```
//!
//! The request travels over the cluster's routes, so it needs no further port and no knowledge of which node is active. It
//! waits in memory while no NimsForest is operational. After a few seconds it is stored instead, and takes the same path
//! later. A request that may have reached NimsForest is not sent again, but it is stored after a server error. One that
//! may have been stored is sent only from there.
//!
//! The agents check no signature, because the rules differ between NimsForest's builds.
//! A forest that has shrunk below three nodes only delivers.
//!
//! The service has its own thread, so that no sender can delay the renewal of the leader lease.

mod backlog;
mod budget;
mod deliver;
mod forward;
mod intake;
mod listen;
mod message;
mod relay;
pub(super) mod replay;
mod sources;
pub(super) mod store;
mod unfit_body;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_host::own_thread::run_on_own_thread;
use tokio::sync::watch;

use self::backlog::WebhookBacklog;
use self::deliver::{LocalDeliverer, ResponseCounter};
use self::sources::WebhookSources;
use super::process::installed_config;
use crate::application_ports::ApplicationPorts;
use crate::config::AgentSettings;
use crate::node::nimsforest::webhooks::{StoredWebhookFaults, WebhookHandle};
use crate::node::{NodeStatus, ObservedNodeState};
use crate::servers::engine::EngineProperties;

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
                let (sources_tx, sources) = watch::channel(WebhookSources::default());
                let local = LocalDeliverer::default();
                tokio::select! {
                    never = service.follow_sources(&sources_tx) => match never {},
                    never = service.accept_webhooks(&handle, sources.clone(), &local) => match never {},
                    () = service.deliver_webhooks(&handle, sources, &local) => {}
                }
            }
        };
        run_on_own_thread("webhooks", serve).await;
    }

    /// Delivers webhooks whenever NimsForest is operational here. Returns when the reconciler exits.
    async fn deliver_webhooks(
        &self,
        handle: &WebhookHandle,
        sources: watch::Receiver<WebhookSources>,
        local: &LocalDeliverer,
    ) {
        let counter = ResponseCounter {
            sources,
            queue: self.observed.borrow().nimsforest.queue.clone(),
            handle: handle.clone(),
        };
        let mut status_updates = self.status_updates.clone();
        loop {
            let target = self.delivery_target();
            let deliver = async {
                let Some(DeliveryTarget { server, webhooks }) = target else {
                    return std::future::pending().await;
                };
                let backlog = WebhookBacklog { server, observed: &self.observed, handle, local };
                tokio::select! {
                    never = deliver::deliver(server, webhooks, &counter, local) => never,
                    never = backlog.run() => never,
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
            local.send_replace(None);
            handle.set_stored_faults(StoredWebhookFaults::default());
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

    fn settings_poller(&self) -> Poller {
        Poller::without_timeout(self.settings.poll_interval.max(Duration::from_secs(1)))
    }

    /// Keeps `sources` equal to those in the `forest.yaml` with which NimsForest would start on this node.
    async fn follow_sources(&self, sources: &watch::Sender<WebhookSources>) -> ! {
        let poller = self.settings_poller();
        let mut known_text = Some(String::new());
        loop {
            let text = self.forest_yaml().await;
            if text != known_text {
                let parsed = text.as_deref().and_then(WebhookSources::parse);
                if parsed.is_none() {
                    tracing::warn!(
                        "failed to read the sources in forest.yaml, so this node stores no webhooks"
                    );
                }
                sources.send_replace(parsed.unwrap_or_default());
                known_text = text;
            }
            poller.pause().await;
        }
    }

    /// Returns the text of `forest.yaml`, which is empty if there is none, or `None` if it cannot be read. Only the active
    /// node installs the signed files.
    async fn forest_yaml(&self) -> Option<String> {
        let share = self.observed.borrow().share.clone();
        let files = share.engine_files();
        if let Some(path) = files.forest_yaml() {
            return files.get(path).map(str::to_owned);
        }

        installed_config::read(Arc::clone(&self.settings), share).await
    }
}
