//! Computes the `nats:server` and `nats:jetstream` checks from a probe of the engine. This module does no I/O.

use forest_core::health::Status;
use forest_core::reason::Reason;
use serde_json::Value;

use crate::jetstream::monitor::{Healthz, Jsz};
use crate::node::EngineObservation;

/// The outcome of one check.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    pub status: Status,
    /// Reason code, unless the status is `pass`.
    pub reason: Option<Reason>,
    /// The measured value, or `null` if there is none.
    pub value: Value,
    /// Message for the operator.
    pub text: String,
}

impl Verdict {
    fn pass(value: Value, text: String) -> Self {
        Self { status: Status::Pass, reason: None, value, text }
    }

    fn fail(reason: Reason, text: String) -> Self {
        Self { status: Status::Fail, reason: Some(reason), value: Value::Null, text }
    }
}

/// Computes `nats:server`: whether the expected server responds on its monitoring and client ports. The value is the
/// round-trip time in milliseconds.
pub fn nats_check(seen: &EngineObservation) -> Verdict {
    let (health, varz) = match (&seen.healthz, &seen.varz) {
        (Ok(health), _) if health.is_starting() => return unhealthy(health),
        (Err(err), _) | (_, Err(err)) => return Verdict::fail(Reason::NatsUnreachable, err.to_string()),
        (Ok(health), Ok(varz)) => (health, varz),
    };
    let wrong = |port: &str, name: &str| {
        let text = format!("the server on the {port} port is `{name}`, expected `{}`", seen.node);
        Verdict::fail(Reason::NatsWrongServer, text)
    };
    if varz.server_name != seen.node.as_str() {
        return wrong("monitoring", &varz.server_name);
    }
    if health.status != "ok" {
        return unhealthy(health);
    }
    if varz.max_connections < 0 {
        let text = "the server rejects clients until it has caught up with its peers".to_owned();
        return Verdict::fail(Reason::NatsUnhealthy, text);
    }
    match &seen.round_trip {
        Err(err) => Verdict::fail(Reason::NatsNoRoundTrip, err.to_string()),
        Ok(trip) if trip.server_name != seen.node.as_str() => wrong("client", &trip.server_name),
        Ok(trip) => {
            let micros = u32::try_from(trip.rtt.as_micros()).unwrap_or(u32::MAX);
            let text = format!("nats-server {} is responding on port {}", varz.version, varz.port);
            Verdict::pass((f64::from(micros) / 1000.0).into(), text)
        }
    }
}

fn unhealthy(health: &Healthz) -> Verdict {
    let text = format!("/healthz reports {}: {}", health.status, health.error);
    Verdict::fail(Reason::NatsUnhealthy, text)
}

/// Computes `nats:jetstream`: whether streams can be used. The value is the size of the meta group, or `null` on a
/// standalone server.
pub fn jetstream_check(seen: &EngineObservation) -> Verdict {
    let jsz = match &seen.jsz {
        Ok(jsz) => jsz,
        Err(err) => return Verdict::fail(Reason::JetstreamNoAnswer, err.to_string()),
    };
    if jsz.disabled {
        // The monitoring port responds before JetStream has started.
        if let Some(health) = seen.healthz.as_ref().ok().filter(|health| health.is_starting()) {
            return unhealthy(health);
        }
        return Verdict::fail(Reason::JetstreamDisabled, "JetStream is not enabled".to_owned());
    }
    if let Some(meta) = &jsz.meta_cluster
        && meta.leader.is_empty()
    {
        return Verdict::fail(Reason::JetstreamNoLeader, "the meta group has no leader".to_owned());
    }
    if let Err(err) = &seen.api {
        return Verdict::fail(Reason::JetstreamNoAnswer, err.to_string());
    }
    match &jsz.meta_cluster {
        None => Verdict::pass(Value::Null, format!("standalone, no meta group; {}", usage(jsz))),
        Some(meta) => {
            let text = format!("meta leader {}, {} members; {}", meta.leader, meta.cluster_size, usage(jsz));
            Verdict::pass(meta.cluster_size.into(), text)
        }
    }
}

fn usage(jsz: &Jsz) -> String {
    let mib = |bytes: u64| bytes >> 20;
    format!(
        "{} streams, {} of {} MiB on disk, {} of {} MiB in memory",
        jsz.streams,
        mib(jsz.storage),
        mib(jsz.config.max_storage),
        mib(jsz.memory),
        mib(jsz.config.max_memory)
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::jetstream::client::RoundTrip;
    use crate::jetstream::monitor::{MetaCluster, Routez, Unanswered};
    use crate::jetstream::signs::Sound;

    pub(crate) fn well() -> EngineObservation {
        EngineObservation {
            node: "grove-node-1".parse().unwrap(),
            varz: Ok(serde_json::from_str(
                r#"{"server_name":"grove-node-1","version":"2.15.1","port":4222}"#,
            )
            .unwrap()),
            healthz: Ok(Healthz { status: "ok".to_owned(), error: String::new() }),
            jsz: Ok(Jsz::default()),
            routez: Ok(Routez::default()),
            round_trip: Ok(RoundTrip {
                rtt: Duration::from_micros(1500),
                server_name: "grove-node-1".to_owned(),
            }),
            api: Ok(()),
            sound: Sound::Heard,
        }
    }

    fn unanswered() -> Unanswered {
        Unanswered { what: "http://127.0.0.1:8222/x".to_owned(), why: "connection refused".to_owned() }
    }

    fn ill(change: impl FnOnce(&mut EngineObservation)) -> EngineObservation {
        let mut seen = well();
        change(&mut seen);
        seen
    }

    #[test]
    fn healthy_standalone_server_passes_both_checks() {
        let server = nats_check(&well());
        assert_eq!((server.status, server.value), (Status::Pass, Value::from(1.5)));
        let jetstream = jetstream_check(&well());
        assert_eq!((jetstream.status, jetstream.value), (Status::Pass, Value::Null));
        assert!(jetstream.text.starts_with("standalone"));
    }

    #[test]
    fn jetstream_check_value_is_the_meta_group_size() {
        let seen = ill(|seen| {
            seen.jsz.as_mut().unwrap().meta_cluster =
                Some(MetaCluster { leader: "n2".to_owned(), cluster_size: 3, replicas: Vec::new() });
        });
        assert_eq!(jetstream_check(&seen).value, Value::from(3));
    }

    #[test]
    fn each_failure_of_the_server_has_its_reason() {
        let cases: [(Reason, EngineObservation); 6] = [
            (Reason::NatsUnreachable, ill(|seen| seen.varz = Err(unanswered()))),
            (Reason::NatsUnreachable, ill(|seen| seen.healthz = Err(unanswered()))),
            (
                Reason::NatsWrongServer,
                ill(|seen| seen.varz.as_mut().unwrap().server_name = "other".to_owned()),
            ),
            (
                Reason::NatsUnhealthy,
                ill(|seen| seen.healthz.as_mut().unwrap().status = "unavailable".to_owned()),
            ),
            (Reason::NatsNoRoundTrip, ill(|seen| seen.round_trip = Err(unanswered()))),
            (
                Reason::NatsWrongServer,
                ill(|seen| seen.round_trip.as_mut().unwrap().server_name = "other".to_owned()),
            ),
        ];
        for (reason, seen) in cases {
            let verdict = nats_check(&seen);
            assert_eq!((verdict.status, verdict.reason), (Status::Fail, Some(reason)), "{}", verdict.text);
        }
    }

    #[test]
    fn server_that_is_not_listening_yet_is_unhealthy_rather_than_unreachable() {
        let seen = ill(|seen| {
            seen.varz = Err(unanswered());
            seen.healthz = Ok(Healthz {
                status: "error".to_owned(),
                error: "failed to be ready for connections after 1ms: server, route".to_owned(),
            });
        });
        assert_eq!(nats_check(&seen).reason, Some(Reason::NatsUnhealthy));
    }

    #[test]
    fn each_failure_of_jetstream_has_its_reason() {
        let leaderless = Some(MetaCluster::default());
        let cases: [(Reason, EngineObservation); 4] = [
            (Reason::JetstreamNoAnswer, ill(|seen| seen.jsz = Err(unanswered()))),
            (Reason::JetstreamNoAnswer, ill(|seen| seen.api = Err(unanswered()))),
            (Reason::JetstreamDisabled, ill(|seen| seen.jsz.as_mut().unwrap().disabled = true)),
            (Reason::JetstreamNoLeader, ill(|seen| seen.jsz.as_mut().unwrap().meta_cluster = leaderless)),
        ];
        for (reason, seen) in cases {
            let verdict = jetstream_check(&seen);
            assert_eq!((verdict.status, verdict.reason), (Status::Fail, Some(reason)), "{}", verdict.text);
        }
    }
}
