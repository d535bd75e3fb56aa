//! A node whose share cannot be mounted reports the cause, and starts its engine only if it has cached state.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_for_value;
use serde_json::Value;

/// Configures a loopback share that cannot be mounted. If the kernel lacks CIFS, the port accepts connections and the
/// mount reports the missing support. Otherwise the port is closed.
fn configure_unmountable_share(grove: &Node) -> TcpListener {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = if has_cifs() { 1 } else { server.local_addr().unwrap().port() };
    let mountpoint = grove.path("mnt");
    let password = grove.path("password");
    fs::write(&password, "hunter2\n").unwrap();
    fs::set_permissions(&password, fs::Permissions::from_mode(0o600)).unwrap();
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let share = format!(
        "share:\n  source: //127.0.0.1/backup\n  mountpoint: {}\n  username: u1\n  password_file: {}\n  options: [port={port}]\n",
        mountpoint.display(),
        password.display()
    );
    let registry = grove.path("share/registry.json").display().to_string();
    let config = config.replace(&registry, &mountpoint.join("registry.json").display().to_string());
    fs::write(grove.path("agent.yaml"), format!("{config}{share}")).unwrap();
    server
}

fn has_cifs() -> bool {
    fs::read_to_string("/proc/filesystems").unwrap().contains("\tcifs\n")
}

fn expected_reason() -> &'static str {
    if has_cifs() { "share_unreachable" } else { "share_no_cifs" }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn new_node_that_cannot_mount_the_network_share_reports_it_and_starts_no_nats_server() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let _server = configure_unmountable_share(&grove);
    grove.start();
    let check = grove.wait_for_reason("share:mounted", expected_reason());
    assert_eq!(check["status"], "warn");
    assert!(check["output"].as_str().unwrap().contains("//127.0.0.1/backup"), "{check:#}");
    grove.wait_for_reason("registry:entry", expected_reason());
    grove.wait_for_reason("engine:process", "engine_waits_for_registry");
    // The mountpoint may exist, but nothing may be written under it while it is not mounted.
    assert!(fs::read_dir(grove.path("mnt")).map_or(0, Iterator::count) == 0);
    let report: Value = serde_json::from_slice(&grove.run(&["check", "--json"]).stdout).unwrap();
    let steps = report["steps"].as_array().unwrap();
    let share = steps.iter().find(|step| step["name"] == "share").unwrap();
    // `check` cannot always predict whether the kernel can load CIFS, but it always detects that nothing is mounted.
    assert_ne!(share["status"], "ok", "{report:#}");
    assert!(!grove.log().contains("hunter2") && !report.to_string().contains("hunter2"));
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_with_cached_state_starts_its_nats_server_when_the_network_share_cannot_be_mounted() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    let _server = configure_unmountable_share(&grove);
    grove.start();
    grove.wait_for_reason("share:mounted", expected_reason());
    let health = wait_for_value(
        "the NATS and JetStream checks pass",
        || grove.health(),
        |health| {
            let passes = |key: &str| health["checks"][key][0]["status"] == "pass";
            passes("nats:server") && passes("nats:jetstream")
        },
    );
    assert_eq!(health["status"], "warn");
    grove.wait_for_status_code("/readyz", 200);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}
