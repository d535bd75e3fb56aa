//! A private cloud for one test: a fake Hetzner Cloud API, a Storage Box (a real Apache, and DNS), the operator's host
//! and simulated machines. Each host has its own namespaces. Requires root. Everything is removed on drop.
//!
//! ```text
//!   host 1: the CLI, and the fake API on loopback      host 2: the Storage Box      hosts 3 and up: machines
//!                └──────────────────── one IPv6-only bridge, 2001:db8:f0e5::/48 ────────────────────┘
//! ```

mod caching_resolver;
pub mod cli_host;
mod fake_agent;
pub(crate) mod machine;
mod tunnel;

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::keys::NodeKey;
use forest_core::registry::Registry;
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;
use serde_json::{Value, json};

pub use caching_resolver::CachingResolver;
pub use cli_host::{CapturedCommandOutput, OperatorMachineFixture};
pub use fake_agent::{FakeAgentResponses, HealthReportFn, health_report};
pub use machine::SimulatedMachine;
pub use tunnel::SshTunnel;

use crate::apache::{ApacheOptions, ApacheServer, PORT, SUBACCOUNT_PORT, USER};
use crate::fake_hetzner::{
    FakeHetzner, FakeHetznerCallbacks, HaproxyLoadBalancers, STORAGE_BOX_DOMAIN, StorageBoxDnsServer,
    StorageBoxSubaccountLogin,
};
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::wait::wait_until;

/// The index of the operator's host in the simulated network.
pub const CLI_HOST: usize = 1;
/// The index of the Storage Box's host in the simulated network.
const STORAGE_BOX_HOST: usize = 2;
/// Prefix length of the network that contains all simulated hosts. Each machine has a /64 in it.
const PREFIX_LEN: u8 = 48;

/// How the fake cloud simulates a server that is created with `POST /servers`.
#[derive(Clone)]
pub enum CloudServerSimulationMode {
    /// A simulated machine that executes its user data, with a real agent and a real engine.
    Machine,
    /// Nothing is started for the simulated cloud server, so it never boots.
    NeverBoots,
    /// A fake agent that serves canned health responses in place of a real cloud server.
    FakeAgent(FakeAgentResponses),
}

/// What runs in place of a cloud server: a simulated machine, a fake agent or nothing.
enum RunningServerSimulation {
    Machine(SimulatedMachine),
    FakeAgent { _agent: fake_agent::FakeAgent },
    NeverBoots,
}

/// A simulated Hetzner cloud for tests: a fake API, a Storage Box and simulated servers.
pub struct SimulatedCloud {
    /// The fake Hetzner API.
    pub api: FakeHetzner,
    /// The DNS server of all hosts, which also delays new Storage Box sub-accounts.
    pub dns: StorageBoxDnsServer,
    /// The Apache WebDAV server that simulates the Hetzner Storage Box.
    pub storage: ApacheServer,
    servers: Arc<SimulatedCloudMachinePool>,
}

struct SimulatedCloudMachinePool {
    network: SimulatedHostsBridgeNetwork,
    backing: Mutex<CloudServerSimulationMode>,
    /// The number of simulated cloud servers that are being created or deleted.
    operations_in_progress: AtomicUsize,
    running: Mutex<BTreeMap<u64, (usize, RunningServerSimulation)>>,
    share: PathBuf,
    certificate: PathBuf,
}

impl SimulatedCloud {
    /// Creates a simulated Hetzner cloud with an empty project and an empty Storage Box.
    ///
    /// # Panics
    /// Panics without root, iproute2 or Apache.
    #[must_use]
    pub fn new(backing: CloudServerSimulationMode) -> Self {
        let network = SimulatedHostsBridgeNetwork::new(2)
            .expect("failed to create the test network, which needs root and iproute2");
        for host in [CLI_HOST, STORAGE_BOX_HOST] {
            network
                .add_address(host, host_address(0, host), PREFIX_LEN)
                .expect("failed to add an IPv6 address");
        }
        network.add_default_route(CLI_HOST).expect("failed to add the default route");
        let options = ApacheOptions { tls: true, ..ApacheOptions::default() };
        let storage = ApacheServer::start_in_namespace(
            &network.namespace(STORAGE_BOX_HOST),
            host_address(0, STORAGE_BOX_HOST),
            options,
        );
        let listener = network.listen(CLI_HOST, ([127, 0, 0, 1], 0));
        let share = storage.root().join("morpheus");
        let certificate = storage.certificate_path();
        let backing = Mutex::new(backing);
        let running = Mutex::default();
        let operations_in_progress = AtomicUsize::new(0);
        let servers = Arc::new(SimulatedCloudMachinePool {
            network,
            backing,
            operations_in_progress,
            running,
            share,
            certificate,
        });
        let users = storage.users_file();
        let on_storage_box_ordered =
            Arc::new(move |password: &str| ApacheServer::change_password(&users, password));
        let accounts = storage.subaccounts_file();
        let set_login = Arc::new(move |username: &str, password: Option<&str>| {
            ApacheServer::set_subaccount(&accounts, username, password);
        });
        let storage_ip = host_address(0, STORAGE_BOX_HOST);
        let socket = servers.network.in_namespace(STORAGE_BOX_HOST, || UdpSocket::bind((storage_ip, 53)));
        let dns =
            StorageBoxDnsServer::start(socket.expect("failed to bind the DNS port"), storage_ip, set_login);
        let on_subaccount_changed = dns.subaccount_callback();
        let etc = servers.cli_host_etc_dir();
        std::fs::create_dir_all(&etc).expect("failed to create a directory");
        std::fs::write(etc.join("resolv.conf"), resolv_conf()).expect("failed to write resolv.conf");
        let api = FakeHetzner::with_listener(
            listener,
            FakeHetznerCallbacks { on_storage_box_ordered, on_subaccount_changed, ..api_hooks(&servers) },
        );
        let host = format!("{USER}.{STORAGE_BOX_DOMAIN}:{PORT}");
        api.add_storage_box("files", USER, &host);
        dns.serve_zones_of(&api);
        api.enable_storage_box_access();
        api.project().storage_box_names.new_box = (USER.to_owned(), host);
        api.project().storage_box_names.subaccount_port = Some(SUBACCOUNT_PORT);
        Self { api, dns, storage, servers }
    }

    /// Sets how new cloud servers are simulated from now on: as a machine, a fake agent or not at all.
    pub fn set_backing(&self, backing: CloudServerSimulationMode) {
        *self.servers.backing.lock().unwrap_or_else(PoisonError::into_inner) = backing;
    }

    /// Creates a test environment for the morpheus CLI on the simulated operator's host. Each one has its own home
    /// directory.
    #[must_use]
    pub fn cli_host(&self) -> OperatorMachineFixture {
        OperatorMachineFixture::new(self, &self.servers.network.namespace(CLI_HOST))
    }

    /// Returns the forests' directory on the Storage Box. It may not exist yet.
    #[must_use]
    pub fn share_dir(&self) -> PathBuf {
        self.servers.share.clone()
    }

    /// Returns the current registry, or JSON null if it is missing or invalid.
    #[must_use]
    pub fn registry(&self) -> Value {
        let text = std::fs::read(self.share_dir().join("registry.json")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Calls `visit` for every running simulated machine.
    pub fn for_each_machine(&self, mut visit: impl FnMut(&SimulatedMachine)) {
        for (_, running) in self.servers.running().values() {
            if let RunningServerSimulation::Machine(machine) = running {
                visit(machine);
            }
        }
    }

    /// Returns the Storage Box sub-account that was assigned to `node`.
    ///
    /// # Panics
    /// Panics if the node has no sub-account.
    #[must_use]
    pub fn subaccount(&self, node: &str) -> StorageBoxSubaccountLogin {
        self.api.subaccount(node).expect("the node has no Storage Box sub-account")
    }

    /// Returns the number of simulated hosts, whether they run a simulated machine, a fake agent or nothing.
    #[must_use]
    pub fn host_count(&self) -> usize {
        self.servers.running().len()
    }

    /// Writes the registry entries of a forest's members as their agents would. Use it when the servers run no real
    /// agent.
    ///
    /// # Panics
    /// Panics if the registry cannot be written.
    pub fn register_members(&self, forest: &str) {
        let servers = self.api.project().resources("servers");
        self.edit_registry(|registry| {
            let members = registry["forests"][forest]["members"].as_array().cloned().unwrap_or_default();
            for member in &members {
                let server = servers.iter().find(|server| server["name"] == *member);
                let network = server.and_then(|server| server["public_net"]["ipv6"]["ip"].as_str());
                let Some(ip) = network.map(|network| network.replace("::/64", "::1")) else { continue };
                let entry =
                    json!({"id": member, "ip": ip, "ipv6": ip, "forest_id": forest, "status": "active"});
                let list = registry["nodes"][forest].as_array_mut();
                match list {
                    Some(list) => {
                        list.retain(|entry| entry["id"] != *member);
                        list.push(entry);
                    }
                    None => registry["nodes"][forest] = json!([entry]),
                }
            }
        });
        self.sign_entries(forest);
    }

    /// Signs each registry entry of `forest` with the key of its node.
    ///
    /// # Panics
    /// Panics like [`Self::node_key`] and [`Self::edit_registry`].
    pub fn sign_entries(&self, forest: &str) {
        let document = crate::signed::read_document(&self.share_dir(), forest);
        self.replace_registry(|registry| {
            document.admitted_nodes().fold(registry, |registry, node| {
                let key = self.node_key(node.as_str());
                registry.with_signed_entry(&Registry::empty(), &document, node, &key, Timestamp::now())
            })
        });
    }

    /// Returns the key in the newest user data that was sent for `node`.
    ///
    /// # Panics
    /// Panics if there is none.
    #[must_use]
    pub fn node_key(&self, node: &str) -> NodeKey {
        let project = self.api.project();
        let mut sent = project.request_log.iter().filter_map(|request| request.body["user_data"].as_str());
        let user_data = sent.rfind(|text| text.contains(&format!("node_id: {node}\n")));
        user_data.and_then(machine::node_key_in).expect("no user data has a key for the node")
    }

    /// Like [`Self::edit_registry`], for a change to the parsed registry.
    ///
    /// # Panics
    /// Panics if the registry is invalid or cannot be written.
    pub fn replace_registry(&self, change: impl FnOnce(Registry) -> Registry) {
        self.edit_registry(|json| {
            let registry = Registry::parse(json.to_string().as_bytes()).expect("the registry is invalid");
            *json = serde_json::from_str(&change(registry).render()).expect("the registry is not JSON");
        });
    }

    /// Edits the registry file directly, without taking its write lease.
    ///
    /// # Panics
    /// Panics if the registry cannot be written.
    pub fn edit_registry(&self, edit: impl FnOnce(&mut Value)) {
        let mut registry = self.registry();
        edit(&mut registry);
        let file = self.share_dir().join("registry.json");
        std::fs::write(file, format!("{registry:#}\n")).expect("failed to write registry.json");
    }

    /// Returns the network of all simulated hosts.
    #[must_use]
    pub fn network(&self) -> &SimulatedHostsBridgeNetwork {
        &self.servers.network
    }

    /// Adds a host that is neither a node nor in the operator's network, and returns its index.
    ///
    /// # Panics
    /// Panics if the host cannot be created.
    #[must_use]
    pub fn add_outside_host(&self) -> usize {
        let host = self.network().add_host().expect("failed to add a simulated host");
        self.network()
            .add_address(host, Self::outside_address(host), PREFIX_LEN)
            .expect("failed to add an address");
        host
    }

    /// Returns the public address of a `host` from [`Self::add_outside_host`].
    #[must_use]
    pub fn outside_address(host: usize) -> Ipv6Addr {
        host_address(u16::MAX, host)
    }

    /// Returns the host index and the public address of each server, in the order of their creation.
    #[must_use]
    pub fn server_hosts(&self) -> Vec<(usize, Ipv6Addr)> {
        let running = self.servers.running();
        running.iter().map(|(id, (host, _))| (*host, host_address(subnet_number(*id), 1))).collect()
    }

    /// Gives each running server in a private network its interface. No machine has one before this call, because users
    /// report that it can be missing at the first boot.
    ///
    /// # Panics
    /// Panics if an interface cannot be created.
    pub fn connect_private_interfaces(&self) {
        let servers = self.api.project().table("servers").clone();
        for (id, (host, _)) in self.servers.running().iter() {
            if let Some(address) = servers.get(id).and_then(|server| server["private_net"][0]["ip"].as_str())
            {
                self.network()
                    .add_private_ipv4_interface(*host, address)
                    .expect("failed to add an interface");
            }
        }
    }

    /// Removes the default IPv6 route of the operator's host.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn remove_ipv6_route(&self) -> anyhow::Result<()> {
        self.servers.network.run(CLI_HOST, &["ip", "-6", "route", "del", "default"]).map(drop)
    }

    /// Kills a simulated machine permanently. Its cloud server remains in the fake Hetzner API.
    ///
    /// # Panics
    /// Panics if no server has that name.
    pub fn crash_machine(&self, name: &str) {
        let servers = self.api.project().resources("servers");
        let id =
            servers.iter().find(|server| server["name"] == name).and_then(|server| server["id"].as_u64());
        self.servers.delete(id.expect("no server has that name"));
    }

    /// Cuts the power of a simulated machine permanently. Unlike after [`Self::crash_machine`], no peer sees its
    /// connections close.
    ///
    /// # Panics
    /// Panics if no running server has that name.
    pub fn power_off(&self, name: &str) {
        let servers = self.api.project().resources("servers");
        let server = servers.iter().find(|server| server["name"] == name);
        let id = server.and_then(|server| server["id"].as_u64()).expect("no server has that name");
        let host = self.servers.running().get(&id).expect("the server is not running").0;

        self.network().disconnect(host).expect("failed to disconnect the machine");
        self.servers.delete(id);
        if let Some(server) = self.api.project().table("servers").get_mut(&id) {
            server["status"] = "off".into();
        }
    }

    /// Makes the project's load balancers pass connections, until the result is dropped. It needs HAProxy.
    #[must_use]
    pub fn run_load_balancers(&self) -> HaproxyLoadBalancers {
        HaproxyLoadBalancers::start(&self.api, self.network().namespace(self.add_outside_host()))
    }

    /// Lets the ssh of `cli` reach the simulated machines that are currently running. Each accepts only its authorized keys.
    ///
    /// # Panics
    /// Panics if the fake ssh cannot be written.
    pub fn grant_ssh_access(&self, cli: &OperatorMachineFixture) {
        let running = self.servers.running();
        let machines = running.iter().filter_map(|(id, (_, running))| match running {
            RunningServerSimulation::Machine(machine) => Some((host_address(subnet_number(*id), 1), machine)),
            RunningServerSimulation::FakeAgent { .. } | RunningServerSimulation::NeverBoots => None,
        });
        cli.install_fake_ssh(machines);
    }

    /// Deletes a cloud server and stops its simulation, as an operator would in the cloud console.
    ///
    /// # Panics
    /// Panics if no server has that name.
    pub fn delete_out_of_band(&self, name: &str) {
        let id = self.api.delete_out_of_band(name).expect("no server has that name");
        self.servers.delete(id);
    }
}

impl Drop for SimulatedCloud {
    fn drop(&mut self) {
        // Ensure that no further machine boots.
        self.set_backing(CloudServerSimulationMode::NeverBoots);
        wait_until("no server is being created or deleted", || {
            (self.servers.operations_in_progress.load(Ordering::SeqCst) == 0).then_some(())
        });
        let ids: Vec<u64> = self.servers.running().keys().copied().collect();
        for id in ids {
            self.servers.delete(id);
        }
        let _ = std::fs::remove_dir_all(self.servers.cli_host_etc_dir());
    }
}

impl SimulatedCloudMachinePool {
    /// Returns the directory whose files `ip netns exec` mounts over those in `/etc` on the operator's host.
    fn cli_host_etc_dir(&self) -> PathBuf {
        PathBuf::from("/etc/netns").join(self.network.namespace(CLI_HOST))
    }

    fn running(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, (usize, RunningServerSimulation)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn track_operation(&self, work: impl FnOnce()) {
        self.operations_in_progress.fetch_add(1, Ordering::SeqCst);
        work();
        self.operations_in_progress.fetch_sub(1, Ordering::SeqCst);
    }

    fn create(&self, id: u64, request: &Value) {
        let backing = self.backing.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let name = text(&request["name"]);
        let user_data = text(&request["user_data"]);
        let host = self.network.add_host().expect("failed to add a simulated host");
        let ip = host_address(subnet_number(id), 1);
        self.network.add_address(host, ip, PREFIX_LEN).expect("failed to add an IPv6 address");
        let running = match backing {
            CloudServerSimulationMode::NeverBoots => RunningServerSimulation::NeverBoots,
            CloudServerSimulationMode::FakeAgent(responses) => {
                let agent = fake_agent::FakeAgent::start(
                    &self.network,
                    host,
                    ip,
                    &name,
                    &responses,
                    machine::node_key_in(&user_data).as_ref(),
                    &self.share,
                );
                RunningServerSimulation::FakeAgent { _agent: agent }
            }
            CloudServerSimulationMode::Machine => {
                let machine = SimulatedMachine::boot(
                    &self.network.namespace(host),
                    &name,
                    &user_data,
                    &self.share,
                    &self.certificate,
                );
                machine.authorize(
                    request["ssh_keys"].as_array().into_iter().flatten().filter_map(Value::as_str),
                );
                RunningServerSimulation::Machine(machine)
            }
        };
        self.running().insert(id, (host, running));
    }

    fn delete(&self, id: u64) {
        let removed = self.running().remove(&id);
        if let Some((host, running)) = removed {
            drop(running);
            self.network.remove_host(host).expect("failed to remove the simulated host");
        }
    }
}

fn api_hooks(servers: &Arc<SimulatedCloudMachinePool>) -> FakeHetznerCallbacks {
    let on_create = Arc::clone(servers);
    let on_delete = Arc::clone(servers);
    FakeHetznerCallbacks {
        server_network: Arc::new(|id| format!("{}/64", host_address(subnet_number(id), 0))),
        on_server_created: Some(Arc::new(move |id, request| {
            on_create.track_operation(|| on_create.create(id, &request));
        })),
        on_server_deleted: Arc::new(move |id| on_delete.track_operation(|| on_delete.delete(id))),
        ..FakeHetznerCallbacks::default()
    }
}

/// Returns the `resolv.conf` of the simulated hosts.
pub(crate) fn resolv_conf() -> String {
    format!("nameserver {}\n", dns_address())
}

fn dns_address() -> Ipv6Addr {
    host_address(0, STORAGE_BOX_HOST)
}

/// Returns the IPv6 subnet number of the simulated cloud server `id`.
fn subnet_number(id: u64) -> u16 {
    // Subnet 0 is reserved for the operator's host and the Storage Box.
    u16::try_from(id % 60_000).unwrap_or_default() + 1
}

fn host_address(subnet: u16, host: usize) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0xf0e5, subnet, 0, 0, 0, u16::try_from(host).unwrap_or_default())
}
