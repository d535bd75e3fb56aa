//! A forest of agents that share a registry directory, on loopback addresses.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use forest_core::cluster_record::{ClusterRecordFile, SharedClusterRecord};
use forest_shared_file::SharedFile as _;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, rogue_server};
use serde_json::Value;
use tempfile::TempDir;

/// Waits until the node reports that its engine was never restarted.
#[track_caller]
pub(crate) fn wait_for_zero_restarts(node: &Node) {
    wait_for_value(
        &format!("{} reports zero engine restarts", node.id),
        || node.health()["engine"]["restarts"].as_u64(),
        |restarts| *restarts == Some(0),
    );
}

/// A test forest: its share and the nodes started so far.
pub(crate) struct TestForest {
    pub(crate) share: TempDir,
    pub(crate) server: PathBuf,
    pub(crate) nodes: Vec<Node>,
}

impl TestForest {
    /// Creates a forest without nodes. Its nodes will run the nats-server binary `server`.
    pub(crate) fn new(server: &Path) -> Self {
        Self { share: tempfile::tempdir().unwrap(), server: server.to_owned(), nodes: Vec::new() }
    }

    /// Creates a forest of `count` nodes and waits until it is healthy.
    pub(crate) fn with_healthy_nodes(server: &Path, count: usize) -> Self {
        let mut forest = Self::new(server);
        for _ in 0..count {
            forest.start_node();
        }
        forest.wait_until_healthy();
        forest
    }

    pub(crate) fn registry(&self) -> PathBuf {
        self.share.path().join("share/registry.json")
    }

    /// Starts one more node of the test forest.
    pub(crate) fn start_node(&mut self) -> &Node {
        self.start_node_with_id(&format!("grove-node-{}", self.nodes.len() + 1))
    }

    /// Starts one more node with the given id.
    pub(crate) fn start_node_with_id(&mut self, id: &str) -> &Node {
        let new_node = node_builder(id, &self.server).registry(self.registry()).start();
        self.nodes.push(new_node);
        self.nodes.last().unwrap()
    }

    /// Returns the forest's cluster record as JSON, or null if it cannot be read yet.
    pub(crate) fn cluster_record_json(&self) -> Value {
        let path = self.share.path().join("share/secrets/grove.json");
        fs::read(path).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap())
    }

    pub(crate) fn cluster_record(&self) -> SharedClusterRecord {
        let path = self.share.path().join("share/secrets/grove.json");
        ClusterRecordFile::parse(&fs::read(path).unwrap()).unwrap().record().unwrap().clone()
    }

    pub(crate) fn client_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(Node::client_address).collect()
    }

    /// Waits until all nodes are healthy and in one meta group, with a witness only if there are fewer than three.
    #[track_caller]
    pub(crate) fn wait_until_healthy(&self) {
        let count = self.nodes.len();
        let size = if count < 3 { count + 1 } else { count };
        // Each node gets its own timeout.
        for joined in 1..=count {
            wait_until(&format!("{joined} of {count} nodes have a meta leader"), || {
                let has_meta_leader = |node: &&Node| node.check("nats:jetstream")["status"] == "pass";
                (self.nodes.iter().filter(has_meta_leader).count() >= joined).then_some(())
            });
        }
        for node in &self.nodes {
            wait_for_value(
                &format!("{} is healthy in a meta group of {size} servers", node.id),
                || node.health(),
                |health| {
                    let meta_group_size = &health["checks"]["nats:jetstream"][0]["observedValue"];
                    health["status"] == "pass" && health["step"] == "ready" && *meta_group_size == size
                },
            );
        }
        wait_until("all nodes report the same meta leader", || {
            let leader = |node: &Node| {
                let jsz = http::get((node.ip, 8222).into(), "/jsz").ok()?.json();
                Some(jsz["meta_cluster"]["leader"].as_str()?.to_owned())
            };
            let leaders: Option<BTreeSet<String>> = self.nodes.iter().map(leader).collect();
            (leaders?.len() == 1).then_some(())
        });
        wait_until("the cluster record has a witness exactly if there are fewer than three nodes", || {
            let witness = &self.cluster_record_json()["witness"];
            (witness.is_null() == (count >= 3)).then_some(())
        });
        let runs_witness =
            |node: &Node| node.processes().iter().any(|(_, line)| line.contains("witness.conf"));
        wait_until("a witness runs exactly if there are fewer than three nodes", || {
            let witnesses = self.nodes.iter().filter(|node| runs_witness(node)).count();
            (witnesses == usize::from(count < 3)).then_some(())
        });
    }

    /// Starts a nats-server called `name` that has the first node's route key but is not managed by an agent.
    pub(crate) fn start_unmanaged_server(&self, name: &str) -> Child {
        let dir = self.share.path().join(name);
        let ip = self.nodes[0].ip;
        let routes = self.nodes.iter().map(|node| format!("\"nats://{}:6222\"", node.ip));
        let config = format!(
            "server_name: {name}\nlisten: \"{ip}:4225\"\njetstream {{ store_dir: \"{store}\", max_mem: 1M, \
             max_file: 1M, unique_tag: \"node:\" }}\n\
             cluster {{ name: grove, listen: \"{ip}:6225\", advertise: \"{ip}:6225\", {tls}, routes: [{routes}] }}\n",
            store = dir.display(),
            tls = rogue_server::tls_block(&self.nodes[0].path("run")),
            routes = routes.collect::<Vec<_>>().join(", "),
        );
        let file = self.share.path().join("server.conf");
        fs::write(&file, config).unwrap();
        let quiet = || std::process::Stdio::null();
        Command::new(&self.server).arg("-c").arg(file).stdout(quiet()).stderr(quiet()).spawn().unwrap()
    }

    /// Returns the meta leader, as reported by the first node's server.
    pub(crate) fn meta_leader(&self) -> String {
        let jsz = http::get((self.nodes[0].ip, 8222).into(), "/jsz").unwrap().json();
        jsz["meta_cluster"]["leader"].as_str().unwrap_or_default().to_owned()
    }

    /// Waits until each `(node index, pid)` in `before` has an engine with a different pid.
    #[track_caller]
    pub(crate) fn wait_until_restarted(&self, before: &[(usize, u32)]) {
        for (index, pid) in before {
            wait_until("the engine has a new pid", || {
                let current_pid = self.nodes[*index].health()["engine"]["pid"].as_u64()?;
                (current_pid != u64::from(*pid)).then_some(())
            });
        }
    }

    pub(crate) fn engine_pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::engine_pid).collect()
    }

    /// Stops all agents as systemd would, and asserts that no process is left.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        for node in &mut self.nodes {
            assert_eq!(node.stop(), Some(0));
            assert_eq!(node.processes(), []);
        }
    }
}
