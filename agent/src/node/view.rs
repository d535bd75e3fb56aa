//! What the servers tell of the cluster, and where they are asked.

use std::net::SocketAddr;

use forest_core::secrets::Credentials;
use forest_core::version::Version;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::jetstream::strays::Stray;
use crate::jetstream::sys::Group;
use crate::node::Seen;
use crate::settings::{EngineKind, Settings};

/// The cluster as one look saw it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The engine that answered as ours, by its pid.
    pub answers: Option<u32>,
    /// Its version.
    pub version: Option<Version>,
    /// When it last read its configuration.
    pub loaded: Option<Timestamp>,
    /// The name of its cluster; empty where it is in none.
    pub cluster: String,
    /// The meta leader that our own server reports.
    pub own_leader: Option<String>,
    /// How much our own server may store, as it says itself; `None` while its JetStream is disabled.
    pub limits: Option<Limits>,
    /// How many voters our own server knows of.
    pub size: u64,
    /// Another node, and the leader that it reports. Asked only while our own server reports none.
    pub member: Option<(String, String)>,
    /// The group, by its leader's word.
    pub group: Option<Group>,
    /// Streams with a replica on the witness here; asked only beside NimsForest, which may place them there.
    pub strays: Vec<Stray>,
}

/// Where the system account can be asked, and as whom.
#[derive(Debug, Clone)]
pub struct SysAt {
    /// A client port.
    pub at: SocketAddr,
    /// Who asks.
    pub sys: Credentials,
    /// The witness, where it is what is asked.
    pub witness: Option<String>,
}

impl SysAt {
    /// At the engine; beside NimsForest, which has no such user, at the witness, if it runs here, or at the nats-server in
    /// NimsForest's place.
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
    /// Of memory streams.
    pub max_memory: u64,
    /// Of file streams.
    pub max_file: u64,
}
