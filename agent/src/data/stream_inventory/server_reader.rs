//! Reads the monitoring endpoints of one server, through the system account or else over HTTP.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_core::nats::monitor::{HealthzDetails, Jsz, Routez};
use forest_core::nats::quirks;
use forest_core::registry::RegisteredNode;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::MonitoringClient;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::gather::StreamInventoryGatherer;
use super::timeouts::PHASE_TIMEOUT;
use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;

impl StreamInventoryGatherer {
    pub(super) async fn connect_reader(&self) -> NatsResult<ServerStreamReader<'_>> {
        let settings = &*self.context.settings;
        let local_error = |cause: String| {
            NatsServerRequestError::new(
                "/routez",
                format!("the server of {} is unavailable: {cause}", settings.node),
            )
        };

        let (monitor, shared_system) = match self.shared_connections() {
            Some(shared) => (shared.monitor, Some(shared.system)),
            None => (MonitoringClient::new(PHASE_TIMEOUT).map_err(|err| local_error(err.to_string()))?, None),
        };
        let routez = monitor
            .routez(settings.listen.monitor)
            .await
            .map_err(|err| local_error(err.cause.to_string()))?;
        let routed: BTreeSet<_> = routez.routes.iter().map(|route| route.remote_name.clone()).collect();

        let system = match shared_system {
            None if EngineProperties::of(settings).has_system_user && !routed.is_empty() => {
                self.context.connect_system().await?
            }
            shared => shared,
        };
        Ok(ServerStreamReader { settings, monitor, system, routed, routez })
    }
}

/// The connections through which the servers' `/jsz` is read.
pub(super) struct ServerStreamReader<'a> {
    settings: &'a AgentSettings,
    pub(super) monitor: MonitoringClient,
    /// The system account is preferred, because its requests travel over the encrypted routes. NimsForest's server has
    /// no user in it, so there the peers' monitoring ports are read instead.
    pub(super) system: Option<NatsClient>,
    /// Names of the servers to which the local server has a route.
    pub(super) routed: BTreeSet<String>,
    routez: Routez,
}

impl ServerStreamReader<'_> {
    /// Reads the server of `peer`, or the local one.
    pub(super) async fn read(&self, peer: Option<&RegisteredNode>) -> NatsResult<Jsz> {
        const SUBJECT: &str = "$SYS.REQ.SERVER.PING.JSZ";
        let (server, address) = self.name_and_monitor_of(peer);
        // A request to a dead server would only time out.
        if peer.is_some() && !self.routed.contains(server) {
            return Err(NatsServerRequestError::new(SUBJECT, "there is no route to its server"));
        }

        let mut jsz: Jsz = match &self.system {
            None => self.monitor.jsz_with_consumers(address).await?,
            Some(system) => self.request_jsz(system, server).await?,
        };

        // Reading `/varz` too early would hide NimsForest's random port permanently. Routes start after that port.
        if EngineProperties::of(self.settings).has_placement_tags || !self.routed.is_empty() {
            let varz = match &self.system {
                None => self.monitor.varz(address).await,
                Some(system) => self.request(system, server, "VARZ", json!({})).await,
            }?;
            jsz.clients = varz.connection_usage();
            jsz.tags = varz.tags;
        }

        if jsz.streams > 0 && quirks::keeps_stale_voters(jsz.api.level) {
            for account in jsz.account_details.iter().map(|account| account.name.as_str()) {
                let raftz = match &self.system {
                    None => self.monitor.raftz(address, account).await,
                    Some(system) => self.request(system, server, "RAFTZ", json!({"account": account})).await,
                };
                // A server without a cluster has no Raft groups to report.
                jsz.raftz.extend(raftz.unwrap_or_default());
            }
        }
        Ok(jsz)
    }

    pub(super) async fn request_jsz(&self, system: &NatsClient, server: &str) -> NatsResult<Jsz> {
        let options =
            json!({"accounts": true, "streams": true, "consumer": true, "config": true, "raft": true});
        self.request(system, server, "JSZ", options).await
    }

    /// Asks the server of `peer`, or the local one, to compare what it is assigned with what it runs.
    pub(super) async fn check_assignments(
        &self,
        peer: Option<&RegisteredNode>,
    ) -> NatsResult<HealthzDetails> {
        let (server, address) = self.name_and_monitor_of(peer);
        match &self.system {
            None => self.monitor.healthz_details(address).await,
            Some(system) => self.request(system, server, "HEALTHZ", json!({"details": true})).await,
        }
    }

    fn name_and_monitor_of<'a>(&'a self, peer: Option<&'a RegisteredNode>) -> (&'a str, SocketAddr) {
        let local = (self.settings.node.as_str(), self.settings.listen.monitor);
        peer.map_or(local, |peer| (peer.id.as_str(), peer.monitor_addr()))
    }

    /// For its first MQTT client, a server subscribes to the session updates of the others and creates its consumer of
    /// retained messages (`mqttCreateAccountSessionManager` in its source). Only the subscription cannot get lost.
    pub(super) async fn serves_mqtt(&self, server: &str, account: &str) -> bool {
        const SESSION_UPDATES: &str = "$MQTT.JSA.*.SP.*.*";
        let Some(system) = &self.system else { return false };
        let options =
            json!({"account": account, "subscriptions": true, "test": SESSION_UPDATES.replace('*', "x")});
        let subsz: Value = self.request(system, server, "SUBSZ", options).await.unwrap_or_default();
        let mut subscriptions = subsz["subscriptions_list"].as_array().into_iter().flatten();
        subscriptions.any(|subscription| subscription["subject"] == SESSION_UPDATES)
    }

    /// Reads a monitoring `endpoint` of the server called `server` through the system account.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        system: &NatsClient,
        server: &str,
        endpoint: &str,
        mut options: Value,
    ) -> NatsResult<T> {
        options["server_name"] = server.into();
        // Without this, the name `node-1` would also select `node-10`.
        options["exact_match"] = true.into();
        // Every server has to read a request to `PING`, so a server whose id is known is addressed directly.
        let subject =
            format!("$SYS.REQ.SERVER.{}.{endpoint}", self.routez.server_id(server).unwrap_or("PING"));
        system.request_monitoring(&subject, &options, PHASE_TIMEOUT).await
    }
}
