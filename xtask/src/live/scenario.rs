//! The steps of the live check. After each change to the forest, it must be healthy, still hold every message and
//! accept new ones.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_nats::{ConnectOptions, jetstream};

use super::certificate::LiveCheckCa;
use super::project::{CreatedResourceFilter, HetznerProject, describe};
use super::session::LiveCheckSession;
use super::{LiveCheckArgs, load_balancer, ssh_keys};
use crate::retry::retry;
use crate::sample_stream::{count_messages, create_stream, publish};

/// How many messages are published after each change to the forest.
const BATCH_SIZE: u64 = 100;
/// Timeout of each command that collects diagnostics, during which the servers are still billed.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs every step, and stops at the first failure. The id of the Storage Box is recorded in `created`.
pub(super) async fn run(
    session: &mut LiveCheckSession,
    project: &HetznerProject,
    ca: &LiveCheckCa,
    created: &mut CreatedResourceFilter,
    args: &LiveCheckArgs,
) -> anyhow::Result<()> {
    session.run(&["config", "init", "cloud", "--yes"]).await?;
    let resources = project.created_resources(created).await?;
    created.storage_box = resources
        .iter()
        .find(|resource| resource.kind == "storage_boxes")
        .and_then(|resource| resource.body["id"].as_u64());
    session.run(&["config", "check"]).await?;

    let forest = session.forest.clone();
    // The zone is never delegated, so its domain need not be registered.
    let zone = project.create_zone(&format!("morpheus-{forest}.com"), &forest).await?;
    project.create_network(&forest).await?;
    let first_node = format!("{forest}-node-1");
    let agent = session.agent.clone();
    let engine = session.engine.clone();
    let nimsforest = session.nimsforest.clone();

    let mut plant = vec!["plant", "cloud", "medium", "--name", &forest, "--agent-binary", &agent];
    match &nimsforest {
        Some(binary) => plant.extend(["--forest-binary", binary, "--standby-binary", &engine]),
        None => plant.extend(["--engine-binary", &engine]),
    }
    let mut changes = vec![
        plant,
        vec!["grow", &forest, "--nodes", "1"],
        vec!["node", "replace", &forest, &first_node],
        vec!["auth", "rotate", &forest, "--ca"],
    ];
    if !args.skip_share_rotation {
        changes.push(vec!["auth", "rotate", &forest, "--share"]);
    }
    let mut published = 0;
    for mut change in changes {
        change.push("--yes");
        session.run(&change).await?;
        if published == 0 {
            let addresses = server_addresses(project, created).await?;
            ca.order_and_verify(session, addresses.clone()).await?;
            publish_name(session, &addresses).await?;
            ssh_keys::switch_to_second_key(session).await?;
        }
        check_records_and_placement(project, created, zone).await?;
        session.run(&["status", &forest, "--wait", "3m"]).await?;
        verify_and_publish(session, published).await?;
        published += BATCH_SIZE;
    }

    check_private_network(session, project, created).await?;

    let mut servers = project.created_resources(created).await?;
    servers.retain(|resource| resource.kind == "servers");
    let nodes: Vec<String> =
        servers.iter().filter_map(|server| server.body["name"].as_str().map(str::to_owned)).collect();
    ssh_keys::remove_first_key(session, &nodes).await?;
    verify_and_publish(session, published).await?;

    tear_down(session, project, created, zone).await?;

    let idle_time = Duration::from_secs(args.idle_seconds);
    load_balancer::plant_and_verify(session, project, created, zone, idle_time).await?;
    tear_down(session, project, created, zone).await
}

/// Tears the forest down, and checks that nothing is left of it.
async fn tear_down(
    session: &mut LiveCheckSession,
    project: &HetznerProject,
    created: &CreatedResourceFilter,
    zone: u64,
) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    session.run(&["teardown", &forest, "--yes"]).await?;
    let mut leftovers = project.created_resources(created).await?;
    leftovers.retain(|resource| !["storage_boxes", "zones", "networks"].contains(&resource.kind));
    ensure!(leftovers.is_empty(), "`morpheus teardown` left {}", describe(&leftovers));
    check_records_and_placement(project, created, zone).await
}

/// Checks that a user gets a URL for each of the `addresses`, and then gives the forest a name in the check's zone, and
/// the check's network for its later servers.
async fn publish_name(session: &mut LiveCheckSession, addresses: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    session.run(&["user", "add", &forest, "live", "--json"]).await?;
    let output = session.last_output()?;
    for ip in addresses {
        ensure!(
            output.contains(&format!("tls://{}", SocketAddr::new(*ip, 4224))),
            "no client URL has the address {ip}"
        );
    }
    let clients = format!("clients: {{ hostnames: [nats.morpheus-{forest}.com] }}");
    let hetzner = format!("hetzner: {{ network: {forest} }}");
    session.write_file(
        "spec.yaml",
        &format!("name: {forest}\nusers: {{ live: {{}} }}\n{clients}\n{hetzner}\n"),
    )?;
    session.run(&["apply", "-f", "spec.yaml", "--yes"]).await
}

/// Checks that the two servers that were added after the plant have private URLs, at which they reach each other. Only
/// the real service can show that its image configures the interface.
async fn check_private_network(
    session: &mut LiveCheckSession,
    project: &HetznerProject,
    created: &CreatedResourceFilter,
) -> anyhow::Result<()> {
    let resources = project.created_resources(created).await?;
    let attached: Vec<(&str, &str)> = resources
        .iter()
        .filter_map(|server| server.body["name"].as_str().zip(server.body["private_net"][0]["ip"].as_str()))
        .collect();
    let [(first_node, first_ip), (second_node, second_ip)] = attached[..] else {
        anyhow::bail!("two servers should be in the private network, but it has {attached:?}");
    };

    let forest = session.forest.clone();
    session.run(&["user", "show", &forest, "live", "--json"]).await?;
    let output = session.last_output()?;

    for (node, ip) in [(first_node, second_ip), (second_node, first_ip)] {
        ensure!(output.contains(&format!("tls://{ip}:4224")), "no client URL has the private address {ip}");
        let script = format!("until exec 3<>/dev/tcp/{ip}/4224; do sleep 1; done");
        session.run(&["ssh", &forest, node, "--", "timeout", "60", "bash", "-c", &script]).await?;
    }
    Ok(())
}

async fn server_addresses(
    project: &HetznerProject,
    created: &CreatedResourceFilter,
) -> anyhow::Result<BTreeSet<IpAddr>> {
    let resources = project.created_resources(created).await?;
    let networks = resources
        .iter()
        .flat_map(|resource| ["ipv4", "ipv6"].map(|family| &resource.body["public_net"][family]["ip"]));
    Ok(networks.filter_map(|ip| ip.as_str()?.replace("::/64", "::1").parse().ok()).collect())
}

/// Checks that the zone has exactly the addresses of the servers, and that those are all in one placement group.
async fn check_records_and_placement(
    project: &HetznerProject,
    created: &CreatedResourceFilter,
    zone: u64,
) -> anyhow::Result<()> {
    let published = project.published_addresses(zone).await?;
    let expected = server_addresses(project, created).await?;
    ensure!(published == expected, "the DNS zone has {published:?}, but the servers have {expected:?}");
    let resources = project.created_resources(created).await?;
    let servers = resources.iter().filter(|resource| resource.kind == "servers").count();
    let groups = resources.iter().filter(|resource| resource.kind == "placement_groups");
    let largest_group = groups.filter_map(|resource| resource.body["servers"].as_array().map(Vec::len)).max();
    ensure!(largest_group.unwrap_or(0) == servers, "the {servers} servers are not in one placement group");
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
