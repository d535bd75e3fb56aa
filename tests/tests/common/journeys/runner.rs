//! Runs one row of the journey table on one kind of forest.

use forest_tests::netns::{SimulatedHostsBridgeNetwork, run_in_namespace};
use forest_tests::ssh::SimulatedSshMachines;

use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyHosts};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::ssh::machines_with_share;

/// The `make` target that runs a test: `test` or `test-slow`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TestTier {
    Default,
    Slow,
}

/// Runs `steps` on a local forest of nats-servers that accepts external clients, MQTT and leaf nodes.
pub(super) fn nats_server(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let hosts = JourneyHosts::Local(LocalForestCliFixture::new());
    run(JourneyForest { hosts, runs_nimsforest: false, has_accounts: false }, nodes, tier, steps);
}

/// Like [`nats_server`], with the accounts and the applications of `examples/accounts.yaml` besides.
pub(super) fn accounts(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let hosts = JourneyHosts::Local(LocalForestCliFixture::new());
    run(JourneyForest { hosts, runs_nimsforest: false, has_accounts: true }, nodes, tier, steps);
}

/// Runs `steps` on a NimsForest forest with four simulated ssh machines, of which node `n` uses `m<n>`. It needs root.
pub(super) fn nimsforest(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let hosts = JourneyHosts::Ssh(machines_with_share(4));
    run(JourneyForest { hosts, runs_nimsforest: true, has_accounts: false }, nodes, tier, steps);
}

/// Runs `steps` on a local NimsForest forest. It needs root for a network namespace, because NimsForest binds fixed
/// ports on all addresses.
pub(super) fn local_nimsforest(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, || {
        let hosts = JourneyHosts::Local(LocalForestCliFixture::new());
        run(JourneyForest { hosts, runs_nimsforest: true, has_accounts: false }, nodes, tier, steps);
    });
}

/// Like [`nats_server`], on five simulated ssh machines with a sudo user, no configuration and no common directory. It
/// needs root.
pub(super) fn built_in_share(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let machines = SimulatedSshMachines::without_config(5);
    // The probe's external clients run on the operator's host.
    run_in_namespace(&machines.network.namespace(1), || {
        let hosts = JourneyHosts::Ssh(machines);
        run(JourneyForest { hosts, runs_nimsforest: false, has_accounts: false }, nodes, tier, steps);
    });
}

/// Like [`nimsforest`], with the machines of [`built_in_share`].
pub(super) fn built_in_share_nimsforest(nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let hosts = JourneyHosts::Ssh(SimulatedSshMachines::without_config(5));
    run(JourneyForest { hosts, runs_nimsforest: true, has_accounts: false }, nodes, tier, steps);
}

fn run(forest: JourneyForest, nodes: usize, tier: TestTier, steps: fn(&mut Journey)) {
    let mut journey = Journey::plant(forest, nodes);
    journey.assert_agreement();
    steps(&mut journey);
    journey.assert_agreement();
    // This wait takes up to half a minute, which is too long for `make test`.
    if tier == TestTier::Slow {
        journey.assert_no_late_alarm();
    }
}
