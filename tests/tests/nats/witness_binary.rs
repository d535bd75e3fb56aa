//! The node that runs the witness downloads and verifies its binary, as it does for the engine.

use std::fs;

use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, permissions};
use sha2::{Digest, Sha256};

/// Starts a single node, which therefore runs the witness, with a `file://` download for the witness binary.
fn node_with_witness_download(sha256: &str) -> Node {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let binary = grove.path("bin/witness");
    let url = nats::server();
    let lines = format!(
        "witness:\n  binary: {}\n  download: {{ url: \"file://{}\", sha256: \"{sha256}\" }}\n",
        binary.display(),
        url.display()
    );
    let config = grove.path("agent.yaml");
    let text = fs::read_to_string(&config).unwrap() + &lines;
    fs::write(config, text).unwrap();
    grove.start();
    grove
}

#[test]
#[ignore = "needs nats-server: make test"]
fn nats_server_binary_for_the_quorum_witness_is_downloaded_and_started() {
    permissions::with_own_umask(|clear_umask| {
        let bytes = fs::read(nats::server()).unwrap();
        let sha256: String = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
        clear_umask();
        let grove = node_with_witness_download(&sha256);
        let health = grove.wait_until_healthy();
        for name in ["bin", "jetstream", "run", "share", "state", "node-info.json"] {
            assert!(permissions::assert_safe_permissions(&grove.path(name), &[]) > 0, "{name}");
        }
        assert_eq!(
            health["checks"]["nats:jetstream"][0]["observedValue"], 2,
            "the meta group should have the engine and the witness"
        );
        assert_eq!(fs::read(grove.path("bin/witness")).unwrap(), bytes);
    });
}

#[test]
#[ignore = "needs nats-server: make test"]
fn quorum_witness_download_with_a_wrong_checksum_is_reported_and_not_installed() {
    let grove = node_with_witness_download(&"0".repeat(64));
    let check = wait_for_value(
        "the checksum mismatch is reported",
        || grove.health()["checks"]["nats:jetstream"][0].clone(),
        |check| check["reason"] == "download_sha256",
    );
    let output = check["output"].as_str().unwrap();
    assert!(output.contains("sha256") && output.contains("witness.download"), "{output}");
    assert!(!grove.path("bin/witness").exists());
}
