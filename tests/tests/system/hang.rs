//! The file system that holds the registry hangs.

use std::fs;

use forest_tests::hangfs::HangingFuseFilesystem;
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_responds_while_the_registry_hangs_and_recovers_afterwards() {
    let backing = tempfile::tempdir().unwrap();
    let mountpoint = tempfile::tempdir().unwrap();
    let hangfs = HangingFuseFilesystem::mount(backing.path(), mountpoint.path()).unwrap();
    let server = nats::server();
    let registry = mountpoint.path().join("registry.json");
    let mut grove = node_builder("grove-node-1", &server).registry(&registry).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    let before = process::thread_count(grove.agent_pid());

    hangfs.hang();
    grove.wait_for_reason("registry:entry", "registry_hung");
    // After many polls, only one thread is blocked and every endpoint still responds.
    let wait_for_uptime = |seconds: u64| {
        wait_for_value(
            "the agent has run for five more seconds",
            || grove.health(),
            |health| health["uptime_seconds"].as_u64() >= Some(seconds),
        );
    };
    wait_for_uptime(grove.health()["uptime_seconds"].as_u64().unwrap() + 5);
    for path in ["/health", "/livez", "/readyz", "/events"] {
        grove.wait_for_status_code(path, 200);
    }
    // One leaked thread per poll would add about a dozen. The margin allows for short-lived threads.
    wait_for_value(
        "the agent's thread count is bounded",
        || process::thread_count(grove.agent_pid()),
        |count| *count <= before + 5,
    );
    assert_eq!(grove.engine_pid(), engine);

    hangfs.resume();
    grove.wait_until_healthy();
    fs::remove_file(backing.path().join("registry.json")).ok();
    // The agent can also stop while the file system hangs.
    hangfs.hang();
    grove.wait_for_reason("registry:entry", "registry_hung");
    assert_eq!(grove.stop(), Some(0));
    wait_until("all processes of the node have exited", || grove.processes().is_empty().then_some(()));
    hangfs.resume();
}
