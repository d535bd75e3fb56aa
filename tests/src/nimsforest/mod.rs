//! Test forests whose engine is the fake NimsForest. Each node has its own host, because NimsForest binds the standard
//! ports on all addresses.
//!
//! A publisher records which messages were acknowledged. The fake's event log shows which messages the application
//! received, and whether two instances ever ran at the same time.

mod feed;
mod record;

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde_json::Value;

pub use feed::{
    NimsforestLoadPublisher, NimsforestTestPublisherStats, SUBJECT, river_message, stored_river_numbers,
};
pub use record::{FakeNimsforestEventLog, RecordedNimsforestProcessLifetime};

use crate::client::BlockingJetStreamTestClient;
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::node::{Node, TestNodeBuilder, node_builder};
use crate::wait::{wait_for_value, wait_until};
use crate::{executables, fake_nimsforest, nats};

/// Writes a wrapper script that runs the fake NimsForest with `variables`, because the agent does not pass on its own
/// environment.
///
/// By default the fake uses the nats-server version that NimsForest embeds. It also waits longer for JetStream than the
/// real NimsForest, which would have to start twice on a loaded machine. `variables` can override both defaults.
pub fn write_wrapper_script(path: &Path, variables: &[(&str, &str)]) {
    let server = nats::oldest_supported().display().to_string();
    let defaults = [("FAKE_NIMSFOREST_NATS_SERVER", &*server), ("FAKE_NIMSFOREST_TIMEOUT", "100000")];
    let mut text = "#!/bin/sh\n".to_owned();
    for (name, value) in defaults.iter().chain(variables) {
        let _ = writeln!(text, "export {name}='{value}'");
    }
    let _ = writeln!(text, "exec '{}' \"$@\"", fake_nimsforest::binary().display());
    executables::write_script(path, &text);
}

/// A test forest of fake NimsForest engines, whose nodes run on simulated hosts and use one share.
#[derive(Debug)]
pub struct NimsforestFixture {
    // Declared first so that it is dropped first, which stops the processes on the hosts.
    /// The test forest's nodes. Node `n`, counted from 1, runs on host `n`.
    pub nodes: Vec<Node>,
    /// The network of simulated hosts that the nodes run on.
    pub network: SimulatedHostsBridgeNetwork,
    /// The directory that holds the registry directory `share`, the wrapper script `forest` and the fake NimsForest's
    /// event log.
    pub dir: tempfile::TempDir,
    /// The standalone nats-server binary for nodes that are added from now on. It defaults to the version that
    /// NimsForest embeds.
    pub server: PathBuf,
}

impl NimsforestFixture {
    /// Creates a test forest with `hosts` simulated hosts and no nodes.
    ///
    /// # Panics
    /// Panics if [`SimulatedHostsBridgeNetwork::new`] fails. It requires root.
    #[must_use]
    pub fn new(hosts: usize) -> Self {
        Self::with_env(hosts, &[])
    }

    /// Creates a forest like [`Self::new`], with extra environment variables for the fake NimsForest on every node.
    ///
    /// # Panics
    /// Panics if the hosts cannot be created.
    #[must_use]
    pub fn with_env(hosts: usize, variables: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let forest = Self {
            nodes: Vec::new(),
            network: SimulatedHostsBridgeNetwork::new(hosts).expect("failed to create the simulated hosts"),
            dir,
            server: nats::oldest_supported(),
        };
        forest.write_wrapper_script("forest", variables);
        forest
    }

    /// Writes a wrapper script `name` that runs the fake NimsForest with this forest's event log and fault file, and
    /// returns its path.
    pub fn write_wrapper_script(&self, name: &str, variables: &[(&str, &str)]) -> PathBuf {
        let [event_log, faults] =
            ["events.jsonl", "faults"].map(|name| self.path(name).display().to_string());
        let forest_variables =
            [("FAKE_NIMSFOREST_EVENT_LOG", &*event_log), ("FAKE_NIMSFOREST_FAULTS", &*faults)];
        write_wrapper_script(&self.path(name), &[&forest_variables, variables].concat());
        self.path(name)
    }

    /// Returns the path of `name` in the test forest's temporary directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a builder for the test forest's next node, on the next unused simulated host.
    #[must_use]
    pub fn next_node(&self) -> TestNodeBuilder {
        self.next_node_with_engine(&self.path("forest"))
    }

    /// Returns a builder for the test forest's next node, with the engine binary `engine`.
    #[must_use]
    pub fn next_node_with_engine(&self, engine: &Path) -> TestNodeBuilder {
        let n = self.nodes.len() + 1;
        node_builder(&format!("grove-node-{n}"), engine)
            .engine_kind("nimsforest")
            .host(&self.network.namespace(n), self.network.address(n))
            .registry(self.path("share/registry.json"))
            .config(&format!("witness: {{ binary: {} }}", self.server.display()))
    }

    /// Starts one more node of the test forest.
    pub fn start_node(&mut self) {
        let new_node = self.next_node().start();
        self.nodes.push(new_node);
    }

    /// Sets the faults to inject into the next starts of NimsForest on any node, one per start. Each entry is a fault
    /// name of the fake NimsForest, or `none`.
    ///
    /// # Panics
    /// Panics if the fault file cannot be written.
    pub fn set_faults(&self, faults: &[&str]) {
        fs::write(self.path("faults"), faults.join("\n")).expect("failed to write the fault file");
    }

    /// Waits until every node is healthy and reports a meta group of `size` servers.
    #[track_caller]
    pub fn wait_until_healthy(&self, size: usize) {
        for node in &self.nodes {
            wait_for_value(
                &format!("{} is healthy in a meta group of {size} servers", node.id),
                || node.health(),
                |health| {
                    let meta_group_size = &health["checks"]["nats:jetstream"][0]["observedValue"];
                    health["status"] == "pass" && *meta_group_size == size
                },
            );
        }
    }

    /// Requests `path` from `port` on host `n` over loopback. Returns the JSON response, or null if there is none.
    #[must_use]
    pub fn get_json(&self, n: usize, port: u16, path: &str) -> Value {
        let url = format!("http://localhost:{port}{path}");
        let response = self.network.run(n, &["curl", "-s", "--max-time", "60", &url]).unwrap_or_default();
        serde_json::from_str(&response).unwrap_or_default()
    }

    /// Waits for a server on host `n` and connects an anonymous client to it.
    #[must_use]
    #[track_caller]
    pub fn client(&self, n: usize) -> BlockingJetStreamTestClient {
        self.network.in_namespace(n, || {
            let port = wait_until("a server on the host accepts client connections", feed::client_port);
            // NimsForest picks a new port when it restarts. The agent forwards the fixed port 4222 to it.
            BlockingJetStreamTestClient::connect(&[port, 4222].map(|port| (Ipv4Addr::LOCALHOST, port).into()))
        })
    }

    /// Returns the events that all fake NimsForest processes of this forest have logged so far.
    #[must_use]
    pub fn event_log(&self) -> FakeNimsforestEventLog {
        FakeNimsforestEventLog::read(&self.path("events.jsonl"))
    }

    /// Returns the number of NimsForest runs that became operational.
    #[must_use]
    pub fn operational_count(&self) -> usize {
        // This is polled and the log has thousands of lines, so count matches instead of parsing each line.
        let event_log = fs::read_to_string(self.path("events.jsonl")).unwrap_or_default();
        event_log.matches(r#""event":"operational""#).count()
    }

    /// Waits until every acknowledged message has reached NimsForest or is stored in its input stream RIVER, as read
    /// through host `n`. Then asserts that no two NimsForest runs overlapped.
    #[track_caller]
    pub fn assert_no_messages_lost(&self, n: usize, stats: &NimsforestTestPublisherStats) {
        let client = self.client(n);
        wait_for_value(
            &format!("all {} acknowledged messages are consumed or stored", stats.acknowledged.len()),
            || {
                // Read the stream first, because a message leaves it only after the event log has recorded it.
                let stored = stored_river_numbers(&client);
                self.event_log().missing_numbers(&stats.acknowledged, &stored)
            },
            |missing| missing.as_ref().is_some_and(Vec::is_empty),
        );
        assert_eq!(self.event_log().overlaps(), [""; 0], "two NimsForest instances ran at the same time");
    }
}
