//! Probes a running engine through its monitoring port and a client round trip. [`crate::node::nats_checks`] evaluates
//! the results.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::id::NodeId;
use forest_basics::platform::proc;
use forest_core::nats::monitor::{Healthz, Varz};
use forest_jetstream::client::{CachedNatsClient, NatsClient, PubSubRoundTripResult};
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::liveness::{self, PortProbeResult};
use forest_jetstream::monitor::{MonitoringClient, dial_address};

use super::store_load::StoreLoadMonitor;
use crate::nimsforest::process::client_port;
use crate::node::EngineProbeResult;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineProbeAddresses {
    pub node: NodeId,
    /// The engine's HTTP monitoring address. An unspecified address is probed on loopback.
    pub monitor: SocketAddr,
    /// The engine's client address. With `None` it is taken from `/varz`, because NimsForest picks a random port.
    pub client: Option<SocketAddr>,
}

/// Probes one engine repeatedly and reuses its connections.
#[derive(Debug)]
pub struct EngineHealthProber {
    pub(super) monitor: MonitoringClient,
    nats_client: CachedNatsClient,
    /// Last known client address of the engine.
    client_address: Option<SocketAddr>,
    /// Pid of the probed process.
    pid: Option<u32>,
    /// The client port of that process, if its `/varz` reports port 0.
    discovered_port: Option<u16>,
    /// The reads of that process, until it has finished starting.
    store_load: Option<StoreLoadMonitor>,
}

impl EngineHealthProber {
    /// Creates a probe with a timeout of `request_timeout` per request. A full probe takes at most about five times
    /// that.
    pub fn new(request_timeout: Duration) -> Result<Self, reqwest::Error> {
        Ok(Self {
            monitor: MonitoringClient::new(request_timeout)?,
            nats_client: CachedNatsClient::default(),
            client_address: None,
            pid: None,
            discovered_port: None,
            store_load: None,
        })
    }

    /// Probes the process `pid` from now on. Returns whether that is another one than before.
    pub fn follow(&mut self, pid: Option<u32>) -> bool {
        if self.pid == pid {
            return false;
        }
        self.pid = pid;
        self.discovered_port = None;
        self.store_load = None;
        true
    }

    pub(super) fn connected_client(&self) -> Option<&NatsClient> {
        self.nats_client.connected()
    }

    /// Probes an engine that was healthy at the `previous` probe and has logged nothing since. Cancel safe.
    ///
    /// Both ports and the meta leader must respond as in [`Self::run`], but all requests are sent at once, `/varz` and
    /// `/jsz` replace `/healthz`, and the routes are listed only if their number has changed.
    pub(super) async fn refresh(
        &mut self,
        target: &EngineProbeAddresses,
        previous: EngineProbeResult,
    ) -> EngineProbeResult {
        let Some(client) = self.connected_client().cloned() else { return self.run(target).await };

        let timeout = self.monitor.request_timeout();
        let (varz, jsz, round_trip, api) = tokio::join!(
            self.monitor.varz(target.monitor),
            self.monitor.jsz(target.monitor),
            client.round_trip(timeout),
            client.check_meta_leader_responds(timeout),
        );
        let mut result = EngineProbeResult { varz, jsz, round_trip, api, ..previous };

        match (&result.varz, &result.routez) {
            (Ok(varz), Ok(routez)) if varz.routes == routez.routes.len() => {}
            (Ok(_), _) => result.routez = self.monitor.routez(target.monitor).await,
            (Err(err), _) => {
                result.healthz = Err(err.clone());
                result.routez = Err(err.clone());
                result.port_status = self.probe_ports(target).await;
            }
        }
        result
    }

    /// Sends all health probe requests to the engine and returns their results. Cancel safe.
    ///
    /// `/varz` is requested only once the server listens, because the server caches the client port of its first
    /// response. Other callers may still have requested it too early.
    pub async fn run(&mut self, target: &EngineProbeAddresses) -> EngineProbeResult {
        let monitor_address = target.monitor;
        let healthz = self.monitor.healthz(monitor_address).await;

        let varz = async {
            match &healthz {
                Ok(health) if health.is_starting() => {
                    Err(NatsServerRequestError::new("/healthz", health.error.as_str()))
                }
                Ok(_) => self.monitor.varz(monitor_address).await,
                Err(err) => Err(err.clone()),
            }
        };
        // Skip the other requests if `/healthz` failed, because their timeouts would make the probe too slow.
        let address_if_responding = || healthz.as_ref().map(|_| monitor_address).map_err(Clone::clone);
        let jsz = async { self.monitor.jsz(address_if_responding()?).await };
        let routez = async { self.monitor.routez(address_if_responding()?).await };
        let port_status = async {
            match &healthz {
                Ok(_) => PortProbeResult::Responding,
                Err(_) => self.probe_ports(target).await,
            }
        };
        let (mut varz, jsz, routez, port_status) = tokio::join!(varz, jsz, routez, port_status);

        if let Ok(varz) = &mut varz
            && varz.port == 0
        {
            varz.port = self.discover_client_port(target).await.unwrap_or_default();
        }
        let address = resolve_client_address(target, &varz);
        let has_leader = jsz.as_ref().is_ok_and(|jsz| !jsz.lacks_meta_leader());
        let (round_trip, api) = match address {
            Some(address) => self.probe_as_client(address, has_leader).await,
            None => (Err(skipped_error()), Err(skipped_error())),
        };
        self.client_address = address.or(self.client_address);

        let started_alone = !has_leader
            && routez.as_ref().is_ok_and(|routez| routez.routes.is_empty())
            && self.monitor.has_never_had_meta_leader(monitor_address).await;
        EngineProbeResult {
            node: target.node.clone(),
            started_alone,
            loaded_bytes: self.measure_store_load(&healthz),
            varz,
            healthz,
            jsz,
            routez,
            round_trip,
            api,
            port_status,
        }
    }

    /// Returns the bytes that the engine has read, if it is still loading its store.
    fn measure_store_load(&mut self, healthz: &NatsResult<Healthz>) -> Option<u64> {
        let pid = self.pid?;
        // A busy server can miss a probe, which leaves it in the state that it last reported.
        match healthz.as_ref().map(Healthz::is_starting) {
            Ok(true) if self.store_load.is_none() => self.store_load = Some(StoreLoadMonitor::default()),
            Ok(false) => self.store_load = None,
            Ok(true) | Err(_) => {}
        }

        let monitor = self.store_load.as_mut()?;
        let bytes = proc::bytes_read(pid).ok()?;
        let is_loading = monitor.record(bytes, Instant::now());
        if is_loading { Some(bytes) } else { None }
    }

    /// Finds out whether the engine's ports respond at all, after a request has failed.
    async fn probe_ports(&self, target: &EngineProbeAddresses) -> PortProbeResult {
        let client = target.client.or(self.client_address).map(dial_address);
        liveness::probe_ports(dial_address(target.monitor), client, self.monitor.request_timeout()).await
    }

    /// Finds the client port among the process's sockets, for when `/varz` reports 0.
    async fn discover_client_port(&mut self, target: &EngineProbeAddresses) -> Option<u16> {
        let pid = self.pid?;
        if self.discovered_port.is_none() {
            let timeout = self.monitor.request_timeout();
            self.discovered_port =
                client_port::find_for_process(pid, target.node.as_str(), target.monitor.port(), timeout)
                    .await;
        }
        self.discovered_port
    }

    /// Runs the client round trip and the JetStream API request. The latter is skipped without a meta leader,
    /// because it would get no response and delay the detection of a new leader by the full timeout.
    async fn probe_as_client(
        &mut self,
        address: SocketAddr,
        has_leader: bool,
    ) -> (NatsResult<PubSubRoundTripResult>, NatsResult<()>) {
        let request_timeout = self.monitor.request_timeout();
        let request = async {
            let client = self.nats_client.get_or_connect(address, None, request_timeout).await?;
            Ok::<_, NatsServerRequestError>((client.round_trip(request_timeout).await?, client))
        };
        match request.await {
            Ok((round_trip, _)) if !has_leader => {
                let cause = "probe skipped because /jsz reports no meta leader";
                (Ok(round_trip), Err(NatsServerRequestError::new("$JS.API", cause)))
            }
            Ok((round_trip, client)) => (Ok(round_trip), client.check_api_ready(request_timeout).await),
            Err(err) => (Err(err.clone()), Err(err)),
        }
    }
}

/// Returns the engine's client address. Returns `None` unless the expected server responded, because the port is
/// otherwise unknown or belongs to another server.
fn resolve_client_address(target: &EngineProbeAddresses, varz: &NatsResult<Varz>) -> Option<SocketAddr> {
    let varz = varz.as_ref().ok().filter(|varz| varz.server_name == target.node.as_str())?;
    if target.client.is_some() || varz.port == 0 {
        return target.client;
    }
    Some(SocketAddr::new(varz.host.parse().unwrap_or(target.monitor.ip()), varz.port))
}

fn skipped_error() -> NatsServerRequestError {
    NatsServerRequestError::new(
        "client round trip",
        "probe skipped because this node's server did not report its client port",
    )
}
