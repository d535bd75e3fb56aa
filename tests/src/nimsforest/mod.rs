//! Test forests whose engine is NimsForest. Each node has its own host, because NimsForest binds the standard ports on
//! all addresses.
//!
//! The engine is the fake NimsForest, or the binary that `FOREST_TEST_NIMSFOREST` names. Everything here works with
//! both, except for injected faults. A publisher records which payments were acknowledged, the tasks in SOIL show which
//! were processed, and the event log shows whether two instances ever ran at the same time.

mod connection;
mod failover;
mod feed;
mod record;
pub mod shop;
mod tasks;
mod webhooks;

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde_json::Value;

pub use connection::WebhookConnection;
pub use failover::{SilentHostFailoverForest, SilentHostFailoverOutcome};
pub use feed::{
    NimsforestLoadPublisher, NimsforestTestPublisherStats, PAYMENT_SUBJECT, PaymentPublisherOptions,
    payment_message, publish_burst,
};
pub use record::{NimsforestEventLog, RecordedNimsforestProcessLifetime};
pub use tasks::{HumusTaskCounter, payments_in_soil};
pub use webhooks::{WebhookLoadSender, WebhookLoadStats, WebhookTransport, tls_config_trusting};

use crate::client::BlockingJetStreamTestClient;
use crate::fake_nimsforest::real_program::EXEC_REAL_ARG;
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::node::{Node, TestNodeBuilder, node_builder};
use crate::wait::{wait_for_value, wait_until};
use crate::{executables, fake_nimsforest, nats};

/// The most events of one tree that a kill of NimsForest may repeat.
pub const MAX_REPEATED_EVENTS: usize = 32;
/// The environment variable that names a real NimsForest binary to test instead of the fake.
const REAL_BINARY_VARIABLE: &str = "FOREST_TEST_NIMSFOREST";

fn real_binary() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(REAL_BINARY_VARIABLE).filter(|path| !path.is_empty())?);
    assert!(
        path.is_absolute() && path.is_file(),
        "{REAL_BINARY_VARIABLE} must be the absolute path of a NimsForest binary, but is {}",
        path.display()
    );
    Some(path)
}

/// Returns the NimsForest binary under test: the one that `FOREST_TEST_NIMSFOREST` names, or else the fake.
#[must_use]
pub fn binary() -> PathBuf {
    real_binary().unwrap_or_else(fake_nimsforest::binary)
}

/// Returns whether the NimsForest under test is the fake.
#[must_use]
pub fn is_fake() -> bool {
    real_binary().is_none()
}

/// Returns whether the calling test must return because it injects faults and the real NimsForest is under test. If so,
/// it prints that the test is skipped.
#[must_use]
pub fn skip_unless_fake() -> bool {
    skip_unless(is_fake(), "the fake NimsForest")
}

/// Like [`skip_unless_fake`], for a test that needs what only the real NimsForest can do.
#[must_use]
pub fn skip_unless_real() -> bool {
    skip_unless(!is_fake(), REAL_BINARY_VARIABLE)
}

fn skip_unless(is_present: bool, requirement: &str) -> bool {
    if !is_present {
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        // The test harness would capture the output of `eprintln!`.
        let _ = writeln!(std::io::stderr(), "SKIPPED {test}: it needs {requirement}");
    }
    !is_present
}

/// Writes a wrapper script that runs the NimsForest under test with `variables`, because the agent does not pass on its
/// own environment. The fake runs the nats-server version that NimsForest embeds.
pub fn write_wrapper_script(path: &Path, variables: &[(&str, &str)]) {
    let server = nats::nimsforest_embedded().display().to_string();
    let mut text = "#!/bin/sh\n".to_owned();
    for (name, value) in [("FAKE_NIMSFOREST_NATS_SERVER", &*server)].iter().chain(variables) {
        let _ = writeln!(text, "export {name}='{value}'");
    }
    let real = real_binary().map(|real| format!(" {EXEC_REAL_ARG} '{}'", real.display())).unwrap_or_default();
    let _ = writeln!(text, "exec '{}'{real} \"$@\"", fake_nimsforest::binary().display());
    executables::write_script(path, &text);
}

/// A test forest of NimsForest engines, whose nodes run on simulated hosts and use one share.
#[derive(Debug)]
pub struct NimsforestFixture {
    // Declared first so that it is dropped first, which stops the processes on the hosts.
    /// The test forest's nodes. Node `n`, counted from 1, runs on host `n`.
    pub nodes: Vec<Node>,
    /// The network of simulated hosts that the nodes run on.
    pub network: SimulatedHostsBridgeNetwork,
    /// The directory that holds the registry directory `share`, the wrapper script `forest` and the event log.
    pub dir: tempfile::TempDir,
    /// The standalone nats-server binary for nodes that are added from now on. It defaults to another patch release
    /// of the version that NimsForest embeds.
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

    /// Creates a forest like [`Self::new`], with extra environment variables for NimsForest on every node.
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

    /// Writes a wrapper script `name` that runs NimsForest with this forest's event log and fault file, and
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
            .engine_config(&format!("server: {{ binary: {} }}", self.server.display()))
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

    /// Returns the events that all NimsForest processes of this forest have logged so far.
    #[must_use]
    pub fn event_log(&self) -> NimsforestEventLog {
        NimsforestEventLog::read(&self.path("events.jsonl"))
    }

    /// Returns the number of NimsForest runs that became operational.
    #[must_use]
    pub fn operational_count(&self) -> usize {
        self.event_log().runs().iter().filter(|run| run.operational_at.is_some()).count()
    }

    /// Waits until each of the `acknowledged` payments has a task in KV_SOIL, as read through host `n`. Returns the number
    /// of duplicate tasks.
    #[track_caller]
    pub fn wait_for_tasks(&self, n: usize, acknowledged: &[u64]) -> usize {
        self.wait_for_tasks_except(n, acknowledged, HashSet::new)
    }

    #[track_caller]
    fn wait_for_tasks_except(
        &self,
        n: usize,
        acknowledged: &[u64],
        excused: impl Fn() -> HashSet<u64>,
    ) -> usize {
        let client = self.client(n);
        let find_missing = || {
            let finished = payments_in_soil(&client).ok()?;
            let excused = excused();
            let mut missing = acknowledged.to_vec();
            missing.retain(|number| !finished.contains(number) && !excused.contains(number));
            Some(missing)
        };
        let description =
            format!("none of the {} acknowledged payments lacks a task in KV_SOIL", acknowledged.len());
        wait_for_value(&description, find_missing, |missing| missing.as_ref().is_some_and(Vec::is_empty));

        // Duplicates within one second have the same key, so only HUMUS shows them all.
        let mut counter = HumusTaskCounter::default();
        wait_until("HUMUS is readable", || counter.refresh(&client).then_some(()));
        counter.duplicates(acknowledged)
    }

    /// Waits until every acknowledged payment has a task in KV_SOIL, as read through host `n`. Then asserts that no two
    /// NimsForest runs overlapped.
    #[track_caller]
    pub fn assert_no_messages_lost(&self, n: usize, stats: &NimsforestTestPublisherStats) {
        self.wait_for_tasks(n, &stats.acknowledged);
        self.assert_no_overlaps();
    }

    /// Like [`Self::assert_no_messages_lost`], for a forest in which KV_SOIL lost its leader under a running NimsForest. It
    /// excuses the tasks whose write to that stream got no response.
    #[track_caller]
    pub fn assert_only_unanswered_writes_lost(&self, n: usize, stats: &NimsforestTestPublisherStats) {
        let unanswered = || {
            self.nodes.iter().flat_map(|node| tasks::unanswered_writes_to_soil(&engine_log(node))).collect()
        };
        self.wait_for_tasks_except(n, &stats.acknowledged, unanswered);
        self.assert_no_overlaps();
    }

    #[track_caller]
    fn assert_no_overlaps(&self) {
        assert_eq!(self.event_log().overlaps(), [""; 0], "two NimsForest instances ran at the same time");
    }
}

/// Returns everything that the engines of `node` have logged, including the rotated files.
#[must_use]
pub fn engine_log(node: &Node) -> String {
    let read = |name: &str| fs::read(node.path("state/log").join(name)).unwrap_or_default();
    String::from_utf8_lossy(&["engine.log.2", "engine.log.1", "engine.log"].map(read).concat()).into_owned()
}
