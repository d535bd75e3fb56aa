//! A private cloud for one test: a fake Hetzner Cloud API, a Storage Box (a real Apache), the operator's host and
//! simulated machines. Each host has its own namespaces. Requires root. Everything is removed on drop.
//!
//! ```text
//!   host 1: the CLI, and the fake API on loopback      host 2: the Storage Box      hosts 3 and up: machines
//!                └──────────────────── one IPv6-only bridge, 2001:db8:f0e5::/48 ────────────────────┘
//! ```

mod canned;
pub mod laptop;
mod machine;
mod tunnel;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::{Value, json};

pub use canned::{Canned, Report, health};
pub use laptop::{Laptop, Said};
pub use machine::Machine;
pub use tunnel::Tunnel;

use crate::apache::{Apache, Setup, USER};
use crate::hetzner::{Account, FakeHetzner, Hooks};
use crate::lab::Lab;
use crate::wait::until;

/// The host number of the operator's host.
const LAPTOP: usize = 1;
/// The host number of the Storage Box.
const BOX: usize = 2;
/// Prefix length of the network that contains all hosts. Each machine has a /64 in it.
const PREFIX: u8 = 48;

/// The kind of backing that a server gets when it is created with `POST /servers`.
#[derive(Clone)]
pub enum Behind {
    /// A simulated machine that executes its user data, with a real agent and a real engine.
    Machine,
    /// No backing: the server never boots.
    Nothing,
    /// A fake agent that serves canned responses.
    Canned(Canned),
}

/// The running backing of a server.
enum Standing {
    Machine(Machine),
    Canned { _answers: canned::Answering },
    Nothing,
}

/// A simulated cloud.
pub struct Cloud {
    /// The fake Hetzner API.
    pub api: FakeHetzner,
    /// The Storage Box.
    pub storage: Apache,
    servers: Arc<Servers>,
}

struct Servers {
    lab: Lab,
    behind: Mutex<Behind>,
    /// The number of servers that are being created or deleted.
    busy: AtomicUsize,
    standing: Mutex<BTreeMap<u64, (usize, Standing)>>,
    share: PathBuf,
    certificate: PathBuf,
}

impl Cloud {
    /// Creates a cloud with an empty project and an empty Storage Box.
    ///
    /// # Panics
    /// Panics without root, iproute2 or Apache.
    #[must_use]
    pub fn new(behind: Behind) -> Self {
        let lab = Lab::new(2).expect("failed to create the test network, which needs root and iproute2");
        for host in [LAPTOP, BOX] {
            lab.address_more(host, address(0, host), PREFIX).expect("failed to add an IPv6 address");
        }
        lab.route_everything(LAPTOP).expect("failed to add the default route");
        let setup = Setup { tls: true, ..Setup::default() };
        let storage = Apache::start_on(&lab.host(BOX), address(0, BOX), setup);
        let listener = lab.listen(LAPTOP, ([127, 0, 0, 1], 0));
        let (share, certificate) = (storage.root().join("morpheus"), storage.certificate());
        let (behind, standing) = (Mutex::new(behind), Mutex::default());
        let busy = AtomicUsize::new(0);
        let servers = Arc::new(Servers { lab, behind, busy, standing, share, certificate });
        let users = storage.users();
        let ordered = Arc::new(move |password: &str| Apache::change_password(&users, password));
        let accounts = storage.accounts();
        let account = Arc::new(move |username: &str, password: Option<&str>| {
            Apache::change_account(&accounts, username, password);
        });
        let api = FakeHetzner::at(listener, Hooks { ordered, account, ..hooks(&servers) });
        let host = storage.url("").trim_start_matches("https://").trim_end_matches('/').to_owned();
        api.put_box("files", USER, &host);
        api.open_boxes();
        api.world().storage = (USER.to_owned(), host);
        api.world().accounts_at = Some(storage.accounts_host());
        Self { api, storage, servers }
    }

    /// Sets the backing of servers that are created from now on.
    pub fn behind(&self, behind: Behind) {
        *self.servers.behind.lock().unwrap_or_else(PoisonError::into_inner) = behind;
    }

    /// Creates a CLI environment on the operator's host. Each one has its own home directory.
    #[must_use]
    pub fn laptop(&self) -> Laptop {
        Laptop::new(self, &self.servers.lab.host(LAPTOP))
    }

    /// Returns the forests' directory on the Storage Box. It may not exist yet.
    #[must_use]
    pub fn share(&self) -> PathBuf {
        self.servers.share.clone()
    }

    /// Returns the current registry, or JSON null if it is missing or invalid.
    #[must_use]
    pub fn registry(&self) -> Value {
        let text = std::fs::read(self.share().join("registry.json")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Calls `visit` for every running machine.
    pub fn each_machine(&self, mut look: impl FnMut(&Machine)) {
        for (_, standing) in self.servers.standing().values() {
            if let Standing::Machine(machine) = standing {
                look(machine);
            }
        }
    }

    /// Returns the Storage Box sub-account that was assigned to `node`.
    ///
    /// # Panics
    /// Panics if the node has no sub-account.
    #[must_use]
    pub fn account(&self, node: &str) -> Account {
        self.api.account(node).expect("the node has no Storage Box sub-account")
    }

    /// Returns the number of simulated hosts, with any kind of backing.
    #[must_use]
    pub fn standing(&self) -> usize {
        self.servers.standing().len()
    }

    /// Writes the registry entries of a forest's members as their agents would. Use it when the servers run no real
    /// agent.
    ///
    /// # Panics
    /// Panics if the registry cannot be written.
    pub fn register(&self, forest: &str) {
        let servers = self.api.world().all("servers");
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
    }

    /// Edits the registry file directly, without taking the lease.
    ///
    /// # Panics
    /// Panics if the registry cannot be written.
    pub fn edit_registry(&self, edit: impl FnOnce(&mut Value)) {
        let mut registry = self.registry();
        edit(&mut registry);
        let file = self.share().join("registry.json");
        std::fs::write(file, format!("{registry:#}\n")).expect("failed to write registry.json");
    }

    /// Removes the default IPv6 route of the operator's host.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn without_ipv6(&self) -> anyhow::Result<()> {
        self.servers.lab.run(LAPTOP, &["ip", "-6", "route", "del", "default"]).map(drop)
    }

    /// Kills a machine permanently. Its server remains in the API.
    ///
    /// # Panics
    /// Panics if no server has that name.
    pub fn crash(&self, name: &str) {
        let servers = self.api.world().all("servers");
        let id =
            servers.iter().find(|server| server["name"] == name).and_then(|server| server["id"].as_u64());
        self.servers.delete(id.expect("no server has that name"));
    }

    /// Gives `cli` ssh access to the machines that are currently running.
    ///
    /// # Panics
    /// Panics if the fake ssh cannot be written.
    pub fn open_to(&self, laptop: &Laptop) {
        let standing = self.servers.standing();
        let pids = standing.iter().filter_map(|(id, (_, standing))| match standing {
            Standing::Machine(machine) => Some((address(net(*id), 1), machine.pid())),
            Standing::Canned { .. } | Standing::Nothing => None,
        });
        laptop.reaches(pids);
    }

    /// Deletes a server and its backing, as an operator would in the cloud console.
    ///
    /// # Panics
    /// Panics if no server has that name.
    pub fn delete_by_hand(&self, name: &str) {
        let id = self.api.delete_by_hand(name).expect("no server has that name");
        self.servers.delete(id);
    }
}

impl Drop for Cloud {
    fn drop(&mut self) {
        // Ensure that no further machine boots.
        self.behind(Behind::Nothing);
        until("no server is being created or deleted", || (self.servers.busy.load(Ordering::SeqCst) == 0).then_some(()));
        let all: Vec<u64> = self.servers.standing().keys().copied().collect();
        for id in all {
            self.servers.delete(id);
        }
    }
}

impl Servers {
    fn standing(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, (usize, Standing)>> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn busily(&self, work: impl FnOnce()) {
        self.busy.fetch_add(1, Ordering::SeqCst);
        work();
        self.busy.fetch_sub(1, Ordering::SeqCst);
    }

    fn create(&self, id: u64, request: &Value) {
        let behind = self.behind.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (name, user_data) = (text(&request["name"]), text(&request["user_data"]));
        let host = self.lab.join().expect("failed to add a simulated host");
        let ip = address(net(id), 1);
        self.lab.address_more(host, ip, PREFIX).expect("failed to add an IPv6 address");
        let standing = match behind {
            Behind::Nothing => Standing::Nothing,
            Behind::Canned(canned) => {
                let answers = canned::Answering::start(&self.lab, host, ip, &name, &canned);
                Standing::Canned { _answers: answers }
            }
            Behind::Machine => Standing::Machine(Machine::boot(
                &self.lab.host(host),
                &name,
                &user_data,
                &self.share,
                &self.certificate,
            )),
        };
        self.standing().insert(id, (host, standing));
    }

    fn delete(&self, id: u64) {
        let gone = self.standing().remove(&id);
        if let Some((host, standing)) = gone {
            drop(standing);
            self.lab.leave(host).expect("failed to remove the simulated host");
        }
    }
}

fn hooks(servers: &Arc<Servers>) -> Hooks {
    let (made, gone) = (Arc::clone(servers), Arc::clone(servers));
    Hooks {
        network: Arc::new(|id| format!("{}/64", address(net(id), 0))),
        created: Some(Arc::new(move |id, request| made.busily(|| made.create(id, &request)))),
        deleted: Arc::new(move |id| gone.busily(|| gone.delete(id))),
        ..Hooks::default()
    }
}

/// Returns the subnet number of the server `id`.
fn net(id: u64) -> u16 {
    // Subnet 0 is reserved for the operator's host and the Storage Box.
    u16::try_from(id % 60_000).unwrap_or_default() + 1
}

fn address(net: u16, host: usize) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0xf0e5, net, 0, 0, 0, u16::try_from(host).unwrap_or_default())
}
