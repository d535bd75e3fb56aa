//! The result of one probe of the engine and the peers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::{JetStreamReport, Load};
use forest_core::id::NodeId;

use crate::jetstream::client::RoundTrip;
use crate::jetstream::monitor::{Healthz, Jsz, Routez, Unanswered, Varz, dialable};
use crate::jetstream::signs::{Signs, Sound};
use crate::node::verdict::{jetstream_check, nats_check};
use crate::node::{Peer, View};

/// Maximum duration of a probe: five sequential requests that each take almost their full timeout.
pub const LONGEST_LOOK: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct Observation {
    /// Pid of the engine when the probe began.
    pub pid: Option<u32>,
    pub engine: Option<EngineObservation>,
    /// Pid and liveness of the witness, if it runs on this node.
    pub witness: Option<(u32, Signs)>,
    pub peers: Vec<Peer>,
    /// Result of NimsForest's own `/health`, if it has one.
    pub application: Option<Result<(), String>>,
    pub view: View,
    /// JetStream usage on this node.
    pub jetstream: Option<Arc<JetStreamReport>>,
    /// The reason why the proxy cannot accept clients although the engine can.
    pub shut: Option<Arc<str>>,
    /// Time at which the probe finished.
    pub at: Instant,
}

impl Observation {
    /// Returns the version from `/varz`, if the expected server responded.
    pub fn version(&self) -> Option<String> {
        let varz = self.engine.as_ref()?.varz.as_ref().ok()?;
        (varz.server_name == self.engine.as_ref()?.node.as_str()).then(|| varz.version.clone())
    }

    /// Returns the CPU, memory and connection figures from `/varz`. They are empty unless the expected server
    /// responded.
    pub fn load(&self) -> Load {
        let engine = self.engine.as_ref();
        let told = engine.and_then(|engine| engine.varz.as_ref().ok().map(|varz| (engine, varz)));
        match told.filter(|(engine, varz)| varz.server_name == engine.node.as_str()) {
            Some((_, varz)) => Load {
                cpu_percent: Some(varz.cpu),
                mem_mb: Some(megabytes(varz.mem)),
                connections: Some(varz.connections),
            },
            None => Load::default(),
        }
    }

    /// Returns the client port that the expected server reports.
    pub fn client_port(&self) -> Option<u16> {
        let engine = self.engine.as_ref()?;
        let varz = engine.varz.as_ref().ok().filter(|varz| varz.server_name == engine.node.as_str())?;
        (varz.port != 0).then_some(varz.port)
    }

    /// Returns the address at which local clients can reach the server.
    pub fn client_at(&self) -> Option<SocketAddr> {
        let (port, engine) = (self.client_port()?, self.engine.as_ref()?);
        let host = engine.varz.as_ref().ok()?.host.parse().unwrap_or(Ipv4Addr::LOCALHOST.into());
        Some(dialable(SocketAddr::new(host, port)))
    }

    pub fn jetstream_is_well(&self) -> bool {
        let engine = self.engine.as_ref();
        engine.is_some_and(|engine| jetstream_check(engine).reason.is_none())
    }

    /// Returns whether the server accepts clients and follows a remote meta leader, but JetStream API requests fail.
    pub fn is_deaf(&self) -> bool {
        let Some(engine) = &self.engine else { return false };
        let elsewhere = self.view.own_leader.as_ref().is_some_and(|leader| leader != engine.node.as_str());
        elsewhere && engine.round_trip.is_ok() && engine.api.is_err()
    }

    /// Returns whether a route is missing to a peer whose cluster port is reachable.
    pub fn lacks_a_route(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| engine.routez.is_ok())
            && self.peers.iter().any(|peer| peer.tcp && !peer.route)
    }

    /// Returns whether the JetStream API is unreachable despite a meta leader, or a route to a reachable peer is
    /// missing.
    pub fn lacks_anything(&self) -> bool {
        self.is_deaf() || self.lacks_a_route()
    }

    /// Returns whether the `nats:server` check passes.
    pub fn engine_is_well(&self) -> bool {
        let engine = self.engine.as_ref();
        engine.is_some_and(|engine| nats_check(engine).reason.is_none())
    }
}

/// Converts bytes to MiB, rounded to one decimal place.
#[expect(clippy::cast_precision_loss, reason = "no server has petabytes of memory")]
fn megabytes(bytes: u64) -> f64 {
    (bytes as f64 / 1_048_576.0 * 10.0).round() / 10.0
}

/// The responses from one probe of the engine.
#[derive(Debug, Clone, PartialEq)]
pub struct EngineObservation {
    /// The expected `server_name`.
    pub node: NodeId,
    pub varz: Result<Varz, Unanswered>,
    pub healthz: Result<Healthz, Unanswered>,
    pub jsz: Result<Jsz, Unanswered>,
    pub routez: Result<Routez, Unanswered>,
    pub round_trip: Result<RoundTrip, Unanswered>,
    /// Result of a JetStream API request over the same client connection.
    pub api: Result<(), Unanswered>,
    /// Whether the engine's ports respond at all.
    pub sound: Sound,
}

impl EngineObservation {
    /// Returns the liveness signals that the watchdog evaluates.
    pub fn signs(&self) -> Signs {
        let answers = self.healthz.as_ref().is_ok_and(|health| !health.is_starting());
        let jetstream = answers.then(|| self.jsz.as_ref().is_ok_and(|jsz| !jsz.disabled));
        Signs { sound: self.sound, jetstream }
    }
}
