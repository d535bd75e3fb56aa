//! A cloud forest that takes NimsForest from a URL which, like `latest` on GitHub, moves on to the next release.

use std::fs;

use forest_basics::binary::Sha256;
use forest_tests::apache::ApacheServer;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::nimsforest::shop;
use forest_tests::wait::wait_for_value;
use forest_tests::{fake_nimsforest, nats, nimsforest};
use serde_json::{Value, json};

use super::agreement::Journey;
use super::forest::JourneyForest;

/// The name under which each release replaces the one before it.
const LATEST: &str = "forest-linux-amd64";
/// The number of the second release. It has the length of the number that it overwrites.
const SECOND_VERSION: &str = "v0.1.1.5";

/// Plants the forest from the keys that the Go tool has in config.yaml, and then publishes the second release. No later
/// step may pick that up by itself.
pub(super) fn plant_the_first_release(forest: &JourneyForest, nodes: usize) {
    let first = first_release();
    let url = web_server(forest).publish_release(LATEST, &first);
    let config = forest.home().join("config.yaml");
    let integration =
        format!("integration:\n  nimsforest_install: true\n  nimsforest_download_url: \"{url}\"\n");
    fs::write(&config, fs::read_to_string(&config).unwrap() + &integration).unwrap();

    let planted = if forest.pebble.is_some() {
        plant_from_a_spec(forest, nodes)
    } else {
        plant_with_flags(forest, nodes)
    };
    assert_plan_pins(&planted, &url, Sha256::digest(&first));

    web_server(forest).publish_release(LATEST, &second_release());
}

fn plant_with_flags(forest: &JourneyForest, nodes: usize) -> Value {
    let size = if nodes == 1 { "small".to_owned() } else { format!("--nodes {nodes}") };
    forest.run_ok(&format!(
        "plant cloud {size} --name grove --timeout 5m --agent-binary {} --standby-binary {} \
         --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY",
        stripped_agent_binary().display(),
        nats::oldest_supported().display()
    ))
}

/// Only a spec can ask for automatic certificates. It also deploys the shop, because a TLS port needs an application.
fn plant_from_a_spec(forest: &JourneyForest, nodes: usize) -> Value {
    shop::write_files(&forest.home().join("shop"));
    let engine = json!({
        "kind": "nimsforest",
        "standby_binary": nats::oldest_supported(),
        "files": ["shop/forest.yaml"],
        "env": ["FAKE_NIMSFOREST_NATS_SERVER", "ANTHROPIC_API_KEY", "ANTHROPIC_MODEL", "NIMSFOREST_WEBHOOK_ADDR", "SHOP_SECRET"],
    });
    let mut apply = forest.apply_command(&format!("nodes: {nodes}\nengine: {engine}"));
    apply.arg("--agent-binary").arg(stripped_agent_binary()).envs(shop::VARIABLES);

    let output = run_command(&mut apply).assert_exit_code(0);

    assert!(output.stdout.contains(&format!("https://{}", shop::HOSTNAME)), "{}", output.stdout);
    let warnings = output.json()["warnings"].to_string();
    assert!(!warnings.contains("anyone can send events"), "{warnings}");
    output.json()
}

pub(super) fn upgrade_to_the_second_release(journey: &mut Journey) {
    let forest = &journey.forest;
    let second = second_release();
    let digest = Sha256::digest(&second);
    let url = web_server(forest).url(&format!("releases/{LATEST}"));

    // The same URL in a spec means the stored copy, unless the spec asks for another digest.
    assert_eq!(apply_url(forest, &url, "")["result"], "unchanged");
    assert_plan_pins(&apply_url(forest, &format!("{url}#sha256={digest}"), "--dry-run"), &url, digest);
    wait_for_release(forest, Sha256::digest(first_release()));

    let upgraded = forest.run_ok(&format!("upgrade grove --forest-binary {url} --timeout 5m"));
    assert_plan_pins(&upgraded, &url, digest);
    wait_for_release(forest, digest);

    // Another URL with the same file is recorded, and restarts nothing.
    let mirror = web_server(forest).publish_release("mirror", &second);
    let moved = apply_url(forest, &mirror, "");
    assert_eq!(moved["changes"].as_array().unwrap().len(), 1, "{moved:#}");
    assert_eq!(forest.run_ok("export grove")["engine"]["binary"], format!("{mirror}#sha256={digest}"));
}

fn first_release() -> Vec<u8> {
    fs::read(nimsforest::binary()).unwrap()
}

fn second_release() -> Vec<u8> {
    let first = first_release();
    let mut second = first.clone();
    for start in memchr::memmem::find_iter(&first, fake_nimsforest::VERSION) {
        second[start..start + SECOND_VERSION.len()].copy_from_slice(SECOND_VERSION.as_bytes());
    }

    // A real NimsForest may have another number, and must still get a new digest. The loader ignores this byte.
    second.push(0);
    second
}

fn web_server(forest: &JourneyForest) -> &ApacheServer {
    &forest.cloud().storage
}

/// Applies the forest's current spec with `url` as its `engine.binary`.
fn apply_url(forest: &JourneyForest, url: &str, flags: &str) -> Value {
    let mut spec = forest.run_ok("export grove");
    spec["engine"]["binary"] = url.into();
    fs::write(forest.home().join("release.yaml"), spec.to_string()).unwrap();
    forest.run_ok(&format!("apply -f release.yaml --timeout 5m {flags}"))
}

#[track_caller]
fn assert_plan_pins(plan: &Value, url: &str, digest: Sha256) {
    assert!(plan["changes"].to_string().contains(&format!("{url}#sha256={digest}")), "{plan:#}");
}

fn wait_for_release(forest: &JourneyForest, digest: Sha256) {
    let digest = digest.to_string();
    let is_everywhere = |status: &Value| {
        status["nodes"].as_array().unwrap().iter().all(|node| node["health"]["binaries"]["engine"] == digest)
    };
    wait_for_value("all nodes have the release", || forest.run("status grove").json(), is_everywhere);
}
