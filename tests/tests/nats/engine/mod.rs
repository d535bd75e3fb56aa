//! Tests the agent's engine module against real nats-servers and the fake NimsForest.

mod application;
mod nats_server;
mod nimsforest;
mod stand_in;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_agent::testing::engine::diagnose::{Evidence, diagnose};
use forest_agent::testing::engine::probe::{Probe, Target};
use forest_agent::testing::fault::Fault;
use forest_agent::testing::node::EngineObservation;
use forest_agent::testing::settings::EngineKind;
use forest_tests::running::{HANG, Running};
use tokio::time::{Instant, sleep};

const CLIENT: u16 = 24222;
const CLUSTER: u16 = 26222;
const MONITOR: u16 = 28222;

/// One node's files and addresses.
struct Place {
    dir: tempfile::TempDir,
    ip: IpAddr,
    /// Reserves `ip` against other tests.
    _claim: UdpSocket,
}

impl Place {
    fn new() -> Self {
        let (ip, claim) = forest_tests::node::claim_address();
        let place = Self { dir: tempfile::tempdir().unwrap(), ip: ip.into(), _claim: claim };
        std::fs::create_dir(place.store()).unwrap();
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn store(&self) -> PathBuf {
        self.path("store")
    }

    fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }

    fn target(&self, client: Option<SocketAddr>) -> Target {
        Target { node: "grove-node-1".parse().unwrap(), monitor: self.at(MONITOR), client }
    }
}

fn probe() -> Probe {
    Probe::new(Duration::from_secs(5)).unwrap()
}

/// Probes until the result satisfies `condition`, and returns that result.
async fn until(
    probe: &mut Probe,
    target: &Target,
    wanted: impl Fn(&EngineObservation) -> bool,
) -> EngineObservation {
    let begun = Instant::now();
    loop {
        let seen = probe.look(target).await;
        if wanted(&seen) {
            return seen;
        }
        assert!(begun.elapsed() < HANG, "still {seen:#?}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for `running` to exit and returns the agent's diagnosis.
async fn fault_of(kind: EngineKind, running: &mut Running) -> Fault {
    let exit = running.ended().await;
    let lines = running.lines();
    diagnose(&Evidence {
        kind,
        exit: Some(&exit),
        tail: &lines[lines.len().saturating_sub(20)..],
        spawn: None,
        holder: None,
    })
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
}
