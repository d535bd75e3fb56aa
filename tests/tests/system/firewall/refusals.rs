//! If nft or its kernel support is missing, the node reports the reason and starts no server.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use forest_tests::nats;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::node::node_builder;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use super::FirewallFixture;

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_check_reports_a_missing_nftables_binary_and_the_command_to_install_it() {
    let grove = node_builder("grove-node-1", &nats::server())
        .firewall("{ manage: true }")
        .env("PATH", "/nowhere")
        .prepare();
    let report: Value = serde_json::from_slice(&grove.run(&["check", "--json"]).stdout).unwrap();
    let steps = report["steps"].as_array().unwrap();
    let step = steps.iter().find(|step| step["name"] == "firewall").unwrap();
    assert_eq!((&step["status"], &step["reason"]), (&"would_fail".into(), &"nft_missing".into()));
    assert_eq!(step["detail"], "nft is not installed; run `sudo apt-get install nftables`");
}

/// A script that reproduces the errors of nft 1.0.6 on a kernel whose `nf_tables` lacks the inet family.
const NFT_WITHOUT_INET: &str = "#!/bin/sh
case \"$*\" in
    *-f*) echo 'internal:0:0-0: Error: Could not process rule: Operation not supported' >&2; exit 1 ;;
    *) echo 'Error: No such file or directory' >&2; exit 1 ;;
esac
";

#[test]
#[ignore = "slow: make test-slow"]
fn kernel_without_nftables_inet_support_is_reported_and_no_server_starts() {
    let bin = tempfile::tempdir().unwrap();
    let nft = bin.path().join("nft");
    fs::write(&nft, NFT_WITHOUT_INET).unwrap();
    fs::set_permissions(&nft, fs::Permissions::from_mode(0o755)).unwrap();
    // `PATH` contains only the fake nft.
    let grove = node_builder("grove-node-1", &nats::server())
        .firewall("{ manage: true }")
        .env("PATH", &bin.path().display().to_string())
        .start();
    let check = grove.wait_for_reason("firewall:rules", "nft_unsupported");
    assert_eq!(check["status"], "warn");
    assert!(check["output"].as_str().unwrap().contains("Operation not supported"), "{check}");
    let engine = grove.wait_for_reason("engine:process", "nft_unsupported");
    assert_eq!(engine["status"], "fail");
    // The registry step comes before the firewall step, so nothing else keeps the servers from starting.
    wait_for_value("the node is registered", || grove.health(), |health| health["step"] == "firewall");
    let servers: Vec<_> =
        grove.processes().into_iter().filter(|(_, line)| line.contains("nats-server")).collect();
    assert_eq!(servers, []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn servers_start_only_after_the_missing_nft_is_installed() {
    let fixture = FirewallFixture::new(1);
    let bin = tempfile::tempdir().unwrap();
    // The test kit starts the agent through `ip`, which it looks up in the agent's `PATH`.
    let ip = ["/usr/sbin/ip", "/usr/bin/ip"].into_iter().find(|path| fs::exists(path).unwrap()).unwrap();
    std::os::unix::fs::symlink(ip, bin.path().join("ip")).unwrap();
    let grove = fixture.node(1).env("PATH", &bin.path().display().to_string()).start();
    grove.wait_for_reason("engine:process", "nft_missing");
    assert_eq!(fixture.connect(1, 6222), TcpConnectOutcome::Refused);

    std::os::unix::fs::symlink("/usr/sbin/nft", bin.path().join("nft")).unwrap();

    grove.wait_until_healthy();
}
