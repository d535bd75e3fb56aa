//! A forest on three ssh machines, one of which has the only replica of a stream and can go silent.

use std::net::Ipv4Addr;
use std::path::Path;

use async_nats::jetstream::stream::Config;

use crate::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use crate::cloud::CapturedCommandOutput;
use crate::cloud::cli_host::run_command;
use crate::nats;
use crate::ssh::SimulatedSshMachines;
use crate::wait::wait_for_value;

/// The name of the stream with one replica.
pub const SINGLE_REPLICA_STREAM: &str = "LONELY";
const REPLICATED_STREAMS: usize = 8;

/// The forest `grove`, with eight streams of three replicas and [`SINGLE_REPLICA_STREAM`].
pub struct SilentMachineForest {
    /// The forest's machines.
    pub machines: SimulatedSshMachines,
    /// The number of the machine and of the node that has the single replica.
    pub victim: usize,
    morpheus: String,
}

impl SilentMachineForest {
    /// Plants the forest with these binaries, and waits until it is healthy.
    ///
    /// # Panics
    /// Panics without root and sshd, or if the forest does not become healthy.
    #[must_use]
    pub fn plant(morpheus: &Path, agent: &Path) -> Self {
        let absolute = |path: &Path| path.canonicalize().expect("failed to find a binary");
        let morpheus = absolute(morpheus).display().to_string();
        let machines = SimulatedSshMachines::new(3);
        machines.create_share();
        let mut plant = machines.command(&morpheus);
        plant.args("plant ssh root@m1 root@m2 root@m3 --name grove --yes".split(' '));
        plant.arg("--agent-binary").arg(absolute(agent)).arg("--engine-binary").arg(nats::server());
        let _ = run_command(&mut plant).assert_exit_code(0);
        let node = machines.network.in_namespace(2, create_streams);
        let victim = node.trim_start_matches("grove-node-").parse().expect("the node's name has no number");
        let forest = Self { machines, victim, morpheus };
        wait_for_value(
            "the forest is healthy",
            || forest.run("status grove"),
            |status| status.code == Some(0),
        );
        forest
    }

    /// Runs morpheus with the arguments in `line`.
    #[must_use]
    pub fn run(&self, line: &str) -> CapturedCommandOutput {
        run_command(self.machines.command(&self.morpheus).args(line.split(' ')))
    }

    /// Drops all packets to and from the machine that has the single replica.
    ///
    /// # Panics
    /// Panics if the network cannot be changed.
    pub fn silence(&self) {
        self.machines.network.silence(self.victim + 1).expect("failed to silence the machine");
    }

    /// Runs `morpheus status`, and returns whether its headline counts the silent node and no stream but the offline one.
    #[must_use]
    pub fn has_correct_headline(&self) -> bool {
        let status = self.run("status grove").stdout;
        status
            .lines()
            .any(|line| line.starts_with("2 of 3 nodes up") && line.ends_with("; 1 stream is offline"))
    }
}

/// Creates the streams through the local server, and returns the node that has the single replica.
fn create_streams() -> String {
    BlockingJetStreamTestClient::connect(&[(Ipv4Addr::LOCALHOST, 4222).into()]).run(|jetstream| async move {
        let config = |name, num_replicas| Config { name, num_replicas, ..Config::default() };
        for n in 1..=REPLICATED_STREAMS {
            create_stream_with_retry(&jetstream, config(format!("REPLICATED_{n}"), 3)).await;
        }
        let stream = create_stream_with_retry(&jetstream, config(SINGLE_REPLICA_STREAM.to_owned(), 1)).await;
        stream
            .cached_info()
            .cluster
            .clone()
            .and_then(|cluster| cluster.leader)
            .expect("the stream has no leader")
    })
}
