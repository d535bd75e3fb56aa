//! NimsForest from a URL: the downloads that are refused, and the commands that download it again.
//!
//! The releases here are bare ELF headers, which no machine can run. The journey `nimsforest_in_the_cloud` runs one.

use std::fs;

use forest_basics::binary::Sha256;
use forest_tests::cloud::cli_host::stripped_agent_binary;
use forest_tests::cloud::{CapturedCommandOutput, OperatorMachineFixture};
use forest_tests::nats;

use crate::common::cloud::{assert_no_cloud_resources, healthy_cloud};

/// The machine numbers in an ELF header.
const X86_64: u8 = 62;
const AARCH64: u8 = 183;

/// Returns a file that passes for NimsForest with this embedded server.
fn release(machine: u8, server_version: &str) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
    bytes.resize(64, 0);
    bytes[16] = 2; // The file is an executable.
    bytes[18] = machine;

    let strings = format!(
        "NATS_CLUSTER_NODE_INFO Starting embedded NATS server Embedded NATS server started\ndep\tgithub.com/nats-io/nats-server/v2\tv{server_version}\t"
    );
    bytes.extend(strings.bytes());
    bytes
}

fn run(cli: &OperatorMachineFixture, line: &str) -> CapturedCommandOutput {
    let args: Vec<_> = line.split_whitespace().chain(["--json", "--yes"]).collect();
    cli.run(&args)
}

fn plant(cli: &OperatorMachineFixture, url: &str) -> CapturedCommandOutput {
    let line = format!(
        "plant cloud small --name grove --forest-binary {url} --agent-binary {} --standby-binary {}",
        stripped_agent_binary().display(),
        nats::oldest_supported().display()
    );
    run(cli, &line)
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn unusable_download_is_refused_before_anything_is_billed() {
    let (cloud, cli) = healthy_cloud();
    let publish = |name, contents: &[u8]| cloud.storage.publish_release(name, contents);
    let good = release(X86_64, "2.12.3");
    let wrong_digest = format!("{}#sha256={}", publish("forest", &good), Sha256::digest("another file"));
    let other_program = fs::read("/bin/true").unwrap();

    for (url, reason, explanation) in [
        (wrong_digest, "download_sha256", Sha256::digest(&good).to_string().as_str()),
        (cloud.storage.url("releases/missing"), "download_failed", "HTTP 404"),
        (cloud.storage.url("unencrypted/forest"), "download_failed", "refused a redirect"),
        (publish("page", b"\n<!DOCTYPE html><title>Releases</title>"), "download_failed", "a web page"),
        (publish("script", b"#!/bin/sh\n"), "download_failed", "ELF executable"),
        (publish("truncated", &other_program[..4096]), "download_failed", "not a complete"),
        (publish("arm", &release(AARCH64, "2.12.3")), "binary_architecture", "built for aarch64"),
        (publish("other", &other_program), "binary_kind", "not a NimsForest binary"),
        (publish("old", &release(X86_64, "2.10.7")), "engine_unsupported", "2.10.7"),
    ] {
        let error = plant(&cli, &url).assert_exit_code(1).json()["error"].take();

        let message = error["message"].as_str().unwrap();
        assert_eq!(error["reason"], reason, "{message}");
        assert!(message.contains(explanation), "{message}");
        assert!(message.contains(url.split('#').next().unwrap()), "{message}");
        assert_no_cloud_resources(&cloud);
        assert!(!cloud.share_dir().exists(), "{url}: the share was changed");
    }

    let refused = plant(&cli, "https://me:hunter2@[::1]/forest").assert_exit_code(2);
    assert!(!format!("{refused:?}").contains("hunter2"), "{refused:?}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn plan_of_a_spec_shows_the_digest_of_its_download_and_stores_nothing() {
    let (cloud, cli) = healthy_cloud();
    let contents = release(X86_64, "2.12.3");
    let url = cloud.storage.publish_release("forest", &contents);
    fs::write(
        cli.path("grove.yaml"),
        format!("name: grove\nengine: {{ kind: nimsforest, binary: '{url}' }}"),
    )
    .unwrap();

    let apply = format!("apply -f grove.yaml --dry-run --agent-binary {}", stripped_agent_binary().display());
    let plan = run(&cli, &apply).assert_exit_code(0).json();

    let pinned = format!("{url}#sha256={}", Sha256::digest(&contents));
    assert!(plan["changes"].to_string().contains(&pinned), "{plan:#}");
    assert!(!cli.path(".local/state/morpheus/artifacts").exists());
    assert_no_cloud_resources(&cloud);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn lost_copy_is_downloaded_again_only_if_the_url_still_has_the_pinned_file() {
    let (cloud, cli) = healthy_cloud();
    let first = release(X86_64, "2.12.3");
    let url = cloud.storage.publish_release("forest", &first);
    plant(&cli, &url).assert_exit_code(0);
    let grow = format!("grow grove --nodes 1 --dry-run --forest-binary {url}");

    // Another device has no cache, and uses the copy on the share.
    cloud.storage.publish_release("forest", &release(X86_64, "2.12.4"));
    fs::remove_dir_all(cli.path(".local/state/morpheus/artifacts")).unwrap();
    run(&cli, &grow).assert_exit_code(0);

    let copy = format!("bin/forest-x86_64-{}.gz", Sha256::digest(&first).hex_prefix(8));
    fs::remove_file(cloud.share_dir().join(copy)).unwrap();
    assert_eq!(run(&cli, &grow).json()["error"]["reason"], "download_sha256");

    cloud.storage.publish_release("forest", &first);
    run(&cli, &grow).assert_exit_code(0);
}
