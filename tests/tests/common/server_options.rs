//! Applies specs with server options to the local forest `grove`, and reads what its servers have loaded.

use std::fs;
use std::process::Command;

use async_nats::ConnectOptions;
use forest_tests::error::error_text;
use forest_tests::wait::{WAIT_TIMEOUT, wait_until};
use forest_tests::{command, http};
use futures::StreamExt as _;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::cli_host::LocalForestCliFixture;

/// The value of the secret `STORE_KEY`, with characters that have a meaning in nats-server's syntax.
pub(crate) const STORE_KEY: &str = "canary-key \"$HOME\" \\ } # é";

/// Returns the command that applies a spec with `keys`. Without `nodes`, an existing forest keeps its size.
pub(crate) fn apply_command(cli: &LocalForestCliFixture, keys: &str) -> Command {
    let mut command = cli.apply_command(&format!("name: grove\n{keys}\n"), &[]);
    command.env("STORE_KEY", STORE_KEY);
    command
}

fn apply(cli: &LocalForestCliFixture, keys: &str) -> Value {
    let output = command::run_with_timeout(&mut apply_command(cli, keys));
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(!printed.contains("canary-key"), "{printed}");
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.success(), result["error"].is_null(), "{printed}");
    result
}

/// Applies `keys`, and returns the reloads and restarts of the plan, such as `restart engines`.
#[track_caller]
pub(crate) fn apply_ok(cli: &LocalForestCliFixture, keys: &str) -> Vec<String> {
    let result = apply(cli, keys);
    assert!(result["error"].is_null(), "{result:#}");
    let changes = result["changes"].as_array().unwrap().iter();
    changes
        .filter(|change| change["action"] == "reload" || change["action"] == "restart")
        .map(|change| {
            format!("{} {}", change["action"].as_str().unwrap(), change["subject"].as_str().unwrap())
        })
        .collect()
}

#[track_caller]
pub(crate) fn assert_apply_fails(cli: &LocalForestCliFixture, keys: &str, expected: &str) {
    let result = apply(cli, keys);
    assert!(error_text(&result["error"]).contains(expected), "{result:#}");
}

/// Returns the value at the JSON `pointer` in each engine's `/varz`.
pub(crate) fn varz_values(cli: &LocalForestCliFixture, pointer: &str) -> Vec<Value> {
    let read = |address| {
        let varz = wait_until("the engine responds", || http::get(address, "/varz").ok()).json();
        varz.pointer(pointer).cloned().unwrap_or_default()
    };
    cli.addresses("grove", 8222).into_iter().map(read).collect()
}

/// Publishes a message of `size` bytes as the external user `shop`, and asserts that a client of an engine receives it
/// and can send it back.
pub(crate) fn assert_message_passes_ingress(cli: &LocalForestCliFixture, size: usize) {
    let context = fs::read(cli.state.path().join("config/nats/context/grove.shop.json")).unwrap();
    let context: Value = serde_json::from_slice(&context).unwrap();
    let text = |key: &str| context[key].as_str().unwrap().to_owned();
    let engine = cli.addresses("grove", 4222).pop().unwrap();
    let exchange = async {
        let internal = async_nats::connect(engine.to_string()).await.unwrap();
        let mut requests = internal.subscribe("echo").await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                internal.publish(request.reply.unwrap(), request.payload).await.unwrap();
            }
        });
        let external = ConnectOptions::with_nkey(fs::read_to_string(text("nkey")).unwrap().trim().to_owned())
            .custom_inbox_prefix(text("inbox_prefix"))
            .add_root_certificates(text("ca").into())
            .request_timeout(None)
            .connect(text("url").split(',').next().unwrap())
            .await
            .unwrap();
        // The subscription takes a moment to reach the ingress server.
        while external.request("echo", "".into()).await.is_err() {}
        external.request("echo", vec![7; size].into()).await.unwrap().payload.len()
    };
    let received =
        Runtime::new().unwrap().block_on(async { tokio::time::timeout(WAIT_TIMEOUT, exchange).await });
    assert_eq!(received, Ok(size));
}
