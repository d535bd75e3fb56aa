//! Applications outside the forest: a client at each printed URL, and one behind a leaf node.

use std::time::Duration;

use async_nats::jetstream;
use forest_basics::wait::Poller;

use super::stream::StreamRecord;
use super::{ExternalLogin, ProbeFailure, STEP_TIMEOUT};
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
    let client = login.connect_options()?.connect(url).await?;
    stream.publish(&jetstream::new(client)).await
}

async fn publish_through_leaf(login: &ExternalLogin, stream: &mut StreamRecord) -> anyhow::Result<()> {
    let port = reserve_port();
    let (_leaf, address) = login.start_leaf_node(&nats::server(), port.number)?;
    let poller = Poller::new(STEP_TIMEOUT, Duration::from_millis(50));
    let js = jetstream::new(poller.until(|| async_nats::connect(address.to_string())).await?);
    // The leaf node accepts clients before it has connected to the forest.
    while let Err(err) = stream.publish(&js).await {
        poller.pause_or(err).await?;
    }
    Ok(())
}
