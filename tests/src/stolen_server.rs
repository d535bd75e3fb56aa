//! A server that an attacker runs with the route credentials of a node of the local forest `grove`. morpheus stops the
//! processes of a local node that it revokes, so this one stands for a server that keeps running.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::wait::wait_until;
use crate::{http, nats};

/// The last byte of the server's address, in the loopback network of the forest.
const HOST_NUMBER: u8 = 200;

/// The attacker's server, which keeps dialing the forest. It is killed on drop.
#[derive(Debug)]
pub struct StolenServer {
    /// The address at which the server has its default ports.
    pub ip: IpAddr,
    process: Child,
    dir: tempfile::TempDir,
}

impl StolenServer {
    /// Starts the server `name` with a copy of the credentials in `node_dir`, and waits for its routes to `targets`. With
    /// JetStream, it becomes a voter of the meta group.
    ///
    /// # Panics
    /// Panics if the credentials cannot be copied, or if the routes do not open.
    #[must_use]
    pub fn start(node_dir: &Path, name: &str, targets: &[SocketAddr], has_jetstream: bool) -> Self {
        let IpAddr::V4(target) = targets[0].ip() else { panic!("a local forest uses IPv4") };
        let [a, b, c, _] = target.octets();
        let ip = Ipv4Addr::new(a, b, c, HOST_NUMBER).into();
        let dir = tempfile::tempdir().expect("failed to create a directory");
        let copy = |from: &str, to: &str| fs::copy(node_dir.join("run").join(from), dir.path().join(to));
        copy("routes.pem", "routes.pem").expect("failed to copy the certificate");
        copy("routes.ca.pem", "ca.pem").expect("failed to copy the CA");
        let path = dir.path().join("nats-server.conf");
        let original = fs::read_to_string(node_dir.join("run/nats-server.conf"))
            .expect("failed to read the configuration");
        let routes: Vec<_> = targets.iter().map(|target| format!("nats://{target}")).collect();
        let jetstream = if has_jetstream { "jetstream { store_dir: store }" } else { "" };
        // A server without the forest's account would answer its JetStream requests with errors.
        let accounts = match original.contains("no_auth_user") {
            true => "accounts { default { jetstream: enabled, users: [{ user: a }] } }\nno_auth_user: a",
            false => "",
        };
        let config = format!(
            "server_name: {name}\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\nlog_file: log\n{jetstream}\n{accounts}\n\
             cluster {{ name: grove, listen: \"{ip}:6222\", routes: {routes:?}\n\
             tls {{ cert_file: \"routes.pem\", key_file: \"routes.pem\", ca_file: \"ca.pem\", timeout: 5 }} }}\n"
        );
        fs::write(&path, config).expect("failed to write the configuration");
        let process =
            Command::new(nats::server()).arg("-c").arg(path).current_dir(&dir).stderr(Stdio::null()).spawn();
        let server = Self { ip, process: process.expect("failed to start nats-server"), dir };
        wait_until("the attacker's server has its routes", || {
            (routed_servers(ip)?.len() >= targets.len()).then_some(())
        });
        server
    }

    /// Waits until each of `targets` has refused a new attempt of this server, and until it has no route.
    #[track_caller]
    pub fn assert_refused_by(&self, targets: &[SocketAddr]) {
        let read_log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        let earlier_lines = read_log().lines().count();
        wait_until("every server has refused the attacker's", || {
            let log = read_log();
            let has_refused = |target: &SocketAddr| {
                let mut lines = log.lines().skip(earlier_lines);
                lines.any(|line| line.contains(&format!("{target} - ")) && line.contains("connection closed"))
            };
            targets.iter().all(has_refused).then_some(())
        });
        wait_until("the attacker's server has no route", || routed_servers(self.ip).filter(Vec::is_empty));
    }
}

impl Drop for StolenServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the sorted names of the servers to which the one at `ip` has a route, or `None` if it does not respond.
#[must_use]
pub fn routed_servers(ip: IpAddr) -> Option<Vec<String>> {
    let routez = http::get((ip, 8222).into(), "/routez").ok()?.json();
    let names =
        routez["routes"].as_array().into_iter().flatten().filter_map(|route| route["remote_name"].as_str());
    let mut names: Vec<_> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    Some(names)
}
