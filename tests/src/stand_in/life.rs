//! The fake NimsForest's lifecycle: startup, injected faults, signal handling and shutdown.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

use super::application::{Application, not_watched};
use super::fault::Fault;
use super::library::Library;
use super::record::Record;
use super::registry::{self, NodeInfo};
use super::settings::Settings;
use super::{configured, fail, say, server};

/// Delay between starting the last component and reporting that the process is operational.
const SETTLING: Duration = Duration::from_millis(500);
const FLOOD_BYTES: usize = 100 << 20;
/// The error that NimsForest logs when it times out waiting for an embedded server that cannot start.
const NO_SERVER: &str = "❌ Failed to start embedded NATS server: NATS server failed to start within timeout";

/// Runs until the process fails or is stopped by a signal.
pub(super) async fn run(settings: &Settings) -> ExitCode {
    say("🌲 Starting NimsForest...");
    if let Some(Fault::Exit(code)) = settings.fault {
        return ExitCode::from(code);
    }
    let signals = match signals() {
        Ok(signals) => signals,
        Err(err) => return fail(&format!("❌ Failed to watch signals: {err}")),
    };
    match start(settings) {
        Ok((server, record)) => live(settings, server, signals, record).await,
        Err(line) => fail(&line),
    }
}

/// Loads the cluster configuration and spawns the embedded server. An error is the last log line.
fn start(settings: &Settings) -> Result<(Child, Arc<Record>), String> {
    say("Loading cluster configuration...");
    let text = std::fs::read_to_string(&settings.node_info).ok();
    let info = registry::node_info(text.as_deref(), &settings.node_info.to_string_lossy())?;
    say(&format!("  forest_id: {}\n  node_id: {}", info.forest, info.node));
    let own = settings
        .address
        .or_else(|| forest_agent::testing::engine::nimsforest::own_ipv6().ok().map(IpAddr::V6));
    let own = own.ok_or("❌ No IPv6 address found. NimsForest requires IPv6.")?;
    say(&format!("  local_ip: {own}"));
    let text = std::fs::read_to_string(&settings.registry).unwrap_or_default();
    let peers = registry::peers(&text, &info.forest, own);
    match peers.len() {
        0 => say("  peers: none (first node in cluster)"),
        _ => say(&format!("  peers: {peers:?}")),
    }
    say("Starting embedded NATS server...");
    let child = spawn(settings, &info, own, &peers)?;
    let record = Record::begin(&settings.record, &info.node);
    let record = record.map_err(|err| format!("{}: {err}", settings.record.display()))?;
    Ok((child, Arc::new(record)))
}

fn spawn(settings: &Settings, info: &NodeInfo, own: IpAddr, peers: &[String]) -> Result<Child, String> {
    // An entry with an empty address becomes an unreachable route.
    let known: Result<Vec<IpAddr>, _> =
        peers.iter().filter(|ip| !ip.is_empty()).map(|ip| ip.parse()).collect();
    let mut routes = known.map_err(|err| format!("❌ Failed to create embedded NATS server: {err}"))?;
    if peers.iter().any(String::is_empty) {
        routes.push(IpAddr::from([192, 0, 2, 1]));
    }
    let child = server::spawn(settings, info, own, &routes);
    child.map_err(|err| format!("❌ Failed to create embedded NATS server: {err}"))
}

struct Signals {
    term: tokio::signal::unix::Signal,
    int: tokio::signal::unix::Signal,
    lame_duck: tokio::signal::unix::Signal,
    /// Held only so that SIGHUP is ignored.
    _hup: tokio::signal::unix::Signal,
}

fn signals() -> io::Result<Signals> {
    Ok(Signals {
        term: signal(SignalKind::terminate())?,
        int: signal(SignalKind::interrupt())?,
        lame_duck: signal(SignalKind::user_defined2())?,
        _hup: signal(SignalKind::hangup())?,
    })
}

async fn live(settings: &Settings, mut server: Child, mut signals: Signals, record: Arc<Record>) -> ExitCode {
    let stoppable = settings.fault != Some(Fault::IgnoreTerm);
    let mut serves = true;
    let work = work(settings, server.id().unwrap_or_default(), &record);
    tokio::pin!(work);
    let ended = loop {
        tokio::select! {
            line = &mut work => {
                // NimsForest exits abruptly on a fatal error, which also kills its embedded server.
                server::signal(&server, Signal::KILL);
                let _ = server.wait().await;
                break fail(&line);
            }
            // A server that cannot start exits by itself, but NimsForest keeps waiting for it.
            status = server.wait(), if serves => match status {
                Ok(status) if status.code().is_some() => serves = false,
                _ => break fail("exiting because the embedded nats-server was killed"),
            },
            _ = signals.term.recv(), if stoppable => break end(server).await,
            _ = signals.int.recv(), if stoppable => break end(server).await,
            _ = signals.lame_duck.recv() => server::signal(&server, Signal::USR2),
        }
    };
    record.note("exited", json!({}));
    ended
}

/// Starts and runs the application on top of the server. Returns only on a fatal error, with the last log line.
async fn work(settings: &Settings, server: u32, record: &Arc<Record>) -> String {
    // Keep waiting while the server process runs, because it may only be slow on a loaded machine.
    let begun = tokio::time::Instant::now();
    let port = loop {
        match tokio::time::timeout(settings.timeout, server::client_port(settings, server)).await {
            Ok(port) => break port,
            Err(_) if crate::process::runs(server) && begun.elapsed() < Duration::from_secs(30) => {}
            Err(_) => return NO_SERVER.to_owned(),
        }
    };
    if settings.fault == Some(Fault::ServerOnly) {
        return operational(record).await;
    }
    if let Some(line) = failing(settings).await {
        return line;
    }
    let ip = settings.address.unwrap_or(IpAddr::V6(Ipv6Addr::LOCALHOST));
    let options = async_nats::ConnectOptions::new().name("nimsforest-internal").ignore_discovered_servers();
    let client = match options.connect(format!("nats://{}", SocketAddr::new(ip, port))).await {
        Ok(client) => client,
        Err(err) => return format!("❌ Failed to connect to embedded NATS: {err}"),
    };
    say("Initializing core components...");
    let library = Library { client, patience: settings.timeout / 2 };
    let application = match Application::start(library, Arc::clone(record)).await {
        Ok(application) => application,
        Err(line) => return line,
    };
    configured::start(settings, &application).await;
    if settings.fault == Some(Fault::Flood) {
        std::thread::spawn(flood);
    }
    tokio::time::sleep(SETTLING).await;
    operational(record).await
}

async fn operational(record: &Record) -> String {
    record.note("operational", json!({}));
    say("\n🌲 NimsForest is fully operational!");
    std::future::pending().await
}

/// Applies the injected faults that abort or block startup. Returns the last log line if one aborts it.
async fn failing(settings: &Settings) -> Option<String> {
    match settings.fault? {
        Fault::NoRoute => {
            tokio::time::sleep(settings.timeout).await;
            Some(
                "❌ Failed to create river: failed to create stream RIVER: context deadline exceeded"
                    .to_owned(),
            )
        }
        Fault::ConsumerBound => {
            let says = "nats: consumer is already bound to a subscription";
            Some(format!("❌ Failed to start decomposer: failed to start decomposer: {says}"))
        }
        Fault::ObserverTimeout => {
            tokio::time::sleep(settings.timeout / 2).await;
            let says = not_watched("river.stripe.webhook", &"context deadline exceeded");
            Some(format!("❌ Failed to start payment tree: tree payment-tree {says}"))
        }
        Fault::Stuck => std::future::pending().await,
        _ => None,
    }
}

fn flood() {
    let line = format!("{}\n", "🌲".repeat(50));
    for _ in 0..FLOOD_BYTES / line.len() {
        // Lock stdout per line, so that other output can interleave.
        if io::stdout().write_all(line.as_bytes()).is_err() {
            return;
        }
    }
}

/// Stops the embedded server gracefully.
async fn end(mut server: Child) -> ExitCode {
    server::signal(&server, Signal::TERM);
    match server.wait().await {
        Ok(_) => {
            say("✅ Shutdown complete");
            ExitCode::SUCCESS
        }
        Err(err) => fail(&err.to_string()),
    }
}
