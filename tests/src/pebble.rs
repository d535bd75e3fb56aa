//! Pebble, the ACME server for tests from Let's Encrypt, on its own host in the simulated cloud. It resolves names with the
//! cloud's DNS server, and validates each challenge on port 80.

use std::fs;
use std::net::Ipv6Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use forest_host::supervisor::ChildCommand;
use serde_json::json;
use tempfile::TempDir;

use crate::certificate::{CERTIFICATE_FILE, ExternalCa, KEY_FILE};
use crate::child_guard::ChildGuard;
use crate::cloud::{SimulatedCloud, resolv_conf};
use crate::command::run_with_timeout;
use crate::wait::wait_until;

/// The lifetime of a certificate from Let's Encrypt with the profile `shortlived`.
pub const SHORTLIVED_LIFETIME: Duration = Duration::from_hours(160);

const ACME_PORT: u16 = 14000;
const MANAGEMENT_PORT: u16 = 15000;
const CONFIG_FILE: &str = "pebble.json";
/// These turn off Pebble's random delays, rejections and reuse, so that every order is validated at once.
const VARIABLES: [(&str, &str); 3] =
    [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")];
/// Number of log lines that a failed test prints.
const LOG_TAIL_LINES: usize = 40;

/// A running Pebble. It stops on drop.
pub struct PebbleServer {
    /// The value for `acme.directory`.
    pub directory_url: String,
    /// The root of the certificates that Pebble issues, as PEM text.
    pub issuing_root: String,
    /// The root of the directory's own certificate, as PEM text.
    directory_root: String,
    namespace: String,
    process: ChildGuard,
    _dir: TempDir,
}

impl PebbleServer {
    /// Starts a Pebble whose certificates are valid for `lifetime`.
    ///
    /// # Panics
    /// Panics without root or the package `pebble`.
    #[must_use]
    pub fn start(cloud: &SimulatedCloud, lifetime: Duration) -> Self {
        let host = cloud.add_outside_host();
        let namespace = cloud.network().namespace(host);
        let address = SimulatedCloud::outside_address(host);

        let dir = TempDir::with_prefix("pebble.").expect("failed to create a directory");
        let directory_ca = ExternalCa::create(dir.path());
        directory_ca.issue(&address.to_string(), 89);
        write_config(dir.path(), lifetime);

        let mut process = ChildGuard::start(&command(&namespace, dir.path()), &dir.path().join("pebble.log"))
            .expect("failed to run `ip`");
        let directory_url = format!("https://[{address}]:{ACME_PORT}/dir");
        let issuing_root = wait_until("Pebble responds", || {
            assert!(process.is_running(), "Pebble has exited; is it installed? {:#?}", process.log_lines());
            download(&namespace, &directory_ca, &directory_url)?;
            download(&namespace, &directory_ca, &root_url(address))
        });

        let directory_root = fs::read_to_string(directory_ca.ca_file()).expect("failed to read the CA");
        Self { directory_url, issuing_root, directory_root, namespace, process, _dir: dir }
    }

    /// Returns the value for `acme.roots`.
    #[must_use]
    pub fn roots(&self) -> String {
        format!("{}{}", self.directory_root, self.issuing_root)
    }

    /// Returns the `acme` section of a spec.
    #[must_use]
    pub fn spec_section(&self) -> String {
        format!("acme: {}", json!({"directory": self.directory_url, "roots": self.roots()}))
    }

    /// Refuses all connections to the directory until [`Self::end_outage`]. The process keeps running, because a new one
    /// would have another root and no accounts, and a frozen one could fail a validation that is under way.
    ///
    /// # Panics
    /// Panics if `nft` fails.
    pub fn begin_outage(&self) {
        self.run_nft(&format!(
            "add table inet outage; add chain inet outage input {{ type filter hook input priority 0; }}; \
             add rule inet outage input tcp dport {ACME_PORT} reject with tcp reset"
        ));
    }

    /// Accepts connections again.
    ///
    /// # Panics
    /// Panics if there is no outage.
    pub fn end_outage(&self) {
        self.run_nft("delete table inet outage");
    }

    fn run_nft(&self, script: &str) {
        let output =
            run_with_timeout(Command::new("ip").args(["netns", "exec", &self.namespace, "nft", script]));
        assert!(output.status.success(), "nft failed: {}", String::from_utf8_lossy(&output.stderr));
    }
}

impl Drop for PebbleServer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines = self.process.log_lines();
            eprintln!(
                "--- log of Pebble:\n{}",
                lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
            );
        }
    }
}

fn write_config(dir: &Path, lifetime: Duration) {
    // Debian 12's and 13's Pebble ignore `profiles`. Later ones take the lifetime from there.
    let config = json!({"pebble": {
        "listenAddress": format!("[::]:{ACME_PORT}"),
        "managementListenAddress": format!("[::]:{MANAGEMENT_PORT}"),
        "certificate": CERTIFICATE_FILE,
        "privateKey": KEY_FILE,
        "httpPort": 80,
        "tlsPort": 443,
        "keyAlgorithm": "ecdsa",
        "certificateValidityPeriod": lifetime.as_secs(),
        "profiles": {"shortlived": {"description": "The only profile", "validityPeriod": lifetime.as_secs()}},
    }});

    fs::write(dir.join(CONFIG_FILE), config.to_string()).expect("failed to write Pebble's configuration");
    fs::write(dir.join("resolv.conf"), resolv_conf()).expect("failed to write resolv.conf");
}

fn command(namespace: &str, dir: &Path) -> ChildCommand {
    // `ip netns exec` creates a mount namespace, so no other process sees this mount.
    let script = format!("mount --bind resolv.conf /etc/resolv.conf && exec pebble -config {CONFIG_FILE}");
    let command = ChildCommand::new("ip").args(["netns", "exec", namespace, "sh", "-c", &script]).cwd(dir);
    VARIABLES.into_iter().fold(command, |command, (name, value)| command.env(name, value))
}

fn root_url(address: Ipv6Addr) -> String {
    format!("https://[{address}]:{MANAGEMENT_PORT}/roots/0")
}

fn download(namespace: &str, ca: &ExternalCa, url: &str) -> Option<String> {
    let mut curl = Command::new("ip");
    curl.args(["netns", "exec", namespace, "curl", "--silent", "--fail", "--noproxy", "*", "--cacert"]);

    let output = run_with_timeout(curl.arg(ca.ca_file()).arg(url));
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
