//! Computes the `nats:server` and `nats:jetstream` checks from a probe of the engine. This module does no I/O.

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_core::health::JetStreamUsageReport;
use forest_core::nats::monitor::{Healthz, Jsz, Routez, Varz};
use forest_core::streams::{StreamHealthReport, format_count};
use forest_jetstream::client::PubSubRoundTripResult;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::liveness::{LivenessProbeResult, PortProbeResult};

use crate::node::HealthCheckMeasurement;

/// What a check that passes reports.
#[derive(Debug)]
pub struct PassedNatsCheck {
    pub value: HealthCheckMeasurement,
    /// The message for the operator.
    pub message: String,
}

pub type NatsHealthCheckResult = Result<PassedNatsCheck, Fault>;

/// Computes `nats:server`: whether the expected server responds on its monitoring and client ports. The value is the
/// round-trip time in milliseconds.
pub fn check_server(probe: &EngineProbeResult) -> NatsHealthCheckResult {
    require_loaded_store(probe)?;

    let (health, varz) = match (&probe.healthz, &probe.varz) {
        (Ok(health), _) if health.is_starting() => return unhealthy(health),
        (Err(err), _) | (_, Err(err)) => return Err(Fault::new(Reason::NatsUnreachable, err.to_string())),
        (Ok(health), Ok(varz)) => (health, varz),
    };

    let wrong_server = |port: &str, name: &str| {
        let text = format!("the server on the {port} port is `{name}`, expected `{}`", probe.node);
        Err(Fault::new(Reason::NatsWrongServer, text))
    };
    if varz.server_name != probe.node.as_str() {
        return wrong_server("monitoring", &varz.server_name);
    }
    if health.status != "ok" {
        return unhealthy(health);
    }
    if varz.max_connections < 0 {
        let text = "the server rejects clients until it has caught up with its peers";
        return Err(Fault::new(Reason::NatsUnhealthy, text));
    }

    match &probe.round_trip {
        Err(err) => Err(Fault::new(Reason::NatsNoRoundTrip, err.to_string())),
        Ok(trip) if trip.server_name != probe.node.as_str() => wrong_server("client", &trip.server_name),
        Ok(trip) => {
            let micros = u32::try_from(trip.rtt.as_micros()).unwrap_or(u32::MAX);
            Ok(PassedNatsCheck {
                value: HealthCheckMeasurement::Millis(f64::from(micros) / 1000.0),
                message: format!("nats-server {} is responding on port {}", varz.version, varz.port),
            })
        }
    }
}

fn require_loaded_store(probe: &EngineProbeResult) -> Result<(), Fault> {
    let Some(bytes) = probe.loaded_bytes else { return Ok(()) };
    let message = format!("the server is loading its store: {} read", format_bytes(bytes));
    Err(Fault::new(Reason::StoreLoading, message).mark_public())
}

fn unhealthy(health: &Healthz) -> NatsHealthCheckResult {
    let text = format!("/healthz reports {}: {}", health.status, health.error);
    Err(Fault::new(Reason::NatsUnhealthy, text))
}

/// Computes `nats:jetstream`: whether streams can be used. The value is the size of the meta group, or absent on a
/// standalone server.
pub fn check_jetstream(probe: &EngineProbeResult) -> NatsHealthCheckResult {
    require_loaded_store(probe)?;

    let api_fault =
        |err: &NatsServerRequestError| Fault::new(Reason::JetstreamApiUnreachable, err.to_string());
    let jsz = probe.jsz.as_ref().map_err(api_fault)?;
    if jsz.disabled {
        // The monitoring port responds before JetStream has started.
        if let Some(health) = probe.healthz.as_ref().ok().filter(|health| health.is_starting()) {
            return unhealthy(health);
        }
        return Err(Fault::new(Reason::JetstreamDisabled, "JetStream is not enabled"));
    }
    if jsz.meta_cluster.as_ref().is_some_and(|meta| meta.leader.is_empty()) {
        return Err(Fault::new(Reason::JetstreamNoLeader, "the meta group has no leader"));
    }
    if let Err(err) = &probe.api {
        return Err(api_fault(err));
    }

    let usage = format_usage(jsz);
    match &jsz.meta_cluster {
        None => Ok(PassedNatsCheck {
            value: HealthCheckMeasurement::Absent,
            message: format!("standalone, no meta group; {usage}"),
        }),
        Some(meta) => Ok(PassedNatsCheck {
            value: HealthCheckMeasurement::Count(meta.cluster_size),
            message: format!("meta leader {}, {} members; {usage}", meta.leader, meta.cluster_size),
        }),
    }
}

fn format_usage(jsz: &Jsz) -> String {
    let mib = |bytes: u64| bytes >> 20;
    format!(
        "{}, {} of {} MiB on disk, {} of {} MiB in memory",
        format_count(jsz.streams, "stream"),
        mib(jsz.storage),
        mib(jsz.config.max_storage),
        mib(jsz.memory),
        mib(jsz.config.max_memory)
    )
}

/// The responses from one probe of the engine.
#[derive(Debug, Clone, PartialEq)]
pub struct EngineProbeResult {
    /// The expected `server_name`.
    pub node: NodeId,
    pub varz: NatsResult<Varz>,
    pub healthz: NatsResult<Healthz>,
    pub jsz: NatsResult<Jsz>,
    pub routez: NatsResult<Routez>,
    /// See [`JetStreamUsageReport::started_alone`].
    pub started_alone: bool,
    /// The bytes that the server has read, while it is loading its store. It may read a message up to three times.
    pub loaded_bytes: Option<u64>,
    pub round_trip: NatsResult<PubSubRoundTripResult>,
    /// Result of a JetStream API request over the probe's client connection.
    pub api: NatsResult<()>,
    /// Whether the engine's ports respond at all.
    pub port_status: PortProbeResult,
}

impl EngineProbeResult {
    /// Returns whether any request failed. The JetStream API is asked last, and only if `/healthz`, `/varz`, `/jsz` and
    /// the round trip have succeeded.
    pub fn has_failed_request(&self) -> bool {
        self.api.is_err() || self.routez.is_err()
    }

    /// Returns the response to `/varz`, unless it came from another server than this node's.
    pub fn own_varz(&self) -> Option<&Varz> {
        self.varz.as_ref().ok().filter(|varz| varz.server_name == self.node.as_str())
    }

    /// Returns the JetStream section of `/health`. Returns `None` if the probe failed, JetStream is disabled, or the
    /// server is not this node's.
    pub fn jetstream_usage(&self, stream_health: Option<StreamHealthReport>) -> Option<JetStreamUsageReport> {
        self.own_varz()?;
        let jsz = self.jsz.as_ref().ok().filter(|jsz| !jsz.disabled)?;
        Some(JetStreamUsageReport {
            storage_bytes: jsz.storage,
            storage_limit_bytes: jsz.config.max_storage,
            memory_bytes: jsz.memory,
            memory_limit_bytes: jsz.config.max_memory,
            sync: jsz.config.sync_policy().map(|policy| policy.to_string()),
            streams: jsz.streams,
            consumers: jsz.consumers,
            messages: jsz.messages,
            quorum_lowered: jsz.meta_cluster.as_ref().is_some_and(|meta| meta.rescue),
            started_alone: self.started_alone,
            stream_health,
            low_disk: None,
            largest_streams: Vec::new(),
        })
    }

    /// Returns the liveness signals that the watchdog evaluates to detect a hung server.
    pub fn liveness(&self) -> LivenessProbeResult {
        let is_serving = self.healthz.as_ref().is_ok_and(|health| !health.is_starting());
        let has_jetstream = self.jsz.as_ref().is_ok_and(|jsz| !jsz.disabled);
        let jetstream_available = if is_serving { Some(has_jetstream) } else { None };
        LivenessProbeResult { port_status: self.port_status, jetstream_available }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use forest_core::nats::monitor::{MetaCluster, Routez};
    use forest_jetstream::client::PubSubRoundTripResult;
    use forest_jetstream::error::NatsServerRequestError;
    use forest_jetstream::liveness::PortProbeResult;

    use super::*;

    pub(crate) fn healthy_probe() -> EngineProbeResult {
        EngineProbeResult {
            started_alone: false,
            loaded_bytes: None,
            node: "grove-node-1".parse().unwrap(),
            varz: Ok(serde_json::from_str(
                r#"{"server_name":"grove-node-1","version":"2.15.1","port":4222}"#,
            )
            .unwrap()),
            healthz: Ok(Healthz { status: "ok".to_owned(), error: String::new() }),
            jsz: Ok(Jsz::default()),
            routez: Ok(Routez::default()),
            round_trip: Ok(PubSubRoundTripResult {
                rtt: Duration::from_micros(1500),
                server_name: "grove-node-1".to_owned(),
            }),
            api: Ok(()),
            port_status: PortProbeResult::Responding,
        }
    }

    fn request_error() -> NatsServerRequestError {
        NatsServerRequestError::new("http://127.0.0.1:8222/x", "connection refused")
    }

    fn probe_with(change: impl FnOnce(&mut EngineProbeResult)) -> EngineProbeResult {
        let mut probe = healthy_probe();
        change(&mut probe);
        probe
    }

    #[test]
    fn healthy_standalone_server_passes_the_server_and_jetstream_health_checks() {
        assert_eq!(check_server(&healthy_probe()).unwrap().value, HealthCheckMeasurement::Millis(1.5));
        let PassedNatsCheck { value: members, message } = check_jetstream(&healthy_probe()).unwrap();
        assert_eq!(members, HealthCheckMeasurement::Absent);
        assert!(message.starts_with("standalone"));
    }

    #[test]
    fn jetstream_health_check_reports_the_meta_group_size_as_its_value() {
        let probe = probe_with(|probe| {
            probe.jsz.as_mut().unwrap().meta_cluster = Some(MetaCluster {
                rescue: false,
                leader: "n2".to_owned(),
                cluster_size: 3,
                replicas: Vec::new(),
            });
        });
        assert_eq!(check_jetstream(&probe).unwrap().value, HealthCheckMeasurement::Count(3));
    }

    #[test]
    fn nats_server_health_check_maps_each_probe_failure_to_its_reason_code() {
        let cases: [(Reason, EngineProbeResult); 7] = [
            (Reason::StoreLoading, probe_with(|probe| probe.loaded_bytes = Some(1 << 30))),
            (Reason::NatsUnreachable, probe_with(|probe| probe.varz = Err(request_error()))),
            (Reason::NatsUnreachable, probe_with(|probe| probe.healthz = Err(request_error()))),
            (
                Reason::NatsWrongServer,
                probe_with(|probe| probe.varz.as_mut().unwrap().server_name = "other".to_owned()),
            ),
            (
                Reason::NatsUnhealthy,
                probe_with(|probe| probe.healthz.as_mut().unwrap().status = "unavailable".to_owned()),
            ),
            (Reason::NatsNoRoundTrip, probe_with(|probe| probe.round_trip = Err(request_error()))),
            (
                Reason::NatsWrongServer,
                probe_with(|probe| probe.round_trip.as_mut().unwrap().server_name = "other".to_owned()),
            ),
        ];
        for (reason, probe) in cases {
            let fault = check_server(&probe).unwrap_err();
            assert_eq!(fault.reason, reason, "{fault}");
        }
    }

    #[test]
    fn server_that_is_not_listening_yet_is_unhealthy_rather_than_unreachable() {
        let probe = probe_with(|probe| {
            probe.varz = Err(request_error());
            probe.healthz = Ok(Healthz {
                status: "error".to_owned(),
                error: "failed to be ready for connections after 1ms: server, route".to_owned(),
            });
        });
        assert_eq!(check_server(&probe).unwrap_err().reason, Reason::NatsUnhealthy);
    }

    #[test]
    fn jetstream_health_check_maps_each_probe_failure_to_its_reason_code() {
        let leaderless = Some(MetaCluster::default());
        let cases: [(Reason, EngineProbeResult); 4] = [
            (Reason::JetstreamApiUnreachable, probe_with(|probe| probe.jsz = Err(request_error()))),
            (Reason::JetstreamApiUnreachable, probe_with(|probe| probe.api = Err(request_error()))),
            (Reason::JetstreamDisabled, probe_with(|probe| probe.jsz.as_mut().unwrap().disabled = true)),
            (
                Reason::JetstreamNoLeader,
                probe_with(|probe| probe.jsz.as_mut().unwrap().meta_cluster = leaderless),
            ),
        ];
        for (reason, probe) in cases {
            let fault = check_jetstream(&probe).unwrap_err();
            assert_eq!(fault.reason, reason, "{fault}");
        }
    }
}
