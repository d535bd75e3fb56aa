//! The step of the live check that plants a forest behind a load balancer. It needs IPv4, which the first forest lacks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::idle_client::IdleClient;
use super::project::{CreatedResourceFilter, HetznerProject};
use super::session::{LiveCheckSession, PASSWORD_VARIABLE};

const USER: &str = "balanced";
const CLIENT_PORT: u16 = 4224;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

/// Plants one node, and checks that the zone leads to the load balancer, and that a client behind it keeps its connection
/// for `idle_time`.
pub(super) async fn plant_and_verify(
    session: &mut LiveCheckSession,
    project: &HetznerProject,
    created: &CreatedResourceFilter,
    zone: u64,
    idle_time: Duration,
) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    let agent = session.agent.clone();
    let hostname = format!("nats.morpheus-{forest}.com");
    let spec = json!({
        "name": forest,
        "hetzner": {"ipv4": true, "load_balancer": true},
        "engine": {"binary": session.engine},
        "clients": {"hostnames": [hostname]},
        "users": {USER: {"password": format!("${{{PASSWORD_VARIABLE}}}")}},
    });
    session.write_file("balancer.yaml", &spec.to_string())?;
    session.run(&["apply", "-f", "balancer.yaml", "--agent-binary", &agent, "--yes"]).await?;

    // A second plan shows whether the API lists the services as they were sent.
    session.run(&["node", "repair", &forest, "--dry-run"]).await?;
    ensure!(!session.last_output()?.contains("load balancer"), "a repair would change the new load balancer");

    let resources = project.created_resources(created).await?;
    let balancer = resources.iter().find(|resource| resource.kind == "load_balancers");
    let public_net = &balancer.context("no load balancer was created")?.body["public_net"];
    let addresses: BTreeSet<IpAddr> = ["ipv4", "ipv6"]
        .iter()
        .filter_map(|family| public_net[family]["ip"].as_str()?.parse().ok())
        .collect();
    let published = project.published_addresses(zone).await?;
    ensure!(
        published == addresses,
        "the DNS zone has {published:?}, but the load balancer has {addresses:?}"
    );

    session.run(&["user", "show", &forest, USER, "--json"]).await?;
    let login: Value = session.last_output()?.parse()?;
    let client = IdleClient {
        address: (find_reachable(addresses).await?, CLIENT_PORT).into(),
        hostname,
        ca_file: login["ca_file"].as_str().context("`user show` names no CA")?.into(),
        user: USER,
        password: session.client_password.clone(),
    };
    client.hold(idle_time).await.context("an idle client has lost its connection through the load balancer")
}

/// Returns the first of `addresses` at which a NATS server greets. This machine may have only one of the address families.
async fn find_reachable(addresses: BTreeSet<IpAddr>) -> anyhow::Result<IpAddr> {
    for ip in addresses {
        if matches!(timeout(NETWORK_TIMEOUT, read_greeting(ip)).await, Ok(Ok(greeting)) if greeting == *b"INFO")
        {
            return Ok(ip);
        }
    }
    anyhow::bail!("no NATS server answers behind the load balancer")
}

async fn read_greeting(ip: IpAddr) -> std::io::Result<[u8; 4]> {
    let mut greeting = [0; 4];
    TcpStream::connect((ip, CLIENT_PORT)).await?.read_exact(&mut greeting).await?;
    Ok(greeting)
}
