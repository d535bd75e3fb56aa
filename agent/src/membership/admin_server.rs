//! The admin server: a temporary nats-server without JetStream that joins the cluster to send one system account
//! request. Only NimsForest clusters need it, because their servers have no system account user.
//!
//! It listens on the witness's ports, so it is used only while no witness runs on this node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::keys::NodeKey;
use forest_host::supervisor::ChildProcessControlRequest;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use futures::future::BoxFuture;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::node::{ChildProcessName, DesiredRunSender};
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_config::{
    NatsClusterConfig, NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
};
use crate::servers::engine::nats_server;
use crate::servers::engine::route_pooling::RoutePooling;

/// Timeout for the admin server to start, join the cluster and get a response. This normally takes a
/// fraction of a second.
const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Handle for starting a temporary nats-server that joins the cluster to send one system account request.
#[derive(Debug, Clone)]
pub struct AdminServerLauncher {
    settings: Arc<AgentSettings>,
    binary: PathBuf,
    supervisor_tx: DesiredRunSender,
}

/// The cluster that the admin server joins to send a system account request.
#[derive(Debug, Clone, Copy)]
pub struct AdminServerClusterJoinInputs<'a> {
    /// The cluster name that NimsForest uses.
    pub cluster: &'a str,
    /// Route addresses of the servers on all nodes.
    pub routes: &'a [SocketAddr],
    pub address: NodeAddress,
    pub key: &'a NodeKey,
}

/// Guard that stops the admin server when dropped.
struct AdminServerStopGuard<'a>(&'a DesiredRunSender);

impl Drop for AdminServerStopGuard<'_> {
    fn drop(&mut self) {
        stop_admin_server(self.0, "the system account request has finished");
    }
}

fn stop_admin_server(supervisor_tx: &DesiredRunSender, reason: &str) {
    // Sending fails only while the agent is shutting down.
    let _ = supervisor_tx.send((
        ChildProcessName::AdminServer,
        ChildProcessControlRequest::Stop { reason: reason.to_owned() },
    ));
}

impl AdminServerLauncher {
    /// Creates the handle. `binary` is a nats-server.
    pub fn new(settings: Arc<AgentSettings>, binary: PathBuf, supervisor_tx: DesiredRunSender) -> Self {
        Self { settings, binary, supervisor_tx }
    }

    /// Stops an admin server that a previous run of the agent has left behind.
    pub fn stop_leftover_server(&self) {
        stop_admin_server(&self.supervisor_tx, "no system account request is pending");
    }

    /// Starts a temporary nats-server with a system account user, retries `request` through it until that succeeds, and
    /// stops the server.
    ///
    /// # Errors
    /// Fails if the server cannot be started. After the timeout, fails with the last connection or request error.
    pub async fn run_request(
        &self,
        target: AdminServerClusterJoinInputs<'_>,
        request: impl Fn(NatsClient) -> BoxFuture<'static, NatsResult<()>> + Send,
    ) -> Result<(), Fault> {
        let _guard = self.start(target).await?;

        // Retry, because the server has no routes just after it starts and the request then has no responders.
        let addr = self.settings.witness_listen().client;
        let mut cached_client = CachedNatsClient::default();
        let poller = Poller::new(ADMIN_REQUEST_TIMEOUT, RETRY_INTERVAL);
        loop {
            let connection = cached_client.get_or_connect(addr, Some(target.key), ATTEMPT_TIMEOUT).await;
            let result = match connection {
                Ok(nats) => request(nats).await,
                Err(err) => Err(err),
            };

            match result {
                Ok(()) => return Ok(()),
                Err(err) => {
                    // The admin server stands in for the witness, and has no reason code of its own.
                    let message = format!("system account request through the admin server failed: {err}");
                    poller.pause_or(Fault::new(Reason::WitnessDown, message)).await?;
                }
            }
        }
    }

    /// Writes and checks the configuration, and has the supervisor run the server until the guard is dropped.
    async fn start(
        &self,
        target: AdminServerClusterJoinInputs<'_>,
    ) -> Result<AdminServerStopGuard<'_>, Fault> {
        let spec = self.launch_spec(target);
        let files = spec.clone();
        let written = tokio::task::spawn_blocking(move || files.write()).await.map_err(|err| {
            Fault::new(Reason::Interrupted, format!("failed to write {}: {err}", spec.config_path.display()))
        })?;
        written?;
        nats_server::check_config(&spec.command, &spec.config_path).await?;

        // Sending fails only while the agent is shutting down.
        let _ = self
            .supervisor_tx
            .send((ChildProcessName::AdminServer, ChildProcessControlRequest::Run(spec.command)));
        Ok(AdminServerStopGuard(&self.supervisor_tx))
    }

    fn launch_spec(&self, target: AdminServerClusterJoinInputs<'_>) -> ServerLaunchSpec {
        let settings = &self.settings;
        let listen = settings.witness_listen();
        let name = format!("a-{}", settings.node);
        let config = NatsServerConfigInputs {
            name: &name,
            role: NatsServerRole::Admin,
            client_listen: listen.client,
            store_dir: &settings.state_dir,
            store_options: StoreOptionsSource::WITHOUT_STREAMS,
            cluster: Some(NatsClusterConfig {
                name: target.cluster,
                listen: listen.cluster,
                advertise: SocketAddr::new(target.address.ip(), listen.cluster.port()),
                routes: target.routes,
                // A server without JetStream takes no part in elections.
                expected_voters: 0,
                pooling: RoutePooling::Pooled,
                auxiliary_routes: &[],
                key: target.key,
                tls: None,
            }),
        };

        let config_path = StateFileKind::AdminServerConfig.path(settings);
        // The admin server has no store and needs no writable directory.
        let command = nats_server::command(&self.binary, &config_path, Path::new("/"));
        let command = command.run_as(settings.engine.user.as_deref(), None);
        ServerLaunchSpec { command, config: config.render(), config_path, extra_files: Vec::new() }
    }
}
