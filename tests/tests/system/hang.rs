//! The file system that holds the registry hangs.

use std::fs;

use forest_tests::hangfs::HangFs;
use forest_tests::nats;
use forest_tests::node::node;
use forest_tests::process;
use forest_tests::wait::{until, until_value};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_responds_while_the_registry_hangs_and_recovers_afterwards() {
    let backing = tempfile::tempdir().unwrap();
    let mountpoint = tempfile::tempdir().unwrap();
    let fs_ = HangFs::mount(backing.path(), mountpoint.path()).unwrap();
    let server = nats::server();
    let registry = mountpoint.path().join("registry.json");
    let mut grove = node("grove-node-1", &server).registry(&registry).start();
    grove.until_pass();
    let engine = grove.engine_pid();
    let before = process::threads(grove.agent_pid());

    fs_.hang();
    grove.until_reason("registry:entry", "registry_hung");
    // After many polls, only one thread is blocked and every endpoint still responds.
    let age = |seconds: u64| {
        until_value(
            "the agent has run for five more seconds",
            || grove.health(),
            |health| health["uptime_seconds"].as_u64() >= Some(seconds),
        );
    };
    age(grove.health()["uptime_seconds"].as_u64().unwrap() + 5);
    for path in ["/health", "/livez", "/readyz", "/events"] {
        grove.until_code(path, 200);
    }
    // One leaked thread per poll would add about a dozen. The margin allows for short-lived threads.
    until_value("the agent's thread count is bounded", || process::threads(grove.agent_pid()), |now| *now <= before + 5);
    assert_eq!(grove.engine_pid(), engine);

    fs_.resume();
    grove.until_pass();
    fs::remove_file(backing.path().join("registry.json")).ok();
    // The agent can also stop while the file system hangs.
    fs_.hang();
    grove.until_reason("registry:entry", "registry_hung");
    assert_eq!(grove.stop(), Some(0));
    until("all processes of the node have exited", || grove.processes().is_empty().then_some(()));
    fs_.resume();
}
