//! Tests the agent's engine module against real nats-servers and the fake NimsForest.

mod application;
mod fake_nimsforest;
mod nats_server;
mod nimsforest;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_agent::testing::engine::{
    Engine, EngineExitEvidence, EngineHealthProber, EngineProbeAddresses, explain_exit,
};
use forest_agent::testing::node::EngineProbeResult;
use forest_basics::fault::Fault;
use forest_basics::wait::Poller;
use forest_tests::child_guard::{ChildGuard, EXIT_TIMEOUT};

const CLIENT_PORT: u16 = 24222;
const CLUSTER_PORT: u16 = 26222;
const MONITOR_PORT: u16 = 28222;

/// The files and addresses of one node in an engine test.
struct EngineFixture {
    dir: tempfile::TempDir,
    ip: IpAddr,
    /// A bound socket that keeps other tests from using the loopback address `ip`.
    _address_lock: UdpSocket,
}

impl EngineFixture {
    fn new() -> Self {
        let (ip, address_lock) = forest_tests::node::reserve_address();
        let fixture = Self { dir: tempfile::tempdir().unwrap(), ip: ip.into(), _address_lock: address_lock };
        std::fs::create_dir(fixture.store()).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn store(&self) -> PathBuf {
        self.path("store")
    }

    fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }

    fn target(&self, client: Option<SocketAddr>) -> EngineProbeAddresses {
        EngineProbeAddresses {
            node: "grove-node-1".parse().unwrap(),
            monitor: self.address(MONITOR_PORT),
            client,
        }
    }
}

fn probe() -> EngineHealthProber {
    EngineHealthProber::new(Duration::from_secs(5)).unwrap()
}

/// Probes the engine's health until the result satisfies `condition`, and returns that result.
async fn probe_until(
    probe: &mut EngineHealthProber,
    target: &EngineProbeAddresses,
    condition: impl Fn(&EngineProbeResult) -> bool,
) -> EngineProbeResult {
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(20));
    loop {
        let observed = probe.run(target).await;
        if condition(&observed) {
            return observed;
        }
        assert!(poller.pause().await, "timed out; last probe result: {observed:#?}");
    }
}

/// Waits for the engine process `running` to exit and returns the agent's diagnosis of the cause.
async fn diagnose_exit(program: &dyn Engine, running: &mut ChildGuard) -> Fault {
    let exit = running.wait_for_exit().await;
    let lines = running.log_lines();
    explain_exit(&EngineExitEvidence {
        program,
        exit: Some(&exit),
        log_tail: &lines[lines.len().saturating_sub(20)..],
        spawn_failure: None,
        port_owner: None,
    })
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
}
