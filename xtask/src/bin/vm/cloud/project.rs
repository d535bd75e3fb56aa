//! A fake Hetzner Cloud project whose servers are lab VMs, and the CLI environment that uses it: a home directory, a
//! configuration and the `morpheus` binary. The fake API listens on the lab's loopback.

use std::fs::{self, File};
use std::net::Ipv6Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use crate::machines::storage_box::{ACCOUNTS_HOST, NEEDLE, USER};
use crate::machines::{Guest, Host};
use anyhow::{Context, bail, ensure};
use forest_tests::hetzner::{FakeHetzner, Hooks, TOKEN};
use forest_tests::programs::built;
use serde_json::Value;

use crate::stage::Stage;

/// Prefix length of the network that contains all servers. Each server gets a /64, as with a real provider.
const PREFIX: u8 = 48;
/// Interval for polling whether a command has exited.
const LOOK: Duration = Duration::from_millis(50);
/// Timeout for a VM's deletion, far longer than it normally takes.
const PATIENCE: Duration = Duration::from_secs(60);
/// Vendor data that disables the agent's firewall management before the agent starts, without changing the user data.
///
/// The VM kernel does not support the nftables inet family, so an agent that manages the firewall would never become
/// healthy.
const IMAGE: &str = r#"#cloud-config
bootcmd:
- - sh
  - -c
  - |
    mkdir -p /etc/systemd/system/forest-agent.service.d
    printf '[Service]\nExecStartPre=+%s\n' /etc/no-firewall >/etc/systemd/system/forest-agent.service.d/lab.conf
    printf '#!/bin/sh\ngrep -q ^firewall: %s || echo "firewall: { manage: false }" >>%s\n' \
      /etc/morpheus/agent.yaml /etc/morpheus/agent.yaml >/etc/no-firewall
    chmod 755 /etc/no-firewall
"#;

/// A change requested through the API, and the channel that reports its completion.
struct Order {
    what: Asked,
    done: Sender<()>,
}

enum Asked {
    /// A server was created. Holds its id and the request body.
    Made(u64, Value),
    /// The server with this id was deleted.
    Gone(u64),
}

/// The fake project and its CLI environment.
pub(super) struct Project {
    pub(super) api: FakeHetzner,
    /// Every server that was created, as (id, request body).
    pub(super) made: Vec<(u64, Value)>,
    orders: Receiver<Order>,
    home: PathBuf,
    certificate: PathBuf,
}

/// The result of a command.
pub(super) struct Ran {
    /// The exit code.
    pub(super) code: Option<i32>,
    /// The command's stdout and stderr, interleaved in order.
    pub(super) screen: String,
    /// The command's duration.
    pub(super) took: Duration,
}

impl Project {
    /// Creates an empty project and a new CLI environment.
    pub(super) fn new(stage: &Stage) -> anyhow::Result<Self> {
        // Add a route to the servers' networks, and a default route so that the CLI sees IPv6 connectivity.
        ip(&["-6", "route", "replace", &format!("{}/{PREFIX}", address(0, 0)), "dev", "br0"])?;
        ip(&["-6", "route", "replace", "default", "dev", "br0"])?;
        let (sender, orders) = channel();
        let home = stage.dir.join("cli");
        furnish(&home, stage.lab.image())?;
        let accounts = stage.lab.storage.accounts()?;
        let account = Arc::new(move |username: &str, password: Option<&str>| {
            accounts.change(username, password).expect("failed to update the Storage Box subaccount");
        });
        let api = FakeHetzner::with_hooks(Hooks { account, ..hooks(sender) });
        api.world().storage = (USER.to_owned(), "box.test".to_owned());
        api.world().accounts_at = Some(ACCOUNTS_HOST.to_owned());
        Ok(Self { api, made: Vec::new(), orders, home, certificate: stage.lab.image().join("box.crt") })
    }

    /// Returns a morpheus command that inherits none of this process's environment.
    pub(super) fn morpheus(&self, args: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(built("morpheus"));
        command.args(args).env_clear().current_dir(&self.home).stdin(Stdio::null());
        command.env("HOME", &self.home).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HCLOUD_ENDPOINT", self.api.endpoint()).env("HCLOUD_POLL_INTERVAL", "200ms");
        command.env("HETZNER_ENDPOINT", self.api.endpoint());
        command.env("HETZNER_API_TOKEN", TOKEN);
        command.env("SSL_CERT_FILE", &self.certificate).env("MORPHEUS_CONFIG", "config.yaml");
        Ok(command)
    }

    /// Runs a command to completion, while creating and deleting the VMs that it requests from the API.
    pub(super) fn run(
        &mut self,
        stage: &Stage,
        guests: &mut Vec<Guest>,
        command: &mut Command,
    ) -> anyhow::Result<Ran> {
        let begun = Instant::now();
        let path = self.home.join("screen");
        let screen = File::create(&path)?;
        command.stdout(screen.try_clone()?).stderr(screen);
        let mut child = command.spawn().context("failed to start morpheus")?;
        let status = loop {
            if let Ok(order) = self.orders.recv_timeout(LOOK)
                && let Err(err) = self.carry_out(stage, guests, order)
            {
                let _ = child.kill();
                let _ = child.wait();
                return Err(err);
            }
            if let Some(status) = child.try_wait()? {
                break status;
            }
        };
        let screen = fs::read_to_string(&path)?;
        for secret in [TOKEN, NEEDLE] {
            ensure!(!screen.contains(secret), "morpheus printed a secret");
        }
        Ok(Ran { code: status.code(), screen, took: begun.elapsed() })
    }

    /// Processes API deletions until no VM is left.
    pub(super) fn until_all_are_gone(
        &mut self,
        stage: &Stage,
        guests: &mut Vec<Guest>,
    ) -> anyhow::Result<()> {
        while !guests.is_empty() {
            match self.orders.recv_timeout(PATIENCE) {
                Ok(order) => self.carry_out(stage, guests, order)?,
                Err(_) => bail!("timed out waiting for {} VMs to be deleted", guests.len()),
            }
        }
        Ok(())
    }

    fn carry_out(&mut self, stage: &Stage, guests: &mut Vec<Guest>, order: Order) -> anyhow::Result<()> {
        match order.what {
            Asked::Made(id, request) => {
                guests.push(self.switched_on(stage, id, &request)?);
                self.made.push((id, request));
            }
            Asked::Gone(id) => guests.retain(|guest| guest.ip() != address(net(id), 1)),
        }
        // The send fails only if the fake API has stopped waiting.
        let _ = order.done.send(());
        Ok(())
    }

    /// Powers on the VM for a new server, with the request's user data and the server's name and address.
    fn switched_on(&self, stage: &Stage, id: u64, request: &Value) -> anyhow::Result<Guest> {
        let text = |key: &str| request[key].as_str().with_context(|| format!("the create request has no `{key}`"));
        let host = Host { name: text("name")?.to_owned(), ip: address(net(id), 1), prefix: PREFIX };
        let n = u8::try_from(self.made.len() + 1)?;
        let mut guest = stage.lab.guest_as(n, host, text("user_data")?)?;
        guest.vendor_data(IMAGE)?;
        guest.power_on()?;
        Ok(guest)
    }
}

/// Returns hooks that forward server creation and deletion to `sender`, and make the API report each VM's real address.
fn hooks(sender: Sender<Order>) -> Hooks {
    let (made, gone) = (sender.clone(), sender);
    Hooks {
        network: Arc::new(|id| format!("{}/64", address(net(id), 0))),
        created: Some(Arc::new(move |id, request| ask(&made, Asked::Made(id, request)))),
        deleted: Arc::new(move |id| ask(&gone, Asked::Gone(id))),
        ..Hooks::default()
    }
}

/// Sends a request and waits until it is complete or the receiver is gone.
fn ask(orders: &Sender<Order>, what: Asked) {
    let (done, end) = channel();
    if orders.send(Order { what, done }).is_ok() {
        let _ = end.recv();
    }
}

/// Creates a home directory with the ssh key for the VMs and a configuration that points to it.
fn furnish(home: &Path, image: &Path) -> anyhow::Result<()> {
    let _ = fs::remove_dir_all(home);
    fs::create_dir_all(home)?;
    for name in ["id", "id.pub"] {
        fs::copy(image.join(name), home.join(name)).with_context(|| format!("failed to copy {name} from the image"))?;
    }
    let config = home.join("config.yaml");
    let text = format!("machine:\n  ssh:\n    key_path: {}\n", home.join("id.pub").display());
    fs::write(&config, text)?;
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600))?;
    Ok(())
}

fn ip(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("ip").args(args).status().context("failed to run ip")?;
    ensure!(status.success(), "`ip {}` failed: {status}", args.join(" "));
    Ok(())
}

/// Returns the subnet number of the server `id`. Subnet 0 belongs to the Storage Box.
fn net(id: u64) -> u16 {
    u16::try_from(id % 60_000).unwrap_or_default() + 1
}

/// Returns the lab address of `host` in the subnet `net`.
fn address(net: u16, host: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, net, 0, 0, 0, host)
}
