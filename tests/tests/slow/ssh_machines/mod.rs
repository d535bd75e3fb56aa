//! The ssh provider on the machines that people have: unusual logins, networks and reinstalled systems.

mod apply;
mod built_in_share;
mod exposure;
mod logins;
mod networks;
mod operator_view;
mod reinstall;
mod silent;
mod unmounted_share;
mod upkeep;

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::ssh::SimulatedSshMachines;

/// Runs a morpheus command, and asserts that it succeeds with exactly one login to each of the machines `numbers`.
#[track_caller]
fn assert_one_login_each(
    machines: &SimulatedSshMachines,
    numbers: &[usize],
    run: impl FnOnce() -> CapturedCommandOutput,
) -> CapturedCommandOutput {
    let expected: Vec<usize> = numbers.iter().map(|n| machines.login_count(*n) + 1).collect();
    let output = run().assert_exit_code(0);
    assert_eq!(numbers.iter().map(|n| machines.login_count(*n)).collect::<Vec<_>>(), expected, "{output:?}");
    output
}

fn read_agent_yaml(machines: &SimulatedSshMachines, n: usize) -> String {
    std::fs::read_to_string(machines.disk_path(n, "etc/morpheus/agent.yaml")).unwrap()
}
