//! Measures message throughput and memory usage over a route between two servers, both unencrypted and with a forest's
//! TLS.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_core::node_key::NodeKey;
use forest_tests::wait::wait_until;
use forest_tests::{http, nats, rogue_server, signed};
use futures::StreamExt as _;
use jiff::Timestamp;

const PAIRS: usize = 5;
const MESSAGES: u32 = 200_000;
const MESSAGE_BYTES: usize = 256;
const SERVER_IPS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 200, 201, 1), Ipv4Addr::new(127, 200, 201, 2)];

pub(crate) fn run() -> anyhow::Result<()> {
    let server = nats::server();
    let name = server.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    println!(
        "== {MESSAGES} messages of {MESSAGE_BYTES} bytes over a route, {name} ({PAIRS} alternating pairs)"
    );
    let mut unencrypted = Vec::new();
    let mut encrypted = Vec::new();
    for _ in 0..PAIRS {
        unencrypted.push(measure_route(&server, None)?);
        let key = NodeKey::generate()?;
        let mut document = signed::new_document("grove");
        document.admit(&"bench".parse()?, key.public_key())?;
        encrypted.push(measure_route(&server, Some((&key, &document.route_ca_bundle())))?);
    }
    for (label, mut samples) in [("unencrypted", unencrypted), ("encrypted", encrypted)] {
        samples.sort();
        let (elapsed, memory) = samples[samples.len() / 2];
        let rate = f64::from(MESSAGES) / elapsed.as_secs_f64();
        println!("  {label:<56} median {rate:9.0} messages/s, {} MiB in the sending server", memory >> 20);
    }
    Ok(())
}

/// A server process, which is killed on drop.
struct ServerProcess(Child);

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends all benchmark messages over a route. Returns the duration and the sending server's memory in bytes.
fn measure_route(server: &Path, key_and_ca: Option<(&NodeKey, &str)>) -> anyhow::Result<(Duration, u64)> {
    let dir = tempfile::tempdir()?;
    let mut servers = Vec::new();
    for (ip, peer_ip) in [(SERVER_IPS[0], SERVER_IPS[1]), (SERVER_IPS[1], SERVER_IPS[0])] {
        let config = write_server_config(&dir.path().join(ip.to_string()), ip, peer_ip, key_and_ca)?;
        servers
            .push(ServerProcess(Command::new(server).arg("-c").arg(config).stderr(Stdio::null()).spawn()?));
    }
    for ip in SERVER_IPS {
        let monitor: SocketAddr = (ip, 8222).into();
        wait_until("the route is connected", || {
            let routes = http::get(monitor, "/routez").ok()?.json();
            routes["num_routes"].as_u64().filter(|count| *count > 0).map(drop)
        });
    }
    let runtime = tokio::runtime::Runtime::new()?;
    let elapsed = runtime.block_on(time_message_transfer())?;
    let memory = http::get((SERVER_IPS[0], 8222).into(), "/varz")?.json()["mem"].as_u64();
    Ok((elapsed, memory.context("/varz has no `mem` field")?))
}

fn write_server_config(
    dir: &Path,
    ip: Ipv4Addr,
    peer_ip: Ipv4Addr,
    key_and_ca: Option<(&NodeKey, &str)>,
) -> anyhow::Result<PathBuf> {
    std::fs::create_dir(dir)?;
    let tls = key_and_ca.map_or_else(String::new, |(key, ca)| {
        let certificate = rogue_server::issue_certificate(key, "bench", ip.into(), Timestamp::now());
        format!("{}\n", rogue_server::tls_config(&certificate, ca, dir))
    });
    let text = format!(
        "server_name: \"{ip}\"\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\n\
         cluster {{ name: bench, listen: \"{ip}:6222\", routes: [\"nats://{peer_ip}:6222\"]\n{tls}}}\n"
    );
    let file = dir.join("server.conf");
    std::fs::write(&file, text)?;
    Ok(file)
}

async fn time_message_transfer() -> anyhow::Result<Duration> {
    let client = async |ip: Ipv4Addr| async_nats::connect(format!("nats://{ip}:4222")).await;
    let sender = client(SERVER_IPS[0]).await?;
    let receiver = client(SERVER_IPS[1]).await?;
    let mut messages = receiver.subscribe("bench").await?;
    receiver.flush().await?;
    // The first delivered message shows that the subscription has propagated to the sending server.
    let wait_for_interest = async {
        loop {
            sender.publish("bench", "".into()).await?;
            if let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(50), messages.next()).await {
                return anyhow::Ok(());
            }
        }
    };
    wait_for_interest.await?;
    while let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(200), messages.next()).await {}
    let payload = vec![b'x'; MESSAGE_BYTES];
    let started_at = Instant::now();
    let publish_all = async {
        for _ in 0..MESSAGES {
            sender.publish("bench", payload.clone().into()).await?;
        }
        sender.flush().await?;
        anyhow::Ok(())
    };
    let receive_all = async {
        for _ in 0..MESSAGES {
            messages.next().await.context("the subscription ended")?;
        }
        anyhow::Ok(())
    };
    futures::try_join!(publish_all, receive_all)?;
    Ok(started_at.elapsed())
}
