//! If nft or its kernel support is missing, the node reports the reason and keeps serving.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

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
    assert_eq!(step["detail"], "nft is not installed; run apt-get install nftables");
}

/// A script that reproduces the errors of nft 1.0.6 on a kernel whose `nf_tables` lacks the inet family.
const NFT_WITHOUT_INET: &str = "#!/bin/sh
case \"$*\" in
    *-f*) echo 'internal:0:0-0: Error: Could not process rule: Operation not supported' >&2; exit 1 ;;
    *) echo 'Error: No such file or directory' >&2; exit 1 ;;
esac
";

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn kernel_without_nftables_inet_support_is_reported_and_the_nats_server_still_runs() {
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
    // Wait for the registry step, which runs at the same time and is reported before the firewall step.
    let only_firewall_warns = |health: &Value| health["status"] == "warn" && health["step"] == "firewall";
    wait_for_value(
        "the engine is healthy and only the firewall step warns",
        || grove.health(),
        only_firewall_warns,
    );
}
