//! The control socket of a real daemon. The protocol itself is tested in the agent's `control` module.

use std::fs;

use forest_tests::command::RunningCommand;
use forest_tests::node::node_builder;
use forest_tests::wait::wait_until;
use forest_tests::{nats, process};
use rustix::process::Signal;

#[test]
#[ignore = "slow: make test-slow"]
fn restart_request_and_its_command_survive_sigkill_of_the_daemon() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    // A failing step blocks the engine step, which keeps the request pending.
    fs::remove_file(grove.path("node-info.json")).unwrap();
    fs::create_dir(grove.path("node-info.json")).unwrap();
    grove.wait_for_reason("engine:process", "node_info_write");
    let restart = RunningCommand::new(&mut grove.command(&["restart"]));
    wait_until("the request is persisted", || grove.path("state/restart.json").exists().then_some(()));

    grove.signal(Signal::KILL);
    assert_eq!(grove.wait_for_exit(), None);
    assert!(process::is_running(engine));
    fs::remove_dir(grove.path("node-info.json")).unwrap();
    grove.start();

    let output = restart.wait_with_output();
    assert!(output.status.success(), "{output:?}");
    assert_ne!(grove.engine_pid(), engine);
    assert!(!grove.path("state/restart.json").exists());
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn engine_does_not_inherit_the_control_socket_of_a_killed_daemon() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    grove.signal(Signal::KILL);
    assert_eq!(grove.wait_for_exit(), None);

    // With an inherited listener, the connection would succeed and then time out.
    let output = grove.run(&["leave"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("Connection refused") && stderr.contains("forest-agent run"), "{stderr}");
    assert!(!grove.path("state/leave.json").exists());
}
