//! The steps of the live check. After each change to the forest, it must be healthy, still hold every message and
//! accept new ones.

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_nats::{ConnectOptions, jetstream};
use forest_core::wait::Poller;

use super::project::{CreatedResourceFilter, HetznerProject, describe};
use super::session::LiveCheckSession;
use crate::retry::retry;
use crate::sample_stream::{count_messages, create_stream, publish};

/// How many messages are published after each change to the forest.
const BATCH_SIZE: u64 = 100;
/// Maximum wait for `morpheus status` to pass after a change.
const HEALTH_TIMEOUT: Duration = Duration::from_mins(3);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of each command that collects diagnostics, during which the servers are still billed.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs every step, and stops at the first failure. The id of the Storage Box is recorded in `created`.
pub(super) async fn run(
    session: &mut LiveCheckSession,
    project: &HetznerProject,
    created: &mut CreatedResourceFilter,
    skip_share_rotation: bool,
) -> anyhow::Result<()> {
    session.run(&["init", "cloud", "--yes"]).await?;
    let resources = project.created_resources(created).await?;
    created.storage_box = resources
        .iter()
        .find(|resource| resource.kind == "storage_boxes")
        .and_then(|resource| resource.body["id"].as_u64());
    session.run(&["check"]).await?;

    let forest = session.forest.clone();
    let first_node = format!("{forest}-node-1");
    let agent = session.agent.clone();
    let engine = session.engine.clone();
    let mut changes = vec![
        vec![
            "plant",
            "cloud",
            "medium",
            "--name",
            &forest,
            "--agent-binary",
            &agent,
            "--engine-binary",
            &engine,
        ],
        vec!["grow", &forest, "--nodes", "1"],
        vec!["replace", &forest, &first_node],
        vec!["rotate-secrets", &forest, "--ca"],
    ];
    if !skip_share_rotation {
        changes.push(vec!["rotate-secrets", &forest, "--share"]);
    }
    let mut published = 0;
    for mut change in changes {
        change.push("--yes");
        session.run(&change).await?;
        wait_until_healthy(session).await?;
        verify_and_publish(session, published).await?;
        published += BATCH_SIZE;
    }

    session.run(&["teardown", &forest, "--yes"]).await?;
    let mut leftovers = project.created_resources(created).await?;
    leftovers.retain(|resource| resource.kind != "storage_boxes");
    ensure!(leftovers.is_empty(), "`morpheus teardown` left {}", describe(&leftovers));
    Ok(())
}

/// Adds to the report what morpheus knows about the forest, before the cleanup destroys it.
pub(super) async fn collect_diagnostics(session: &mut LiveCheckSession) {
    let forest = session.forest.clone();
    for command in ["doctor", "logs"] {
        // These commands are expected to fail on a broken forest, and only their output matters.
        let _ = tokio::time::timeout(DIAGNOSTICS_TIMEOUT, session.run(&[command, &forest])).await;
        session.record_unfinished_command();
    }
}

async fn wait_until_healthy(session: &mut LiveCheckSession) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    let poller = Poller::new(HEALTH_TIMEOUT, HEALTH_POLL_INTERVAL);
    while let Err(error) = session.run(&["status", &forest]).await {
        poller.pause_or(error).await?;
    }
    Ok(())
}

/// Connects through an ssh tunnel, checks that the stream holds `expected` messages, and publishes another batch.
async fn verify_and_publish(session: &mut LiveCheckSession, expected: u64) -> anyhow::Result<()> {
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let forest = session.forest.clone();
    let mut tunnel = session.start(&["connect", &forest, "--port", &address.port().to_string()])?;
    let exchange = async {
        // The servers advertise their own loopback addresses, at which this machine may run an unrelated server.
        let connect = async || {
            Ok(ConnectOptions::new().ignore_discovered_servers().connect(address.to_string()).await?)
        };
        let jetstream = jetstream::new(retry("a connection through the tunnel", connect).await?);
        if expected == 0 {
            create_stream(&jetstream).await?;
        }
        let stored = count_messages(&jetstream).await?;
        ensure!(stored == expected, "the stream has {stored} of {expected} messages");
        publish(&jetstream, expected..expected + BATCH_SIZE).await
    };
    tokio::select! {
        result = exchange => result.context("failed to publish")?,
        status = tunnel.wait() => anyhow::bail!("`morpheus connect` exited early ({})", status?),
    }
    drop(tunnel);
    session.record_command(&format!("found {expected} messages and published {BATCH_SIZE} more"));
    Ok(())
}
