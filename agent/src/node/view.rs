//! The cluster as the servers report it, and the endpoint for system account requests.

use std::net::SocketAddr;

use forest_core::secrets::Credentials;
use forest_core::version::Version;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::jetstream::strays::Stray;
use crate::jetstream::sys::Group;
use crate::node::Seen;
use crate::settings::{EngineKind, Settings};

/// The state of the cluster in one probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// Pid of the engine, if the expected server responded.
    pub answers: Option<u32>,
    /// Version of the local server.
    pub version: Option<Version>,
    /// Time at which the local server last loaded its configuration.
    pub loaded: Option<Timestamp>,
    /// Cluster name of the local server, or empty if it is standalone.
    pub cluster: String,
    /// The meta leader that the local server reports.
    pub own_leader: Option<String>,
    /// JetStream limits that the local server reports, or `None` while its JetStream is disabled.
    pub limits: Option<Limits>,
    /// Size of the meta group, as reported by the local server.
    pub size: u64,
    /// A peer and the meta leader that it reports. Peers are queried only while the local server reports no leader.
    pub member: Option<(String, String)>,
    /// The meta group, as reported by its leader.
    pub group: Option<Group>,
    /// Streams with a replica on the local witness. They are queried only with NimsForest, which may place replicas
    /// there.
    pub strays: Vec<Stray>,
}

/// Endpoint and credentials for system account requests.
#[derive(Debug, Clone)]
pub struct SysAt {
    /// Client address of the server to query.
    pub at: SocketAddr,
    /// Credentials of the system account user.
    pub sys: Credentials,
    /// Name of the witness, if that is the server to query.
    pub witness: Option<String>,
}

impl SysAt {
    /// Returns the endpoint to use, which is normally the engine. NimsForest has no system user, so its nodes use the
    /// local witness or the standby server. Returns `None` if neither is available or there is no cluster record yet.
    #[must_use]
    pub fn of(settings: &Settings, seen: &Seen) -> Option<Self> {
        let record = seen.record()?;
        let (at, witness) = match settings.engine.kind {
            EngineKind::NatsServer => (settings.listen.client, None),
            EngineKind::Nimsforest => {
                let duty = record.witness.as_ref().filter(|duty| duty.node == settings.node.as_str());
                let serves = seen.runs_server(settings) && seen.view.answers == seen.engine.pid;
                match seen.witness.pid {
                    Some(_) => (settings.witness_listen().client, duty.map(|duty| duty.name.clone())),
                    None if serves => (settings.listen.client, None),
                    None => return None,
                }
            }
        };
        Some(Self { at, sys: record.in_force().sys.clone(), witness })
    }
}

/// JetStream's limits, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Limit for memory-based streams.
    pub max_memory: u64,
    /// Limit for file-based streams.
    pub max_file: u64,
}
