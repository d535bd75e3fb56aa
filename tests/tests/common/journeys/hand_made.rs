//! The steps of an administrator who runs a forest with forest-agent alone.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_basics::binary::Sha256;
use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_for_value;

use super::agreement::{Journey, doctor_findings};
use super::commands::copy_with_another_digest;
use super::forest::{JourneyForest, JourneyHosts, JourneyNode};
use crate::common::cli_host::LocalForestCliFixture;

/// The nodes of a hand-made forest, and the morpheus that observes them.
pub(super) struct HandMadeHosts {
    /// Every node that was ever started.
    nodes: Vec<Node>,
    pub(super) cli: LocalForestCliFixture,
}

impl HandMadeHosts {
    pub(super) fn new() -> Self {
        let hosts = Self { nodes: Vec::new(), cli: LocalForestCliFixture::new() };
        let config = format!("registry: {{ type: local, path: {} }}", hosts.registry().display());
        fs::write(hosts.cli.config_path(), config).unwrap();
        hosts
    }

    pub(super) fn registry(&self) -> PathBuf {
        self.cli.state.path().join("share/registry.json")
    }

    pub(super) fn morpheus(&self, args: &[&str]) -> Command {
        let mut command = self.cli.raw_command(args);
        command.env("MORPHEUS_CONFIG", self.cli.config_path());
        command
    }

    /// Starts `count` new nodes, and waits until they are healthy.
    pub(super) fn start_nodes(&mut self, count: usize) {
        let first = self.nodes.len();
        let [url, digest] = url_and_digest(&nats::server());
        for number in first + 1..=first + count {
            // The agent downloads its server to this path, and an upgrade replaces it.
            let engine = self.cli.state.path().join(format!("nats-server-{number}"));
            let builder = node_builder(&format!("grove-node-{number}"), &engine).registry(self.registry());
            self.nodes.push(
                builder.engine_config(&format!("download: {{ url: '{url}', sha256: {digest} }}")).start(),
            );
        }
        for node in &self.nodes[first..] {
            node.wait_until_healthy();
        }
    }

    pub(super) fn node(&self, member: &JourneyNode) -> &Node {
        self.nodes.iter().find(|node| node.id == member.id).unwrap()
    }

    pub(super) fn node_mut(&mut self, member: &JourneyNode) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == member.id).unwrap()
    }
}

pub(super) fn start_two_more_nodes(journey: &mut Journey) {
    hosts(&mut journey.forest).start_nodes(2);
    assert_eq!(journey.forest.nodes().len(), 3);
    journey.replicate_probe();
}

pub(super) fn restart_every_server(journey: &mut Journey) {
    replace_every_server(&mut journey.forest, &["restart"]);
}

pub(super) fn upgrade_every_server(journey: &mut Journey) {
    let engine = journey.forest.home().join("new-engine");
    copy_with_another_digest(&nats::server(), &engine);
    let [url, digest] = url_and_digest(&engine);
    replace_every_server(&mut journey.forest, &["upgrade", "--engine", &url, "--engine-sha256", &digest]);
}

pub(super) fn start_all_nodes_after_a_crash(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let members = forest.nodes();
    members.iter().for_each(|member| forest.kill(member));
    forest.run("status grove").assert_exit_code(4);

    members.iter().for_each(|member| hosts(forest).node_mut(member).start());

    for member in &members {
        hosts(forest).node(member).wait_until_healthy();
    }
}

pub(super) fn forget_a_dead_node_and_start_another(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let survivor = forest.leader_of(SINGLE_STREAM);
    let dead = forest.nodes().into_iter().find(|node| *node != survivor).unwrap();
    forest.kill(&dead);
    forest.run("doctor grove").assert_exit_code(4);

    // The command refuses until the others have noticed that the node is gone.
    hosts(forest).node(&survivor).retry_until_success(&["forget", &dead.id, "--dry-run"]);
    run_agent(hosts(forest).node(&survivor), &["forget", &dead.id]);
    hosts(forest).start_nodes(1);
    // No command waits for these, and `doctor` rightly reports them as missing until then.
    wait_for_value("the new node has its replicas", || doctor_findings(forest), Vec::is_empty);

    let members = forest.nodes();
    assert!(members.len() == 3 && !members.contains(&dead), "{members:?}");
}

/// This can fail on an overloaded machine. If the meta group has no leader for two minutes, the move stalls, and the agent
/// rightly refuses to leave.
pub(super) fn leave_with_the_single_replica(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let leaving = forest.leader_of(SINGLE_STREAM);

    run_agent(hosts(forest).node(&leaving), &["leave"]);

    assert_eq!(hosts(forest).node_mut(&leaving).stop(), Some(0));
    let members = forest.nodes();
    assert!(members.len() == 2 && !members.contains(&leaving), "{members:?}");
}

fn url_and_digest(binary: &Path) -> [String; 2] {
    [format!("file://{}", binary.display()), Sha256::digest(fs::read(binary).unwrap()).to_string()]
}

/// Runs an agent command on one node after another, and asserts that each then has a new server process.
fn replace_every_server(forest: &mut JourneyForest, args: &[&str]) {
    for member in forest.nodes() {
        let node = hosts(forest).node(&member);
        let pid = node.engine_pid();
        run_agent(node, args);
        assert_ne!(node.engine_pid(), pid);
    }
}

#[track_caller]
fn run_agent(node: &Node, args: &[&str]) {
    println!("{} forest-agent {} on {}", jiff::Timestamp::now(), args.join(" "), node.id);
    let output = node.run(args);
    assert!(output.status.success(), "{output:?}");
}

fn hosts(forest: &mut JourneyForest) -> &mut HandMadeHosts {
    let JourneyHosts::HandMade(hosts) = &mut forest.hosts else {
        panic!("this step needs a hand-made forest")
    };
    hosts
}
