//! Forests whose engine is NimsForest, played by the stand-in, each node on a host of its own: it takes the standard
//! ports of all addresses. A publisher counts what was acknowledged, and the stand-in's record tells what the
//! application got, and whether two ever lived at one time.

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

/// Writes a program that is the stand-in with variables of its own: an agent hands none of its environment on. The
/// nats-server inside is of NimsForest's version, and it waits longer for JetStream than the real one does, whom a
/// loaded machine would make start twice; both can be said otherwise in `variables`.
pub fn program(path: &Path, variables: &[(&str, &str)]) {
    let server = nats::oldest_supported().display().to_string();
    let usual = [("STAND_IN_NATS_SERVER", &*server), ("STAND_IN_TIMEOUT", "100000")];
    let mut text = "#!/bin/sh\n".to_owned();
    for (name, value) in usual.iter().chain(variables) {
        let _ = writeln!(text, "export {name}='{value}'");
    }
    let _ = writeln!(text, "exec '{}' \"$@\"", stand_in::binary().display());
    programs::script(path, &text);
}

/// Nodes on hosts of a lab, with one share.
#[derive(Debug)]
pub struct Forest {
    // Dropped first: it ends what runs on the hosts.
    /// The nodes; node `n` (from 1) is on host `n`.
    pub nodes: Vec<Node>,
    /// The hosts.
    pub lab: Lab,
    /// The registry's directory `share`, the program `forest`, and the stand-in's record.
    pub dir: tempfile::TempDir,
    /// The nats-server beside NimsForest, for nodes still to come: of its own version.
    pub server: PathBuf,
}

impl Forest {
    /// So many hosts, and no node yet.
    ///
    /// # Panics
    /// As [`Lab::new`], which needs root.
    #[must_use]
    pub fn new(hosts: usize) -> Self {
        Self::with(hosts, &[])
    }

    /// The same with variables of the stand-in's for all nodes.
    ///
    /// # Panics
    /// As [`Forest::new`].
    #[must_use]
    pub fn with(hosts: usize, variables: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("a temp directory");
        let forest = Self {
            nodes: Vec::new(),
            lab: Lab::new(hosts).expect("hosts"),
            dir,
            server: nats::oldest_supported(),
        };
        forest.program("forest", variables);
        forest
    }

    /// Writes another program that keeps this forest's record; its path.
    pub fn program(&self, name: &str, variables: &[(&str, &str)]) -> PathBuf {
        let [record, faults] = ["record.jsonl", "faults"].map(|name| self.path(name).display().to_string());
        let own = [("STAND_IN_RECORD", &*record), ("STAND_IN_FAULTS", &*faults)];
        program(&self.path(name), &[&own, variables].concat());
        self.path(name)
    }

    /// A path beside the share.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Describes the next node, on the next host.
    #[must_use]
    pub fn next(&self) -> NodeBuilder {
        self.next_by(&self.path("forest"))
    }

    /// The same with an engine of its own.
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

    /// The faults of the next starts of NimsForest, on whichever node: names of the stand-in's, or `none`.
    ///
    /// # Panics
    /// If they cannot be written.
    pub fn faults(&self, faults: &[&str]) {
        fs::write(self.path("faults"), faults.join("\n")).expect("the faults");
    }

    /// Waits until all pass, in a group of `size`.
    #[track_caller]
    pub fn until_well(&self, size: usize) {
        for node in &self.nodes {
            until_value(
                &format!("{} is well in a group of {size}", node.id),
                || node.health(),
                |health| {
                    let group = &health["checks"]["nats:jetstream"][0]["observedValue"];
                    health["status"] == "pass" && *group == size
                },
            );
        }
    }

    /// What host `n` answers itself at `port`; null while nobody does.
    #[must_use]
    pub fn ask(&self, n: usize, port: u16, path: &str) -> Value {
        let url = format!("http://localhost:{port}{path}");
        let answer = self.lab.run(n, &["curl", "-s", "--max-time", "60", &url]).unwrap_or_default();
        serde_json::from_str(&answer).unwrap_or_default()
    }

    /// An anonymous client of the server that runs on host `n` now, or soon.
    #[must_use]
    #[track_caller]
    pub fn client(&self, n: usize) -> Client {
        self.lab.inside(n, || {
            let port = until("a server takes clients on the host", feed::client_port);
            // NimsForest's next life takes another port; the agent forwards to it from the one that stays.
            Client::connect(&[port, 4222].map(|port| (Ipv4Addr::LOCALHOST, port).into()))
        })
    }

    /// What all stand-ins of this forest lived through so far.
    #[must_use]
    pub fn record(&self) -> Record {
        Record::read(&self.path("record.jsonl"))
    }

    /// How many lives came to be operational.
    #[must_use]
    pub fn operational(&self) -> usize {
        // Asked again and again, of thousands of lines: they are not read one by one.
        let record = fs::read_to_string(self.path("record.jsonl")).unwrap_or_default();
        record.matches(r#""what":"operational""#).count()
    }

    /// Waits until each of these messages has reached the application, or lies in RIVER as host `n` tells, and checks
    /// that no two lives of NimsForest overlapped.
    #[track_caller]
    pub fn nothing_is_lost(&self, n: usize, sent: &Sent) {
        let client = self.client(n);
        until_value(
            &format!("none of {} acknowledged messages is missing", sent.acknowledged.len()),
            || {
                // First what is stored: a message leaves the stream once the record has it.
                let stored = stored(&client);
                self.record().missing(&sent.acknowledged, &stored)
            },
            |missing| missing.as_ref().is_some_and(Vec::is_empty),
        );
        assert_eq!(self.record().overlaps(), [""; 0], "two at one time");
    }
}
