//! Applications outside the forest: a client at each printed URL, and one behind a leaf node.

use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use async_nats::{ConnectOptions, jetstream};
use forest_core::wait::Poller;

use super::stream::StreamRecord;
use super::{ExternalLogin, ProbeFailure, STEP_TIMEOUT};
use crate::command::RunningCommand;
use crate::nats;
use crate::ports::reserve_port;

/// Publishes a message to `stream` in each of these ways, and returns the failures.
pub(super) async fn check(login: &ExternalLogin, stream: &mut StreamRecord) -> Vec<ProbeFailure> {
    let mut failures = Vec::new();
    for url in login.servers.split(',') {
        failures.extend(ProbeFailure::from_result(url, publish_at(url, login, stream).await));
    }
    failures.extend(ProbeFailure::from_result("leaf", publish_through_leaf(login, stream).await));
    failures
}

async fn publish_at(url: &str, login: &ExternalLogin, stream: &mut StreamRecord) -> anyhow::Result<()> {
    let seed = std::fs::read_to_string(&login.key_file).with_context(|| login.key_file.clone())?;
    let options = ConnectOptions::with_nkey(seed.trim().to_owned());
    let client = options.add_root_certificates(login.ca_file.clone().into()).connect(url).await?;
    stream.publish(&jetstream::new(client)).await
}

async fn publish_through_leaf(login: &ExternalLogin, stream: &mut StreamRecord) -> anyhow::Result<()> {
    let port = reserve_port();
    let args = ["-c", &login.leaf_config_file, "-p", &port.number.to_string()];
    let _leaf = RunningCommand::new(Command::new(nats::server()).args(args));
    let poller = Poller::new(STEP_TIMEOUT, Duration::from_millis(50));
    let js =
        jetstream::new(poller.until(|| async_nats::connect(format!("127.0.0.1:{}", port.number))).await?);
    // The leaf node accepts clients before it has connected to the forest.
    while let Err(err) = stream.publish(&js).await {
        poller.pause_or(err).await?;
    }
    Ok(())
}
