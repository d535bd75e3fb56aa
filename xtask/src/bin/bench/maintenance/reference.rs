//! The reference: three bare servers with a forest's TLS, login and sync settings.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use forest_tests::certificate::ExternalCa;
use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use forest_tests::wait::{sleep_before_fault, wait_until};
use forest_tests::{http, nats};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::clients::NODES;

const ADDRESSES: [Ipv4Addr; NODES] =
    [Ipv4Addr::new(127, 200, 201, 1), Ipv4Addr::new(127, 200, 201, 2), Ipv4Addr::new(127, 200, 201, 3)];
/// The pause between two servers of a roll. The Helm chart's probes would take 10 s, so this favours the reference.
const ROLL_PAUSE: Duration = Duration::from_secs(2);

/// A healthy cluster, whose servers are killed on drop.
pub(crate) struct ReferenceCluster {
    servers: Vec<RunningCommand>,
    /// The URLs and files of its user, as `morpheus user show` would print them.
    pub(crate) login: Value,
    dir: TempDir,
}

impl ReferenceCluster {
    pub(crate) fn start() -> anyhow::Result<Self> {
        Self::start_with(|_| {})
    }

    /// Starts servers that have neither TLS nor a login, and returns them with the addresses for their clients.
    pub(crate) fn start_plain() -> anyhow::Result<(Self, [SocketAddr; NODES])> {
        let cluster = Self::start_with(|config| {
            for section in ["", "/cluster"] {
                if let Some(Value::Object(options)) = config.pointer_mut(section) {
                    options.retain(|key, _| key != "tls" && key != "authorization");
                }
            }
        })?;
        Ok((cluster, ADDRESSES.map(|ip| (ip, 4222).into())))
    }

    fn start_with(edit_config: fn(&mut Value)) -> anyhow::Result<Self> {
        let dir = TempDir::new()?;
        let ca = ExternalCa::create(dir.path());
        let key = nkeys::KeyPair::new_user();
        let key_file = dir.path().join("shop.nk");
        fs::write(&key_file, key.seed()?)?;

        let mut servers = Vec::new();
        for ip in ADDRESSES {
            let home = server_dir(&dir, ip);
            fs::create_dir(&home)?;
            // nats.js verifies the name localhost when it connects to an address.
            ca.issue_for_all(vec![ip.to_string(), "localhost".to_owned()], 30);
            for name in ["own.pem", "own.key"] {
                fs::rename(dir.path().join(name), home.join(name))?;
            }
            let mut config = server_config(ip, &ca.ca_file(), &key.public_key());
            edit_config(&mut config);
            fs::write(home.join("server.conf"), format!("{config:#}"))?;
            servers.push(start_server(&home));
        }
        ADDRESSES.into_iter().for_each(wait_until_healthy);

        let urls = ADDRESSES.map(|ip| format!("tls://{ip}:4222")).join(",");
        let login = json!({"user": "shop", "servers": urls, "key_file": key_file, "ca_file": ca.ca_file()});
        Ok(Self { servers, login, dir })
    }

    /// Restarts the servers as the NATS Helm chart does: lame duck mode, a new process, and a wait for `/healthz`.
    pub(super) fn roll(&mut self) {
        for (server, ip) in self.servers.iter_mut().zip(ADDRESSES) {
            if ip != ADDRESSES[0] {
                sleep_before_fault(ROLL_PAUSE);
            }
            signal(server.id(), Signal::USR2);
            wait_until("the server has left lame duck mode", || server.try_wait());

            *server = start_server(&server_dir(&self.dir, ip));
            wait_until_healthy(ip);
        }
    }

    /// Returns the process ID of the server with this index.
    pub(super) fn pid(&self, node: usize) -> u32 {
        self.servers[node].id()
    }
}

fn server_dir(dir: &TempDir, ip: Ipv4Addr) -> PathBuf {
    dir.path().join(ip.to_string())
}

fn server_config(ip: Ipv4Addr, ca_file: &Path, user_key: &str) -> Value {
    json!({
        "server_name": format!("bare-{}", ip.octets()[3]),
        "listen": format!("{ip}:4222"),
        "http": format!("{ip}:8222"),
        "lame_duck_grace_period": "10s",
        "lame_duck_duration": "30s",
        "tls": {"cert_file": "own.pem", "key_file": "own.key"},
        "authorization": {"users": [{"nkey": user_key}]},
        "jetstream": {"store_dir": "store", "sync_interval": "always"},
        "cluster": {
            "name": "bare",
            "listen": format!("{ip}:6222"),
            "routes": ADDRESSES.map(|peer| format!("nats://{peer}:6222")),
            "tls": {"cert_file": "own.pem", "key_file": "own.key", "ca_file": ca_file, "verify": true},
        },
    })
}

fn start_server(home: &Path) -> RunningCommand {
    RunningCommand::new(Command::new(nats::server()).args(["-c", "server.conf"]).current_dir(home))
}

fn wait_until_healthy(ip: Ipv4Addr) {
    wait_until("the bare server is healthy", || {
        http::get((ip, 8222).into(), "/healthz").ok().filter(|response| response.code == 200)
    });
}
