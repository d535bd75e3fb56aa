//! Probes a running engine through its monitoring port and a client round trip. [`crate::node::verdict`] evaluates the
//! results.

use std::net::SocketAddr;
use std::time::Duration;

use forest_core::id::NodeId;

use crate::engine::client_port;
use crate::jetstream::client::{Link, RoundTrip};
use crate::jetstream::monitor::{Monitor, Unanswered, Varz, dialable};
use crate::jetstream::signs::{self, Sound};
use crate::node::EngineObservation;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub node: NodeId,
    /// Monitoring address. An unspecified address is probed on loopback.
    pub monitor: SocketAddr,
    /// Client address. With `None` it is taken from `/varz`, because NimsForest picks a random port.
    pub client: Option<SocketAddr>,
}

/// Probes one engine repeatedly and reuses its connections.
#[derive(Debug)]
pub struct Probe {
    monitor: Monitor,
    link: Link,
    /// Last known client address.
    client: Option<SocketAddr>,
    /// Pid of the probed process.
    process: Option<u32>,
    /// Cached pid and client port of a process whose `/varz` reports port 0.
    found: Option<(u32, u16)>,
}

impl Probe {
    /// Creates a probe with a timeout of `request_timeout` per request. A full probe takes at most about five times that.
    pub fn new(deadline: Duration) -> Result<Self, reqwest::Error> {
        let (monitor, link) = (Monitor::new(deadline)?, Link::default());
        Ok(Self { monitor, link, client: None, process: None, found: None })
    }

    /// Sets the pid that the next probe refers to.
    pub fn looks_at(&mut self, process: Option<u32>) {
        self.process = process;
    }

    /// Runs all requests and returns their results. Cancel safe.
    ///
    /// `/varz` is requested only once the server listens, because the server caches the client port of its first
    /// response. Other callers may still have requested it too early.
    pub async fn look(&mut self, target: &Target) -> EngineObservation {
        let at = target.monitor;
        let healthz = self.monitor.healthz(at).await;
        let varz = async {
            match &healthz {
                Ok(health) if health.is_starting() => Err(starting(&health.error)),
                Ok(_) => self.monitor.varz(at).await,
                Err(err) => Err(err.clone()),
            }
        };
        // Skip the other requests if `/healthz` failed, because their timeouts would make the probe too slow.
        let answers = || healthz.as_ref().map(|_| at).map_err(Clone::clone);
        let jsz = async { self.monitor.jsz(answers()?).await };
        let routez = async { self.monitor.routez(answers()?).await };
        let client = target.client.or(self.client).map(dialable);
        let sound = async {
            match &healthz {
                Ok(_) => Sound::Heard,
                Err(_) => signs::listen(dialable(at), client, self.monitor.deadline()).await,
            }
        };
        let (mut varz, jsz, routez, sound) = tokio::join!(varz, jsz, routez, sound);
        if let Ok(varz) = &mut varz
            && varz.port == 0
        {
            varz.port = self.port(target).await.unwrap_or_default();
        }
        let address = client_address(target, &varz);
        let led = jsz.as_ref().is_ok_and(|jsz| !jsz.lacks_leader());
        let (round_trip, api) = match address {
            Some(address) => self.ask_as_client(address, led).await,
            None => (Err(not_asked()), Err(not_asked())),
        };
        self.client = address.or(self.client);
        EngineObservation { node: target.node.clone(), varz, healthz, jsz, routez, round_trip, api, sound }
    }

    /// Finds the client port among the process's sockets, for when `/varz` reports 0.
    async fn port(&mut self, target: &Target) -> Option<u16> {
        let pid = self.process?;
        if self.found.is_none_or(|(known, _)| known != pid) {
            let (name, monitor) = (target.node.as_str(), target.monitor.port());
            let port = client_port::of_process(pid, name, monitor, self.monitor.deadline()).await?;
            self.found = Some((pid, port));
        }
        self.found.map(|(_, port)| port)
    }

    /// Runs the client round trip and the JetStream API request. The latter is skipped without a meta leader (`has_leader`),
    /// because it would get no response and delay the detection of a new leader by the full timeout.
    async fn ask_as_client(
        &mut self,
        address: SocketAddr,
        led: bool,
    ) -> (Result<RoundTrip, Unanswered>, Result<(), Unanswered>) {
        let deadline = self.monitor.deadline();
        let asked = async {
            let api = self.link.to(address, None, deadline).await?;
            Ok::<_, Unanswered>((api.round_trip(deadline).await?, api))
        };
        match asked.await {
            Ok((round_trip, _)) if !led => (Ok(round_trip), Err(leaderless())),
            Ok((round_trip, api)) => (Ok(round_trip), api.is_ready(deadline).await),
            Err(err) => (Err(err.clone()), Err(err)),
        }
    }
}

/// Returns the client address. Returns `None` unless the expected server responded, because the port is otherwise
/// unknown or belongs to another server.
fn client_address(target: &Target, varz: &Result<Varz, Unanswered>) -> Option<SocketAddr> {
    let varz = varz.as_ref().ok().filter(|varz| varz.server_name == target.node.as_str())?;
    Some(target.client.unwrap_or_else(|| {
        let host = varz.host.parse().unwrap_or(target.monitor.ip());
        SocketAddr::new(host, varz.port)
    }))
}

fn starting(error: &str) -> Unanswered {
    Unanswered { what: "/healthz".to_owned(), why: error.to_owned() }
}

fn leaderless() -> Unanswered {
    Unanswered { what: "$JS.API".to_owned(), why: "skipped because /jsz reports no meta leader".to_owned() }
}

fn not_asked() -> Unanswered {
    Unanswered {
        what: "client round trip".to_owned(),
        why: "skipped because this node's server did not respond on the monitoring port".to_owned(),
    }
}
