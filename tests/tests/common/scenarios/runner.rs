//! Runs one row of the scenario table on one kind of forest.

use forest_tests::netns::SimulatedHostsBridgeNetwork;

use super::agreement::Scenario;
use super::forest::{ScenarioForest, ScenarioHosts};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::ssh::machines_with_share;

/// The `make` target that runs a test: `test` or `test-slow`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TestTier {
    Default,
    Slow,
}

/// Runs `steps` on a local forest of nats-servers that accepts external clients, MQTT and leaf nodes.
pub(super) fn nats_server(nodes: usize, tier: TestTier, steps: fn(&mut Scenario)) {
    let hosts = ScenarioHosts::Local(LocalForestCliFixture::new());
    run(ScenarioForest { hosts, runs_nimsforest: false, has_accounts: false }, nodes, tier, steps);
}

/// Like [`nats_server`], with the accounts and the applications of `examples/accounts.yaml` besides.
pub(super) fn accounts(nodes: usize, tier: TestTier, steps: fn(&mut Scenario)) {
    let hosts = ScenarioHosts::Local(LocalForestCliFixture::new());
    run(ScenarioForest { hosts, runs_nimsforest: false, has_accounts: true }, nodes, tier, steps);
}

/// Runs `steps` on a NimsForest forest with four simulated ssh machines, of which node `n` uses `m<n>`. It needs root.
pub(super) fn nimsforest(nodes: usize, tier: TestTier, steps: fn(&mut Scenario)) {
    let hosts = ScenarioHosts::Ssh(machines_with_share(4));
    run(ScenarioForest { hosts, runs_nimsforest: true, has_accounts: false }, nodes, tier, steps);
}

/// Runs `steps` on a local NimsForest forest. It needs root for a network namespace, because NimsForest binds fixed
/// ports on all addresses.
pub(super) fn local_nimsforest(nodes: usize, tier: TestTier, steps: fn(&mut Scenario)) {
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, || {
        let hosts = ScenarioHosts::Local(LocalForestCliFixture::new());
        run(ScenarioForest { hosts, runs_nimsforest: true, has_accounts: false }, nodes, tier, steps);
    });
}

fn run(forest: ScenarioForest, nodes: usize, tier: TestTier, steps: fn(&mut Scenario)) {
    let mut scenario = Scenario::plant(forest, nodes);
    scenario.assert_agreement();
    steps(&mut scenario);
    scenario.assert_agreement();
    // This wait takes up to half a minute, which is too long for `make test`.
    if tier == TestTier::Slow {
        scenario.assert_no_late_alarm();
    }
}
