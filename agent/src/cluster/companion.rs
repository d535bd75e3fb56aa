//! The admin server: a temporary nats-server without JetStream that joins the cluster to send one system account
//! request. Only NimsForest clusters need it, because their servers have no system account user.
//!
//! It listens on the witness's ports, so it is used only while no witness runs on this node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_core::address::Address;
use forest_core::reason::Reason;
use forest_core::secrets::Record;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::child::Want;
use crate::engine::nats_config::{Cluster, NatsConfig, Role};
use crate::engine::nats_server;
use crate::engine::planned::Planned;
use crate::fault::Fault;
use crate::jetstream::client::{Api, Link};
use crate::jetstream::monitor::Unanswered;
use crate::node::{ChildName, Limits, Wants};
use crate::settings::Settings;

/// Name of the admin server's configuration file in `runtime_dir`.
const FILE_NAME: &str = "admin-server.conf";
/// Timeout for starting, joining the cluster and getting a response. This normally takes a fraction of a second.
const VISIT: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(200);

/// Handle for starting an admin server.
#[derive(Debug, Clone)]
pub struct Companion {
    settings: Arc<Settings>,
    binary: Result<PathBuf, Fault>,
    wants: Wants,
}

/// The cluster that the admin server joins.
#[derive(Debug, Clone, Copy)]
pub struct Destination<'a> {
    /// The cluster name that NimsForest uses.
    pub cluster: &'a str,
    /// Route addresses of the servers on all nodes.
    pub routes: &'a [SocketAddr],
    pub address: Address,
    pub record: &'a Record,
}

/// Guard that stops the admin server when dropped.
struct Visit<'a>(&'a Wants);

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        dismiss(self.0, "the admin request has finished");
    }
}

fn dismiss(wants: &Wants, reason: &str) {
    // Sending fails only while the agent is shutting down.
    let _ = wants.send((ChildName::Companion, Want::Stop { reason: reason.to_owned() }));
}

impl Companion {
    /// Creates the handle and stops any admin server left by a previous agent run. `binary` is a nats-server.
    pub fn new(settings: Arc<Settings>, binary: Result<PathBuf, Fault>, wants: Wants) -> Self {
        dismiss(&wants, "no admin request is pending");
        Self { settings, binary, wants }
    }

    /// Starts an admin server, retries the request `request` through it until that succeeds, and stops the server.
    ///
    /// # Errors
    /// Fails if the server cannot be started. After the timeout, fails with the last connection or request error.
    pub async fn carry(
        &self,
        destination: Destination<'_>,
        order: impl Fn(Api) -> BoxFuture<'static, Result<(), Unanswered>> + Send,
    ) -> Result<(), Fault> {
        let planned = self.planned(destination)?;
        planned.write()?;
        nats_server::check_config(&planned.command, &planned.file).await?;
        let _visit = Visit(&self.wants);
        // Sending fails only while the agent is shutting down.
        let _ = self.wants.send((ChildName::Companion, Want::Run(planned.command)));
        let (mut link, until) = (Link::default(), Instant::now() + VISIT);
        loop {
            // Retry, because the server has no routes just after it starts and the request then has no responders.
            let at = self.settings.witness_listen().client;
            let failed =
                match link.to(at, Some(destination.record.in_force().sys), Duration::from_secs(1)).await {
                    Ok(api) => match order(api).await {
                        Ok(()) => return Ok(()),
                        Err(err) => err,
                    },
                    Err(err) => err,
                };
            if Instant::now() >= until {
                let message = format!("system account request through the admin server failed: {failed}");
                return Err(Fault::new(Reason::WitnessDown, message));
            }
            sleep(RETRY).await;
        }
    }

    fn planned(&self, destination: Destination<'_>) -> Result<Planned, Fault> {
        let (settings, binary) = (&self.settings, self.binary.clone()?);
        let listen = settings.witness_listen();
        let name = format!("c-{}", settings.node);
        let config = NatsConfig {
            name: &name,
            role: Role::Companion,
            client: listen.client,
            store_dir: &settings.state_dir,
            limits: Limits { max_memory: 0, max_file: 0 },
            cluster: Some(Cluster {
                name: destination.cluster,
                listen: listen.cluster,
                advertise: SocketAddr::new(destination.address.ip(), listen.cluster.port()),
                routes: destination.routes,
                expects: 0,
                route: None,
                dial: &[],
                sys: destination.record.in_force().sys,
                tls: None,
            }),
        };
        let file = settings.runtime_dir.join(FILE_NAME);
        // The admin server has no store and needs no writable directory.
        let command = nats_server::command(&binary, &file, Path::new("/"));
        let command = command.run_by(settings.engine.user.as_deref(), None);
        Ok(Planned { command, text: config.render(), file, beside: Vec::new() })
    }
}
