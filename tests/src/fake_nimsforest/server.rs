//! Runs the nats-server child that emulates NimsForest's embedded server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use forest_basics::wait::Poller;
use rustix::process::Signal;
use serde_json::Value;
use tokio::process::{Child, Command};

use super::registry::ForestAndNodeIds;
use super::settings::FakeNimsforestConfig;
use super::{fail, log};

/// The argument with which the fake NimsForest re-executes itself to launch the nats-server.
pub(super) const EXEC_SERVER_ARG: &str = "--inner";

/// Replaces this process with nats-server, which is killed when the parent process `parent` exits.
pub(super) fn exec_server(parent: &str, binary: &str, config: &str) -> ExitCode {
    if let Err(err) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        return fail(&format!("failed to set the parent-death signal for nats-server: {err}"));
    }
    let current_parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().to_string());
    if current_parent.as_deref() != Some(parent) {
        return fail("not starting nats-server because the fake NimsForest has already exited");
    }
    let err = std::process::Command::new(binary).args(["-c", config]).exec();
    fail(&format!("❌ Failed to start embedded NATS server: {binary}: {err}"))
}

/// Starts the fake NimsForest's nats-server with routes to the peers in `routes`. Without any, it runs standalone.
pub(super) fn spawn(
    settings: &FakeNimsforestConfig,
    info: &ForestAndNodeIds,
    own_ip: IpAddr,
    routes: &[IpAddr],
) -> io::Result<Child> {
    std::fs::create_dir_all(&settings.jetstream_dir)?;
    let config = settings.jetstream_dir.join("fake-nimsforest.conf");
    std::fs::write(&config, config_text(settings, info, own_ip, routes))?;
    Command::new(std::env::current_exe()?)
        .arg(EXEC_SERVER_ARG)
        .arg(std::process::id().to_string())
        .arg(&settings.nats_server)
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
}

fn config_text(
    settings: &FakeNimsforestConfig,
    info: &ForestAndNodeIds,
    own_ip: IpAddr,
    routes: &[IpAddr],
) -> String {
    // `Debug` quoting is valid nats-server syntax for the simple names and paths that tests use.
    let client = settings.address.map_or("0.0.0.0".to_owned(), |ip| ip.to_string());
    let client = if client.contains(':') { format!("[{client}]") } else { client };
    // If another program has the monitoring port, the server fails to bind it, as the real one does.
    let monitor = settings.listen_address(settings.monitor_port);
    let is_free = std::net::TcpListener::bind(monitor).is_ok();
    let mut text = format!(
        "server_name: {:?}\nlisten: \"{client}:-1\"\nhttp: \"{}\"\njetstream {{ store_dir: {:?} }}\n\
         ports_file_dir: {:?}\nlogtime: false\n",
        info.node,
        if is_free { settings.server_monitor_address() } else { monitor },
        settings.jetstream_dir,
        settings.jetstream_dir,
    );
    if !routes.is_empty() {
        let port = settings.cluster_port;
        // NimsForest passes repeated routes on, but a configuration file drops them unless their paths differ.
        let url = |(index, ip): (usize, &IpAddr)| format!("nats://{}/{index}", SocketAddr::new(*ip, port));
        let routes: Vec<_> = routes.iter().enumerate().map(url).collect();
        let name = &info.forest;
        let listen = settings.listen_address(port);
        let advertise = SocketAddr::new(own_ip, port);
        text += &format!(
            "cluster {{ name: {name:?}, listen: \"{listen}\", advertise: \"{advertise}\", routes: {routes:?} }}\n"
        );
    }
    text
}

/// Waits until the server accepts clients, and returns the client port from its ports file. `/varz` is not used,
/// because it reports port 0 permanently if it is queried before the port is bound.
pub(super) async fn client_port(settings: &FakeNimsforestConfig, server: u32) -> u16 {
    let suffix = format!("_{server}.ports");
    let poller = Poller::without_timeout(Duration::from_millis(5));
    loop {
        let files = std::fs::read_dir(&settings.jetstream_dir).into_iter().flatten().flatten();
        let file = files.map(|file| file.path()).find(|path| path.to_string_lossy().ends_with(&suffix));
        if let Some(path) = file
            && let Some(port) = std::fs::read(&path).ok().and_then(|text| parse_client_port(&text))
        {
            // Remove the file now, because a killed server would leave it behind.
            let _ = std::fs::remove_file(path);
            return port;
        }
        poller.pause().await;
    }
}

/// Returns the port of the first client URL in a ports file.
fn parse_client_port(text: &[u8]) -> Option<u16> {
    let ports: Value = serde_json::from_slice(text).ok()?;
    ports["nats"][0].as_str()?.rsplit_once(':')?.1.parse().ok()
}

/// Sends `signal` to the nats-server process.
pub(super) fn signal(server: &Child, signal: Signal) {
    let pid = server.id().and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
    if let Some(pid) = pid
        && let Err(err) = rustix::process::kill_process(pid, signal)
    {
        log(&format!("failed to signal nats-server: {err}"));
    }
}
