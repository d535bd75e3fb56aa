//! The upload of binaries to the share, which overlaps with the order of servers.

use std::fs;
use std::process::Command;

use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::cloud::{CLI_HOST, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing};
use crate::common::ssh::dir_entry_names;

/// Gives nftables' `verdict` to each connection of the operator's host that has sent more than any request but an upload.
fn treat_uploads(cloud: &SimulatedCloud, verdict: &str) {
    let rules = format!(
        "add table inet link; add chain inet link out {{ type filter hook output priority 0; }}; flush table inet link; \
         add rule inet link out meta l4proto tcp ct original bytes > 1000000 {verdict}"
    );
    cloud.network().run(CLI_HOST, &["nft", &rules]).unwrap();
}

fn wait_until_server_asks_for_the_agent(cloud: &SimulatedCloud, node: &str) {
    wait_until("the server asks for the agent in vain", || {
        let mut has_asked = false;
        cloud.for_each_machine(|machine| {
            has_asked |= machine.name == node && machine.console_log().contains("error: 404");
        });
        has_asked.then_some(())
    });
}

/// Returns for each binary on the share, in the order of their names, whether it is compressed.
fn compressed_binaries(cloud: &SimulatedCloud) -> Vec<bool> {
    let mut names = dir_entry_names(&cloud.share_dir().join("bin"));
    names.retain(|name| !name.starts_with('.'));
    names.sort();
    names.iter().map(|name| name.ends_with(".gz")).collect()
}

fn delete_binaries(cloud: &SimulatedCloud) {
    let bin = cloud.share_dir().join("bin");
    fs::remove_dir_all(&bin).unwrap();
    fs::create_dir(bin).unwrap();
}

#[test]
#[ignore = "slow: make test-slow"]
fn servers_are_ordered_during_the_upload_wait_for_it_and_are_named_if_it_fails() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let plant = || cli.plant_command(&nats::server(), &["small", "--name", "grove"]);

    treat_uploads(&cloud, "drop");
    let running = RunningCommand::new(&mut plant());
    wait_until_server_asks_for_the_agent(&cloud, "grove-node-1");
    // The share refuses the file once its directory is gone.
    fs::remove_dir_all(cloud.share_dir().join("bin")).unwrap();
    treat_uploads(&cloud, "accept");
    let message = wait_for_output(running).assert_exit_code(1).stderr;
    assert!(message.contains("billed while waiting for the binaries: the node grove-node-1"), "{message}");
    assert!(message.contains("morpheus teardown grove"), "{message}");

    fs::create_dir(cloud.share_dir().join("bin")).unwrap();
    run_command(&mut plant()).assert_exit_code(0);
    assert_eq!(cloud.api.project().resources("servers").len(), 1);
    assert_eq!(compressed_binaries(&cloud), [true, true]);

    delete_binaries(&cloud);
    treat_uploads(&cloud, "drop");
    let running = RunningCommand::new(&mut cli.command(&["grow", "grove", "--nodes", "1", "--yes"]));
    wait_until_server_asks_for_the_agent(&cloud, "grove-node-2");
    signal(running.id(), Signal::INT);
    let message = wait_for_output(running).stderr;
    assert!(message.contains("are billed") && message.contains("to resume"), "{message}");

    treat_uploads(&cloud, "accept");
    cloud.grant_ssh_access(&cli);
    cli.run(&["node", "repair", "grove", "--yes"]).assert_exit_code(0);
    assert_eq!(cloud.api.project().resources("servers").len(), 2);

    uncompressed_binaries_of_release_0_1_serve_a_new_node(&cloud, &cli);

    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

fn uncompressed_binaries_of_release_0_1_serve_a_new_node(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let mut unpack = Command::new("sh");
    run_command(unpack.args(["-c", "gzip -d ./*.gz"]).current_dir(cloud.share_dir().join("bin")))
        .assert_exit_code(0);
    // Another device has no copies to upload.
    fs::remove_dir_all(cli.path(".local/state/morpheus/artifacts")).unwrap();

    cli.run(&["grow", "grove", "--nodes", "1", "--yes"]).assert_exit_code(0);

    assert_eq!(compressed_binaries(cloud), [false, false]);
}
