//! Passes webhooks from every node to the active one. Only NimsForest can check a webhook's signature, and only the
//! active node runs it.
//!
//! ```text
//!   sender ──► standby node: agent ──► NATS request ──► active node: agent ──► NimsForest's webhook port
//! ```
//!
//! The request travels over the cluster's routes, so it needs no further port and no knowledge of which node is active.
//! A standby node listens where NimsForest would, and closes that port before any engine process starts. The sender gets
//! a success status only from NimsForest itself.

mod relay;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::health::NimsforestRole;
use tokio::sync::{mpsc, oneshot, watch};

use super::proxy::ProxyPortReleaseHandle;
use crate::config::AgentSettings;
use crate::health;
use crate::node::nimsforest::startup::parse_go_listen_address;
use crate::node::{NodeStatus, ObservedNodeState};
use crate::servers::engine::nimsforest::watched_subjects::DEFAULT_CONFIG_PATHS;
use crate::servers::engine::{EngineProperties, launch_options};

const ADDRESS_VARIABLE: &str = "NIMSFOREST_WEBHOOK_ADDR";
const DEFAULT_ADDRESS: &str = "127.0.0.1:8081";

/// This node's part in passing on webhooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WebhookRelayDuty {
    Idle,
    /// Accept webhooks for as long as the standby server with this pid runs.
    Accept {
        standby_pid: u32,
    },
    /// Receive the webhooks of other nodes through the server at `server`, and send them to NimsForest at `webhooks`.
    Deliver {
        server: SocketAddr,
        webhooks: SocketAddr,
    },
}

/// The task that passes webhooks between nodes.
#[derive(Debug)]
pub struct NimsforestWebhookRelay {
    release_requests: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    fault: watch::Sender<Option<Fault>>,
}

impl NimsforestWebhookRelay {
    /// Creates the relay, and the handle that makes it close its port until another standby server runs.
    pub fn new() -> (Self, ProxyPortReleaseHandle) {
        let (release_tx, release_requests) = mpsc::unbounded_channel();
        (Self { release_requests, fault: watch::Sender::new(None) }, ProxyPortReleaseHandle(release_tx))
    }

    /// Returns a receiver of the reason why this standby node cannot accept webhooks.
    pub fn fault(&self) -> watch::Receiver<Option<Fault>> {
        self.fault.subscribe()
    }

    /// Runs the relay until the reconciler exits. It returns at once if the engine is not NimsForest.
    pub async fn run(
        mut self,
        settings: Arc<AgentSettings>,
        observed: watch::Receiver<ObservedNodeState>,
        mut status_updates: watch::Receiver<Arc<NodeStatus>>,
    ) {
        if !EngineProperties::of(&settings).has_standby_server {
            return;
        }

        // The duty that ended with a release. A stale status may still ask for it.
        let mut released = None;
        loop {
            let node_status = Arc::clone(&status_updates.borrow_and_update());
            let duty = current_duty(&node_status, &observed);
            self.fault.send_replace(None);
            let work = async {
                match duty {
                    WebhookRelayDuty::Accept { .. } if released != Some(duty) => {
                        accept_webhooks(&settings, &observed, &self.fault).await
                    }
                    WebhookRelayDuty::Deliver { server, webhooks } => relay::deliver(server, webhooks).await,
                    _ => std::future::pending().await,
                }
            };

            // `select!` drops the work before it runs a branch, so the port is closed by then.
            let request = tokio::select! {
                never = work => match never {},
                has_changed = wait_for_other_duty(&mut status_updates, &observed, duty) => {
                    if !has_changed {
                        return;
                    }
                    None
                }
                Some(request) = self.release_requests.recv() => Some(request),
            };

            if let Some(done) = request {
                released = Some(duty);
                // The requester may no longer be waiting.
                let _ = done.send(());
            }
        }
    }
}

fn current_duty(node_status: &NodeStatus, observed: &watch::Receiver<ObservedNodeState>) -> WebhookRelayDuty {
    match (node_status.role, node_status.engine.pid) {
        (NimsforestRole::Standby, Some(standby_pid)) => WebhookRelayDuty::Accept { standby_pid },
        (NimsforestRole::Active, Some(pid)) => {
            let observed = observed.borrow();
            let runs = &observed.nimsforest.runs;
            let startup = runs.startup().filter(|startup| runs.pid() == Some(pid) && startup.operational);
            match (node_status.proxy_target, startup.and_then(|startup| startup.webhook_address)) {
                (Some(target), Some(webhooks)) => {
                    WebhookRelayDuty::Deliver { server: target.address, webhooks }
                }
                _ => WebhookRelayDuty::Idle,
            }
        }
        _ => WebhookRelayDuty::Idle,
    }
}

/// Waits until this node's duty is no longer `duty`. Returns `false` if the reconciler has exited.
async fn wait_for_other_duty(
    status_updates: &mut watch::Receiver<Arc<NodeStatus>>,
    observed: &watch::Receiver<ObservedNodeState>,
    duty: WebhookRelayDuty,
) -> bool {
    while status_updates.changed().await.is_ok() {
        let node_status = Arc::clone(&status_updates.borrow_and_update());
        if current_duty(&node_status, observed) != duty {
            return true;
        }
    }
    false
}

/// Listens on NimsForest's webhook address, and follows changes of the variable that sets it.
async fn accept_webhooks(
    settings: &Arc<AgentSettings>,
    observed: &watch::Receiver<ObservedNodeState>,
    fault: &watch::Sender<Option<Fault>>,
) -> Infallible {
    let interval = settings.poll_interval.max(Duration::from_secs(1));
    let poller = Poller::without_timeout(interval);
    loop {
        let address = configured_address(settings, observed).await;
        let listener = address.as_deref().map(bind).transpose();
        fault.send_replace(listener.as_ref().err().cloned());
        let Ok(Some(listener)) = listener else {
            poller.pause().await;
            continue;
        };

        let address_changed = async {
            while poller.pause().await && configured_address(settings, observed).await == address {}
        };
        tokio::select! {
            never = health::serve_plain_http(listener, relay::router(settings.listen.client)) => match never {},
            () = address_changed => {}
        }
    }
}

fn bind(address: &str) -> Result<tokio::net::TcpListener, Fault> {
    let fault = |cause: String| {
        let summary = "this standby node cannot listen for webhooks";
        Fault::new(Reason::NimsforestPortTaken, format!("{summary} on {address}: {cause}"))
            .with_public_message(summary)
    };
    let parsed = parse_go_listen_address(address).ok_or_else(|| {
        fault("it is not an IP address with a port".to_owned())
            .with_remedy(format!("set {ADDRESS_VARIABLE} to an address such as :8081"))
    })?;
    health::listen(parsed).map_err(|err| fault(err.to_string()))
}

/// Returns the address on which NimsForest would listen for webhooks on this node, or `None` if it has no
/// configuration file. The engine step reports variables that cannot be resolved.
async fn configured_address(
    settings: &Arc<AgentSettings>,
    observed: &watch::Receiver<ObservedNodeState>,
) -> Option<String> {
    let settings = Arc::clone(settings);
    let share = observed.borrow().share.clone();
    let resolve = move || {
        let secrets = share.secrets.as_ref().map(|last_read| &last_read.env);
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
        Some(variable(ADDRESS_VARIABLE).unwrap_or(DEFAULT_ADDRESS).to_owned())
    };
    tokio::task::spawn_blocking(resolve).await.ok()?
}
