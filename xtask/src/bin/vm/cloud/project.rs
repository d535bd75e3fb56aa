//! A fake Hetzner Cloud project whose servers are lab VMs, and the CLI environment that uses it: a home directory, a
//! configuration and the `morpheus` binary. The fake API listens on the lab's loopback.

use std::fs::{self, File};
use std::net::{Ipv6Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use crate::machines::storage_box::{PASSWORD_FRAGMENT, SUBACCOUNT_PORT, USER};
use crate::machines::{GuestKernel, GuestVm, VmNetworkIdentity};
use anyhow::{Context, bail, ensure};
use forest_tests::executables::built_binary;
use forest_tests::fake_hetzner::{
    FakeHetzner, FakeHetznerCallbacks, STORAGE_BOX_DOMAIN, StorageBoxDnsServer, TOKEN,
};
use serde_json::Value;

use crate::fixture::VmNetworkAndBinariesFixture;

/// Prefix length of the network that contains all servers. Each server gets a /64, as with a real provider.
const PREFIX_LEN: u8 = 48;
/// Interval for polling whether a command has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a VM's deletion, far longer than it normally takes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
/// Vendor data that selects the lab's DNS server and disables the agent's firewall management before the agent starts,
/// without changing the user data.
///
/// User-Mode Linux does not support the nftables inet family, so an agent that manages the firewall would never become
/// healthy. The lab's image disables cloud-init's `ssh` module, which installs the host key from the user data.
const VENDOR_DATA: &str = r#"#cloud-config
cloud_init_modules: [bootcmd, write-files, mounts, set_hostname, update_etc_hosts, ssh]
users: []
bootcmd:
- - sh
  - -c
  - |
    rm -f /etc/resolv.conf; echo nameserver fd77::1 >/etc/resolv.conf
    mkdir -p /etc/systemd/system/forest-agent.service.d
    printf '[Service]\nExecStartPre=+%s\n' /etc/no-firewall >/etc/systemd/system/forest-agent.service.d/lab.conf
    printf '#!/bin/sh\ngrep -q ^firewall: %s || echo "firewall: { manage: false }" >>%s\n' \
      /etc/morpheus/agent.yaml /etc/morpheus/agent.yaml >/etc/no-firewall
    chmod 755 /etc/no-firewall
"#;

/// A VM creation or deletion requested through the fake Hetzner API, and the channel that reports its completion.
struct VmCreateOrDeleteRequest {
    event: FakeHetznerServerLifecycleEvent,
    done: Sender<()>,
}

enum FakeHetznerServerLifecycleEvent {
    /// A server was created through the fake Hetzner API. Holds its id and the request body.
    Created(u64, Value),
    /// The server with this id was deleted through the fake Hetzner API.
    Deleted(u64),
}

/// The fake Hetzner Cloud project, and the environment in which morpheus runs against it.
pub(super) struct FakeHetznerCloudProject {
    pub(super) api: FakeHetzner,
    pub(super) dns: StorageBoxDnsServer,
    /// Whether to reboot the next VM that fails to download the agent.
    pub(super) reboots_waiting_guest: bool,
    /// Every server that was created through the fake Hetzner API, as (id, request body).
    pub(super) created_servers: Vec<(u64, Value)>,
    kernel: GuestKernel,
    requests: Receiver<VmCreateOrDeleteRequest>,
    home: PathBuf,
    certificate: PathBuf,
}

/// The result of a morpheus command.
pub(super) struct MorpheusRunResult {
    /// The exit code of the morpheus command.
    pub(super) code: Option<i32>,
    /// The morpheus command's stdout and stderr, interleaved in order.
    pub(super) output: String,
    /// The morpheus command's duration.
    pub(super) elapsed: Duration,
}

impl FakeHetznerCloudProject {
    /// Creates an empty fake Hetzner Cloud project whose servers run `kernel`, and a new CLI environment.
    pub(super) fn new(fixture: &VmNetworkAndBinariesFixture, kernel: GuestKernel) -> anyhow::Result<Self> {
        // Add a route to the servers' networks, and a default route so that the CLI sees IPv6 connectivity.
        run_ip(&["-6", "route", "replace", &format!("{}/{PREFIX_LEN}", lab_address(0, 0)), "dev", "br0"])?;
        run_ip(&["-6", "route", "replace", "default", "dev", "br0"])?;
        let (sender, requests) = channel();
        let home = fixture.dir.join("cli");
        create_home(&home, fixture.lab.image())?;
        let accounts = fixture.lab.storage.subaccounts()?;
        let set_login = Arc::new(move |username: &str, password: Option<&str>| {
            accounts.set_or_delete(username, password).expect("failed to update the Storage Box subaccount");
        });
        let storage_ip = lab_address(0, 1);
        let socket = UdpSocket::bind((storage_ip, 53)).context("failed to bind the DNS port")?;
        let dns = StorageBoxDnsServer::start(socket, storage_ip, set_login);
        let on_subaccount_changed = dns.subaccount_callback();
        let api = FakeHetzner::with_hooks(FakeHetznerCallbacks { on_subaccount_changed, ..hooks(sender) });
        api.project().storage_box_names.new_box = (USER.to_owned(), format!("{USER}.{STORAGE_BOX_DOMAIN}"));
        api.project().storage_box_names.subaccount_port = Some(SUBACCOUNT_PORT);
        Ok(Self {
            api,
            dns,
            reboots_waiting_guest: false,
            created_servers: Vec::new(),
            kernel,
            requests,
            home,
            certificate: fixture.lab.image().join("box.crt"),
        })
    }

    /// Returns a morpheus command that inherits none of this process's environment.
    pub(super) fn morpheus(&self, args: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(built_binary("morpheus"));
        command.args(args).env_clear().current_dir(&self.home).stdin(Stdio::null());
        command.env("HOME", &self.home).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HCLOUD_ENDPOINT", self.api.endpoint()).env("HCLOUD_POLL_INTERVAL", "200ms");
        command.env("HETZNER_ENDPOINT", self.api.endpoint());
        command.env("HETZNER_API_TOKEN", TOKEN);
        command.env("SSL_CERT_FILE", &self.certificate).env("MORPHEUS_CONFIG", "config.yaml");
        Ok(command)
    }

    /// Runs a morpheus command to completion, while creating and deleting the VMs that it requests from the fake
    /// Hetzner API.
    pub(super) fn run(
        &mut self,
        fixture: &VmNetworkAndBinariesFixture,
        guests: &mut Vec<GuestVm>,
        command: &mut Command,
    ) -> anyhow::Result<MorpheusRunResult> {
        let started_at = Instant::now();
        let path = self.home.join("output.log");
        let output = File::create(&path)?;
        command.stdout(output.try_clone()?).stderr(output);
        let mut child = command.spawn().context("failed to start morpheus")?;
        let status = loop {
            let result = match self.requests.recv_timeout(POLL_INTERVAL) {
                Ok(vm_request) => self.handle_request(fixture, guests, vm_request),
                Err(_) => self.reboot_waiting_guest(guests),
            };
            if let Err(err) = result {
                let _ = child.kill();
                let _ = child.wait();
                return Err(err);
            }
            if let Some(status) = child.try_wait()? {
                break status;
            }
        };
        let output = fs::read_to_string(&path)?;
        for secret in [TOKEN, PASSWORD_FRAGMENT] {
            ensure!(!output.contains(secret), "morpheus printed a secret");
        }
        Ok(MorpheusRunResult { code: status.code(), output, elapsed: started_at.elapsed() })
    }

    fn reboot_waiting_guest(&mut self, guests: &mut [GuestVm]) -> anyhow::Result<()> {
        if self.reboots_waiting_guest
            && let Some(guest) =
                guests.iter_mut().find(|guest| guest.console().contains("failed to download"))
        {
            self.reboots_waiting_guest = false;
            guest.reboot().context("failed to reboot a VM that waits for its subaccount")?;
        }
        Ok(())
    }

    /// Processes server deletions from the fake Hetzner API until no VM is left.
    pub(super) fn wait_until_all_deleted(
        &mut self,
        fixture: &VmNetworkAndBinariesFixture,
        guests: &mut Vec<GuestVm>,
    ) -> anyhow::Result<()> {
        while !guests.is_empty() {
            match self.requests.recv_timeout(DELETE_TIMEOUT) {
                Ok(vm_request) => self.handle_request(fixture, guests, vm_request)?,
                Err(_) => bail!("timed out waiting for {} VMs to be deleted", guests.len()),
            }
        }
        Ok(())
    }

    fn handle_request(
        &mut self,
        fixture: &VmNetworkAndBinariesFixture,
        guests: &mut Vec<GuestVm>,
        vm_request: VmCreateOrDeleteRequest,
    ) -> anyhow::Result<()> {
        match vm_request.event {
            FakeHetznerServerLifecycleEvent::Created(id, request) => {
                guests.push(self.boot_vm(fixture, id, &request)?);
                self.created_servers.push((id, request));
            }
            FakeHetznerServerLifecycleEvent::Deleted(id) => {
                guests.retain(|guest| guest.ip() != lab_address(subnet_number(id), 1));
            }
        }
        // The send fails only if the fake API has stopped waiting.
        let _ = vm_request.done.send(());
        Ok(())
    }

    /// Powers on the VM for a new server, with the request's user data and the server's name and address.
    fn boot_vm(
        &self,
        fixture: &VmNetworkAndBinariesFixture,
        id: u64,
        request: &Value,
    ) -> anyhow::Result<GuestVm> {
        let text =
            |key: &str| request[key].as_str().with_context(|| format!("the create request has no `{key}`"));
        let host = VmNetworkIdentity {
            name: text("name")?.to_owned(),
            ip: lab_address(subnet_number(id), 1),
            prefix_len: PREFIX_LEN,
        };
        let n = u8::try_from(self.created_servers.len() + 1)?;
        let mut guest = fixture.lab.create_guest_with_host(n, self.kernel, host, text("user_data")?)?;
        if self.kernel == GuestKernel::UserMode {
            guest.set_vendor_data(VENDOR_DATA)?;
        }
        guest.power_on()?;
        Ok(guest)
    }
}

/// Returns hooks that forward server creation and deletion to `sender`, and make the fake Hetzner API report each VM's
/// real address.
fn hooks(sender: Sender<VmCreateOrDeleteRequest>) -> FakeHetznerCallbacks {
    let created_sender = sender.clone();
    let deleted_sender = sender;
    FakeHetznerCallbacks {
        server_network: Arc::new(|id| format!("{}/64", lab_address(subnet_number(id), 0))),
        on_server_created: Some(Arc::new(move |id, request| {
            send_and_wait(&created_sender, FakeHetznerServerLifecycleEvent::Created(id, request));
        })),
        on_server_deleted: Arc::new(move |id| {
            send_and_wait(&deleted_sender, FakeHetznerServerLifecycleEvent::Deleted(id));
        }),
        ..FakeHetznerCallbacks::default()
    }
}

/// Sends a request to create or delete a VM and waits until it is complete or the receiver is gone.
fn send_and_wait(requests: &Sender<VmCreateOrDeleteRequest>, event: FakeHetznerServerLifecycleEvent) {
    let (done, completion) = channel();
    if requests.send(VmCreateOrDeleteRequest { event, done }).is_ok() {
        let _ = completion.recv();
    }
}

/// Creates a home directory with the ssh key for the VMs and a configuration that points to it.
fn create_home(home: &Path, image: &Path) -> anyhow::Result<()> {
    let _ = fs::remove_dir_all(home);
    fs::create_dir_all(home)?;
    for name in ["id", "id.pub"] {
        fs::copy(image.join(name), home.join(name))
            .with_context(|| format!("failed to copy {name} from the image"))?;
    }
    let config = home.join("config.yaml");
    let text = format!("machine:\n  ssh:\n    key_path: {}\n", home.join("id.pub").display());
    fs::write(&config, text)?;
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600))?;
    Ok(())
}

fn run_ip(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("ip").args(args).status().context("failed to run ip")?;
    ensure!(status.success(), "`ip {}` failed: {status}", args.join(" "));
    Ok(())
}

/// Returns the subnet number of the server `id`. Subnet 0 belongs to the Storage Box.
fn subnet_number(id: u64) -> u16 {
    u16::try_from(id % 60_000).unwrap_or_default() + 1
}

/// Returns the IPv6 address, on the VM test network, of `host` in `subnet`.
fn lab_address(subnet: u16, host: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, subnet, 0, 0, 0, host)
}
