//! The servers run as a service user, who is given ownership of the files that earlier runs as root left behind.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::node::{agent_binary, node_builder};
use forest_tests::wait::wait_for_value;
use forest_tests::{command, executables, nats, process};
use rustix::process::Signal;

use crate::common::streams::{MESSAGE_COUNT, create_compressed_orders, orders_message_count};

/// The uid of `nobody`, which exists on every machine.
const UNPRIVILEGED_UID: u32 = 65534;

/// Returns the effective uid and capabilities of a process.
fn uid_and_capabilities(pid: u32) -> Option<(u32, u64)> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).unwrap().trim();
    let uid = field("Uid:").split_whitespace().nth(1).unwrap().parse().unwrap();
    Some((uid, u64::from_str_radix(field("CapEff:"), 16).unwrap()))
}

fn assert_owned_by(dir: &Path, uid: u32) {
    assert_eq!(fs::symlink_metadata(dir).unwrap().uid(), uid, "{}", dir.display());
    for entry in fs::read_dir(dir).into_iter().flatten() {
        assert_owned_by(&entry.unwrap().path(), uid);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nats_server_run_as_root_restarts_as_the_service_user_who_then_owns_its_store() {
    let mut grove = node_builder("grove-node-1", "/nowhere".as_ref()).prepare();
    let server = grove.path("nats-server");
    executables::copy_executable(&nats::server(), &server);
    let config = grove.path("agent.yaml");
    let text = fs::read_to_string(&config).unwrap().replace("/nowhere", &server.display().to_string());
    fs::write(&config, &text).unwrap();
    grove.start();
    grove.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[grove.client_address()]);
    create_compressed_orders(&client, 1);
    let engine = grove.engine_pid();
    assert_eq!(uid_and_capabilities(engine).unwrap().0, 0);

    grove.signal(Signal::KILL);
    assert_eq!(grove.wait_for_exit(), None);
    fs::write(&config, text.replace("engine:\n", "engine:\n  user: nobody\n")).unwrap();
    fs::set_permissions(grove.dir.path(), Permissions::from_mode(0o700)).unwrap();
    grove.start();
    // The user cannot enter the directory. This is reported before a restart would stop the working engine.
    let check = grove.wait_for_reason("engine:process", "engine_user");
    assert!(check["output"].as_str().unwrap().contains("nobody cannot enter"), "{check}");
    fs::set_permissions(grove.dir.path(), Permissions::from_mode(0o711)).unwrap();
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine, "changing the user should not restart the engine");
    grove.retry_until_success(&["restart"]);

    assert_ne!(grove.engine_pid(), engine);
    assert_eq!(orders_message_count(&client), MESSAGE_COUNT);
    let servers = || -> Vec<_> {
        let servers = grove.processes().into_iter().filter(|(_, line)| line.contains("nats-server -c"));
        servers.filter_map(|(pid, _)| uid_and_capabilities(pid)).collect()
    };
    wait_for_value("the engine and the witness run as the service user", servers, |servers| {
        *servers == [(UNPRIVILEGED_UID, 0); 2]
    });
    assert_owned_by(&grove.path("jetstream/jetstream"), UNPRIVILEGED_UID);
    let config = fs::metadata(grove.path("run/nats-server.conf")).unwrap();
    assert_eq!(
        (config.uid(), config.mode() & 0o777),
        (0, 0o640),
        "the config should be readable only by root and the service group"
    );
    assert_eq!(grove.stop(), Some(0));
    assert!(!process::is_running(engine));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn unknown_service_user_is_reported_and_the_agent_keeps_running() {
    let grove = node_builder("grove-node-1", &nats::server()).prepare();
    let config = grove.path("agent.yaml");
    let text = fs::read_to_string(&config).unwrap().replace("engine:\n", "engine:\n  user: nobody-here\n");
    fs::write(&config, text).unwrap();
    let mut grove = grove;
    grove.start();
    let check = grove.wait_for_reason("engine:process", "engine_user");
    assert!(check["output"].as_str().unwrap().contains("nobody-here"), "{check}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn control_socket_refuses_another_user_even_if_its_mode_allows_the_connection() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.retry_until_success(&["status"]);
    let agent = grove.path("forest-agent");
    executables::copy_executable(&agent_binary(), &agent);
    let set_mode = |name, mode| fs::set_permissions(grove.path(name), Permissions::from_mode(mode)).unwrap();
    for name in [".", "run", "forest-agent", "agent.yaml"] {
        set_mode(name, 0o755);
    }

    for socket_mode in [0o600, 0o666] {
        set_mode("run/control.sock", socket_mode);
        let mut status = grove.command_with_binary(&agent, &["status"]);
        let output = command::run_with_timeout(status.uid(UNPRIVILEGED_UID).gid(UNPRIVILEGED_UID));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("only the agent's user and root may use"), "{socket_mode:o}: {output:?}");
        assert!(output.stdout.is_empty());
    }
    assert_eq!(grove.stop(), Some(0));
}
