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

pub use feed::{Feed, SUBJECT, Sent, message, stored};
pub use record::{Life, Record};

use crate::client::Client;
use crate::lab::Lab;
use crate::node::{Node, NodeBuilder, node};
use crate::wait::{until, until_value};
use crate::{nats, programs, stand_in};

/// Writes a wrapper script that runs the fake NimsForest with `variables`, because the agent does not pass on its own
/// environment.
///
/// By default the fake uses the nats-server version that NimsForest embeds. It also waits longer for JetStream than the
/// real NimsForest, which would have to start twice on a loaded machine. `variables` can override both defaults.
pub fn program(path: &Path, variables: &[(&str, &str)]) {
    let server = nats::oldest_supported().display().to_string();
    let usual = [("FAKE_NIMSFOREST_NATS_SERVER", &*server), ("FAKE_NIMSFOREST_TIMEOUT", "100000")];
    let mut text = "#!/bin/sh\n".to_owned();
    for (name, value) in usual.iter().chain(variables) {
        let _ = writeln!(text, "export {name}='{value}'");
    }
    let _ = writeln!(text, "exec '{}' \"$@\"", stand_in::binary().display());
    programs::script(path, &text);
}

/// A forest whose nodes run on simulated hosts and use one share.
#[derive(Debug)]
pub struct Forest {
    // Declared first so that it is dropped first, which stops the processes on the hosts.
    /// The nodes. Node `n`, counted from 1, runs on host `n`.
    pub nodes: Vec<Node>,
    /// The hosts.
    pub lab: Lab,
    /// The directory that holds the registry directory `share`, the wrapper script `forest` and the fake's event log.
    pub dir: tempfile::TempDir,
    /// The standalone nats-server binary for nodes that are added from now on. It defaults to the version that
    /// NimsForest embeds.
    pub server: PathBuf,
}

impl Forest {
    /// Creates a forest with `hosts` hosts and no nodes.
    ///
    /// # Panics
    /// Panics if [`Lab::new`] fails. It requires root.
    #[must_use]
    pub fn new(hosts: usize) -> Self {
        Self::with(hosts, &[])
    }

    /// Creates a forest like [`Forest::new`], with extra environment variables for the fake on every node.
    ///
    /// # Panics
    /// Panics if the hosts cannot be created.
    #[must_use]
    pub fn with(hosts: usize, variables: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let forest = Self {
            nodes: Vec::new(),
            lab: Lab::new(hosts).expect("failed to create the simulated hosts"),
            dir,
            server: nats::oldest_supported(),
        };
        forest.program("forest", variables);
        forest
    }

    /// Writes a wrapper script `name` that uses this forest's event log and fault file, and returns its path.
    pub fn program(&self, name: &str, variables: &[(&str, &str)]) -> PathBuf {
        let [record, faults] = ["events.jsonl", "faults"].map(|name| self.path(name).display().to_string());
        let own = [("FAKE_NIMSFOREST_EVENT_LOG", &*record), ("FAKE_NIMSFOREST_FAULTS", &*faults)];
        program(&self.path(name), &[&own, variables].concat());
        self.path(name)
    }

    /// Returns the path of `name` in the forest's directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a builder for the next node, on the next host.
    #[must_use]
    pub fn next(&self) -> NodeBuilder {
        self.next_by(&self.path("forest"))
    }

    /// Returns a builder for the next node, with the engine binary `engine`.
    #[must_use]
    pub fn next_by(&self, engine: &Path) -> NodeBuilder {
        let n = self.nodes.len() + 1;
        node(&format!("grove-node-{n}"), engine)
            .kind("nimsforest")
            .host(&self.lab.host(n), self.lab.address(n))
            .registry(self.path("share/registry.json"))
            .config(&format!("witness: {{ binary: {} }}", self.server.display()))
    }

    /// Starts the next node.
    pub fn plant(&mut self) {
        let started = self.next().start();
        self.nodes.push(started);
    }

    /// Sets the faults for the next starts of NimsForest on any node, one per start. Each entry is a fault name of the
    /// fake, or `none`.
    ///
    /// # Panics
    /// Panics if the fault file cannot be written.
    pub fn faults(&self, faults: &[&str]) {
        fs::write(self.path("faults"), faults.join("\n")).expect("failed to write the fault file");
    }

    /// Waits until every node is healthy and reports a meta group of `size` servers.
    #[track_caller]
    pub fn until_well(&self, size: usize) {
        for node in &self.nodes {
            until_value(
                &format!("{} is healthy in a meta group of {size} servers", node.id),
                || node.health(),
                |health| {
                    let group = &health["checks"]["nats:jetstream"][0]["observedValue"];
                    health["status"] == "pass" && *group == size
                },
            );
        }
    }

    /// Requests `path` from `port` on host `n` over loopback. Returns the JSON response, or null if there is none.
    #[must_use]
    pub fn ask(&self, n: usize, port: u16, path: &str) -> Value {
        let url = format!("http://localhost:{port}{path}");
        let answer = self.lab.run(n, &["curl", "-s", "--max-time", "60", &url]).unwrap_or_default();
        serde_json::from_str(&answer).unwrap_or_default()
    }

    /// Waits for a server on host `n` and connects an anonymous client to it.
    #[must_use]
    #[track_caller]
    pub fn client(&self, n: usize) -> Client {
        self.lab.inside(n, || {
            let port = until("a server on the host accepts client connections", feed::client_port);
            // NimsForest picks a new port when it restarts. The agent forwards the fixed port 4222 to it.
            Client::connect(&[port, 4222].map(|port| (Ipv4Addr::LOCALHOST, port).into()))
        })
    }

    /// Returns the events that all fakes of this forest have logged so far.
    #[must_use]
    pub fn record(&self) -> Record {
        Record::read(&self.path("events.jsonl"))
    }

    /// Returns the number of NimsForest runs that became operational.
    #[must_use]
    pub fn operational(&self) -> usize {
        // This is polled and the log has thousands of lines, so count matches instead of parsing each line.
        let record = fs::read_to_string(self.path("events.jsonl")).unwrap_or_default();
        record.matches(r#""event":"operational""#).count()
    }

    /// Waits until every acknowledged message has reached the application or is stored in RIVER, as read through host
    /// `n`. Then asserts that no two NimsForest runs overlapped.
    #[track_caller]
    pub fn nothing_is_lost(&self, n: usize, sent: &Sent) {
        let client = self.client(n);
        until_value(
            &format!("all {} acknowledged messages are consumed or stored", sent.acknowledged.len()),
            || {
                // Read the stream first, because a message leaves it only after the event log has recorded it.
                let stored = stored(&client);
                self.record().missing(&sent.acknowledged, &stored)
            },
            |missing| missing.as_ref().is_some_and(Vec::is_empty),
        );
        assert_eq!(self.record().overlaps(), [""; 0], "two NimsForest instances ran at the same time");
    }
}
