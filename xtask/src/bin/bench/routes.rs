//! Measures message throughput and memory usage over a route between two servers, both unencrypted and with a forest's
//! TLS.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_core::authority::{Authority, LIFETIME};
use forest_tests::wait::until;
use forest_tests::{http, nats, route};
use futures::StreamExt as _;
use jiff::Timestamp;

const PAIRS: usize = 5;
const MESSAGES: u32 = 200_000;
const BYTES: usize = 256;
const PLACES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 200, 201, 1), Ipv4Addr::new(127, 200, 201, 2)];

pub(crate) fn run() -> anyhow::Result<()> {
    let server = nats::server();
    let name = server.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    println!(
        "== {MESSAGES} messages of {BYTES} bytes over a route, {name} ({PAIRS} alternating pairs)"
    );
    let (mut clear, mut encrypted) = (Vec::new(), Vec::new());
    for _ in 0..PAIRS {
        clear.push(sent(&server, None)?);
        let authority = Authority::generate(&"grove".parse()?, Timestamp::now())?;
        encrypted.push(sent(&server, Some(&authority))?);
    }
    for (what, mut all) in [("unencrypted", clear), ("encrypted", encrypted)] {
        all.sort();
        let (took, memory) = all[all.len() / 2];
        let rate = f64::from(MESSAGES) / took.as_secs_f64();
        println!("  {what:<56} median {rate:9.0} messages/s, {} MiB in the sending server", memory >> 20);
    }
    Ok(())
}

/// A server process, which is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends all messages over a route. Returns the duration and the sending server's memory in bytes.
fn sent(server: &Path, authority: Option<&Authority>) -> anyhow::Result<(Duration, u64)> {
    let dir = tempfile::tempdir()?;
    let mut servers = Vec::new();
    for (place, other) in [(PLACES[0], PLACES[1]), (PLACES[1], PLACES[0])] {
        let config = config(&dir.path().join(place.to_string()), place, other, authority)?;
        servers.push(Server(Command::new(server).arg("-c").arg(config).stderr(Stdio::null()).spawn()?));
    }
    for place in PLACES {
        let monitor: SocketAddr = (place, 8222).into();
        until("the route is connected", || {
            let routes = http::get(monitor, "/routez").ok()?.json();
            routes["num_routes"].as_u64().filter(|count| *count > 0).map(drop)
        });
    }
    let runtime = tokio::runtime::Runtime::new()?;
    let took = runtime.block_on(through())?;
    let memory = http::get((PLACES[0], 8222).into(), "/varz")?.json()["mem"].as_u64();
    Ok((took, memory.context("/varz has no `mem` field")?))
}

fn config(
    dir: &Path,
    place: Ipv4Addr,
    other: Ipv4Addr,
    authority: Option<&Authority>,
) -> anyhow::Result<PathBuf> {
    std::fs::create_dir(dir)?;
    let tls = authority.map_or_else(String::new, |authority| {
        let own = route::certificate(authority, place.into(), Timestamp::now(), LIFETIME);
        format!("{}\n", route::tls(&own, authority, dir))
    });
    let text = format!(
        "server_name: \"{place}\"\nlisten: \"{place}:4222\"\nhttp: \"{place}:8222\"\n\
         cluster {{ name: bench, listen: \"{place}:6222\", routes: [\"nats://{other}:6222\"]\n{tls}}}\n"
    );
    let file = dir.join("server.conf");
    std::fs::write(&file, text)?;
    Ok(file)
}

async fn through() -> anyhow::Result<Duration> {
    let client = async |place: Ipv4Addr| async_nats::connect(format!("nats://{place}:4222")).await;
    let (sender, receiver) = (client(PLACES[0]).await?, client(PLACES[1]).await?);
    let mut messages = receiver.subscribe("bench").await?;
    receiver.flush().await?;
    // The first delivered message shows that the subscription has propagated to the sending server.
    let first = async {
        loop {
            sender.publish("bench", "".into()).await?;
            if let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(50), messages.next()).await {
                return anyhow::Ok(());
            }
        }
    };
    first.await?;
    while let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(200), messages.next()).await {}
    let payload = vec![b'x'; BYTES];
    let begun = Instant::now();
    let sends = async {
        for _ in 0..MESSAGES {
            sender.publish("bench", payload.clone().into()).await?;
        }
        sender.flush().await?;
        anyhow::Ok(())
    };
    let takes = async {
        for _ in 0..MESSAGES {
            messages.next().await.context("the subscription ended")?;
        }
        anyhow::Ok(())
    };
    futures::try_join!(sends, takes)?;
    Ok(begun.elapsed())
}
