//! The body of `GET /health`: `application/health+json` (draft-inadarei-api-health-check) as forest-agent
//! writes it and morpheus reads it. Every key is always there, but for `reason`, `peers` and `output` of a check.

mod jetstream;
mod whole;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Index, IndexMut};

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::reason::{Reason, ReasonCode};
use crate::secrets::Progress;

pub use jetstream::{CopyReport, JetStreamReport, StreamReport, streams};
pub use whole::{duties, verdict};

/// The media type of the body.
pub const CONTENT_TYPE: &str = "application/health+json";

/// How well something is; the order is from well to ill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// As it should be.
    Pass,
    /// Works, and a person should look.
    Warn,
    /// Does not work.
    Fail,
}

/// What a node is to NimsForest, which runs on one node of a forest at a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It runs here, or is being brought up.
    Active,
    /// A nats-server stands in its place, and it can come here.
    Standby,
    /// Neither, or the forest's engine is nats-server alone.
    #[default]
    #[serde(other)]
    None,
}

impl Role {
    /// As it is written.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::None => "none",
        }
    }
}

/// The whole report of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HealthReport {
    /// `fail` where `engine:process` or `nats:server` fails; else the worst of the checks, at most `warn`.
    pub status: Status,
    /// Version of this format: `1`.
    pub version: String,
    /// Version of forest-agent.
    #[serde(rename = "releaseId")]
    pub release_id: String,
    /// The node's id, once more, under the draft's name.
    #[serde(rename = "serviceId")]
    pub service_id: String,
    /// The forest.
    pub forest_id: String,
    /// The node.
    pub node_id: String,
    /// The node's address, canonical; `null` while none is known.
    pub address: Option<String>,
    /// Seconds since this agent process began (a re-exec counts as a beginning).
    pub uptime_seconds: u64,
    /// The step that the agent is at: its name, or `ready`.
    pub step: String,
    /// The child process with the NATS server in it.
    pub engine: EngineReport,
    /// The node's NimsForest role.
    pub role: Role,
    /// The load that the engine reports.
    pub load: Load,
    /// The highest load of the engine in each minute of the last hour, oldest first, in percent of one core; at most 60.
    pub cpu_hour: Vec<u16>,
    /// How far this node has carried out a rotation of the forest's credentials; `null` where not so far as is
    /// recorded, and beside NimsForest.
    pub rotation: Option<Progress>,
    /// Whether the server's routes use TLS.
    pub encrypts: bool,
    /// The meta leader according to this node's server, or `null` if there is none.
    pub leader: Option<String>,
    /// Whether this node is the founder.
    pub founder: bool,
    /// Whether this node runs the witness.
    pub witness: bool,
    /// JetStream usage on this node, or `null` while the server does not report it.
    pub jetstream: Option<JetStreamReport>,
    /// The certificate by which the others know this node's servers; `null` where they encrypt nothing.
    pub certificate: Option<CertificateReport>,
    /// The ingress server for external clients, or `null` if there is none.
    pub outside: Option<Outside>,
    /// What a person should know of this node though nothing is wrong and nothing is to be waited for: no part of
    /// `status`.
    pub notes: Vec<Note>,
    /// The checks, by key.
    pub checks: Checks,
}

/// A certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The first bytes of the sha256 of its PEM.
    pub fingerprint: String,
    /// The same of the forest's authority, which made it.
    pub authority: String,
    /// When it ends, RFC 3339; the next one is made long before.
    pub until: String,
}

/// The server that takes clients from outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outside {
    /// Its port, at every address of the node.
    pub port: u16,
    /// Tells the users whom it lets in from any others.
    pub users: String,
}

/// Something that holds for as long as the node is what it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// A stable code.
    pub reason: ReasonCode,
    /// A sentence for a person; never a secret, a host or a path.
    pub output: String,
}

/// The engine as its supervisor sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineReport {
    /// `nats-server` or `nimsforest`.
    pub kind: String,
    /// The version that its monitoring port tells; `null` while unknown.
    pub version: Option<String>,
    /// Its process id; `null` while it does not run, and for callers who are neither on this host nor peers.
    pub pid: Option<u32>,
    /// How often it was started again since the agent began to supervise it.
    pub restarts: u64,
    /// How it ended the last time.
    pub last_exit: Option<LastExit>,
    /// Its last lines, oldest first; empty for callers who are neither on this host nor peers.
    pub log_tail: Vec<String>,
}

/// The load of the engine; `null` while it does not answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// In percent of one core.
    pub cpu_percent: Option<f64>,
    /// Resident memory.
    pub mem_mb: Option<f64>,
    /// Client connections.
    pub connections: Option<u64>,
}

/// The end of a process. Of one that was adopted only the time may be known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    /// Its exit code.
    pub code: Option<i32>,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// RFC 3339.
    pub time: String,
}

/// What is looked at, in the order of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CheckName {
    /// Does the engine run? Observed: its pid, for those who may read that.
    EngineProcess,
    /// Does its NATS answer? Observed: the round trip.
    NatsServer,
    /// Is JetStream usable? Observed: the size of the meta group.
    NatsJetstream,
    /// Are the peers reachable? Observed: how many are.
    PeersReachable,
    /// Does the entry stand? Observed: the time since the last good read.
    RegistryEntry,
    /// Is the share there and answering? Observed: its latency.
    ShareMounted,
    /// Do our firewall rules stand? Observed: how many.
    FirewallRules,
}

impl CheckName {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::EngineProcess,
        Self::NatsServer,
        Self::NatsJetstream,
        Self::PeersReachable,
        Self::RegistryEntry,
        Self::ShareMounted,
        Self::FirewallRules,
    ];

    /// The key in the report, and the unit of what is observed.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::EngineProcess => ("engine:process", "pid"),
            Self::NatsServer => ("nats:server", "ms"),
            Self::NatsJetstream => ("nats:jetstream", "nodes"),
            Self::PeersReachable => ("peers:reachable", "peers"),
            Self::RegistryEntry => ("registry:entry", "s"),
            Self::ShareMounted => ("share:mounted", "ms"),
            Self::FirewallRules => ("firewall:rules", "rules"),
        }
    }

    /// The key in the report.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.words().0
    }

    /// The unit of what is observed.
    #[must_use]
    pub fn unit(self) -> &'static str {
        self.words().1
    }

    /// Does the whole node fail where this does?
    #[must_use]
    pub fn is_fatal(self) -> bool {
        matches!(self, Self::EngineProcess | Self::NatsServer)
    }
}

impl fmt::Display for CheckName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One thing for each check. Written as an object whose keys hold a list of exactly one, as the draft's lists allow.
#[derive(Debug, Clone, PartialEq)]
pub struct PerCheck<T>([T; CheckName::ALL.len()]);

/// All checks.
pub type Checks = PerCheck<Check>;

impl<T> PerCheck<T> {
    /// What `of` makes for each.
    pub fn new(of: impl FnMut(CheckName) -> T) -> Self {
        Self(CheckName::ALL.map(of))
    }

    /// Each with its name, in the order of the report.
    #[must_use]
    pub fn iter(&self) -> [(CheckName, &T); CheckName::ALL.len()] {
        CheckName::ALL.map(|name| (name, &self[name]))
    }

    /// Each, in the same order, to be changed.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut()
    }
}

impl<T> Index<CheckName> for PerCheck<T> {
    type Output = T;

    fn index(&self, name: CheckName) -> &T {
        &self.0[name as usize]
    }
}

impl<T> IndexMut<CheckName> for PerCheck<T> {
    fn index_mut(&mut self, name: CheckName) -> &mut T {
        &mut self.0[name as usize]
    }
}

impl<T: Serialize> Serialize for PerCheck<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.iter().map(|(name, one)| (name.as_str(), [one])))
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for PerCheck<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // What newer agents look at besides is nothing to this program.
        let mut found = BTreeMap::<String, Value>::deserialize(from)?;
        let mut each = Vec::new();
        for name in CheckName::ALL {
            let one = found.remove(name.as_str()).ok_or_else(|| D::Error::custom(format!("no {name}")))?;
            let [one] = serde_json::from_value::<[T; 1]>(one)
                .map_err(|err| D::Error::custom(format!("{name}: {err}")))?;
            each.push(one);
        }
        each.try_into().map(Self).map_err(|_| D::Error::custom("not one for each check"))
    }
}

impl Checks {
    /// The status of the whole: only a dead engine or a silent NATS make a node fail.
    #[must_use]
    pub fn verdict(&self) -> Status {
        let ill = self.iter().into_iter().filter(|(_, check)| check.status != Status::Pass);
        let of_node = |(name, check): (CheckName, &Check)| {
            if name.is_fatal() && check.status == Status::Fail { Status::Fail } else { Status::Warn }
        };
        ill.map(of_node).max().unwrap_or(Status::Pass)
    }
}

/// One check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// How it went.
    pub status: Status,
    /// When it was made, RFC 3339.
    pub time: String,
    /// What was measured; `null` where there is nothing to measure.
    #[serde(rename = "observedValue")]
    pub observed_value: Value,
    /// Its unit.
    #[serde(rename = "observedUnit")]
    pub observed_unit: String,
    /// A sentence for a person; never a secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
    /// Only where the status is not `pass`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonCode>,
    /// Of `peers:reachable` alone: each peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<PeerReport>>,
    /// Members that the meta leader reports as not current. Only set for `nats:jetstream`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_current: Vec<String>,
}

/// One peer as this node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The peer.
    pub node_id: String,
    /// Its address; `null` for callers who are neither on this host nor peers.
    pub address: Option<String>,
    /// Did TCP to its cluster port connect?
    pub tcp: bool,
    /// Does a route to it stand?
    pub route: bool,
    /// How long the route takes there and back, in ms, as the server measured last.
    pub rtt_ms: Option<f64>,
    /// What failed, in words.
    pub error: Option<String>,
}

impl Check {
    /// Is this what is wrong?
    #[must_use]
    pub fn is(&self, reason: Reason) -> bool {
        self.reason == Some(reason.into())
    }

    /// Is it well, but for what only people can give and the engine does without: the key of an AI service?
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.status == Status::Pass || (self.status == Status::Warn && self.is(Reason::NimsforestNoKey))
    }
}

impl HealthReport {
    /// Are all checks [settled](Check::is_settled)? Nothing more comes by itself then.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let may_be = |(_, check): (CheckName, &Check)| check.is_settled();
        self.status == Status::Pass
            || (self.status == Status::Warn && self.checks.iter().into_iter().all(may_be))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(status: Status) -> Check {
        Check {
            status,
            time: "2026-11-22T20:16:55Z".to_owned(),
            observed_value: Value::Null,
            observed_unit: "pid".to_owned(),
            output: String::new(),
            reason: None,
            peers: None,
            not_current: Vec::new(),
        }
    }

    #[test]
    fn only_engine_and_server_are_fatal() {
        assert_eq!(Checks::new(|_| check(Status::Pass)).verdict(), Status::Pass);
        for ill in CheckName::ALL {
            let of = |name| check(if name == ill { Status::Fail } else { Status::Pass });
            let is_fatal = ["engine:process", "nats:server"].contains(&ill.as_str());
            assert_eq!(
                Checks::new(of).verdict(),
                if is_fatal { Status::Fail } else { Status::Warn },
                "{ill}"
            );
        }
    }

    #[test]
    fn a_key_that_only_people_have_is_waited_for_by_nobody() {
        let mut lacks = check(Status::Warn);
        assert!(!lacks.is_settled());
        lacks.reason = Some(Reason::NimsforestNoKey.into());
        assert!(lacks.is_settled());
        lacks.status = Status::Fail;
        assert!(!lacks.is_settled());
    }

    #[test]
    fn every_key_is_written_and_read_back() {
        let checks = Checks::new(|name| Check { output: name.to_string(), ..check(Status::Warn) });
        let mut written = serde_json::to_value(&checks).unwrap();
        let keys: Vec<_> = written.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(keys, CheckName::ALL.map(CheckName::as_str));
        assert_eq!(written["nats:server"][0]["output"], "nats:server");
        written["moon:phase"] = "full".into();
        assert_eq!(serde_json::from_value::<Checks>(written.clone()).unwrap(), checks);
        written.as_object_mut().unwrap().remove("nats:server");
        let err = serde_json::from_value::<Checks>(written).unwrap_err();
        assert!(err.to_string().contains("nats:server"), "{err}");
    }
}
