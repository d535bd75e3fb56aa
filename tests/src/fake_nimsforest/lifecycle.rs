//! The fake NimsForest's lifecycle: startup, injected faults, signal handling and shutdown.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rustix::process::Signal;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

use super::application::{FakeNimsforestApplication, observer_error};
use super::fault::InjectedNimsforestFault;
use super::goroutines::{Goroutines, TREE};
use super::library::EmulatedGoJetStreamClient;
use super::record::NimsforestEventLogWriter;
use super::registry::{self, ForestAndNodeIds};
use super::settings::FakeNimsforestConfig;
use super::{OPERATIONAL_LINE, SERVER_STARTED_LINE, configured, fail, log, monitor, print_line, server};

/// Delay between starting the fake NimsForest's last component and reporting that the process is operational.
const OPERATIONAL_DELAY: Duration = Duration::from_millis(500);
/// The number of lines that NimsForest prints after its version. They fill the agent's whole log tail.
const USAGE_HINT_LINES: usize = 36;
const FLOOD_BYTES: usize = 100 << 20;
/// The error that NimsForest logs when it times out waiting for an embedded server that cannot start.
const SERVER_TIMEOUT_MESSAGE: &str =
    "❌ Failed to start embedded NATS server: NATS server failed to start within timeout";

/// Runs the fake NimsForest until it fails or is stopped by a signal.
pub(super) async fn run(settings: &FakeNimsforestConfig) -> ExitCode {
    print_line("🌲 Starting NimsForest...");
    if let Some(InjectedNimsforestFault::Exit(code)) = settings.fault {
        return ExitCode::from(code);
    }
    let signals = match install_signal_handlers() {
        Ok(signals) => signals,
        Err(err) => return fail(&format!("❌ Failed to watch signals: {err}")),
    };
    match start(settings) {
        Ok((server, node)) => supervise(settings, server, signals, &node).await,
        Err(line) => fail(&line.to_string()),
    }
}

/// Loads the cluster configuration and spawns the embedded nats-server. Returns it with the name of the node. An
/// error holds the line to log before exiting.
fn start(settings: &FakeNimsforestConfig) -> anyhow::Result<(Child, String)> {
    print_line("Loading cluster configuration...");
    let text = std::fs::read_to_string(&settings.node_info).ok();
    let info = registry::parse_node_info(text.as_deref(), &settings.node_info.to_string_lossy())?;
    print_line(&format!("  forest_id: {}\n  node_id: {}", info.forest, info.node));
    let own_ip =
        settings.address.or_else(|| forest_agent::testing::nimsforest::own_ipv6().ok().map(IpAddr::V6));
    let own_ip = own_ip.context("❌ No IPv6 address found. NimsForest requires IPv6.")?;
    print_line(&format!("  local_ip: {own_ip}"));
    let text = std::fs::read_to_string(&settings.registry).unwrap_or_default();
    let peers = registry::peer_addresses(&text, &info.forest, own_ip);
    match peers.len() {
        0 => print_line("  peers: none (first node in cluster)"),
        _ => print_line(&format!("  peers: {peers:?}")),
    }
    print_line("Starting embedded NATS server...");
    Ok((spawn(settings, &info, own_ip, &peers)?, info.node))
}

fn spawn(
    settings: &FakeNimsforestConfig,
    info: &ForestAndNodeIds,
    own_ip: IpAddr,
    peers: &[String],
) -> anyhow::Result<Child> {
    // An entry with an empty address becomes an unreachable route.
    let peer_ips: Result<Vec<IpAddr>, _> =
        peers.iter().filter(|ip| !ip.is_empty()).map(|ip| ip.parse()).collect();
    let mut routes = peer_ips.map_err(|err| anyhow!("❌ Failed to create embedded NATS server: {err}"))?;
    if peers.iter().any(String::is_empty) {
        routes.push(IpAddr::from([192, 0, 2, 1]));
    }
    let child = server::spawn(settings, info, own_ip, &routes);
    child.map_err(|err| anyhow!("❌ Failed to create embedded NATS server: {err}"))
}

struct UnixSignalListeners {
    term: tokio::signal::unix::Signal,
    int: tokio::signal::unix::Signal,
    lame_duck: tokio::signal::unix::Signal,
    reload: tokio::signal::unix::Signal,
}

fn install_signal_handlers() -> io::Result<UnixSignalListeners> {
    Ok(UnixSignalListeners {
        term: signal(SignalKind::terminate())?,
        int: signal(SignalKind::interrupt())?,
        lame_duck: signal(SignalKind::user_defined2())?,
        reload: signal(SignalKind::hangup())?,
    })
}

async fn supervise(
    settings: &FakeNimsforestConfig,
    mut server: Child,
    mut signals: UnixSignalListeners,
    node: &str,
) -> ExitCode {
    let stoppable = settings.fault != Some(InjectedNimsforestFault::IgnoreTerm);
    let mut server_running = true;
    let application = run_application(settings, server.id().unwrap_or_default(), node);
    tokio::pin!(application);
    loop {
        tokio::select! {
            line = &mut application => {
                // NimsForest exits abruptly on a fatal error, which also kills its embedded server.
                server::signal(&server, Signal::KILL);
                let _ = server.wait().await;
                break fail(&line);
            }
            // A server that cannot start exits by itself, but NimsForest keeps waiting for it.
            status = server.wait(), if server_running => match status {
                Ok(status) if status.code().is_some() => server_running = false,
                _ => break fail("exiting because the embedded nats-server was killed"),
            },
            _ = signals.term.recv(), if stoppable => break shut_down(server).await,
            _ = signals.int.recv(), if stoppable => break shut_down(server).await,
            _ = signals.lame_duck.recv() => server::signal(&server, Signal::USR2),
            _ = signals.reload.recv() => log("[ERR] Failed to reload server configuration"),
        }
    }
}

/// Starts and runs the fake NimsForest application on top of its embedded nats-server. Returns only on a fatal error,
/// with the line to log before exiting.
#[expect(clippy::disallowed_methods, reason = "the delay imitates NimsForest's start")]
async fn run_application(settings: &FakeNimsforestConfig, server: u32, node: &str) -> String {
    let goroutines = Goroutines::default();
    tokio::task::spawn(monitor::serve(
        settings.listen_address(settings.monitor_port),
        settings.server_monitor_address(),
        goroutines.clone(),
    ));

    // Keep waiting while the server process runs, because it may only be slow on a loaded machine.
    let start = tokio::time::Instant::now();
    let port = loop {
        match tokio::time::timeout(settings.request_timeout * 2, server::client_port(settings, server)).await
        {
            Ok(port) => break port,
            Err(_) if crate::process::is_running(server) && start.elapsed() < Duration::from_secs(30) => {}
            Err(_) => return SERVER_TIMEOUT_MESSAGE.to_owned(),
        }
    };
    let (settings, event_log) = &match wait_for_release(settings, node, port).await {
        Ok(released) => released,
        Err(err) => return err.to_string(),
    };
    if let Some(line) = apply_startup_fault(settings).await {
        return line;
    }
    let ip = settings.address.unwrap_or(IpAddr::V6(Ipv6Addr::LOCALHOST));
    let options = async_nats::ConnectOptions::new().name("nimsforest-internal").ignore_discovered_servers();
    let client = match options.connect(format!("nats://{}", SocketAddr::new(ip, port))).await {
        Ok(client) => client,
        Err(err) => return format!("❌ Failed to connect to embedded NATS: {err}"),
    };
    if settings.fault == Some(InjectedNimsforestFault::Unholdable) {
        return std::future::pending().await;
    }
    if settings.fault == Some(InjectedNimsforestFault::ServerOnly) {
        // One idle subscription lets the agent follow its work.
        if let Ok(inbox) = client.subscribe(client.new_inbox()).await {
            let mut pings = goroutines.dispatch(&client, inbox, TREE);
            tokio::task::spawn(async move { pings.next().await });
        }
        return report_operational(event_log).await;
    }
    let is_opaque = settings.fault == Some(InjectedNimsforestFault::Opaque);
    let goroutines = if is_opaque { Goroutines::default() } else { goroutines };
    print_line("Initializing core components...");
    let library = EmulatedGoJetStreamClient { client, request_timeout: settings.request_timeout };
    let application = match FakeNimsforestApplication::start(library, goroutines).await {
        Ok(application) => application,
        Err(line) => return line.to_string(),
    };
    configured::start(settings, &application, event_log).await;
    if settings.fault == Some(InjectedNimsforestFault::Flood) {
        std::thread::spawn(flood_stdout);
    }
    tokio::time::sleep(OPERATIONAL_DELAY).await;
    report_operational(event_log).await
}

/// Prints the line at which a held NimsForest blocks. Its server and its signal handlers keep running meanwhile.
async fn wait_for_release(
    settings: &FakeNimsforestConfig,
    node: &str,
    port: u16,
) -> anyhow::Result<(FakeNimsforestConfig, NimsforestEventLogWriter)> {
    if settings.fault != Some(InjectedNimsforestFault::Unholdable) {
        let (printed_tx, printed) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            print_line(&format!("✅ {SERVER_STARTED_LINE} at nats://0.0.0.0:{port}"));
            printed_tx.send(())
        });
        printed.await?;
    }

    let event_log = NimsforestEventLogWriter::start_run(&settings.event_log, node, std::process::id());
    let event_log = event_log.with_context(|| settings.event_log.display().to_string())?;
    Ok((settings.with_next_fault()?, event_log))
}

async fn report_operational(event_log: &NimsforestEventLogWriter) -> String {
    event_log.record_operational();
    print_line(&format!("\n🌲 {OPERATIONAL_LINE}\n   Version: {}", super::VERSION));
    for line in 1..=USAGE_HINT_LINES {
        print_line(&format!("   • Usage hint {line}"));
    }
    std::future::pending().await
}

/// Applies the injected faults that abort or block startup. Returns the line to log before exiting if one aborts it.
#[expect(clippy::disallowed_methods, reason = "the delays imitate NimsForest's timeouts")]
async fn apply_startup_fault(settings: &FakeNimsforestConfig) -> Option<String> {
    match settings.fault? {
        InjectedNimsforestFault::NoRoute => {
            tokio::time::sleep(settings.request_timeout * 2).await;
            Some(
                "❌ Failed to create river: failed to create stream RIVER: context deadline exceeded"
                    .to_owned(),
            )
        }
        InjectedNimsforestFault::ConsumerBound => {
            let cause = "nats: consumer is already bound to a subscription";
            Some(format!("❌ Failed to start decomposer: failed to start decomposer: {cause}"))
        }
        InjectedNimsforestFault::ObserverTimeout => {
            tokio::time::sleep(settings.request_timeout).await;
            let cause = observer_error("river.stripe.webhook", &"context deadline exceeded");
            Some(format!("❌ Failed to start payment tree: tree payment-tree {cause}"))
        }
        InjectedNimsforestFault::Exit(code) => std::process::exit(code.into()),
        InjectedNimsforestFault::Stuck => std::future::pending().await,
        _ => None,
    }
}

fn flood_stdout() {
    let line = format!("{}\n", "🌲".repeat(50));
    for _ in 0..FLOOD_BYTES / line.len() {
        // Lock stdout per line, so that other output can interleave.
        if io::stdout().write_all(line.as_bytes()).is_err() {
            return;
        }
    }
}

/// Stops the embedded server gracefully.
async fn shut_down(mut server: Child) -> ExitCode {
    server::signal(&server, Signal::TERM);
    match server.wait().await {
        Ok(_) => {
            log("✅ Shutdown complete");
            ExitCode::SUCCESS
        }
        Err(err) => fail(&err.to_string()),
    }
}
